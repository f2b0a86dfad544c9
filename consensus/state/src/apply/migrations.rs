//! Live migration: it either completes or leaves the VM where it was (safety rule 17).
//!
//! Each step names the operation *and* compares the generation. Until the switchover is committed the source owns the
//! VM, and either side may abort. From then on the target owns it, and only the target can hand it back, unless an
//! operator declares it dead. If a switchover races with an abort (or a cancellation), the first to commit wins.

use alloc::{format, string::String};

use super::{ApplyResult, EventSubject, LogEntryApplier, require_operator};
use crate::{
    ClusterState,
    command::{ApplyOutcome, Refusal},
    feature_level::INHERITED_NESTING_REFUSED_SINCE,
    id::{Generation, Incarnation, NodeId, OpId, Owner, VmId},
    limits::{BANDWIDTH, BLACKOUT_MS},
    operation::{MigrationOptions, MigrationReport, Operation, OperationKind, OperationResult, VolumeMigratingWithVm},
    text_sanitizing::sanitize,
    vm::{
        DesiredVmState, Vm,
        VmOwnershipPhase::{Migrating, Running, Stopped, SwitchedOver},
        VmSpec,
    },
};

/// A migration as recorded in the VM's phase.
#[derive(Clone, Copy)]
struct ActiveMigration {
    op: OpId,
    from: Owner,
    to: Owner,
}

/// The node that a VM is to leave.
struct MigrationSource {
    node: NodeId,
    /// The VM is stopped, so only its home changes.
    cold: bool,
}

