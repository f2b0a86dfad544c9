//! Tests a guest's drives on a real volume with one replica.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use pollux_disk::{IoEngineKind, Pool};
use pollux_state::id::{Incarnation, Owner, ReplicaId};
use pollux_volume::{
    ConnectedReplica, InSyncSet, InSyncSetChange, LocalReplicaOpenParams, ReplicaClaim, ReplicaConnector,
    ReplicaRegistry, Volume, VolumeStartParams, VolumeUnavailable,
};
use pollux_wire::rpc_error_codes::BoxError;
use tokio::sync::watch;

use super::*;

const SIZE: u64 = 1 << 24;
const REPLICA: ReplicaId = ReplicaId(1);

/// A node with one volume, which has one replica.
struct TestNode {
    to: Arc<TestConnector>,
    set: watch::Sender<InSyncSet>,
    /// How often the volume was opened.
    opened: AtomicU64,
}

struct TestConnector {
    registry: ReplicaRegistry,
    path: LocalReplicaOpenParams,
}

impl ReplicaConnector for TestConnector {
    fn open(&self, replica: ReplicaId) -> BoxFuture<'static, Result<ConnectedReplica, BoxError>> {
        let registry = self.registry.clone();
        let path = self.path.clone();
        Box::pin(async move {
            let me = Owner { node: NodeId(1), incarnation: Incarnation(1) };
            let claim = ReplicaClaim::new(VolumeId(1), replica, Generation(1), me, SIZE);
            let opened = registry.open(&claim, &path).await?;
            Ok(opened.boxed())
        })
    }

    fn propose_change(&self, _: InSyncSetChange) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    fn acquire_bandwidth(&self, bytes: u64) -> BoxFuture<'static, u64> {
        Box::pin(std::future::ready(bytes))
    }
}

#[async_trait::async_trait]
impl VolumeProvider for TestNode {
    fn serial(&self, volume: VolumeId) -> String {
        volume.to_string()
    }

    async fn rewind(&self, _: VmId, _: Generation, _: &[(VolumeId, VolumeHandover)]) {}

    fn name(&self, _: VolumeId) -> Option<String> {
        None
    }

    fn size(&self, _: VolumeId) -> Result<u64, VolumeUnavailable> {
        Ok(SIZE)
    }

    fn replicas_on(&self, volume: VolumeId, _: NodeId) -> Vec<ReplicaId> {
        vec![ReplicaId(volume.0)]
    }

    async fn open(
        &self,
        _: VmId,
        _: Generation,
        _: VolumeId,
        handover: Option<VolumeHandover>,
    ) -> Result<(Volume, VolumeHandle), VolumeUnavailable> {
        self.opened.fetch_add(1, Ordering::Relaxed);
        let plan = VolumeStartParams {
            name: "data".into(),
            size: SIZE,
            generation: Generation(1),
            handover,
            authoritative_replica: REPLICA,
            read_preference: vec![REPLICA],
            limits: Default::default(),
            resync_slots: Default::default(),
        };
        let started = Volume::start(plan, self.to.clone(), self.set.subscribe()).await;
        Ok(started?)
    }
}

/// The drives of a machine with one disk, and what has to outlive them.
fn one_disk() -> (GuestDrives, Arc<TestNode>, (tempfile::TempDir, OwnedFd)) {
    let directory = tempfile::tempdir().unwrap();
    let pool = Pool::open(directory.path()).unwrap();
    let path = LocalReplicaOpenParams { pool, name: "v".into(), engine: IoEngineKind::Threads, rewind: None };
    path.create(SIZE).unwrap();
    let to = Arc::new(TestConnector { registry: ReplicaRegistry::new("a boot".into()), path });
    let set = InSyncSet { version: 1, members: [REPLICA].into(), replicas: [REPLICA].into(), retiring: [].into() };
    let node = Arc::new(TestNode { to, set: watch::Sender::new(set), opened: AtomicU64::new(0) });
    let drives = GuestDrives::empty(VmId(1), Some(node.clone()));
    let (attached, drive, server, qemu) = drives.prepare(&AttachedDisk::data(VolumeId(1)), "web".into()).unwrap();
    drives.tasks.spawn(server.serve_disk(drive));
    drives.state().drives.push(AttachedDrive { slot: Some(0), ..attached });
    (drives, node, (directory, qemu))
}

