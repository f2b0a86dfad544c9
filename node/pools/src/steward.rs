//! Moves of replicas, beside the mirror, which copies. The volume's writer compares the replicas, waits for as long as
//! the old replica is to be kept, and then asks the log to end the move. If nobody writes, the node of the authority
//! holds the volume for as long as there is something to copy.
//!
//! Level-triggered: another writer continues where this one was, from the log alone.

use std::{
    collections::BTreeSet,
    sync::{Arc, MutexGuard, PoisonError},
    time::Duration,
};

use pollux_disk::Disk as _;
use pollux_hooks::fault_points;
use pollux_replication::millis;
use pollux_state::{
    ClusterState, Command, UnixMs, VolumeCommand,
    command::Comparison,
    id::{Generation, NodeId, OpId, ReplicaId, VolumeId},
    operation::{CopyReport, OperationKind},
    volume::{Purpose, Stage, Volume, VolumeMove},
};
use pollux_volume::{Handover, VolumeHandle};
use tokio::time::Instant;

use super::{Volumes, news, turns::Comparer, verify::ROUNDS_MAX};

/// Delay before a failed step is repeated, in milliseconds.
const AGAIN_MS: u64 = 2_000;
/// Time without progress after which a copy is cancelled if a drain waits for it.
const STALLED_AFTER: Duration = Duration::from_mins(5);

/// The bytes that an operation had copied at its last progress, and the time of that.
#[derive(Debug, Default)]
struct Progress(Option<((OpId, u64), Instant)>);

impl Progress {
    /// True once for each [`STALLED_AFTER`] in which nothing was copied.
    fn has_stalled(&mut self, op: OpId, copied: u64, now: Instant) -> bool {
        let since = self.0.filter(|(last, _)| *last == (op, copied)).map_or(now, |(_, since)| since);
        self.0 = Some(((op, copied), since)).filter(|_| now - since < STALLED_AFTER);
        self.0.is_none()
    }
}

/// True if a move takes a replica from a node whose drain has not ended.
fn holds_a_drain(state: &ClusterState, volume: &Volume, moving: VolumeMove) -> bool {
    let drain = state.node_of_replica(volume, moving.from).and_then(|node| state.nodes.get(&node)?.drain.as_ref());
    drain.and_then(|drain| state.operations.get(&drain.op)).is_some_and(|operation| operation.ended.is_none())
}

/// The move of a volume, and the time until which its old replica is kept, if that is known. A VM's move keeps the old
/// replica until that move has ended.
fn kept_until(state: &ClusterState, volume: &Volume) -> Option<(VolumeMove, UnixMs)> {
    let moving = volume.moving?;
    let Some(Stage::Kept { since }) = volume.stage() else { return None };
    let operation = state.operations.get(&moving.op)?;
    let keep_ms = match &operation.kind {
        OperationKind::MoveVolume { keep_ms, .. } => *keep_ms,
        // A failed move returns its volumes in the same way.
        OperationKind::Migrate { .. } if operation.ended.is_some() => 0,
        OperationKind::Migrate { .. } | OperationKind::Drain { .. } => return None,
    };
    Some((moving, since.saturating_add(keep_ms)))
}

/// The limit on copying that the move's operation sets, if any, in bytes per second.
fn bandwidth(state: &ClusterState, moving: VolumeMove) -> Option<u64> {
    state.operations.get(&moving.op)?.kind.bandwidth()
}

/// The replicas that are to be removed at `now`, and the delay after which that may change without an entry in the log.
pub(super) fn going(state: &ClusterState, volume: &Volume, now: UnixMs) -> (BTreeSet<ReplicaId>, Option<Duration>) {
    let kept = kept_until(state, volume).filter(|_| !state.stays_for_secondary(volume));
    let Some((moving, until)) = kept else { return (BTreeSet::new(), None) };
    let left = until.saturating_sub(now);
    if left == 0 { ([moving.from].into(), None) } else { (BTreeSet::new(), Some(Duration::from_millis(left))) }
}

