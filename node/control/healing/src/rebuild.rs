//! Plans the rebuild of lost replicas, and the migration of replicas off drained nodes (safety rules 29 and 30).
//!
//! There is no stored queue: each plan finds the volumes that need work, the most urgent first, and starts as many as
//! the budgets allow.

mod loss;
mod wait_reasons;

use alloc::{collections::BTreeMap, format, string::String, vec::Vec};

use pollux_state::{
    ClusterState, VolumeCommand,
    ha_settings::HaSuspension,
    id::{NodeId, OpId, PoolId, ReplicaId, VolumeId},
    limits::{REBUILDS_MAX, REPLICAS_MAX},
    operation::{Operation, OperationKind, OperationResult, Rebuild},
    vm::DesiredVmState,
    volume::Volume,
};

use self::loss::{LossDetector, ReplicaLoss};
pub use self::wait_reasons::{RebuildBlocker, RebuildWait};
use crate::{CANCELLED_HOLD_MS, Observations, copy_failures::CopyFailures, replica_placement::ReplicaPlacer};

/// Copies that a node sends at the same time, and that it receives. More would not finish sooner, and would slow its
/// guests down.
pub const COPIES_PER_NODE_MAX: usize = 2;
/// The delay after a failed attempt, in milliseconds. It doubles with each further failure in the same pool.
const RETRY_MS: u64 = 30_000;
const RETRY_MS_MAX: u64 = 30 * 60_000;

/// The next steps, and everything that waits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RebuildPlan {
    /// Entries to propose, each with its reason.
    pub steps: Vec<(VolumeCommand, String)>,
    /// The volumes that need work and do not get it now.
    pub waiting: BTreeMap<VolumeId, RebuildWait>,
}

/// A deliberate defect, for negative controls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlannerDefect {
    /// Replicas are rebuilt as soon as they are lost.
    NoDelay,
    /// The space that running copies will take is not counted.
    NoReservations,
    /// Rebuilds start while healing is suspended.
    NoSuspension,
    /// Any number of copies run at once.
    NoBudget,
    /// A pool is chosen regardless of the copies that have failed in it.
    NoFailureMemory,
}

/// True if [`plan`] can find anything to do without a host or pool failing first.
#[must_use]
pub fn has_work(state: &ClusterState) -> bool {
    let drains = state.nodes.keys().any(|node| state.volumes_blocking_drain(*node).next().is_some());
    drains || state.degraded_volumes().next().is_some()
}

/// Plans rebuilds.
#[must_use]
pub fn plan(state: &ClusterState, seen: &Observations) -> RebuildPlan {
    RebuildPlanner::new(state, seen, None).plan()
}

/// [`plan`] with a defect.
#[cfg(feature = "negative-controls")]
#[must_use]
pub fn plan_with(state: &ClusterState, seen: &Observations, defect: Option<PlannerDefect>) -> RebuildPlan {
    RebuildPlanner::new(state, seen, defect).plan()
}

/// What a volume needs.
struct Need {
    /// The replica to replace; `None`: one is missing.
    from: Option<ReplicaId>,
    /// True if `from` works, and is only leaving a drained node.
    is_migration: bool,
    /// True if a user's drain asks for it, so that it does not depend on the settings.
    is_requested: bool,
    /// The only node that may get the replica. If it has no suitable pool, nothing is needed.
    to: Option<NodeId>,
    why: String,
}

struct RebuildPlanner<'a> {
    state: &'a ClusterState,
    seen: &'a Observations,
    defect: Option<PlannerDefect>,
    losses: LossDetector<'a>,
    placer: ReplicaPlacer<'a>,
    suspension: Option<HaSuspension>,
    /// Copies in progress, by the node that sends them and by the node that receives them.
    sending: BTreeMap<NodeId, usize>,
    receiving: BTreeMap<NodeId, usize>,
    /// Automatic operations on volumes that have not ended.
    running: usize,
    plan: RebuildPlan,
}

impl<'a> RebuildPlanner<'a> {
    fn new(state: &'a ClusterState, seen: &'a Observations, defect: Option<PlannerDefect>) -> Self {
        let mut placer = ReplicaPlacer::new(state, seen);
        if defect == Some(PlannerDefect::NoReservations) {
            placer.forget_reservations();
        }
        if defect == Some(PlannerDefect::NoFailureMemory) {
            placer.failures = CopyFailures::default();
        }
        let suspension = if defect == Some(PlannerDefect::NoSuspension) {
            None
        } else {
            state.healing_suspension(&seen.down(), seen.now)
        };

        Self {
            state,
            seen,
            defect,
            losses: LossDetector { state, seen },
            placer,
            suspension,
            sending: BTreeMap::new(),
            receiving: BTreeMap::new(),
            running: 0,
            plan: RebuildPlan::default(),
        }
    }

