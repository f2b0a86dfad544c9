//! Changed blocks survive stops, crashes, migrations and new replicas.

use pollux_mirror::{ChangeId, EXTENT_BYTES, VolumeChunkSet};

use super::{
    point_in_time::{request, scratch},
    *,
};

const WRITTEN: u64 = 2 * EXTENT_BYTES + 8192;

fn backup(nonce: u64) -> ChangeId {
    ChangeId { target: 1, nonce }
}

fn chunk_at(offset: u64) -> VolumeChunkSet {
    VolumeChunkSet::covering(&(offset..offset + 1))
}

/// Starts tracking under `id`, and returns the changes since `base`.
async fn track(
    volume: &mut Volume,
    handle: &VolumeHandle,
    id: ChangeId,
    base: Option<ChangeId>,
) -> Option<VolumeChunkSet> {
    Some(poll_while(volume, handle.point_in_time(request(id, base), scratch(0))).await?.changed().clone())
}

/// Starts backup `point`, and returns what it has to read after backup `base`.
async fn changed(volume: &mut Volume, handle: &VolumeHandle, base: u64, point: u64) -> VolumeChunkSet {
    track(volume, handle, backup(point), Some(backup(base))).await.expect("it is in use")
}

/// A volume with a write before backup 1, and one after it.
async fn written_after_backup() -> (VolumeFixture, Volume, VolumeHandle) {
    let (fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, 4096).await.unwrap();
    assert_eq!(changed(&mut volume, &handle, 0, 1).await.bytes(), SIZE, "the first backup reads everything");
    write(&mut volume, WRITTEN, 2, 4096).await.unwrap();
    (fixture, volume, handle)
}

#[tokio::test]
async fn failed_backup_loses_no_change_and_older_bitmaps_are_dropped() {
    let (_fixture, mut volume, handle) = written_after_backup().await;
    let elsewhere = ChangeId { target: 2, nonce: 1 };
    track(&mut volume, &handle, elsewhere, None).await.unwrap();
    assert_eq!(changed(&mut volume, &handle, 1, 2).await, chunk_at(WRITTEN));
    assert_eq!(changed(&mut volume, &handle, 1, 3).await, chunk_at(WRITTEN), "backup 2 has failed");
    write(&mut volume, 0, 3, 512).await.unwrap();
    assert_eq!(changed(&mut volume, &handle, 3, 4).await, chunk_at(0));
    assert_eq!(changed(&mut volume, &handle, 1, 5).await.bytes(), SIZE);

    let next = track(&mut volume, &handle, ChangeId { nonce: 2, ..elsewhere }, Some(elsewhere)).await;
    assert_eq!(next, Some(chunk_at(0)), "another target's bitmap stays");

    let removed = ChangeId { target: 3, nonce: 1 };
    track(&mut volume, &handle, removed, None).await.unwrap();
    changed(&mut volume, &handle, 5, 6).await;
    let next = track(&mut volume, &handle, ChangeId { nonce: 2, ..removed }, Some(removed)).await;
    assert_eq!(next.unwrap().bytes(), SIZE, "that of an unknown target does not");
}

#[tokio::test]
async fn changed_blocks_are_exact_after_a_stop() {
    let (fixture, mut volume, _) = written_after_backup().await;
    assert!(volume.finish(TEST_TIMEOUT).await);
    drop(volume);
    fixture.restart("another boot").await;
    let (mut volume, handle) = fixture.start().await;
    assert_eq!(changed(&mut volume, &handle, 1, 2).await, chunk_at(WRITTEN));
}

#[tokio::test]
async fn changed_blocks_are_exact_after_a_migration() {
    let (fixture, mut source, handle) = written_after_backup().await;
    let handover = poll_while(&mut source, handle.hand_over()).await;
    assert_eq!(track(&mut source, &handle, backup(2), None).await, None, "it was handed over");
    fixture.restart("boot").await;
    let (mut volume, handle) = fixture.start_after(handover).await.unwrap();
    assert_eq!(changed(&mut volume, &handle, 1, 3).await, chunk_at(WRITTEN));
}

#[tokio::test]
async fn crash_adds_only_the_active_extents() {
    let (fixture, volume, _) = written_after_backup().await;
    drop(volume);
    fixture.restart("another boot").await;
    let (mut volume, handle) = fixture.start().await;
    let mut active = VolumeChunkSet::covering(&(0..EXTENT_BYTES));
    active.insert(&(2 * EXTENT_BYTES..3 * EXTENT_BYTES));
    assert_eq!(changed(&mut volume, &handle, 1, 2).await, active);
}

#[tokio::test]
async fn joining_replica_inherits_the_changed_blocks() {
    let (fixture, mut volume, handle) = running().await;
    fixture.cut([R2]);
    write(&mut volume, 0, 1, 4096).await.unwrap();
    changed(&mut volume, &handle, 0, 1).await;
    write(&mut volume, WRITTEN, 2, 4096).await.unwrap();
    fixture.cut([]);
    poll_until(&mut volume, "R2 in the set again", || fixture.has_resynced()).await;
    assert!(volume.finish(TEST_TIMEOUT).await);
    drop(volume);

    fixture.restart("boot").await;
    fixture.cut([R1]);
    let (mut volume, handle) = fixture.start().await;
    assert_eq!(changed(&mut volume, &handle, 1, 2).await, chunk_at(WRITTEN));
}

#[tokio::test]
async fn repaired_range_counts_as_changed_on_every_replica() {
    let (fixture, mut volume, handle) = running().await;
    write(&mut volume, WRITTEN, 1, 4096).await.unwrap();
    assert!(volume.finish(TEST_TIMEOUT).await);
    let corrupt = std::fs::OpenOptions::new().write(true).open(fixture.data(R1)).unwrap();
    corrupt.write_all_at(&[9; 4096], WRITTEN).unwrap();
    changed(&mut volume, &handle, 0, 1).await;
    poll_while(&mut volume, handle.compare_fully(0..SIZE, (R2, pollux_volume::ReplicaRepair::From(R2)), 1, |_| ()))
        .await
        .unwrap();
    assert!(volume.finish(TEST_TIMEOUT).await);
    drop(volume);

    fixture.restart("boot").await;
    let (mut volume, handle) = fixture.start().await;
    let changed = changed(&mut volume, &handle, 1, 2).await;
    assert!(changed.overlaps(&(WRITTEN..WRITTEN + 1)) && changed.bytes() < SIZE, "{changed:?}");
}