/// The in-sync replicas with which the secondary of a guest in lockstep may go on at `now`, on its node. The new replica of a move comes last,
/// because it was not compared yet or the move can still be cancelled. The old one is left out once it goes, if there is another: it stays
/// until the secondary has an epoch without it.
pub(super) fn for_secondary(state: &ClusterState, volume: &Volume, node: NodeId, now: UnixMs) -> Vec<ReplicaId> {
    let there = volume.set.iter().copied().filter(|replica| state.node_of_replica(volume, *replica) == Some(node));
    let (leaving, _) = going(state, volume, now);
    let (goes, mut stays): (Vec<_>, Vec<_>) = there.partition(|replica| leaving.contains(replica));
    if stays.is_empty() {
        return goes;
    }
    stays.sort_by_key(|replica| volume.moving.is_some_and(|moving| moving.to == *replica));
    stays
}

/// The replicas with which a guest in lockstep can go on as `said`, the best first; `here` are those of this node. Only one that was told of the
/// guest's last whole epoch can return to it, and only one that is still in sync has everything.
pub(super) fn as_of_epoch(volume: &Volume, here: &[ReplicaId], said: &Handover) -> Vec<ReplicaId> {
    let told = match (&*said.replicas, &said.replica) {
        // From versions that told one replica, and did not say which.
        ([], None) => here,
        ([], Some(one)) => std::slice::from_ref(one),
        (all, _) => all,
    };
    told.iter().copied().filter(|replica| volume.set.contains(replica)).collect()
}

/// The last request to the log to end a move. The answer depends only on the volume and the operation, so the request
/// is repeated only after one of them has changed: each request is an entry in every node's log.
#[derive(Debug, Default)]
struct Ending(Option<(Volume, bool)>);

impl Ending {
    /// The request to make `now`, if any. The old replica leaves the in-sync set first, so that the mirror does not miss
    /// it.
    fn due(&mut self, state: &ClusterState, it: &Volume, now: UnixMs) -> Option<Command> {
        let (going, _) = going(state, it, now);
        let moving = it.moving.filter(|moving| going.contains(&moving.from) && !it.set.contains(&moving.from))?;
        let over = state.operations.get(&moving.op).is_some_and(|operation| operation.ended.is_some());
        let known = (it.clone(), over);
        if self.0.as_ref() == Some(&known) {
            return None;
        }
        self.0 = Some(known);
        Some(Command::Volume(VolumeCommand::EndVolumeMove { volume: it.id, op: moving.op, version: it.version }))
    }
}

/// True if the volume still has the generation, and its set the version, of `it`.
fn is_same(state: &ClusterState, it: &Volume) -> bool {
    let now = state.volumes.get(&it.id);
    now.is_some_and(|now| (now.generation, now.version) == (it.generation, it.version))
}

/// True if the volume needs a writer at `now`: to bring a replica up to date, to compare replicas, or to end a move.
fn wants_a_writer(state: &ClusterState, volume: &Volume, now: UnixMs) -> bool {
    let outside = volume.replicas.iter().any(|(id, replica)| replica.is_sound() && !volume.set.contains(id));
    let moves = match volume.stage() {
        Some(Stage::Comparing) => true,
        Some(Stage::Kept { .. }) => kept_until(state, volume).is_some_and(|(_, until)| until <= now),
        Some(Stage::Copying) | None => false,
    };
    (outside || moves) && !volume.incomplete
}

