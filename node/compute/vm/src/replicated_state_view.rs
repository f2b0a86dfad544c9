//! The part of the replicated state that concerns one VM's core.

use pollux_state::{
    ClusterState,
    feature_level::{CRASH_RESCUE_SINCE, FAILED_TAKEOVERS_SINCE, LEASES_SINCE, MIGRATION_LEASES_SINCE},
    id::{Generation, Incarnation, NodeId, OpId, Owner, VmId},
    operation::{MigrationOptions, OperationKind},
    vm::{
        DesiredVmState, LockstepPair, PairReplacementNode, Protection, TakeoverAwaitingLease, Vm, VmOwnershipPhase,
        VmPlacementPriority,
    },
};

/// The newest known state of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmReplicatedState {
    /// The position in the log.
    pub index: u64,
    /// The VM; `None` if unknown or deleted.
    pub vm: Option<VmRecordForActor>,
}

/// The parts of a VM's record that decide what its nodes do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmRecordForActor {
    /// The fencing token.
    pub generation: Generation,
    /// The phase of the VM.
    pub phase: VmOwnershipPhase,
    /// The state that the user wants, unless a shutdown overrides that.
    pub desired: DesiredVmState,
    /// True if it is to be stopped only because the hosts that it needs are shutting down.
    pub stops_for_shutdown: bool,
    /// The node on which it is to be started.
    pub home: NodeId,
    /// Start it again after a daemon restart.
    pub autostart: bool,
    /// Number of consecutive failed starts.
    pub failed_starts: u32,
    /// True if it may start: its volumes have been created, and no shutdown defers it.
    pub may_start: bool,
    /// True if the current migration is to be cancelled.
    pub cancel_requested: bool,
    /// The user's options for the current migration.
    pub migration_options: Option<MigrationOptions>,
    /// The failure that the user wants it to survive.
    pub protection: Protection,
    pub pair: Option<LockstepPair>,
    /// The node that is to join that pair, or has become the primary and not yet reported the guest running.
    pub successor: Option<PairReplacementNode>,
    /// The pair whose secondary must be replaced.
    pub unwanted_pair: Option<OpId>,
    /// True if it will migrate once its pair has ended.
    pub migration_pending: bool,
    /// True if all nodes understand leases.
    pub leases_supported: bool,
    /// True if its owner can also commit to a lease during an outgoing migration.
    pub migration_leases_supported: bool,
    /// True if its owner has committed to a lease.
    pub committed_to_lease: bool,
    /// True if it is to start, and VMs of higher priority on the same node have yet to.
    pub yields_to_priority: bool,
    /// The takeover that is not over yet: its previous owner keeps its copy.
    pub takeover: Option<TakeoverAwaitingLease>,
    /// True if the secondary may end a pair that protects, because it has lost its copy.
    pub secondary_may_end_pair: bool,
    /// True if a guest that was rescued on its migration's target may resume there.
    pub target_may_resume: bool,
    /// True if one of its volumes is in a shared pool. In lockstep, its secondary is then the gateway.
    pub has_shared_volume: bool,
    /// The newest incarnation of the daemon of its owner's node.
    pub owner_incarnation: Option<Incarnation>,
}

impl VmReplicatedState {
    /// Nothing known.
    pub const EMPTY: Self = Self { index: 0, vm: None };

    /// The view of `vm` in `state`, applied up to `index`.
    #[must_use]
    pub fn from_state(state: &ClusterState, index: u64, vm: VmId) -> Self {
        Self { index, vm: state.vms.get(&vm).map(|vm| record_of(state, vm)) }
    }
}