impl LogEntryApplier<'_> {
    /// Queues a migration of the VM to `to`, and starts it at once if it can. The volumes in `along` are copied there
    /// first. A stopped (cold) VM only gets a new home.
    pub(super) fn begin_migration(
        &mut self,
        id: VmId,
        expect: Generation,
        to: NodeId,
        options: MigrationOptions,
        along: &[VolumeMigratingWithVm],
    ) -> ApplyResult {
        let op = self.proposal.id;
        if self.state.operations.contains_key(&op) {
            // The same proposal, repeated after its outcome was forgotten. The operation's id identifies it just as
            // well.
            return Ok(ApplyOutcome::OperationAccepted(op));
        }

        let vm = self.vm_at_generation(id, expect)?;
        let MigrationSource { node: from, cold } = migration_source(vm)?;
        if let Some(waiting) = self.state.queued_migration(id) {
            let why = format!("operation {waiting} is about to migrate it; cancel that first, or wait for it");
            return Err(Refusal::wrong_phase(vm, why));
        }

        let target = self.host(to)?;
        if to == from {
            let has = if cold { "is its home" } else { "runs it" };
            return Err(Refusal::invalid("to", format!("{} {has} already; choose another node", target.name)));
        }
        if target.incarnation == Incarnation::default() {
            return Err(Refusal::invalid("to", format!("the daemon of {} never started; start it", target.name)));
        }

        // If the owner's daemon has restarted, the guest that the log knows no longer runs.
        if let Some(owner) = vm.phase.owner() {
            self.check_incarnation(vm, owner)?;
        }
        if !cold && let Some(why) = self.state.nesting_refusal(&vm.spec) {
            return Err(Refusal::invalid("vm", why));
        }
        if self.state.migration_swaps_roles(vm, to)
            && let Some(why) = self.state.reason_to_defer_pairing(&vm.spec)
        {
            return Err(Refusal::wrong_phase(vm, format!("{why}; repeat the command then")));
        }
        check_blackout(options.blackout_ms_max)?;
        check_bandwidth(options.bandwidth)?;
        self.check_migration_volumes(id, to, along)?;
        // The target joins the pair. Its share is reserved from here on, so the queue never waits for a budget.
        if vm.pair.is_some() && self.safety_checks.enforce_memory_budgets {
            self.state.check_pair_share(vm, to)?;
        }
        let vm_name = vm.spec.name.clone();
        self.reserve_operation_slot()?;

        let kind =
            OperationKind::Migrate { vm: id, vm_name: vm_name.clone(), from, to, generation: expect, options, cold };
        // Without a start time the operation is queued. It fails if the VM stops, starts or changes its owner
        // meanwhile.
        self.insert_operation(kind, None);
        self.begin_migration_volumes(op, along)?;
        self.advance_migration_queue();

        if self.state.operations.get(&op).is_some_and(Operation::is_queued) {
            let source = self.node_name(from);
            let target = self.node_name(to);
            let awaited = self.queueing_reason(id, along);
            let text = format!("the migration of VM {vm_name} from {source} to {target} is waiting for {awaited}");
            self.record_event(EventSubject::vm_operation(id, to, op), text);
        }
        Ok(ApplyOutcome::OperationAccepted(op))
    }

    /// The reason why a new migration stays in the queue, for its event.
    fn queueing_reason(&self, id: VmId, along: &[VolumeMigratingWithVm]) -> &'static str {
        if !along.is_empty() {
            return "its volumes to be copied";
        }
        match self.state.vms.get(&id) {
            Some(vm) if vm.successor.is_some() => "its new secondary",
            Some(vm) if vm.takeover.is_some() => "its takeover to finish",
            Some(_) | None => "others to finish",
        }
    }

    /// Records the time until the guest's first frame at the target. The hypervisor cannot know it any earlier.
    /// Recorded once.
    pub(super) fn record_downtime(&mut self, op: OpId, silence_ms: u32) -> ApplyResult {
        let by = self.proposal.proposer;
        let Some(operation) = self.state.operations.get_mut(&op) else { return Err(Refusal::NoSuchOperation(op)) };
        let OperationKind::Migrate { to, .. } = operation.kind else {
            return Err(Refusal::invalid("op", "only a VM migration has a downtime"));
        };
        let Some((_, OperationResult::Succeeded(report))) = &mut operation.ended else {
            return Err(Refusal::invalid("op", "downtime can only be reported for a successful migration"));
        };
        if by != to {
            return Err(Refusal::invalid("op", "only the migration target can report the downtime"));
        }
        if report.network_downtime_ms.is_some() {
            return Err(Refusal::OperationEnded(op));
        }

        report.network_downtime_ms = Some(silence_ms);
        Ok(ApplyOutcome::Done)
    }

    /// Makes the target the owner. It proposes this once it has every byte. A cancelled operation does not prevent
    /// this; an abort does, if it is committed first. The source keeps its paused guest until the target reports that
    /// the guest runs.
    pub(super) fn switchover(
        &mut self,
        id: VmId,
        op: OpId,
        expect: Generation,
        incarnation: Incarnation,
    ) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm_at_generation(id, expect)?;
        let ActiveMigration { from, to, .. } = migration_before_switchover(vm, op)?;
        if by != to.node {
            return Err(Refusal::not_permitted(vm, by, format!("it is migrating to {}", self.node_name(to.node))));
        }
        // Only the incarnation that received the pages has them.
        if incarnation != to.incarnation {
            return Err(Refusal::stale_incarnation(vm, Owner { node: by, incarnation }, to.incarnation));
        }
        // That incarnation must also be the current one: the entry may arrive after its daemon has restarted.
        self.check_incarnation(vm, to)?;

        let name = vm.spec.name.clone();
        let generation = self.enter_phase(id, SwitchedOver { op, from, to })?;
        let source = self.node_name(from.node);
        let target = self.node_name(to.node);
        let about = EventSubject::vm_operation(id, to.node, op);
        self.record_event(about, format!("VM {name} switches over from {source} to {target}"));
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// The target reports that the guest runs. Only then may the source discard its paused copy.
    pub(super) fn complete_migration(
        &mut self,
        id: VmId,
        op: OpId,
        expect: Generation,
        report: &MigrationReport,
    ) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm_at_generation(id, expect)?;
        // A VM that migrates in lockstep has no `SwitchedOver` phase: its successor stands for that.
        if vm.successor.is_some() {
            return self.complete_succession(id, op, report);
        }
        let ActiveMigration { to, .. } = migration_after_switchover(vm, op)?;
        if by != to.node {
            return Err(Refusal::not_permitted(vm, by, format!("{} owns it", self.node_name(to.node))));
        }
        // If the target's daemon has restarted since, the report is about a guest that no longer runs.
        self.check_incarnation(vm, to)?;

        let generation = self.enter_phase(id, Running { owner: to })?;
        let vm = self.vm_mut(id)?;
        vm.home = to.node;
        // The guest runs, so earlier failures no longer delay its next start.
        vm.failed_starts = 0;
        let name = vm.spec.name.clone();

        self.end_operation(op, OperationResult::Succeeded(report.clone()));
        let text = format!("VM {name} runs on {} after a pause of {} ms", self.node_name(to.node), report.pause_ms);
        self.record_event(EventSubject::vm_operation(id, to.node, op), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// The target cannot run the VM. Any incarnation of the target may report this: a later one knows that the copy
    /// died with the earlier one. Also used by a secondary after a takeover.
    pub(super) fn hand_back(&mut self, id: VmId, op: OpId, expect: Generation, reason: &str) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm_at_generation(id, expect)?;
        // `taken` is an unconfirmed takeover, and `op` then names its pair. `guest_never_ran`: it was handed back
        // already.
        if let Some(taken) = vm.takeover
            && taken.op == op
            && !taken.guest_never_ran
        {
            return self.fail_takeover(id, taken, reason);
        }

        let migration = migration_after_switchover(vm, op)?;
        // Only the target knows that the guest never ran there. Otherwise the source would resume an outdated copy.
        if by != migration.to.node {
            let why = format!("{} owns it, and only that node can hand it back", self.node_name(migration.to.node));
            return Err(Refusal::not_permitted(vm, by, why));
        }

        let source = self.node_name(migration.from.node);
        let target = self.node_name(by);
        let text = format!("{target} could not run VM {} and handed it back to {source}: {reason}", vm.spec.name);
        self.return_to_source(id, migration, OperationResult::Failed { reason: sanitize(reason) }, &text)
    }

    /// Ends a migration before its switchover, so that the source keeps the VM. After the switchover it is refused,
    /// since the guest may already run on the target.
    pub(super) fn abort_migration(&mut self, id: VmId, op: OpId, expect: Generation, reason: &str) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm_at_generation(id, expect)?;
        let migration = migration_before_switchover(vm, op)?;
        if by != migration.from.node && by != migration.to.node {
            return Err(Refusal::not_permitted(vm, by, "only the source or the target can abort a migration"));
        }

        // A user's cancellation only sets this flag. The source sees it and proposes the abort.
        let cancelled = self.state.operations.get(&op).is_some_and(|operation| operation.cancel_requested);
        let source = self.node_name(migration.from.node);
        let target = self.node_name(migration.to.node);
        let vm_name = &vm.spec.name;
        let (result, text) = if cancelled {
            let text = format!("the migration of VM {vm_name} to {target} was cancelled; it stays on {source}");
            (OperationResult::Cancelled, text)
        } else {
            let text = format!("the migration of VM {vm_name} to {target} failed, it stays on {source}: {reason}");
            (OperationResult::Failed { reason: sanitize(reason) }, text)
        };
        self.return_to_source(id, migration, result, &text)
    }

    /// An operator declares the target dead. The responsibility is the operator's, so the log keeps the name. The
    /// source becomes the owner again. This needs a person, because the log cannot know whether the guest runs on the
    /// unresponsive target.
    pub(super) fn take_back(&mut self, id: VmId, expect: Generation, operator: &str) -> ApplyResult {
        let vm = self.vm_at_generation(id, expect)?;
        let SwitchedOver { op, from, to } = vm.phase else {
            let why = "only a VM whose target stopped responding after the switchover can be taken back";
            return Err(Refusal::wrong_phase(vm, why));
        };
        let operator = require_operator(operator, "specify who declares the target dead")?;

        let source = self.node_name(from.node);
        let target = self.node_name(to.node);
        let reason = format!("{operator} declared {target}, the target, dead");
        let text = format!("{operator} declared {target} dead and took VM {} back to {source}", vm.spec.name);
        let migration = ActiveMigration { op, from, to };
        let outcome = self.return_to_source(id, migration, OperationResult::Failed { reason }, &text);
        // Volumes that migrated with the VM keep both their old and new replicas, since the target may be lost for
        // good.
        self.keep_vm_replicas(id);
        outcome
    }

    /// Common end of all unsuccessful migrations: the source keeps or regains ownership.
    fn return_to_source(
        &mut self,
        id: VmId,
        ActiveMigration { op, from, .. }: ActiveMigration,
        result: OperationResult,
        text: &str,
    ) -> ApplyResult {
        let generation = self.enter_phase(id, Running { owner: from })?;
        self.end_operation(op, result);
        self.record_event(EventSubject::vm_operation(id, from.node, op), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }
}