impl Volumes {
    /// Looks after the move of a volume that is in use here under `generation`.
    pub(super) async fn steward(self, id: VolumeId, generation: Generation, handle: VolumeHandle) {
        let mut applied = self.0.consensus.watch();
        let mut compared: Option<(OpId, u64)> = None;
        let mut limited: Option<u64> = None;
        let (mut ending, mut progress) = (Ending::default(), Progress::default());
        loop {
            let state = applied.borrow_and_update().state.clone();
            let Some(it) = state.volumes.get(&id).filter(|it| it.generation == generation) else { return };
            let mut again = None;
            let most = it.moving.and_then(|moving| bandwidth(&state, moving));
            if most != limited {
                handle.limit_copying(most).await;
                limited = most;
            }
            match (it.moving, it.stage()) {
                (Some(moving), Some(Stage::Comparing)) if compared != Some((moving.op, it.version)) => {
                    if self.compare(&state, it, moving, &handle).await {
                        compared = Some((moving.op, it.version));
                    } else {
                        again = Some(Duration::from_millis(AGAIN_MS));
                    }
                }
                (Some(moving), Some(Stage::Kept { .. })) if kept_until(&state, it).is_some() => {
                    handle.prefer(vec![moving.to]).await;
                    again = going(&state, it, self.0.wall.now()).1;
                    if let Some(command) = ending.due(&state, it, self.0.wall.now()) {
                        fault_points::at(fault_points::Place::VolumeEnd).await;
                        if let pollux_state::Outcome::Refused(why) = self.propose(command).await {
                            tracing::info!(volume = it.name, %why, "the cluster refused the end of a replica's move");
                        }
                    }
                }
                (Some(moving), Some(Stage::Copying)) if holds_a_drain(&state, it, moving) => {
                    let copied = handle
                        .status()
                        .borrow()
                        .replicas
                        .iter()
                        .find(|it| it.id == moving.to)
                        .map_or(0, |it| it.copied);
                    if progress.has_stalled(moving.op, copied, Instant::now()) {
                        tracing::warn!(volume = it.name, "cancelling a stalled copy, because a drain waits for it");
                        self.propose(Command::Cancel { op: moving.op }).await;
                    }
                    again = Some(Duration::from_millis(AGAIN_MS));
                }
                _ => {}
            }
            if !handle.is_in_use() {
                return;
            }
            if !news(&mut applied, again).await {
                return;
            }
        }
    }

    /// Compares the replicas, and reports the result to the log. `false`: there is no result.
    async fn compare(&self, state: &Arc<ClusterState>, it: &Volume, moving: VolumeMove, handle: &VolumeHandle) -> bool {
        // Another comparison in progress finds the same. This one waits for it, rather than make it begin anew.
        let _turn = self.0.turns.take(it.id, Comparer::Move).await;
        if !is_same(&self.state(), it) {
            return false;
        }
        fault_points::at(fault_points::Place::VolumeCompare).await;
        let (asked, begun) = (Instant::now(), self.0.wall.now());
        let accepted = state.operations.get(&moving.op).map_or(begun, |operation| operation.started);
        let copied = handle.status().borrow().replicas.iter().find(|it| it.id == moving.to).map_or(0, |it| it.copied);
        let found = tokio::select! {
            found = handle.compare_fully(0..it.stored_bytes(), (it.authority, false), ROUNDS_MAX, |_| ()) => found,
            // The move was called off, or the set has changed.
            () = self.is_another(it) => None,
        };
        let Some(found) = found else { return false };
        let first = found.differs.values().filter_map(|difference| difference.places.first()).map(|it| it.start).min();
        let comparison = if let Some(first) = first {
            let differs: Vec<String> = found.differs.keys().map(|id| state.place_of_replica(it, *id)).collect();
            Comparison::Different(format!(
                "{} differs from {} at byte {first}",
                differs.join(", "),
                state.place_of_replica(it, it.authority)
            ))
        } else if !found.left_out.is_empty() {
            let bytes = found.left_out_bytes();
            tracing::warn!(volume = it.name, bytes, "replicas did not answer a comparison in time; asking them again");
            return false;
        } else {
            Comparison::Equal(CopyReport {
                copied_bytes: copied,
                copy_ms: begun.saturating_sub(accepted),
                compare_ms: millis(asked.elapsed()),
            })
        };
        let (volume, op, generation, version) = (it.id, moving.op, it.generation, it.version);
        let command = Command::Volume(VolumeCommand::Compared { volume, op, generation, version, comparison });
        if let pollux_state::Outcome::Refused(why) = self.propose(command).await {
            tracing::info!(volume = it.name, %why, "the cluster refused the result of a comparison");
        }
        true
    }

    /// Returns when the generation of a volume, or the version of its set, is no longer that of `it`.
    async fn is_another(&self, it: &Volume) {
        let mut applied = self.0.consensus.watch();
        // If there are no more decisions, the daemon is ending.
        let _ = applied.wait_for(|view| !is_same(&view.state, it)).await;
    }