#[tokio::test]
async fn unplug_during_pause_does_not_abort_migration() {
    let (drives, _node, _guards) = one_disk();
    drives.open(Generation(5)).await.unwrap();
    let leaving = drives.all().remove(0);
    leaving.stop.cancel();
    leaving.stopped.cancelled().await;
    let packed = drives.hand_over(Bytes::new()).await.unwrap();
    let (handovers, _) = split_handovers(&packed).unwrap();
    assert!(handovers.is_empty());
    drives.shutdown().await;
    assert!(drives.hand_over(Bytes::new()).await.is_err(), "the machine has ended");
}

#[tokio::test]
async fn a_flush_after_the_handover_does_not_block_the_shutdown() {
    let (drives, _node, (_directory, qemu)) = one_disk();
    drives.open(Generation(5)).await.unwrap();
    drives.hand_over(Bytes::new()).await.unwrap();
    let handshake = [&b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x06"[..], &[0; 6]].concat();
    let flush = [&b"\x25\x60\x95\x13\0\0\0\x03"[..], &[0; 20]].concat();
    rustix::io::write(&qemu, &[handshake, flush].concat()).unwrap();
    let mut status = drives.open_volumes().remove(0).status();
    status.wait_for(|status| status.pending_requests == 1).await.unwrap();

    assert!(tokio::time::timeout(Duration::from_secs(10), drives.shutdown()).await.is_ok());
}

/// The volumes that an epoch names.
async fn named(drives: &GuestDrives, epoch: u64) -> Vec<VolumeId> {
    let state = drives.end_epoch(epoch, Bytes::new()).await.unwrap();
    let (handovers, _) = split_handovers(&state).unwrap();
    handovers.into_iter().filter_map(|handover| handover.volume).collect()
}

#[tokio::test]
async fn epochs_include_disk_from_hotplug_to_unplug() {
    let (drives, _node, _guards) = one_disk();
    drives.open(Generation(5)).await.unwrap();
    let added = drives.state().drives.remove(0);
    drives.begin_pair(1, NodeId(2), 0).await.unwrap();
    assert_eq!(named(&drives, 1).await, []);

    drives.state().drives.push(added);
    {
        let mut covered = std::pin::pin!(drives.wait_next_epoch_acked());
        assert!(futures::poll!(&mut covered).is_pending());
        drives.mark_acked(1);
        assert_eq!(named(&drives, 2).await, [VolumeId(1)]);
        assert!(futures::poll!(&mut covered).is_pending(), "the secondary could not undo its writes");
        drives.mark_acked(2);
        covered.await;
    }

    drives.mark_unplugged(VolumeId(1));
    assert_eq!(named(&drives, 3).await, []);
    tokio::join!(biased; drives.wait_next_epoch_acked(), drives.end_pair(1));
    drives.shutdown().await;
}

#[tokio::test]
async fn replicas_get_base_epoch_before_first_write() {
    // The control is a pair whose secondary has no copy yet: nothing is kept for it before its first epoch.
    for (after, is_notified) in [(41, true), (0, false)] {
        let (drives, _node, _guards) = one_disk();
        drives.begin_pair(1, NodeId(2), after).await.unwrap();
        drives.open(Generation(5)).await.unwrap();
        let used = drives.open_volumes().remove(0);
        // The volume says so with its next tick, and takes requests in order.
        assert!(used.flush().await);
        let mut status = used.status();
        let notified = tokio::time::timeout(
            Duration::from_secs(2),
            status.wait_for(|status| status.rollback_replicas == [REPLICA]),
        );
        assert_eq!(notified.await.is_ok(), is_notified);

        let state = drives.end_epoch(1, Bytes::new()).await.unwrap();
        let (handovers, _) = split_handovers(&state).unwrap();
        assert_eq!(handovers[0].epoch, Some(after + 1), "its volumes count on");
        drives.shutdown().await;
    }
}

#[tokio::test]
async fn volumes_stay_in_use_while_only_the_guests_pair_changes() {
    let (drives, node, _guards) = one_disk();
    drives.open(Generation(5)).await.unwrap();
    // It was paired, lost its secondary, and paused without a lease.
    drives.open(Generation(8)).await.unwrap();
    assert_eq!(node.opened.load(Ordering::Relaxed), 1, "nobody else could write");

    // It was handed over, and given back.
    drives.hand_over(Bytes::new()).await.unwrap();
    drives.open(Generation(10)).await.unwrap();
    assert_eq!(node.opened.load(Ordering::Relaxed), 2);
    drives.shutdown().await;
}

/// For example, the last replica's host lost power.
#[tokio::test]
async fn no_resume_if_disk_may_have_lost_writes() {
    let (drives, node, _guards) = one_disk();
    drives.open(Generation(5)).await.unwrap();
    let used = drives.open_volumes().remove(0);
    used.relinquish().await;
    let mut status = used.status();
    let over = status.wait_for(|status| status.stop_reason.is_some());
    assert!(tokio::time::timeout(Duration::from_secs(10), over).await.is_ok(), "it is still in use");

    // It was paused without a lease, and may have been paired meanwhile.
    for generation in [5, 7] {
        assert!(drives.open(Generation(generation)).await.is_err(), "under {generation}");
    }
    assert_eq!(node.opened.load(Ordering::Relaxed), 1, "a guest that boots may use it, and no other");
    assert_eq!(drives.lost_writes(), None, "its secondary's takeover may have failed");
    drives.shutdown().await;
}

#[tokio::test]
async fn lost_writes_force_a_reboot() {
    let (drives, node, _guards) = one_disk();
    drives.open(Generation(5)).await.unwrap();
    assert_eq!(drives.lost_writes(), None);
    // Only a replica that lacks everything is left in the set.
    node.set.send_modify(|set| (set.version, set.members) = (2, [ReplicaId(2)].into()));
    let mut status = drives.open_volumes().remove(0).status();
    let over = status.wait_for(|status| status.stop_reason.is_some());
    assert!(tokio::time::timeout(Duration::from_secs(10), over).await.is_ok(), "it is still in use");
    assert!(drives.lost_writes().is_some_and(|why| why.contains("removed from the in-sync set")));
    assert_eq!(drives.handovers_after_crash(), None, "a crash must not hide the loss");
    drives.shutdown().await;
}

#[tokio::test]
async fn record_for_a_crash_lets_the_guest_resume_only_on_intact_replicas() {
    let (crashed, _node, _guards) = one_disk();
    crashed.open(Generation(5)).await.unwrap();
    let record = crashed.handovers_after_crash().unwrap();
    crashed.shutdown().await;

    let mut before_a_reboot = record.clone();
    before_a_reboot[0].boot_ids.insert(REPLICA, "an earlier boot".into());
    for (handovers, resumes) in [(record, true), (before_a_reboot, false)] {
        let (next, _node, _guards) = one_disk();
        next.receive(pack(&handovers, &Bytes::new()).unwrap()).unwrap();
        // A crash before the volume is open must pass the same boot IDs on.
        assert_eq!(next.handovers_after_crash().unwrap()[0].boot_ids, handovers[0].boot_ids);
        assert_eq!(next.open(Generation(6)).await.is_ok(), resumes);
        next.shutdown().await;
    }
}

#[tokio::test]
async fn crash_while_a_disk_grows_leaves_the_resize_to_the_next_machine() {
    let (crashed, _node, _guards) = one_disk();
    crashed.open(Generation(5)).await.unwrap();
    crashed.all()[0].drive.grow(2 * SIZE);
    let record = crashed.handovers_after_crash().unwrap();
    crashed.shutdown().await;

    let (next, _node, _guards) = one_disk();
    next.all()[0].drive.grow(2 * SIZE);
    next.set_guest_size(0, 2 * SIZE);
    next.receive(pack(&record, &Bytes::new()).unwrap()).unwrap();
    assert_eq!(next.sizes_unknown_to_guest(), [(0, 2 * SIZE)]);

    next.set_guest_size(0, 2 * SIZE);
    assert_eq!(next.sizes_unknown_to_guest(), []);
    next.shutdown().await;
}

#[tokio::test]
async fn unresumed_kept_guest_follows_volume_generation() {
    let under = |packed: &Bytes| split_handovers(packed).unwrap().0[0].written_generation;
    let handovers = vec![VolumeHandover {
        written_generation: Some(Generation(7)),
        volume: Some(VolumeId(1)),
        ..VolumeHandover::default()
    }];
    let left = pack(&handovers, &Bytes::from_static(b"devices")).unwrap();
    let now = |generation| under(&reseal_state(&left, |_| Some(Generation(generation))).unwrap());
    assert_eq!(now(8), Some(Generation(8)), "it was killed before");
    assert_eq!(now(7), Some(Generation(7)), "only the guest's pair had ended: the writer is the same");
    // It could not reach the disks, and leaves the guest to the next one.
    let drives = GuestDrives::empty(VmId(1), None);
    drives.state().handovers = Some(handovers);
    assert_eq!(under(&drives.hand_over(Bytes::new()).await.unwrap()), Some(Generation(8)));
}

#[test]
fn new_volume_has_no_handover() {
    let of = |volume| VolumeHandover { epoch: Some(7), volume, ..VolumeHandover::default() };
    let one = VolumeId(1);
    let other = VolumeId(2);
    assert_eq!(find_handover(other, 1, &[of(Some(one))]).map(|handover| handover.epoch), None);
    assert_eq!(
        find_handover(other, 1, &[of(Some(other)), of(Some(one))]).and_then(|handover| handover.volume),
        Some(other)
    );
    assert!(find_handover(other, 1, &[of(None), of(None)]).is_some(), "older versions go by the order");
    assert!(find_handover(other, 1, &[of(None)]).is_none());
}

#[tokio::test]
async fn drives_shut_down_although_the_firmware_never_got_its_volume() {
    let (drives, _node, _guards) = one_disk();
    let firmware = AttachedDisk { volume: VolumeId(2), role: DiskRole::Firmware };
    let (attached, drive, server, _qemu) = drives.prepare(&firmware, "web".into()).unwrap();
    let (ready, _waiting) = oneshot::channel();
    drives.tasks.spawn(server.serve_firmware(drive, Bytes::new(), false, false, ready));
    drives.state().drives.push(attached);

    tokio::time::timeout(Duration::from_secs(30), drives.shutdown()).await.expect("it does not hang");
}

#[test]
fn inner_addresses_join_a_state_only_if_there_are_any() {
    let volumes = [VolumeHandover { volume: Some(VolumeId(7)), ..VolumeHandover::default() }];
    let plain = pack(&volumes[..], &Bytes::from_static(b"devices")).unwrap();
    assert_eq!(with_inner_macs(plain.clone(), Vec::new()).unwrap(), plain, "older versions can read it");
    assert_eq!(inner_macs(&plain).unwrap(), []);

    let mac = pollux_state::id::MacAddr([2; 6]);
    let inner = vec![(mac, vec![pollux_net::InnerMac { mac, vlan: Some(20), expires_in_s: 60 }])];
    let resealed = reseal_state(&with_inner_macs(plain.clone(), inner.clone()).unwrap(), |_| None).unwrap();
    assert_eq!(inner_macs(&resealed).unwrap(), inner);
    assert_eq!(split_handovers(&resealed).unwrap(), split_handovers(&plain).unwrap());
}