/// Refuses a VM that is starting, stopping or already migrating.
fn migration_source(vm: &Vm) -> Result<MigrationSource, Refusal> {
    // Unlike `phase` and `desired`, these count a migration in lockstep as a migration, and a reboot as a stop.
    match (vm.display_phase(), vm.effective_desired()) {
        (Running { owner }, DesiredVmState::Running) => Ok(MigrationSource { node: owner.node, cold: false }),
        (Stopped { .. }, DesiredVmState::Stopped { .. }) => Ok(MigrationSource { node: vm.home, cold: true }),
        (Running { .. }, DesiredVmState::Stopped { .. }) => {
            Err(Refusal::wrong_phase(vm, "it is being stopped; wait until it has stopped, or start it again"))
        }
        (Stopped { .. }, DesiredVmState::Running) => {
            Err(Refusal::wrong_phase(vm, "it is being started; wait until it runs, or stop it first"))
        }
        (Migrating { .. } | SwitchedOver { .. }, _) => {
            Err(Refusal::wrong_phase(vm, "it is migrating; wait for that to finish, or cancel it"))
        }
    }
}

/// The migration `op` of this VM, if it has not switched over.
fn migration_before_switchover(vm: &Vm, op: OpId) -> Result<ActiveMigration, Refusal> {
    match vm.phase {
        Migrating { op: running, from, to } if running == op => Ok(ActiveMigration { op, from, to }),
        SwitchedOver { op: running, .. } if running == op => {
            Err(Refusal::wrong_phase(vm, "its switchover was committed first"))
        }
        Stopped { .. } | Running { .. } | Migrating { .. } | SwitchedOver { .. } => {
            Err(Refusal::wrong_phase(vm, no_such_migration(op)))
        }
    }
}