    /// Holds volumes without a living writer for as long as something is to be copied or compared.
    pub(super) async fn care(self) {
        let mut applied = self.0.consensus.watch();
        loop {
            let (state, now) = (applied.borrow_and_update().state.clone(), self.0.wall.now());
            for it in state.volumes.values() {
                let here = state.node_of_replica(it, it.authority) == Some(self.0.me.node);
                let free = state.writer(it).is_none_or(|writer| !state.lives(writer));
                let wanted = here && free && it.unmade().next().is_none() && wants_a_writer(&state, it, now);
                if wanted && self.cared().insert(it.id) {
                    let (this, id) = (self.clone(), it.id);
                    self.spawn(async move {
                        this.care_for(id).await;
                        // A volume that cannot be held is not tried again with each entry of the log.
                        tokio::time::sleep(Duration::from_millis(AGAIN_MS)).await;
                        this.cared().remove(&id);
                    });
                }
            }
            // The time for which an old replica is kept may end without an entry.
            if !news(&mut applied, Some(Duration::from_millis(AGAIN_MS))).await {
                return;
            }
        }
    }

    fn cared(&self) -> MutexGuard<'_, BTreeSet<VolumeId>> {
        self.0.cared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn care_for(&self, id: VolumeId) {
        let mut held = match self.hold(id, Purpose::Copy).await {
            Ok(held) => held,
            // Somebody else has taken it, or its replicas cannot be reached. The next round checks it again.
            Err(why) => {
                return tracing::info!(volume = %id, %why, "a volume cannot be opened for its move or comparison");
            }
        };
        let generation = held.generation();
        let mut applied = self.0.consensus.watch();
        let done = async {
            loop {
                let state = applied.borrow_and_update().state.clone();
                let held = state.volumes.get(&id).filter(|it| it.generation == generation);
                if held.is_none_or(|it| !wants_a_writer(&state, it, self.0.wall.now()))
                    || applied.changed().await.is_err()
                {
                    return;
                }
            }
        };
        let mut nothing = Vec::new();
        let working = async {
            loop {
                std::future::poll_fn(|cx| held.disk().poll(cx, &mut nothing)).await;
            }
        };
        tokio::select! {
            () = done => {}
            () = working => {}
        }
        if let Err(why) = held.release(true).await {
            tracing::debug!(volume = %id, %why, "another node took over a volume during its move or comparison");
        }
    }
}

#[cfg(test)]
mod tests {
    use pollux_examples::state::volume;
    use pollux_state::{
        id::PoolId,
        operation::Operation,
        volume::{Kept, Pool},
    };

    use super::*;

    const OP: OpId = OpId([7; 16]);
    const OLD: ReplicaId = ReplicaId(1);
    const NEW: ReplicaId = ReplicaId(2);
    const NOW: UnixMs = 1_000;

    /// A volume whose new replica was found equal, and whose old one has left the set.
    fn moved() -> (ClusterState, Volume) {
        let kept = Some(Kept { since: 0, report: CopyReport::default() });
        let moving = Some(VolumeMove { op: OP, from: OLD, to: NEW, kept });
        let it = Volume { version: 5, moving, ..volume(&[OLD.0, NEW.0], &[NEW.0]) };
        let kind = OperationKind::MoveVolume {
            volume: it.id,
            volume_name: it.name.clone(),
            from: OLD,
            to: NEW,
            from_place: "n1:fast".into(),
            to_place: "n2:fast".into(),
            keep_ms: 0,
            bandwidth: Some(1_000_000),
        };
        let operation = Operation { id: OP, kind, cancel: false, index: 1, started: 0, begun: Some(0), ended: None };
        let mut state = ClusterState::default();
        state.operations.insert(OP, operation);
        (state, it)
    }

    #[test]
    fn what_the_log_refused_is_asked_again_when_it_knows_something_else_and_not_before() {
        let ((state, mut it), mut ending) = (moved(), Ending::default());
        let asked = Some(Command::Volume(VolumeCommand::EndVolumeMove { volume: it.id, op: OP, version: 5 }));
        assert_eq!(ending.due(&state, &it, NOW), asked);
        // The log refused it, and makes unrelated decisions.
        assert!((0..100).all(|_| ending.due(&state, &it, NOW).is_none()));

        // The new replica fails, and recovers.
        it.replicas.entry(NEW).and_modify(|replica| replica.failed = Some("the disk is broken".into()));
        assert_eq!(ending.due(&state, &it, NOW), asked);
        it.replicas.entry(NEW).and_modify(|replica| replica.failed = None);
        assert_eq!(ending.due(&state, &it, NOW), asked);
        assert_eq!(ending.due(&state, &it, NOW), None);
    }