/// Extracts from the cluster's state everything that a node needs to decide what to do with `vm`.
fn record_of(state: &ClusterState, vm: &Vm) -> VmRecordForActor {
    // A VM that migrates in lockstep stays in the phase `Running`; only `display_phase` shows that migration too.
    let operation = vm.display_phase().migration().and_then(|(op, _, _)| state.operations.get(&op));
    let migration_options = operation.and_then(|operation| {
        let OperationKind::Migrate { options, .. } = operation.kind else { return None };
        Some(options)
    });
    let mut volumes = state.volumes_of(&vm.spec);
    let owner_node = vm.phase.owner().and_then(|owner| state.nodes.get(&owner.node));

    // To the core, a shutdown of the hosts that the guest needs looks like an ordinary stop (safety rule 35).
    let wanted = vm.effective_desired();
    let stops_for_shutdown = wanted == DesiredVmState::Running && state.shutdown_reason(vm).is_some();
    let desired = if stops_for_shutdown { DesiredVmState::Stopped { force: false } } else { wanted };

    VmRecordForActor {
        generation: vm.generation,
        phase: vm.phase.clone(),
        desired,
        stops_for_shutdown,
        home: vm.home,
        // Also true for every protected VM.
        autostart: vm.restarts_with_daemon(),
        failed_starts: vm.failed_starts,
        may_start: is_ready(state, vm),
        cancel_requested: operation.is_some_and(|operation| operation.cancel_requested),
        migration_options,
        protection: vm.protection,
        pair: vm.pair.clone(),
        successor: vm.successor,
        // The owner must end this pair, because its secondary is on a drained node or a user wants it elsewhere.
        unwanted_pair: state.unwanted_pair(vm),
        // A queued migration cannot preserve the pair, and waits for the owner to end it (safety rule 8).
        migration_pending: vm.pair.is_some() && state.awaits_unpairing(vm.id),
        // Below these levels, some node may not understand leases, or a promise to obey one during a migration.
        leases_supported: state.level >= LEASES_SINCE,
        migration_leases_supported: state.level >= MIGRATION_LEASES_SINCE,
        committed_to_lease: vm.committed_to_lease,
        yields_to_priority: yields_to_priority(state, vm),
        // A lockstep takeover whose guest is not yet reported running. The former primary keeps its paused copy.
        takeover: vm.takeover,
        // From this level on, the log lets a secondary that has lost its copy end the pair (safety rule 10).
        secondary_may_end_pair: state.level >= FAILED_TAKEOVERS_SINCE,
        // Such a secondary waits for the owner first, and waits afresh if the owner's daemon restarts.
        owner_incarnation: owner_node.map(|node| node.incarnation),
        target_may_resume: state.level >= CRASH_RESCUE_SINCE,
        has_shared_volume: volumes.any(|volume| volume.in_sync.iter().any(|id| state.is_shared_replica(volume, *id))),
    }
}

/// True if no shutdown defers the start of `vm`, and all of its volumes are ready.
fn is_ready(state: &ClusterState, vm: &Vm) -> bool {
    !state.is_start_deferred(vm) && vm.spec.disks.iter().all(|disk| state.not_ready_reason(disk.volume).is_none())
}

/// True if `vm` is due to start and so are VMs of higher priority on its node. Those waiting for something else do not
/// count: volumes, backoff after a failed start, a secondary or a migration target.
fn yields_to_priority(state: &ClusterState, vm: &Vm) -> bool {
    let nobody_runs = |vm: &Vm| match vm.phase {
        VmOwnershipPhase::Stopped { .. } => true,
        // Its guest died with an earlier incarnation, no secondary continues it, and it is set to boot again.
        VmOwnershipPhase::Running { owner } => {
            !state.is_current_incarnation(owner) && vm.pair.is_none() && vm.restarts_with_daemon()
        }
        VmOwnershipPhase::Migrating { .. } | VmOwnershipPhase::SwitchedOver { .. } => false,
    };
    let is_due = |vm: &Vm| vm.effective_desired() == DesiredVmState::Running && nobody_runs(vm);

    // Higher priorities sort first.
    let higher_priorities = VmPlacementPriority::ALL.into_iter().filter(|priority| *priority < vm.spec.priority);
    let mut others = higher_priorities.flat_map(|priority| state.vms_at_home(vm.home, priority));
    is_due(vm) && others.any(|other| other.failed_starts == 0 && is_due(other) && is_ready(state, other))
}

impl VmRecordForActor {
    /// True if its owner may run it only while it has a lease from the leader.
    #[must_use]
    pub fn needs_lease(&self) -> bool {
        let protected = self.protecting_pair().is_some();
        // An answer may be ahead of the rest of the view: the owner's recorded commitment counts.
        self.leases_supported && (self.protection != Protection::None || self.committed_to_lease) && !protected
    }

