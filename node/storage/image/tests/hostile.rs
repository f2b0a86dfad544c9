//! Imports valid and malicious images, created by `qemu-img`, through the sandbox into a replica. Needs qemu-utils;
//! under root the child runs as another user.

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use pollux_disk::{DiskOp, DiskOpOutput, IoEngineKind, Pool, ReadSegment, Replica, perform};
use pollux_image::{
    DiskImageFormat, ImageConvertError, ImageConvertProgress, ImageExportFormat, ImageRefusal, ImportSourceError,
    InspectedImage, QemuImg, QemuImgLimits, SandboxUser, SourceImage, UntruncatedImage, export, import,
};
use tokio::sync::watch;

const SIZE: u64 = 16 << 20;

struct ImportFixture {
    dir: tempfile::TempDir,
    pool: Pool,
}

impl ImportFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        fs::create_dir(dir.path().join("pool")).unwrap();
        let pool = Pool::open(&dir.path().join("pool")).unwrap();
        Self { dir, pool }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A disk of [`SIZE`] bytes with some data in it, raw.
    fn disk(&self) -> PathBuf {
        let path = self.path("disk.raw");
        let mut bytes = vec![0; usize::try_from(SIZE).unwrap()];
        bytes[510..512].copy_from_slice(&[0x55, 0xaa]);
        bytes[1 << 20..3 << 20].fill(0x5a);
        let last = bytes.len() - 512;
        bytes[last..].fill(7);
        fs::write(&path, bytes).unwrap();
        path
    }

    /// The same disk, inspected and checked.
    async fn image(&self) -> UntruncatedImage {
        inspect(&self.disk(), None).await.unwrap().check_complete().await.unwrap()
    }

    /// Runs `qemu-img` with these arguments in this directory.
    fn made(&self, words: &[&str], name: &str) -> PathBuf {
        let output = Command::new("qemu-img").args(words).current_dir(self.dir.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        self.path(name)
    }

    async fn volume(&self, name: &str, size: u64) -> Replica {
        self.pool.create(name, size).unwrap();
        self.pool.open_replica(name, size, IoEngineKind::default()).await.unwrap()
    }
}

pub(crate) fn tool() -> QemuImg {
    let root = rustix::process::geteuid().is_root();
    let identity = root.then_some(SandboxUser { uid: 0x7000_0000 + 77, gid: 0x7000_0000 + 77 });
    let limits = QemuImgLimits { cpu_s: 60, memory_bytes: 2 << 30, time_ms: 60_000 };
    QemuImg { program: "/usr/bin/qemu-img".into(), identity, limits }
}

pub(crate) async fn inspect(path: &Path, format: Option<DiskImageFormat>) -> Result<InspectedImage, ImageConvertError> {
    InspectedImage::inspect(&tool(), SourceImage::open(path, format)?, 1 << 40).await
}

async fn refused(path: &Path, format: Option<DiskImageFormat>) -> ImageRefusal {
    refusal(inspect(path, format).await)
}

fn refusal(result: Result<impl std::fmt::Debug, ImageConvertError>) -> ImageRefusal {
    match result {
        Err(ImageConvertError::Source(ImportSourceError::Refused { refused, .. })) => refused,
        other => panic!("{other:?}"),
    }
}

async fn first_byte(disk: &mut Replica, offset: u64) -> u8 {
    let DiskOpOutput::Read(pieces) = perform(disk, DiskOp::Read { offset, bytes: 512 }).await.unwrap() else {
        panic!()
    };
    match &pieces[0] {
        ReadSegment::Data(data) => data[0],
        ReadSegment::Zeroes(_) => 0,
    }
}

#[tokio::test]
async fn each_format_imports_intact_and_sparse() {
    let fixture = ImportFixture::new();
    let raw = fixture.disk();
    let images = [
        (raw.clone(), DiskImageFormat::Raw),
        (fixture.made(&["convert", "-O", "qcow2", "disk.raw", "a.qcow2"], "a.qcow2"), DiskImageFormat::Qcow2),
        (fixture.made(&["convert", "-c", "-O", "qcow2", "disk.raw", "c.qcow2"], "c.qcow2"), DiskImageFormat::Qcow2),
        (fixture.made(&["convert", "-O", "vmdk", "disk.raw", "a.vmdk"], "a.vmdk"), DiskImageFormat::Vmdk),
        (
            fixture.made(&["convert", "-O", "vmdk", "-o", "subformat=streamOptimized", "disk.raw", "s.vmdk"], "s.vmdk"),
            DiskImageFormat::Vmdk,
        ),
    ];
    for (at, (path, format)) in images.iter().enumerate() {
        let image = inspect(path, None).await.unwrap();
        assert_eq!((image.format(), image.size()), (*format, SIZE), "{}", path.display());
        let image = image.check_complete().await.unwrap();
        let mut volume = fixture.volume(&format!("v{at}"), SIZE + (4 << 20)).await;
        let progress = watch::Sender::new(ImageConvertProgress::default());

        let report = import(&tool(), &image, &mut volume, SIZE, &progress).await.unwrap();

        assert_eq!(report.size, SIZE);
        assert!((2 << 20..4 << 20).contains(&report.written_bytes), "{report:?} of {}", path.display());
        assert!(progress.borrow().comparing && progress.borrow().read_bytes > 0);
        assert_eq!(first_byte(&mut volume, 2 << 20).await, 0x5a);
        assert_eq!(first_byte(&mut volume, SIZE - 512).await, 7);
        assert_eq!(first_byte(&mut volume, 8 << 20).await, 0);
    }
}