/// The migration `op` of this VM, if it has switched over and not ended.
fn migration_after_switchover(vm: &Vm, op: OpId) -> Result<ActiveMigration, Refusal> {
    match vm.phase {
        SwitchedOver { op: running, from, to } if running == op => Ok(ActiveMigration { op, from, to }),
        Migrating { op: running, .. } if running == op => {
            Err(Refusal::wrong_phase(vm, "its migration has not switched over yet"))
        }
        Stopped { .. } | Running { .. } | Migrating { .. } | SwitchedOver { .. } => {
            Err(Refusal::wrong_phase(vm, no_such_migration(op)))
        }
    }
}

fn no_such_migration(op: OpId) -> String {
    format!("operation {op} has ended, or is not a migration of this VM")
}

fn check_blackout(requested_ms: u32) -> Result<(), Refusal> {
    if BLACKOUT_MS.contains(&requested_ms) {
        return Ok(());
    }
    let min = BLACKOUT_MS.start();
    let max = BLACKOUT_MS.end();
    Err(Refusal::invalid("max-blackout", format!("{requested_ms} ms; give {min} to {max} ms")))
}

/// Checks a limit on the copying rate, if one was given.
pub(super) fn check_bandwidth(bandwidth: Option<u64>) -> Result<(), Refusal> {
    let Some(requested) = bandwidth else { return Ok(()) };
    if BANDWIDTH.contains(&requested) {
        return Ok(());
    }
    let min = BANDWIDTH.start();
    let max = BANDWIDTH.end();
    Err(Refusal::invalid("bandwidth", format!("{requested} bytes/s; give {min} to {max} bytes/s")))
}

impl ClusterState {
    /// [`VmSpec::nesting_blocker`], as far as the log enforces it at the cluster's level.
    pub(super) fn nesting_refusal(&self, spec: &VmSpec) -> Option<String> {
        let is_enforced = spec.hardware_version >= 1 || self.level >= INHERITED_NESTING_REFUSED_SINCE;
        if is_enforced { spec.nesting_blocker() } else { None }
    }
}