    fn plan(mut self) -> RebuildPlan {
        // All running copies are counted before any new one is planned.
        let mut needs = self.survey_volumes();
        self.sort_by_urgency(&mut needs);

        for (volume, need) in needs {
            match self.start(volume, &need) {
                Ok(command) => self.plan.steps.push((command, need.why)),
                // A replica that cannot follow its VM stays where it is, and nothing is missing.
                Err(RebuildWait::Blocked(_)) if need.to.is_some() => {}
                Err(wait) => drop(self.plan.waiting.insert(volume.id, wait)),
            }
        }
        self.plan
    }

    /// Supervises and counts the copies in progress. Returns the volumes for which work is due.
    fn survey_volumes(&mut self) -> Vec<(&'a Volume, Need)> {
        let state = self.state;
        let rebuilds: BTreeMap<VolumeId, Rebuild> = state.rebuilds().map(|rebuild| (rebuild.volume, rebuild)).collect();
        let mut needs = Vec::new();
        for volume in state.volumes.values() {
            if let Some(rebuild) = rebuilds.get(&volume.id) {
                self.supervise(volume, *rebuild);
                continue;
            }
            if let Some(moving) = volume.migration
                && self.is_automatic(moving.op)
            {
                self.count_copy(volume, moving.to);
            }
            match self.need(volume) {
                Ok(Some(need)) => needs.push((volume, need)),
                Ok(None) => {}
                Err(wait) => drop(self.plan.waiting.insert(volume.id, wait)),
            }
        }
        needs
    }

    /// Rebuilds come before migrations. Then come the volumes with the fewest copies left, and then those of VMs, by
    /// priority.
    fn sort_by_urgency(&self, needs: &mut [(&Volume, Need)]) {
        needs.sort_by_cached_key(|(volume, need)| {
            let vm = volume.attached_vm.and_then(|vm| self.state.vms.get(&vm));
            let copies = volume.in_sync.iter().filter(|id| self.losses.is_usable(volume, **id)).count();
            // The volumes of one VM follow each other, so that the VM regains its protection as early as possible.
            let vm_order = vm.map(|vm| (vm.spec.priority, vm.id));
            (need.is_migration, copies, vm.is_none(), vm_order, volume.id)
        });
    }

    /// Gives a rebuild up if it has become unnecessary, or cannot finish.
    fn supervise(&mut self, volume: &Volume, Rebuild { op, from, to, .. }: Rebuild) {
        let is_back = |replica| volume.in_sync.contains(&replica) && self.losses.is_usable(volume, replica);
        let reason = match from {
            Some(from) if is_back(from) => {
                Some(format!("the replica in {} is back", self.state.replica_location(volume, from)))
            }
            _ => self.losses.target_failure(volume, to),
        };

        if let Some(reason) = reason {
            self.plan.steps.push((VolumeCommand::AbortRebuild { op, reason: reason.clone() }, reason));
        } else if let Err(blocker) = self.sender(volume) {
            self.plan.waiting.insert(volume.id, RebuildWait::Blocked(blocker));
        }
        self.count_copy(volume, to);
    }

    /// A copy that cannot progress takes no bandwidth, and leaves its place to others.
    fn count_copy(&mut self, volume: &Volume, to: ReplicaId) {
        self.running += 1;
        if let Ok(sender) = self.sender(volume)
            && let Some(receiver) = self.state.node_of_replica(volume, to)
        {
            *self.sending.entry(sender).or_default() += 1;
            *self.receiving.entry(receiver).or_default() += 1;
        }
    }

    fn is_automatic(&self, op: OpId) -> bool {
        let Some(operation) = self.state.operations.get(&op) else { return false };
        operation.automatic_reason.is_some() && matches!(operation.kind, OperationKind::MigrateVolume { .. })
    }

    /// The work that is due for a volume. Snapshots are not rebuilt: their copies would share no space.
    fn need(&self, volume: &Volume) -> Result<Option<Need>, RebuildWait> {
        let is_migrating =
            |id: &ReplicaId| volume.migration.is_some_and(|moving| moving.from == *id || moving.to == *id);
        let replicas = || volume.replicas.keys().copied().filter(|id| !is_migrating(id));

        if let Some((from, node)) = replicas().find_map(|id| Some((id, self.draining_node(volume, id)?))) {
            let is_migration = volume.snapshot.is_some() || self.losses.is_usable(volume, from);
            let why = format!("{node} is being drained");
            return Ok(Some(Need { from: Some(from), is_migration, is_requested: true, to: None, why }));
        }
        if volume.snapshot.is_some() || volume.import_incomplete {
            return Ok(None);
        }

        // The loss that is due first is handled first.
        let losses = replicas().filter_map(|id| Some((Some(id), self.losses.loss(volume, id)?)));
        let missing = if volume.missing_replica_count > 0 { Some((None, ReplicaLoss::missing())) } else { None };
        let first_due = losses.chain(missing).min_by_key(|(_, loss)| loss.due_in_ms);
        let Some((from, ReplicaLoss { why, due_in_ms })) = first_due else {
            return Ok(self.follow_evacuated_vm(volume));
        };

        if self.state.settings.rebuild_after_ms().is_none() {
            return Err(RebuildWait::Off { why });
        }
        if due_in_ms > 0 && self.defect != Some(PlannerDefect::NoDelay) {
            return Err(RebuildWait::Delay { why, left_ms: due_in_ms });
        }
        Ok(Some(Need { from, is_migration: false, is_requested: false, to: None, why }))
    }