#[tokio::test]
async fn referenced_files_are_never_opened() {
    let fixture = ImportFixture::new();
    fixture.disk();
    let secret = fixture.path("secret");
    fs::write(&secret, vec![0x53; 1 << 20]).unwrap();

    let backed = fixture.made(&["create", "-f", "qcow2", "-b", "secret", "-F", "raw", "b.qcow2"], "b.qcow2");
    assert_eq!(refused(&backed, None).await, ImageRefusal::BackingFile);
    let words = ["create", "-f", "qcow2", "-o", "data_file=secret,data_file_raw=on", "d.qcow2", "1M"];
    assert_eq!(refused(&fixture.made(&words, "d.qcow2"), None).await, ImageRefusal::ExternalFiles);
    let parts = fixture.made(&["create", "-f", "vmdk", "-o", "subformat=monolithicFlat", "f.vmdk", "1M"], "f.vmdk");
    assert_eq!(refused(&parts, None).await, ImageRefusal::ExternalFiles);
    let two = fixture.made(&["create", "-f", "vmdk", "-o", "subformat=twoGbMaxExtentSparse", "t.vmdk", "1M"], "t.vmdk");
    assert_eq!(refused(&two, None).await, ImageRefusal::ExternalFiles);
    let parent = fixture.made(&["create", "-f", "vmdk", "p.vmdk", "1M"], "p.vmdk");
    fixture.made(&["create", "-f", "vmdk", "-b", "p.vmdk", "-F", "vmdk", "k.vmdk"], "k.vmdk");
    assert_eq!(refused(&fixture.path("k.vmdk"), None).await, ImageRefusal::BackingFile);
    assert_eq!(inspect(&parent, None).await.unwrap().size(), 1 << 20, "the parent alone is an image");
}

#[tokio::test]
async fn encrypted_oversized_and_unsupported_images_are_rejected() {
    let fixture = ImportFixture::new();
    let words = [
        "create",
        "--object",
        "secret,id=s,data=x",
        "-f",
        "qcow2",
        "-o",
        "encrypt.format=luks,encrypt.key-secret=s",
        "e.qcow2",
        "1M",
    ];
    assert_eq!(refused(&fixture.made(&words, "e.qcow2"), None).await, ImageRefusal::Encrypted);
    let bomb = fixture.made(&["create", "-f", "qcow2", "-o", "cluster_size=2M", "huge.qcow2", "100T"], "huge.qcow2");
    assert!(fs::metadata(&bomb).unwrap().len() < 32 << 20, "small outside");
    assert_eq!(refused(&bomb, None).await, ImageRefusal::TooLarge { size: 100 << 40, max: 1 << 40 });
    let vhdx = fixture.made(&["create", "-f", "vhdx", "x.vhdx", "8M"], "x.vhdx");
    assert!(matches!(refused(&vhdx, None).await, ImageRefusal::Unsupported { .. }));
    let raw = fixture.disk();
    assert!(
        matches!(refused(&raw, Some(DiskImageFormat::Qcow2)).await, ImageRefusal::Malformed { .. }),
        "it is not in the declared format"
    );
    fs::write(fixture.path("empty"), b"").unwrap();
    assert_eq!(refused(&fixture.path("empty"), None).await, ImageRefusal::Empty);

    // A qcow2 whose tables are nonsense: the header is fine.
    let broken = fixture.made(&["convert", "-O", "qcow2", "disk.raw", "n.qcow2"], "n.qcow2");
    let mut bytes = fs::read(&broken).unwrap();
    bytes[47] |= 1;
    fs::write(&broken, bytes).unwrap();
    assert!(matches!(refused(&broken, None).await, ImageRefusal::Unreadable { .. }));
}