    /// True if its owner must and can propose `CommitToLease`. After a takeover that also reports that the guest is
    /// running.
    #[must_use]
    pub fn must_commit_to_lease(&self) -> bool {
        // The log takes the promise from a running VM's owner, and from a migration's source only from a later level
        // on.
        let can_propose = match self.phase {
            VmOwnershipPhase::Running { .. } => true,
            VmOwnershipPhase::Migrating { .. } => self.migration_leases_supported,
            VmOwnershipPhase::Stopped { .. } | VmOwnershipPhase::SwitchedOver { .. } => false,
        };
        // `CommitToLease` is the owner's promise to pause the guest when its lease expires (safety rule 6).
        can_propose && ((self.needs_lease() && !self.committed_to_lease) || self.takeover.is_some())
    }

    /// The effective generation of a guest that a daemon on `node` kept at `kept`, or `None` if it must not be
    /// restored.
    ///
    /// The next incarnation may have won ownership and exited before restoring it; the kept state is removed before the
    /// VM runs there. So the incarnation after that may restore it instead, and treats it as kept by that one: a third
    /// would no longer recognize it.
    #[must_use]
    pub fn kept_generation(&self, kept: Generation, node: NodeId) -> Option<Generation> {
        if let VmOwnershipPhase::SwitchedOver { to, .. } = &self.phase {
            // Only the target's own copy has this generation. The source's is out of date.
            let is_on_target = to.node == node && self.generation == kept;
            return (is_on_target && self.target_may_resume).then_some(kept);
        }
        // A VM that has stopped no longer continues from this copy.
        let (VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Migrating { from: owner, .. }) = &self.phase
        else {
            return None;
        };
        if owner.node != node {
            // Its secondary may have resumed it, and written: it still counts as kept before the takeover.
            let was_taken_over = self.takeover_from(node).is_some() && self.nobody_ran_since(kept);
            return was_taken_over.then_some(kept);
        }
        // The VM is still this node's. The copy is valid unless the guest may have run since it was kept.
        let is_newest_copy = self.generation == kept || self.nobody_ran_since(kept);
        is_newest_copy.then_some(self.generation)
    }

    /// True if nobody can have let the guest run between the generation `kept` and the current one.
    pub(crate) fn nobody_ran_since(&self, kept: Generation) -> bool {
        // The entry that claims a kept guest raises the generation by one. Two steps are safe only if the VM came back
        // after a takeover under which the guest never ran (`guest_never_ran`): one for the takeover, one for the
        // return.
        let returned = self.takeover.is_some_and(|takeover| {
            takeover.guest_never_ran && self.takeover_from(takeover.previous_owner.node).is_none()
        });
        self.generation == kept.next() || (returned && self.generation == kept.next().next())
    }

    /// The takeover by which the VM left `node`, as long as the copy there may be needed.
    #[must_use]
    pub fn takeover_from(&self, node: NodeId) -> Option<TakeoverAwaitingLease> {
        let takeover = self.takeover?;
        let is_owned_elsewhere = self.phase.owner().is_some_and(|owner| owner.node != node);
        (is_owned_elsewhere && takeover.previous_owner.node == node).then_some(takeover)
    }

    /// True if `owner` owns the VM in this view.
    #[must_use]
    pub fn is_owned_by(&self, owner: Owner) -> bool {
        self.phase.owner() == Some(owner)
    }

    /// The successor that has yet to take its place.
    #[must_use]
    pub fn pending_successor(&self) -> Option<PairReplacementNode> {
        self.successor.filter(|successor| !self.is_owned_by(successor.to))
    }

    /// The migration that promoted the successor `owner` to owner, until it reports the guest running.
    #[must_use]
    pub fn promotion_of(&self, owner: Owner) -> Option<OpId> {
        let successor = self.successor?;
        (successor.to == owner && self.is_owned_by(owner)).then_some(successor.op)
    }

    /// The pair whose secondary may take over.
    #[must_use]
    pub fn protecting_pair(&self) -> Option<&LockstepPair> {
        self.pair.as_ref().filter(|pair| pair.is_protecting)
    }

    /// True if `op` copies the VM: a migration before its switchover, a pair, or a succession.
    #[must_use]
    pub fn is_copied_by(&self, op: OpId) -> bool {
        let moving = matches!(&self.phase, VmOwnershipPhase::Migrating { op: current, .. } if *current == op);
        let succeeds = self.pending_successor().is_some_and(|successor| successor.op == op);
        moving || succeeds || self.pair.as_ref().is_some_and(|pair| pair.op == op)
    }
}