    #[test]
    fn a_secondary_may_go_on_with_all_replicas_that_stay() {
        let second = NodeId(2);
        let (mut state, mut it) = moved();
        for (id, node) in [(1, second), (2, second), (3, NodeId(3))] {
            let (name, path) = (format!("p{id}"), format!("/p{id}"));
            state.pools.insert(PoolId(id), Pool { id: PoolId(id), node, name, path, since: 0 });
        }
        it.set.insert(OLD);
        assert_eq!(for_secondary(&state, &it, second, NOW), [NEW], "the old one goes now");
        assert!(for_secondary(&state, &it, NodeId(3), NOW).is_empty());

        // Its user wanted the old one to be kept for a while.
        for operation in state.operations.values_mut() {
            let OperationKind::MoveVolume { keep_ms, .. } = &mut operation.kind else { panic!("it moves a volume") };
            *keep_ms = u64::MAX;
        }
        assert_eq!(for_secondary(&state, &it, second, NOW), [OLD, NEW], "the move can be cancelled");

        // The newer of two replicas there moves to another node.
        let (other, _) = moved();
        state.operations = other.operations;
        it = Volume { set: [OLD, NEW, ReplicaId(3)].into(), ..volume(&[1, 2, 3], &[1]) };
        let kept = Some(Kept { since: 0, report: CopyReport::default() });
        it.moving = Some(VolumeMove { op: OP, from: NEW, to: ReplicaId(3), kept });
        assert_eq!(for_secondary(&state, &it, second, NOW), [OLD]);
    }

    #[test]
    fn a_guest_goes_on_with_any_replica_that_knows_its_epoch_and_is_still_in_sync() {
        let later = ReplicaId(3);
        let here = [OLD, NEW, later];
        let named = |replicas: &[ReplicaId]| Handover {
            epoch: Some(7),
            replica: replicas.first().copied(),
            replicas: replicas.to_vec(),
            ..Handover::default()
        };
        let set = |set: &[u64]| volume(&[1, 2, 3], set);
        assert_eq!(as_of_epoch(&set(&[1, 2, 3]), &here, &named(&[NEW, OLD])), [NEW, OLD], "the best first");
        // The first choice has fallen out of sync since, or was removed.
        assert_eq!(as_of_epoch(&set(&[1, 3]), &here, &named(&[NEW, OLD])), [OLD]);
        assert!(as_of_epoch(&set(&[3]), &here, &named(&[NEW, OLD])).is_empty(), "one that came later cannot go back");

        let older = Handover { replicas: Vec::new(), ..named(&[NEW]) };
        assert_eq!(as_of_epoch(&set(&[1, 2]), &here, &older), [NEW]);
        let oldest = Handover { epoch: Some(7), ..Handover::default() };
        assert_eq!(as_of_epoch(&set(&[2, 3]), &here, &oldest), [NEW, later]);
    }

    #[test]
    fn a_slow_copy_has_not_stalled() {
        let (mut progress, began) = (Progress::default(), Instant::now());
        let looks = [(0, 0), (1, 1), (2, 2), (2, 3), (2, 3)];
        let stalled = looks.map(|(copied, periods)| progress.has_stalled(OP, copied, began + STALLED_AFTER * periods));
        assert_eq!(stalled, [false, false, false, true, false]);
    }

    #[test]
    fn a_volume_is_copied_as_fast_as_its_move_may() {
        let (state, it) = moved();
        assert_eq!(it.moving.and_then(|moving| bandwidth(&state, moving)), Some(1_000_000));
    }

    #[test]
    fn while_the_old_replica_is_in_the_set_the_end_is_not_asked_for() {
        let (state, mut it) = moved();
        it.set.insert(OLD);
        assert_eq!(Ending::default().due(&state, &it, NOW), None);
    }
}