#[tokio::test]
async fn partial_download_is_rejected_with_advice() {
    let fixture = ImportFixture::new();
    fixture.disk();
    let cut = |path: &Path, to: u64| File::options().write(true).open(path).unwrap().set_len(to).unwrap();

    let half = fixture.made(&["convert", "-O", "qcow2", "disk.raw", "half.qcow2"], "half.qcow2");
    cut(&half, 1 << 20);
    let failure = inspect(&half, None).await.unwrap().check_complete().await.unwrap_err();
    let text = failure.to_string();
    assert_eq!(refusal(Err::<(), _>(failure)), ImageRefusal::Truncated { bytes: 1 << 20 });
    assert!(text.starts_with(half.to_str().unwrap()) && text.contains("download it again"), "{text}");

    // No disk data is missing, but `qemu-img` needs the truncated part.
    let marked = fixture.made(&["convert", "-O", "qcow2", "disk.raw", "marked.qcow2"], "marked.qcow2");
    fixture.made(&["bitmap", "--add", "marked.qcow2", "changes"], "marked.qcow2");
    cut(&marked, fs::metadata(&marked).unwrap().len() - 100_000);
    let text = refused(&marked, None).await.to_string();
    assert!(text.contains("(Bitmap") && text.contains("download it again"), "{text}");
}

#[tokio::test]
async fn read_errors_are_attributed_to_the_image() {
    let fixture = ImportFixture::new();
    fixture.disk();
    let damaged = fixture.made(&["convert", "-c", "-O", "qcow2", "disk.raw", "c.qcow2"], "c.qcow2");
    let mut bytes = fs::read(&damaged).unwrap();
    let packed = bytes.len() - 1024;
    bytes[packed..].fill(0xff);
    fs::write(&damaged, bytes).unwrap();

    let image = inspect(&damaged, None).await.unwrap().check_complete().await.unwrap();
    let mut volume = fixture.volume("v", SIZE).await;
    let imported =
        import(&tool(), &image, &mut volume, SIZE, &watch::Sender::new(ImageConvertProgress::default())).await;

    assert!(
        matches!(refusal(imported), ImageRefusal::Unreadable { message } if message.contains("error while reading"))
    );
}

#[tokio::test]
async fn image_with_only_bad_refcounts_is_accepted() {
    let fixture = ImportFixture::new();
    fixture.disk();
    let words = ["convert", "-O", "qcow2", "-o", "lazy_refcounts=on", "disk.raw", "open.qcow2"];
    let open = fixture.made(&words, "open.qcow2");
    let mut bytes = fs::read(&open).unwrap();
    // Set the dirty flag, and clear all refcounts.
    bytes[79] |= 1;
    let counts = usize::try_from(u64::from_be_bytes(*bytes[48..].first_chunk().unwrap())).unwrap();
    let counts = usize::try_from(u64::from_be_bytes(*bytes[counts..].first_chunk().unwrap())).unwrap();
    bytes[counts..counts + 512].fill(0);
    fs::write(&open, bytes).unwrap();
    let check = Command::new("qemu-img").arg("check").arg(&open).status().unwrap();
    assert_eq!(check.code(), Some(2), "errors, as of an image that lacks data");

    let image = inspect(&open, None).await.unwrap().check_complete().await.unwrap();
    let mut volume = fixture.volume("v", SIZE).await;
    import(&tool(), &image, &mut volume, SIZE, &watch::Sender::new(ImageConvertProgress::default())).await.unwrap();

    assert_eq!(first_byte(&mut volume, 2 << 20).await, 0x5a);
    assert_eq!(first_byte(&mut volume, SIZE - 512).await, 7);
}

