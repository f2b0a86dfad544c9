//! Incremental images: exported from replicas, applied to a base, and read by `qemu-img`.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::PathBuf,
    process::{Command, Stdio},
    sync::Arc,
};

use bytes::Bytes;
use pollux_disk::{BLOCK_BYTES, DiskOp, IoEngineKind, Pool, Replica, perform};
use pollux_image::{
    ImageConvertError, ImageConvertProgress, ImageConvertReport, ImageRefusal, ImportSourceError, IncrementalImage,
    SourceImage, apply, export_changes, verify_restore,
};
use tokio::sync::watch;

const MIB: u64 = 1 << 20;
const BLOCK: u64 = BLOCK_BYTES as u64;
/// Not a multiple of the cluster size, and more than one L2 table covers.
const SIZE: u64 = 513 * MIB + 512;
/// The size after the disk grew.
const LARGER: u64 = 515 * MIB;

struct BackupFixture {
    dir: tempfile::TempDir,
    pool: Pool,
    progress: watch::Sender<ImageConvertProgress>,
}

impl BackupFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        fs::create_dir(dir.path().join("pool")).unwrap();
        let pool = Pool::open(&dir.path().join("pool")).unwrap();
        Self { dir, pool, progress: watch::Sender::default() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A disk with 1 MiB of each given byte at its offset.
    async fn disk(&self, name: &str, size: u64, content: &[(u64, u8)]) -> Replica {
        // Replicas consist of whole blocks.
        let whole = size.next_multiple_of(BLOCK);
        self.pool.create(name, whole).unwrap();
        let mut disk = self.pool.open_replica(name, whole, IoEngineKind::default()).await.unwrap();
        for (offset, byte) in content {
            let bytes = MIB.min(size - offset);
            let data = Bytes::from(vec![*byte; usize::try_from(bytes).unwrap()]);
            perform(&mut disk, DiskOp::Write { offset: *offset, data, durable: false }).await.unwrap();
        }
        disk
    }

    /// Monday, Tuesday and Wednesday: a file changes, one is deleted, one grows beyond the old end.
    async fn days(&self) -> [(Replica, u64); 3] {
        let last = SIZE / MIB * MIB;
        [
            (self.disk("mon", SIZE, &[(0, 1), (7 * MIB, 2), (300 * MIB, 3), (last, 4)]).await, SIZE),
            (self.disk("tue", SIZE, &[(0, 1), (7 * MIB + 512, 2), (300 * MIB, 0), (last, 5)]).await, SIZE),
            (self.disk("wed", LARGER, &[(0, 1), (7 * MIB + 512, 2), (last, 5), (514 * MIB, 6)]).await, LARGER),
        ]
    }

    async fn export(&self, now: &mut (Replica, u64), before: &mut (Replica, u64), name: &str) -> ImageConvertReport {
        let file = File::options().read(true).write(true).create_new(true).open(self.path(name)).unwrap();
        self.progress.send_replace(ImageConvertProgress::default());
        let (now, before) = ((&mut now.0, now.1), (&mut before.0, before.1));
        export_changes(now, before, "data@earlier", Arc::new(file), &self.progress).await.unwrap()
    }

    /// Applies files with changes to a new disk with Monday's content.
    async fn restore(&self, name: &str, size: u64, changes: &[&str]) -> Result<(), ImageConvertError> {
        let last = SIZE / MIB * MIB;
        let mut disk = self.disk(name, size, &[(0, 1), (7 * MIB, 2), (300 * MIB, 3), (last, 4)]).await;
        let all = changes.iter().map(|name| IncrementalImage::open(&self.path(name))).collect::<Result<Vec<_>, _>>()?;
        for changes in &all {
            // Overwriting existing data takes no space.
            apply(changes, &mut disk, 2 * MIB, &self.progress).await?;
        }
        verify_restore(&mut disk, &all, &self.progress).await
    }

    fn assert_same(&self, one: &str, other: &str) {
        let data = |name: &str| self.path("pool").join(name).join("data");
        self.run("cmp", &["-n", &LARGER.to_string(), data(one).to_str().unwrap(), data(other).to_str().unwrap()]);
    }

    fn run(&self, program: &str, args: &[&str]) {
        let output = Command::new(program).args(args).current_dir(self.dir.path()).stdin(Stdio::null()).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{program} {args:?}: {output:?}");
    }
}

