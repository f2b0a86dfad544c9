//! A backup reads the content of one moment, whatever the guest writes meanwhile (safety rule 32).

use std::sync::atomic::AtomicU64;

use pollux_mirror::{ChangeId, DIRTY_CHUNK_BYTES, VolumeChunkSet};
use pollux_volume::{BARRIER_TIMEOUT, BarrierError, PointInTime, PointInTimeError, PointInTimeRequest, ScratchFile};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const MIB: usize = 1 << 20;
/// The part of the volume that the tests use.
const USED_MIB: usize = 8;

pub(super) fn request(id: ChangeId, base: Option<ChangeId>) -> PointInTimeRequest {
    PointInTimeRequest {
        id,
        base,
        targets: [1, 2].into(),
        unit_bytes: DIRTY_CHUNK_BYTES,
        extra_chunks: VolumeChunkSet::default(),
    }
}

pub(super) fn scratch(room: u64) -> ScratchFile {
    let file = tempfile::tempfile().unwrap();
    file.set_len(SIZE).unwrap();
    ScratchFile::new(file, Arc::new(AtomicU64::new(room)))
}

async fn first_backup(volume: &mut Volume, handle: &VolumeHandle, room: u64) -> PointInTime {
    poll_while(volume, handle.point_in_time(request(ChangeId { target: 1, nonce: 1 }, None), scratch(room)))
        .await
        .unwrap()
}

/// Makes a random write, of data or zeros, to the volume and to `content`.
async fn change(volume: &mut Volume, content: &mut [u8], random: &mut StdRng) {
    let offset = random.random_range(0..content.len() / 4096) * 4096;
    let bytes = (4096 << random.random_range(0..10)).min(content.len() - offset);
    let byte = random.random_range(0..4) * 50;
    content[offset..][..bytes].fill(byte);
    if byte == 0 {
        let offset = offset as u64;
        let bytes = bytes as u64;
        perform(volume, DiskOp::WriteZeroes { offset, bytes, may_punch: true, fast_only: false, durable: false })
            .await
            .unwrap();
    } else {
        write(volume, offset as u64, byte, bytes).await.unwrap();
    }
}

/// Returns the content at a moment, and what is read of it between random changes: by a backup, and by plain reads.
async fn read_during_changes(seed: u64) -> [Vec<u8>; 3] {
    let (_fixture, mut volume, handle) = running().await;
    let mut random = StdRng::seed_from_u64(seed);
    let mut content = vec![0; USED_MIB * MIB];
    for _ in 0..20 {
        change(&mut volume, &mut content, &mut random).await;
    }
    let then = content.clone();
    let view = first_backup(&mut volume, &handle, SIZE).await;
    let mut backup = Vec::new();
    let mut plain = Vec::new();
    let copy = async {
        for offset in (0..USED_MIB).map(|mib| (mib * MIB) as u64) {
            let guest = async {
                for _ in 0..4 {
                    change(&mut volume, &mut content, &mut random).await;
                }
                plain.extend(read(&mut volume, offset, 1 << 20).await);
            };
            let mut reading = Box::pin(futures::future::maybe_done(view.read(offset..offset + MIB as u64)));
            tokio::select! {
                () = guest => {}
                () = async { reading.as_mut().await; std::future::pending().await } => {}
            }
            poll_while(&mut volume, reading.as_mut()).await;
            backup.extend(ReadSegment::concat(&reading.as_mut().take_output().unwrap().unwrap()));
        }
    };
    tokio::select! {
        () = Box::pin(copy) => {}
        error = view.preserve() => panic!("{error}"),
    }
    assert!(read(&mut volume, 0, 8 << 20).await == content, "seed {seed}: a write of the guest is lost");
    [then, backup, plain]
}

#[tokio::test]
async fn backup_reads_one_moment_while_the_guest_writes() {
    for seed in 0..4 {
        let [then, backup, plain] = read_during_changes(seed).await;
        assert!(backup == then, "seed {seed}");
        assert!(plain != then, "seed {seed}: the negative control, which reads without the barrier, saw no change");
    }
}

#[tokio::test]
async fn discard_of_unread_data_is_ignored() {
    let (_fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, MIB).await.unwrap();
    let view = first_backup(&mut volume, &handle, 0).await;
    perform(&mut volume, DiskOp::Trim { offset: 0, bytes: MIB as u64, durable: false }).await.unwrap();
    let backup = poll_while(&mut volume, view.read(0..MIB as u64)).await.unwrap();
    assert!(ReadSegment::concat(&backup) == vec![1; MIB]);
}

#[tokio::test]
async fn stalled_backup_fails_instead_of_the_guest() {
    let (_fixture, mut volume, handle) = running().await;
    let view = first_backup(&mut volume, &handle, SIZE).await;
    let began = Instant::now();
    write(&mut volume, 0, 1, 4096).await.unwrap();
    assert!(began.elapsed() >= BARRIER_TIMEOUT);
    let result = poll_while(&mut volume, view.read(0..DIRTY_CHUNK_BYTES)).await;
    assert!(matches!(result, Err(PointInTimeError::Barrier(BarrierError::Lifted))), "{result:?}");
}

#[tokio::test]
async fn full_scratch_space_fails_the_backup_and_frees_the_guest() {
    let (_fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, 2 * MIB).await.unwrap();
    let view = first_backup(&mut volume, &handle, 4096).await;
    let began = Instant::now();
    let (written, error) = tokio::join!(write(&mut volume, 0, 2, MIB), view.preserve());
    assert!(written.is_ok() && matches!(error, PointInTimeError::ScratchFull), "{written:?}, {error:?}");

    drop(view);
    write(&mut volume, MIB as u64, 3, MIB).await.unwrap();
    assert!(began.elapsed() < BARRIER_TIMEOUT);
}

#[tokio::test]
async fn handover_interrupts_a_backup() {
    let (_fixture, mut volume, handle) = running().await;
    let view = first_backup(&mut volume, &handle, SIZE).await;
    assert!(poll_while(&mut volume, handle.hand_over()).await.unwrap().seal.is_some());
    let result = poll_while(&mut volume, view.read(0..DIRTY_CHUNK_BYTES)).await;
    assert!(matches!(result, Err(PointInTimeError::Barrier(BarrierError::NotInUse))), "{result:?}");
}
