//! The guest uses no data that a restore has yet to deliver, and a restore replaces none of its writes (safety rule 33).

use pollux_mirror::{ChangeId, DIRTY_CHUNK_BYTES, VolumeChunkSet};
use pollux_volume::{BarrierError, BarrierHandle};

use super::{
    point_in_time::{request, scratch},
    *,
};

fn first_chunk() -> VolumeChunkSet {
    VolumeChunkSet::covering(&(0..DIRTY_CHUNK_BYTES))
}

async fn wait_until_blocked(barrier: &BarrierHandle, is_write: bool) {
    barrier.blocked().wait_for(|all| all.iter().any(|request| request.is_write == is_write)).await.unwrap();
}

#[tokio::test]
async fn requests_wait_for_restored_data_and_writes_are_never_replaced() {
    let (_fixture, mut volume, handle) = running().await;
    let barrier = volume.close_unrestored(&handle, first_chunk());
    write(&mut volume, DIRTY_CHUNK_BYTES, 1, 4096).await.unwrap();
    let restored = Bytes::from(vec![7; 8192]);

    let deliver = async {
        wait_until_blocked(&barrier, false).await;
        barrier.write(0, restored.clone()).await.unwrap();
        barrier.open_to_reads(first_chunk()).await;
    };
    assert_eq!(tokio::join!(read(&mut volume, 0, 8192), deliver).0, restored);
    let backup = handle.point_in_time(request(ChangeId { target: 1, nonce: 1 }, None), scratch(0));
    assert!(poll_while(&mut volume, backup).await.is_none(), "a backup would lift the barrier");

    let record = async {
        wait_until_blocked(&barrier, true).await;
        barrier.open_to_writes(first_chunk()).await;
    };
    tokio::join!(write(&mut volume, 0, 2, 4096), record).0.unwrap();
    let late = poll_while(&mut volume, barrier.write(0, restored)).await;
    assert!(matches!(late, Err(BarrierError::Lifted)), "{late:?}");
    assert_eq!(read(&mut volume, 0, 8192).await, [[2; 4096], [7; 4096]].concat());
}

#[tokio::test]
async fn missing_data_stays_closed_without_a_restore() {
    let (_fixture, mut volume, handle) = running().await;
    drop(volume.close_unrestored(&handle, first_chunk()));
    assert!(pollux_disk::read(&mut volume, 0, 4096).await.is_err());
    assert!(write(&mut volume, 0, 1, 4096).await.is_err());
}

/// The writer crashes after it has restored a chunk, and before the log knows. True if the guest loses an acknowledged write.
async fn loses_a_write_in_a_crash(opens_before_the_log_knows: bool) -> bool {
    let (fixture, mut volume, handle) = running().await;
    let barrier = volume.close_unrestored(&handle, first_chunk());
    let restored = Bytes::from(vec![7; 4096]);
    poll_while(&mut volume, barrier.write(0, restored.clone())).await.unwrap();
    poll_while(&mut volume, barrier.open_to_reads(first_chunk())).await;
    if opens_before_the_log_knows {
        poll_while(&mut volume, barrier.open_to_writes(first_chunk())).await;
    }
    let is_acknowledged = tokio::select! {
        written = write(&mut volume, 0, 2, 4096) => written.is_ok(),
        () = wait_until_blocked(&barrier, true) => false,
    };
    drop(volume);
    fixture.restart("boot").await;

    let (mut volume, handle) = fixture.start().await;
    let barrier = volume.close_unrestored(&handle, first_chunk());
    poll_while(&mut volume, barrier.write(0, restored)).await.unwrap();
    poll_while(&mut volume, barrier.open_to_writes(first_chunk())).await;
    is_acknowledged && read(&mut volume, 0, 4096).await != [2; 4096]
}

#[tokio::test]
async fn next_writer_replaces_no_acknowledged_write() {
    assert!(!loses_a_write_in_a_crash(false).await);
}

#[tokio::test]
async fn write_before_the_log_entry_is_lost_in_a_crash() {
    assert!(loses_a_write_in_a_crash(true).await);
}