#[tokio::test]
async fn only_a_regular_file_is_opened_and_no_link_is_followed() {
    let fixture = ImportFixture::new();
    fixture.disk();
    symlink(fixture.path("disk.raw"), fixture.path("link")).unwrap();
    fs::create_dir(fixture.path("real")).unwrap();
    fs::copy(fixture.path("disk.raw"), fixture.path("real/disk.raw")).unwrap();
    symlink(fixture.path("real"), fixture.path("way")).unwrap();
    let pipe = fixture.path("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());

    let open = |path: &Path| SourceImage::open(path, None).map(|source| source.header());
    assert!(matches!(open(&fixture.path("link")), Err(ImportSourceError::Link { .. })));
    assert!(
        matches!(open(&fixture.path("way/disk.raw")), Err(ImportSourceError::Link { .. })),
        "a link within the path"
    );
    assert!(matches!(open(&pipe), Err(ImportSourceError::Special { kind: "a pipe", .. })));
    assert!(matches!(open(Path::new("/dev/zero")), Err(ImportSourceError::Special { .. })));
    assert!(matches!(open(fixture.dir.path()), Err(ImportSourceError::Special { kind: "a directory", .. })));
    assert!(matches!(open(&fixture.path("none")), Err(ImportSourceError::Open { .. })));
    assert_eq!(open(&fixture.path("real/disk.raw")).unwrap().size, SIZE);
}

#[tokio::test]
async fn import_stops_at_the_data_limit() {
    let fixture = ImportFixture::new();
    let image = fixture.image().await;
    let mut volume = fixture.volume("v", SIZE).await;
    let progress = watch::Sender::new(ImageConvertProgress::default());
    let failure = import(&tool(), &image, &mut volume, 1 << 20, &progress).await.unwrap_err();
    assert!(matches!(failure, ImageConvertError::TooMuchData { max } if max == 1 << 20), "{failure:?}");
    assert!(progress.borrow().written_bytes <= 1 << 20, "{:?}", progress.borrow());

    let mut small = fixture.volume("small", 1 << 20).await;
    let failure = import(&tool(), &image, &mut small, SIZE, &progress).await.unwrap_err();
    assert!(matches!(failure, ImageConvertError::TooSmall { .. }), "{failure:?}");
}

#[tokio::test]
async fn hanging_qemu_img_is_killed() {
    let fixture = ImportFixture::new();
    let image = fixture.image().await;
    let mut volume = fixture.volume("v", SIZE).await;
    let limits = QemuImgLimits { time_ms: 300, ..tool().limits };
    let script = fixture.path("sleeper");
    fs::write(&script, "#!/bin/sh\nexec sleep 1000\n").unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let sleeper = QemuImg { program: script, identity: None, limits };
    let progress = watch::Sender::new(ImageConvertProgress::default());
    let failure = import(&sleeper, &image, &mut volume, SIZE, &progress).await.unwrap_err();
    assert!(failure.to_string().contains("was killed"), "{failure}");
}

#[tokio::test]
async fn sandboxed_child_has_no_privileges() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let fixture = ImportFixture::new();
    let image = fixture.image().await;
    let mut volume = fixture.volume("v", SIZE).await;
    // The sandbox user must reach the script, even if the checkout is in a private home directory.
    let open = tempfile::tempdir_in("/var/tmp").unwrap();
    let script = open.path().join("curious");
    let text = "#!/bin/sh\nexec 1>&2\nid -u; grep -c : /proc/net/dev; grep CapBnd /proc/self/status; ulimit -f\n\
                cat /etc/shadow; echo x > /tmp/pollux-image-was-here; exit 9\n";
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    fs::set_permissions(open.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let curious = QemuImg { program: script, ..tool() };
    let progress = watch::Sender::new(ImageConvertProgress::default());
    let failure = import(&curious, &image, &mut volume, SIZE, &progress).await.unwrap_err().to_string();
    let wanted = ["1879048269; 1; CapBnd:?0000000000000000; 0;", "/etc/shadow: Permission denied"];
    assert!(wanted.iter().all(|wanted| failure.contains(wanted)), "{failure}");
    let wrote = fs::read("/tmp/pollux-image-was-here").unwrap_or_default();
    let _ = fs::remove_file("/tmp/pollux-image-was-here");
    assert!(wrote.is_empty(), "it wrote to a file");
}

#[tokio::test]
async fn a_volume_is_exported_with_its_holes() {
    let fixture = ImportFixture::new();
    let image = fixture.image().await;
    let mut volume = fixture.volume("v", SIZE + 4096).await;
    import(&tool(), &image, &mut volume, SIZE, &watch::Sender::new(ImageConvertProgress::default())).await.unwrap();

    for (name, kind) in [("out.raw", ImageExportFormat::Raw), ("out.qcow2", ImageExportFormat::Qcow2)] {
        let out = File::options().read(true).write(true).create_new(true).open(fixture.path(name)).unwrap();
        let progress = watch::Sender::new(ImageConvertProgress::default());
        let report = export(&tool(), &mut volume, SIZE, (Arc::new(out), kind), &progress).await.unwrap();

        assert!((2 << 20..4 << 20).contains(&report.written_bytes), "{report:?}");
        assert!(fs::metadata(fixture.path(name)).unwrap().blocks() * 512 < 4 << 20);
    }

    let disk = fs::read(fixture.path("disk.raw")).unwrap();
    assert!(fs::read(fixture.path("out.raw")).unwrap() == disk);
    fixture.made(&["check", "out.qcow2"], "out.qcow2");
    assert!(fs::read(fixture.made(&["convert", "-O", "raw", "out.qcow2", "back.raw"], "back.raw")).unwrap() == disk);
    inspect(&fixture.path("out.qcow2"), None).await.unwrap().check_complete().await.unwrap();
}
