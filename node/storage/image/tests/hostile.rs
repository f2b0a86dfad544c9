//! Imports valid and malicious images, created by `qemu-img`, through the sandbox into a replica. Needs qemu-utils;
//! under root the child runs as another user.

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use pollux_disk::{ReadSegment, Replica};
use pollux_image::{
    DiskImageFormat, ImageConvertError, ImageExportFormat, ImageRefusal, ImportSourceError, InspectedImage, QemuImg,
    QemuImgLimits, SourceImage, UntruncatedImage, export, import,
};
use tokio::sync::watch;

use crate::fixture::*;

const SIZE: u64 = 16 << 20;
/// The beginning of a script that replaces `qemu-img` for the conversion only.
const STAND_IN: &str = "#!/bin/sh\nif [ \"$1\" = info ]; then exec /usr/bin/qemu-img \"$@\"; fi\n";

impl ImageFixture {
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
        check_complete(&self.disk()).await.unwrap()
    }

    /// The same, to be read by `stand_in`, a script that begins with [`STAND_IN`].
    async fn image_read_by(&self, stand_in: &QemuImg) -> UntruncatedImage {
        let source = SourceImage::open(&self.disk(), None).unwrap();
        InspectedImage::inspect(stand_in, source, SIZE).await.unwrap().check_complete().await.unwrap()
    }

    /// Runs `qemu-img` with these arguments, and returns the path of its output file `name`.
    fn qemu_img(&self, args: &str, name: &str) -> PathBuf {
        self.run(&format!("qemu-img {args}"));
        self.path(name)
    }
}

async fn refused(path: &Path, format: Option<DiskImageFormat>) -> ImageRefusal {
    refusal(inspect(path, format).await.unwrap_err())
}

async fn first_byte(disk: &mut Replica, offset: u64) -> u8 {
    ReadSegment::concat(&pollux_disk::read(disk, offset, 512).await.unwrap())[0]
}