fn refused<T: std::fmt::Debug>(result: Result<T, ImageConvertError>) -> ImageRefusal {
    match result {
        Err(ImageConvertError::Source(ImportSourceError::Refused { refused, .. })) => refused,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn changes_bring_an_earlier_disk_to_a_later_state() {
    let fixture = BackupFixture::new();
    let [mut mon, mut tue, mut wed] = fixture.days().await;
    let report = fixture.export(&mut tue, &mut mon, "tue.qcow2").await;
    // A block of 1 MiB that moved by a sector, and the last sector of the disk.
    assert_eq!((report.size, report.written_bytes), (SIZE, 3 << 16));
    fixture.export(&mut wed, &mut tue, "wed.qcow2").await;
    let last = SIZE / MIB * MIB;
    let same = fixture.disk("same", LARGER, &[(0, 1), (7 * MIB + 512, 2), (last, 5), (514 * MIB, 6)]).await;
    let mut same = (same, LARGER);
    assert_eq!(fixture.export(&mut wed, &mut same, "nothing.qcow2").await.written_bytes, 0);

    fixture.restore("again", LARGER, &["tue.qcow2", "wed.qcow2", "nothing.qcow2"]).await.unwrap();
    fixture.assert_same("again", "wed");
    fixture.restore("exact", SIZE, &["tue.qcow2"]).await.unwrap();
    fixture.assert_same("exact", "tue");

    let small = fixture.restore("small", SIZE, &["tue.qcow2", "wed.qcow2"]).await;
    assert!(matches!(small, Err(ImageConvertError::TooSmall { image: LARGER, .. })), "{small:?}");
}

#[tokio::test]
async fn changes_are_not_applied_to_another_disk() {
    let fixture = BackupFixture::new();
    let [mut mon, mut tue, mut wed] = fixture.days().await;
    fixture.export(&mut tue, &mut mon, "tue.qcow2").await;
    fixture.export(&mut wed, &mut tue, "wed.qcow2").await;
    let (tuesday, wednesday) = (
        IncrementalImage::open(&fixture.path("tue.qcow2")).unwrap(),
        IncrementalImage::open(&fixture.path("wed.qcow2")).unwrap(),
    );
    assert!(wednesday.follows(&tuesday) && !tuesday.follows(&wednesday) && !tuesday.follows(&tuesday));

    let skipped = refused(fixture.restore("skipped", LARGER, &["wed.qcow2"]).await);
    assert_eq!(skipped, ImageRefusal::WrongBase { since: "data@earlier".to_owned() });
    let whole = refused(SourceImage::open(&fixture.path("tue.qcow2"), None).map_err(ImageConvertError::from));
    assert_eq!(whole, ImageRefusal::Incremental { since: "data@earlier".to_owned() });
}

#[tokio::test]
async fn damaged_files_are_refused() {
    let fixture = BackupFixture::new();
    let [mut mon, mut tue, _] = fixture.days().await;
    fixture.export(&mut tue, &mut mon, "tue.qcow2").await;
    let bytes = fs::read(fixture.path("tue.qcow2")).unwrap();
    for end in [0, 1, 103, 200, 65536, bytes.len() / 2, bytes.len() - 65536] {
        fs::write(fixture.path("cut.qcow2"), &bytes[..end]).unwrap();
        let refused = refused(IncrementalImage::open(&fixture.path("cut.qcow2")).map_err(ImageConvertError::from));
        assert!(matches!(refused, ImageRefusal::NotIncremental | ImageRefusal::Truncated { .. }), "{end}: {refused:?}");
    }
    // One bit of the data.
    let file = File::options().write(true).open(fixture.path("tue.qcow2")).unwrap();
    file.write_all_at(&[bytes[65536 + 700] ^ 1], 65536 + 700).unwrap();
    let flipped = refused(fixture.restore("flipped", SIZE, &["tue.qcow2"]).await);
    assert!(matches!(flipped, ImageRefusal::WrongBase { .. }), "{flipped:?}");
}

#[tokio::test]
async fn qemu_img_reads_an_incremental_with_its_base() {
    let fixture = BackupFixture::new();
    let [mut mon, mut tue, _] = fixture.days().await;
    fixture.export(&mut tue, &mut mon, "tue.qcow2").await;
    fixture.run("qemu-img", &["rebase", "-u", "-b", "pool/mon/data", "-F", "raw", "tue.qcow2"]);
    fixture.run("qemu-img", &["check", "tue.qcow2"]);
    let size = format!(
        "json:{{\"driver\":\"raw\",\"size\":{SIZE},\"file\":{{\"driver\":\"file\",\"filename\":\"pool/tue/data\"}}}}"
    );
    fixture.run("qemu-img", &["compare", "tue.qcow2", &size]);
    // It has written a new header, and kept ours.
    fixture.restore("again", SIZE, &["tue.qcow2"]).await.unwrap();
}