    /// An urgent evacuation leaves a VM's volumes behind. Afterwards, one replica follows it, unless a user has placed
    /// the replicas since.
    fn follow_evacuated_vm(&self, volume: &Volume) -> Option<Need> {
        let state = self.state;
        // Replicas follow only while rebuilds are on.
        state.settings.rebuild_after_ms()?;

        let vm = state.vms.get(&volume.attached_vm?)?;
        let host = state.nodes.get(&vm.phase.owner()?.node)?;
        let node_of = |id: &ReplicaId| state.nodes.get(&state.node_of_replica(volume, *id)?);
        let is_on_host = |id: &ReplicaId| node_of(id).is_some_and(|node| node.id == host.id);
        let is_near = volume.replicas.keys().any(is_on_host) || state.shared_pool_of(volume).is_some();
        if volume.migration.is_some() || is_near {
            return None;
        }

        let last = state.last_migration(vm.id)?;
        let OperationKind::Migrate { from: left, to, .. } = last.kind else { return None };
        let is_done = last.ended.as_ref().is_some_and(|(_, result)| result.is_success());
        let was_evacuated_here = last.automatic_reason.is_some() && is_done && to == host.id;
        let user_has_placed_since = volume.user_placement_index.is_some_and(|index| index > last.accepted_index);
        if !was_evacuated_here || user_has_placed_since {
            return None;
        }

        // A replica from the host's own rack moves first, so that the volume stays in as many racks.
        let nodes = volume.in_sync.iter().filter_map(|id| Some((*id, node_of(id)?)));
        let (from, node) = nodes.min_by_key(|(_, node)| (!node.shares_rack_with(host), node.id != left))?;
        // The secondary keeps its replica.
        if vm.has_copy_on(node.id) {
            return None;
        }

        let why = format!("VM {} was evacuated to {}", vm.spec.name, host.name);
        Some(Need { from: Some(from), is_migration: true, is_requested: false, to: Some(host.id), why })
    }

    /// The name of the replica's node, if its drain takes replicas along and has not ended.
    fn draining_node(&self, volume: &Volume, replica: ReplicaId) -> Option<&'a str> {
        let state = self.state;
        let node = state.nodes.get(&state.node_of_replica(volume, replica)?)?;
        let drain = node.drain.as_ref()?;
        if !drain.spec.evacuates_replicas || state.operations.get(&drain.op)?.ended.is_some() {
            return None;
        }

