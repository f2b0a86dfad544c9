//! Imports and restores sync as they write, so that no single sync stalls the other users of the disk.

use std::{
    fs::{self, File},
    sync::Arc,
    task::{Context, Poll},
};

use pollux_disk::{BlockBackend, DiskOp, DiskOpCompletion, DiskOpTag, Replica};
use pollux_image::{DiskImageFormat, IncrementalImage, apply, export_changes, import};
use tokio::sync::watch;

use crate::fixture::*;

const MIB: usize = 1 << 20;
const BYTES: usize = 40 * MIB;
const SIZE: u64 = BYTES as u64;

/// A replica that records how many MiB each of its syncs had to write.
struct FsyncSizeRecorder {
    replica: Replica,
    unsynced_bytes: usize,
    syncs_mib: Vec<usize>,
}

impl FsyncSizeRecorder {
    async fn create(fixture: &ImageFixture, name: &str) -> Self {
        Self { replica: fixture.volume(name, SIZE).await, unsynced_bytes: 0, syncs_mib: Vec::new() }
    }
}

impl BlockBackend for FsyncSizeRecorder {
    fn size(&self) -> u64 {
        self.replica.size()
    }

    fn fast_zeroes(&self) -> bool {
        self.replica.fast_zeroes()
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        if let DiskOp::Write { data, .. } = &operation {
            self.unsynced_bytes += data.len();
        }
        if matches!(operation, DiskOp::Flush | DiskOp::Write { durable: true, .. }) && self.unsynced_bytes > 0 {
            self.syncs_mib.push(std::mem::take(&mut self.unsynced_bytes) / MIB);
        }
        self.replica.submit(tag, operation);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        self.replica.poll(cx, done)
    }
}

#[tokio::test]
async fn an_import_and_a_restore_sync_every_16_mib() {
    let fixture = ImageFixture::new();
    let progress = watch::Sender::default();
    let image = fixture.path("disk.raw");
    let backup = fixture.path("backup.qcow2");

    fs::write(&image, vec![0x5a; BYTES]).unwrap();
    let image = inspect(&image, Some(DiskImageFormat::Raw)).await.unwrap().check_complete().await.unwrap();
    let mut imported = FsyncSizeRecorder::create(&fixture, "imported").await;
    import(&image, &mut imported, SIZE, &progress).await.unwrap();
    assert_eq!(imported.syncs_mib, [16, 16, 8]);

    let mut restored = FsyncSizeRecorder::create(&fixture, "restored").await;
    let file = Arc::new(File::create_new(&backup).unwrap());
    export_changes((&mut imported, SIZE), (&mut restored, SIZE), "data@empty", file, &progress).await.unwrap();
    apply(&IncrementalImage::open(&backup).unwrap(), &mut restored, SIZE, &progress).await.unwrap();
    assert_eq!(restored.syncs_mib, [16, 16, 8]);
}