#[tokio::test]
async fn each_format_imports_intact_and_sparse() {
    let fixture = ImageFixture::new();
    let images = [
        (fixture.disk(), DiskImageFormat::Raw),
        (fixture.qemu_img("convert -O qcow2 disk.raw a.qcow2", "a.qcow2"), DiskImageFormat::Qcow2),
        (fixture.qemu_img("convert -c -O qcow2 disk.raw c.qcow2", "c.qcow2"), DiskImageFormat::Qcow2),
        (fixture.qemu_img("convert -O vmdk disk.raw a.vmdk", "a.vmdk"), DiskImageFormat::Vmdk),
        (fixture.qemu_img("convert -O vmdk -o subformat=streamOptimized disk.raw s", "s"), DiskImageFormat::Vmdk),
    ];
    for (at, (path, format)) in images.iter().enumerate() {
        let image = inspect(path, None).await.unwrap();
        assert_eq!((image.format(), image.size()), (format.as_str(), SIZE), "{}", path.display());
        let image = image.check_complete().await.unwrap();
        let mut volume = fixture.volume(&format!("v{at}"), SIZE + (4 << 20)).await;
        let progress = watch::Sender::default();

        let report = import(&image, &mut volume, SIZE, &progress).await.unwrap();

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
    let fixture = ImageFixture::new();
    fixture.disk();
    let secret = fixture.path("secret");
    fs::write(&secret, vec![0x53; 1 << 20]).unwrap();

    let backed = fixture.qemu_img("create -f qcow2 -b secret -F raw b.qcow2", "b.qcow2");
    assert_eq!(refused(&backed, None).await, ImageRefusal::BackingFile);
    assert_eq!(refused(&backed, Some(DiskImageFormat::Qcow2)).await, ImageRefusal::BackingFile);
    for format in ["qcow", "qed"] {
        let older =
            fixture.qemu_img(&format!("create -f {format} -b secret -F raw b.{format}"), &format!("b.{format}"));
        assert_eq!(refused(&older, None).await, ImageRefusal::BackingFile, "{format}");
    }
    let args = "create -f qcow2 -o data_file=secret,data_file_raw=on d.qcow2 1M";
    assert_eq!(refused(&fixture.qemu_img(args, "d.qcow2"), None).await, ImageRefusal::ExternalFiles);
    let parts = fixture.qemu_img("create -f vmdk -o subformat=monolithicFlat f.vmdk 1M", "f.vmdk");
    assert_eq!(refused(&parts, None).await, ImageRefusal::SeparateExtents);
    let two = fixture.qemu_img("create -f vmdk -o subformat=twoGbMaxExtentSparse t.vmdk 1M", "t.vmdk");
    assert_eq!(refused(&two, None).await, ImageRefusal::SeparateExtents);
    let parent = fixture.qemu_img("create -f vmdk p.vmdk 1M", "p.vmdk");
    fixture.qemu_img("create -f vmdk -b p.vmdk -F vmdk k.vmdk", "k.vmdk");
    assert_eq!(refused(&fixture.path("k.vmdk"), None).await, ImageRefusal::BackingFile);
    assert_eq!(inspect(&parent, None).await.unwrap().size(), 1 << 20, "the parent alone is an image");
}

#[tokio::test]
async fn encrypted_oversized_and_unsupported_images_are_rejected() {
    let fixture = ImageFixture::new();
    let args = "create --object secret,id=s,data=x -f qcow2 -o encrypt.format=luks,encrypt.key-secret=s e.qcow2 1M";
    assert_eq!(refused(&fixture.qemu_img(args, "e.qcow2"), None).await, ImageRefusal::Encrypted);
    let bomb = fixture.qemu_img("create -f qcow2 -o cluster_size=2M huge.qcow2 100T", "huge.qcow2");
    assert!(fs::metadata(&bomb).unwrap().len() < 32 << 20, "small outside");
    assert_eq!(refused(&bomb, None).await, ImageRefusal::TooLarge { size: 100 << 40, max: 1 << 40 });
    let vhdx = fixture.qemu_img("create -f vhdx x.vhdx 8M", "x.vhdx");
    let inspected = InspectedImage::inspect(&tool(), SourceImage::open(&vhdx, None).unwrap(), 1 << 20).await;
    assert_eq!(refusal(inspected.unwrap_err()), ImageRefusal::TooLarge { size: 8 << 20, max: 1 << 20 });
    let mislabelled = refused(&fixture.disk(), Some(DiskImageFormat::Qcow2)).await;
    assert!(matches!(mislabelled, ImageRefusal::Malformed { .. }), "it is not in the declared format");
    fs::write(fixture.path("empty"), b"").unwrap();
    assert_eq!(refused(&fixture.path("empty"), None).await, ImageRefusal::Empty);

    // A qcow2 whose tables are nonsense: the header is fine.
    let broken = fixture.qemu_img("convert -O qcow2 disk.raw n.qcow2", "n.qcow2");
    let mut bytes = fs::read(&broken).unwrap();
    bytes[47] |= 1;
    fs::write(&broken, bytes).unwrap();
    assert!(matches!(refused(&broken, None).await, ImageRefusal::Unreadable { .. }));
}

#[tokio::test]
async fn partial_download_is_rejected_with_advice() {
    let fixture = ImageFixture::new();
    fixture.disk();
    let cut = |path: &Path, to: u64| File::options().write(true).open(path).unwrap().set_len(to).unwrap();

    let half = fixture.qemu_img("convert -O qcow2 disk.raw half.qcow2", "half.qcow2");
    cut(&half, 1 << 20);
    let failure = check_complete(&half).await.unwrap_err();
    let text = failure.to_string();
    assert_eq!(refusal(failure), ImageRefusal::Truncated { bytes: 1 << 20 });
    assert!(text.starts_with(half.to_str().unwrap()) && text.contains("download it again"), "{text}");

    // No disk data is missing, but `qemu-img` needs the truncated part.
    let marked = fixture.qemu_img("convert -O qcow2 disk.raw marked.qcow2", "marked.qcow2");
    fixture.qemu_img("bitmap --add marked.qcow2 changes", "marked.qcow2");
    cut(&marked, fs::metadata(&marked).unwrap().len() - 100_000);
    let text = refused(&marked, None).await.to_string();
    assert!(text.contains("(Bitmap") && text.contains("download it again"), "{text}");
}

#[tokio::test]
async fn read_errors_are_attributed_to_the_image() {
    let fixture = ImageFixture::new();
    fixture.disk();
    let damaged = fixture.qemu_img("convert -c -O qcow2 disk.raw c.qcow2", "c.qcow2");
    let mut bytes = fs::read(&damaged).unwrap();
    let packed = bytes.len() - 1024;
    bytes[packed..].fill(0xff);
    fs::write(&damaged, bytes).unwrap();

    let image = check_complete(&damaged).await.unwrap();
    let mut volume = fixture.volume("v", SIZE).await;
    let imported = import(&image, &mut volume, SIZE, &watch::Sender::default()).await;

    let refused = refusal(imported.unwrap_err());
    assert!(matches!(refused, ImageRefusal::Unreadable { message } if message.contains("error while reading")));
}

#[tokio::test]
async fn image_with_only_bad_refcounts_is_accepted() {
    let fixture = ImageFixture::new();
    fixture.disk();
    let args = "convert -O qcow2 -o lazy_refcounts=on disk.raw open.qcow2";
    let open = fixture.qemu_img(args, "open.qcow2");
    let mut bytes = fs::read(&open).unwrap();
    // Set the dirty flag, and clear all refcounts.
    bytes[79] |= 1;
    let counts = usize::try_from(u64::from_be_bytes(*bytes[48..].first_chunk().unwrap())).unwrap();
    let counts = usize::try_from(u64::from_be_bytes(*bytes[counts..].first_chunk().unwrap())).unwrap();
    bytes[counts..counts + 512].fill(0);
    fs::write(&open, bytes).unwrap();
    let check = Command::new("qemu-img").arg("check").arg(&open).status().unwrap();
    assert_eq!(check.code(), Some(2), "errors, as of an image that lacks data");

    let image = check_complete(&open).await.unwrap();
    let mut volume = fixture.volume("v", SIZE).await;
    import(&image, &mut volume, SIZE, &watch::Sender::default()).await.unwrap();

    assert_eq!(first_byte(&mut volume, 2 << 20).await, 0x5a);
    assert_eq!(first_byte(&mut volume, SIZE - 512).await, 7);
}

#[tokio::test]
async fn only_a_regular_file_is_opened_and_no_link_is_followed() {
    let fixture = ImageFixture::new();
    fixture.disk();
    symlink(fixture.path("disk.raw"), fixture.path("link")).unwrap();
    fs::create_dir(fixture.path("real")).unwrap();
    fs::copy(fixture.path("disk.raw"), fixture.path("real/disk.raw")).unwrap();
    symlink(fixture.path("real"), fixture.path("linked")).unwrap();
    let pipe = fixture.path("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());

    let open = |path: &Path| SourceImage::open(path, None).map(|source| source.header().unwrap());
    for path in ["link", "linked/disk.raw"] {
        assert!(matches!(open(&fixture.path(path)), Err(ImportSourceError::Link { .. })), "{path}");
    }
    assert!(matches!(open(&pipe), Err(ImportSourceError::Special { kind: "a pipe", .. })));
    assert!(matches!(open(Path::new("/dev/zero")), Err(ImportSourceError::Special { .. })));
    assert!(matches!(open(fixture.dir.path()), Err(ImportSourceError::Special { kind: "a directory", .. })));
    assert!(matches!(open(&fixture.path("none")), Err(ImportSourceError::Open { .. })));
    assert_eq!(open(&fixture.path("real/disk.raw")).unwrap().size, SIZE);
}

#[tokio::test]
async fn import_stops_at_the_data_limit() {
    let fixture = ImageFixture::new();
    let image = fixture.image().await;
    let mut volume = fixture.volume("v", SIZE).await;
    let progress = watch::Sender::default();
    let failure = import(&image, &mut volume, 1 << 20, &progress).await.unwrap_err();
    assert!(matches!(failure, ImageConvertError::TooMuchData { max } if max == 1 << 20), "{failure:?}");
    assert!(progress.borrow().written_bytes <= 1 << 20, "{:?}", progress.borrow());

    let mut small = fixture.volume("small", 1 << 20).await;
    let failure = import(&image, &mut small, SIZE, &progress).await.unwrap_err();
    assert!(matches!(failure, ImageConvertError::TooSmall { .. }), "{failure:?}");
}

#[tokio::test]
async fn hanging_qemu_img_is_killed() {
    let fixture = ImageFixture::new();
    let mut volume = fixture.volume("v", SIZE).await;
    let limits = QemuImgLimits { time_ms: 300, ..tool().limits };
    let script = fixture.path("sleeper");
    fs::write(&script, format!("{STAND_IN}exec sleep 1000\n")).unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let sleeper = QemuImg { program: script, identity: None, limits };
    let image = fixture.image_read_by(&sleeper).await;
    let failure = import(&image, &mut volume, SIZE, &watch::Sender::default()).await.unwrap_err();
    assert!(failure.to_string().contains("was killed"), "{failure}");
}

#[tokio::test]
async fn sandboxed_child_has_no_privileges() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let fixture = ImageFixture::new();
    let mut volume = fixture.volume("v", SIZE).await;
    // The sandbox user must reach the script, even if the checkout is in a private home directory.
    let open = tempfile::tempdir_in("/var/tmp").unwrap();
    let script = open.path().join("curious");
    let text = "exec 1>&2\nid -u; grep -c : /proc/net/dev; grep CapBnd /proc/self/status; ulimit -f\n\
                cat /etc/shadow; echo x > /tmp/pollux-image-was-here; exit 9\n";
    fs::write(&script, [STAND_IN, text].concat()).unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    fs::set_permissions(open.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let curious = QemuImg { program: script, ..tool() };
    let progress = watch::Sender::default();
    let image = fixture.image_read_by(&curious).await;
    let failure = import(&image, &mut volume, SIZE, &progress).await.unwrap_err().to_string();
    let wanted = ["1879048269; 1; CapBnd:?0000000000000000; 0;", "/etc/shadow: Permission denied"];
    assert!(wanted.iter().all(|wanted| failure.contains(wanted)), "{failure}");
    let wrote = fs::read("/tmp/pollux-image-was-here").unwrap_or_default();
    let _ = fs::remove_file("/tmp/pollux-image-was-here");
    assert!(wrote.is_empty(), "it wrote to a file");
}

#[tokio::test]
async fn a_volume_is_exported_with_its_holes() {
    let fixture = ImageFixture::new();
    let image = fixture.image().await;
    let mut volume = fixture.volume("v", SIZE + 4096).await;
    import(&image, &mut volume, SIZE, &watch::Sender::default()).await.unwrap();

    for (name, kind) in [("out.raw", ImageExportFormat::Raw), ("out.qcow2", ImageExportFormat::Qcow2)] {
        let out = File::options().read(true).write(true).create_new(true).open(fixture.path(name)).unwrap();
        let progress = watch::Sender::default();
        let report = export(&tool(), &mut volume, SIZE, (Arc::new(out), kind), &progress).await.unwrap();

        assert!((2 << 20..4 << 20).contains(&report.written_bytes), "{report:?}");
        assert!(fs::metadata(fixture.path(name)).unwrap().blocks() * 512 < 4 << 20);
    }

    let disk = fs::read(fixture.path("disk.raw")).unwrap();
    assert!(fs::read(fixture.path("out.raw")).unwrap() == disk);
    fixture.qemu_img("check out.qcow2", "out.qcow2");
    assert!(fs::read(fixture.qemu_img("convert -O raw out.qcow2 back.raw", "back.raw")).unwrap() == disk);
    check_complete(&fixture.path("out.qcow2")).await.unwrap();
}