        // A VM that leaves takes its replicas along, and so does a secondary.
        let vm = volume.attached_vm.and_then(|vm| state.vms.get(&vm));
        if vm.is_some_and(|vm| vm.is_located_on(node.id) || vm.has_copy_on(node.id)) {
            return None;
        }
        Some(&node.name)
    }

    /// Checks everything but the budgets and the pool that could keep a copy from starting. Returns its sender.
    fn check_startable(&self, volume: &Volume, need: &Need) -> Result<NodeId, RebuildWait> {
        if let Some(suspension) = self.suspension
            && !need.is_requested
        {
            return Err(RebuildWait::Suspended(suspension));
        }
        let sender = self.sender(volume).map_err(RebuildWait::Blocked)?;
        // Replicas that are known to differ are not copied (safety rule 29).
        if volume.has_mismatch() {
            return Err(RebuildWait::Blocked(RebuildBlocker::Mismatch));
        }

        // A storage migration in progress has an extra replica, so its end makes room for another.
        let has_most_replicas = volume.replicas.len() >= REPLICAS_MAX;
        if volume.migration.is_some() && (need.is_migration || has_most_replicas) {
            return Err(RebuildWait::Queued);
        }
        if has_most_replicas {
            return Err(RebuildWait::Blocked(RebuildBlocker::TooManyReplicas));
        }
        Ok(sender)
    }

    /// Chooses a pool within the budgets (safety rule 30), and counts the copy from here on. Returns the entry that
    /// starts it.
    fn start(&mut self, volume: &Volume, need: &Need) -> Result<VolumeCommand, RebuildWait> {
        let sender = self.check_startable(volume, need)?;

        let limit = if self.defect == Some(PlannerDefect::NoBudget) { usize::MAX } else { COPIES_PER_NODE_MAX };
        let is_busy = |copies: &BTreeMap<NodeId, usize>, node| copies.get(&node).is_some_and(|count| *count >= limit);
        // The choice is the costly part, and thousands of volumes may be queued.
        if is_busy(&self.sending, sender) || self.running >= REBUILDS_MAX {
            self.check_backoff(volume, RETRY_MS)?;
            return Err(RebuildWait::Queued);
        }

        let pool = self.placer.choose_on(need.to, volume, need.from, |node| is_busy(&self.receiving, node));
        let pool = pool.map_err(|why| RebuildWait::Blocked(RebuildBlocker::NoPool(why)))?;
        self.check_backoff(volume, self.retry_delay_ms(pool.id))?;
        if pool.node.is_some_and(|node| is_busy(&self.receiving, node)) {
            return Err(RebuildWait::Queued);
        }

        self.placer.assign(volume, pool.id);
        if self.defect == Some(PlannerDefect::NoReservations) {
            self.placer.forget_reservations();
        }
        self.running += 1;
        *self.sending.entry(sender).or_default() += 1;
        if let Some(receiver) = pool.node {
            *self.receiving.entry(receiver).or_default() += 1;
        }

        let version = volume.set_version;
        Ok(match need.from {
            Some(from) if need.is_migration => VolumeCommand::BeginStorageMigration {
                volume: volume.id,
                from,
                pool: pool.id,
                retention_ms: 0,
                version,
                bandwidth: None,
            },
            from => VolumeCommand::BeginRebuild { volume: volume.id, from, pool: pool.id, version },
        })
    }

    /// The node that would copy the volume's data.
    fn sender(&self, volume: &Volume) -> Result<NodeId, RebuildBlocker> {
        let state = self.state;
        // After a rewind, a volume starts only from the rewound replica (safety rule 13).
        let is_source = |id: &ReplicaId| {
            self.losses.is_usable(volume, *id) && volume.rewound_replica().is_none_or(|rewound| rewound == *id)
        };
        if volume.pending_replicas().next().is_some() {
            return Err(RebuildBlocker::NotCreated);
        }
        if !volume.in_sync.iter().any(is_source) {
            return Err(RebuildBlocker::NoSource);
        }

        if let Some(writer) = state.writer(volume)
            && !state.has_replaceable_writer(volume)
        {
            if self.seen.down_for_ms(writer.node).is_some() {
                return Err(RebuildBlocker::WriterDown(state.node_name(writer.node)));
            }
            return Ok(writer.node);
        }

        let vm = volume.attached_vm.and_then(|vm| state.vms.get(&vm));
        if vm.is_some_and(|vm| vm.desired == DesiredVmState::Running || vm.phase.owner().is_some()) {
            return Err(RebuildBlocker::VmStarting);
        }
        state.idle_volume_maintainer(volume).ok_or(RebuildBlocker::NoSource)
    }

    /// The delay between attempts to copy a volume to this pool, in milliseconds.
    fn retry_delay_ms(&self, pool: PoolId) -> u64 {
        let doublings = self.placer.failures.count(pool).saturating_sub(1);
        RETRY_MS.saturating_mul(2_u64.saturating_pow(doublings)).min(RETRY_MS_MAX)
    }

    /// Waits for `retry_ms` after an automatic operation on the volume has failed, and longer if a user has cancelled
    /// it.
    fn check_backoff(&self, volume: &Volume, retry_ms: u64) -> Result<(), RebuildWait> {
        let copies_volume = |operation: &&Operation| {
            let (OperationKind::Rebuild { volume: id, .. } | OperationKind::MigrateVolume { volume: id, .. }) =
                operation.kind
            else {
                return false;
            };
            operation.automatic_reason.is_some() && id == volume.id
        };
        let copies = self.state.operations.values().filter(copies_volume);
        let Some(last) = copies.max_by_key(|operation| operation.accepted_index) else { return Ok(()) };

        let (ended, hold_ms) = match &last.ended {
            Some((at, _)) if last.cancel_requested => (at, CANCELLED_HOLD_MS),
            Some((at, OperationResult::Failed { .. })) => (at, retry_ms),
            _ => return Ok(()),
        };
        // A clock that was ahead must not make the wait longer.
        match hold_ms.saturating_sub(self.seen.now.abs_diff(*ended)) {
            0 => Ok(()),
            left_ms => Err(RebuildWait::Backoff { cancelled: last.cancel_requested, left_ms }),
        }
    }
}

#[cfg(test)]
mod tests;
