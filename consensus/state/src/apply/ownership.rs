//! Claiming and releasing ownership of a VM on its home (safety rule 1).

use alloc::{format, string::ToString};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    feature_level::{CRASH_RESCUE_SINCE, GUEST_TSC_SINCE, UUIDS_SINCE},
    frozen_reason_texts::STARTS,
    id::{Generation, Incarnation, OpId, Owner, VmId},
    limits::STEADY_RUN_MS,
    operation::{MigrationReport, OperationResult},
    smbios_uuid::SmbiosUuid,
    text_sanitizing::sanitize,
    vm::{DesiredVmState, Vm, VmOwnershipPhase, VmStopCause},
};

impl LogEntryApplier<'_> {
    /// The home boots the VM: it was stopped, or the guest died with an earlier incarnation of the node.
    pub(super) fn claim(&mut self, id: VmId, expect: Generation, incarnation: Incarnation) -> ApplyResult {
        let by = self.proposal.proposer;
        let owner = Owner { node: by, incarnation };
        let vm = self.vm_at_generation(id, expect)?;
        if vm.home != by {
            return Err(Refusal::not_permitted(vm, by, format!("its home is {}", self.node_name(vm.home))));
        }
        self.check_incarnation(vm, owner)?;
        if vm.desired != DesiredVmState::Running {
            return Err(Refusal::wrong_phase(vm, "it is being stopped; start it first"));
        }
        // An exiting daemon that has seen all guests off must not be overtaken by a start.
        if self.state.shutdown_reason(vm).is_some() {
            return Err(Refusal::wrong_phase(vm, "the hosts that it needs are being shut down"));
        }
        // The VM must be stopped, or belong to an earlier daemon of this node. That daemon's migration then fails.
        let failed_migration = self.check_claimable(vm, owner)?;
        // Nobody may write to a volume before all replicas of its in-sync set are created.
        if let Some(why) = vm.spec.disks.iter().find_map(|disk| self.state.not_ready_reason(disk.volume)) {
            return Err(Refusal::wrong_phase(vm, why));
        }

        let was_stopped = matches!(vm.phase, VmOwnershipPhase::Stopped { .. });
        // A VM without a UUID gets one now. It derives from the proposal, so that every node computes the same. An
        // older daemon would start the guest without it.
        let uuid = (self.state.level >= UUIDS_SINCE).then(|| SmbiosUuid::from_proposal(self.proposal.id));
        let start = self.proposal.id;
        let host_tsc = self.state.nodes.get(&by).and_then(|node| node.capabilities.tsc());
        let tsc_khz = host_tsc.filter(|_| self.state.level >= GUEST_TSC_SINCE).map(|tsc| tsc.khz);
        let vm = self.vm_mut(id)?;
        // A guest that died with its daemon was never released, so changes may still be waiting for its run to end.
        vm.end_run();
        vm.spec.uuid = vm.spec.uuid.or(uuid);
        vm.tsc_khz = tsc_khz;
        // This is the ID from which a guest learns that its disk went back in time, not the fencing generation.
        vm.assign_generation_id(start);

        let how = format!("{STARTS}{}", if was_stopped { "" } else { " again after a restart of the daemon" });
        self.grant_ownership(id, owner, failed_migration.map(|op| (op, ", and the guest with it")), &how)
    }

    /// The node resumes the guest that it left paused, after a daemon restart or a failed takeover. It does so
    /// regardless of the desired state, since this is the only copy.
    pub(super) fn resume_guest(&mut self, id: VmId, expect: Generation, incarnation: Incarnation) -> ApplyResult {
        let owner = Owner { node: self.proposal.proposer, incarnation };
        let vm = self.vm_at_generation(id, expect)?;
        self.check_incarnation(vm, owner)?;
        if matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) {
            return Err(Refusal::wrong_phase(vm, "its guest has already stopped"));
        }
        if let VmOwnershipPhase::SwitchedOver { op, to, .. } = vm.phase
            && to.node == owner.node
            && to.incarnation < owner.incarnation
            && self.state.level >= CRASH_RESCUE_SINCE
        {
            return self.resume_on_migration_target(id, owner, op);
        }

        // `takeover` records an unconfirmed takeover from `previous_owner`, and `guest_never_ran` says that it has
        // failed. It is kept until the guest runs, so that the node's next incarnation knows that no other node ran it
        // meanwhile.
        let failed_takeover =
            vm.takeover.filter(|taken| taken.guest_never_ran && taken.previous_owner.node == owner.node);
        let returns_from_takeover =
            failed_takeover.is_some() && vm.phase.owner().is_some_and(|current| current.node != owner.node);
        // The secondary has reported that the guest never ran there, so the previous owner may displace it (rule 17).
        let failed_migration = if returns_from_takeover { None } else { self.check_claimable(vm, owner)? };

        let how = if returns_from_takeover {
            "resumes from its paused state"
        } else {
            "resumes after a restart of the daemon"
        };
        let owned = self.grant_ownership(id, owner, failed_migration.map(|op| (op, "")), how)?;
        let vm = self.vm_mut(id)?;
        vm.home = owner.node;
        // The change of owner has cleared `takeover`, so it is put back.
        vm.takeover = failed_takeover;
        Ok(owned)
    }

    /// The target's daemon crashed after the switchover, and its next one has the guest. That completes the migration.
    fn resume_on_migration_target(&mut self, id: VmId, owner: Owner, op: OpId) -> ApplyResult {
        // The migration's own figures were lost in the crash. The log knows roughly how long it has taken.
        let now = self.proposal.at;
        let pause_ms = u32::try_from(now.saturating_sub(self.vm(id)?.phase_changed_at)).unwrap_or(u32::MAX);
        let began = self.state.operations.get(&op).and_then(|operation| operation.dequeued_at);
        let total_ms = now.saturating_sub(began.unwrap_or(now));

        let owned = self.grant_ownership(id, owner, None, "resumes after a restart of the daemon")?;
        self.vm_mut(id)?.home = owner.node;
        let report = MigrationReport { pause_ms, total_ms, ..MigrationReport::default() };
        self.end_operation(op, OperationResult::Succeeded(report));
        Ok(owned)
    }

    /// Makes `owner` the VM's owner, and fails any migration that this interrupts. The text in `failed_migration` is
    /// appended to the reason for that failure.
    fn grant_ownership(
        &mut self,
        id: VmId,
        owner: Owner,
        failed_migration: Option<(OpId, &str)>,
        how: &str,
    ) -> ApplyResult {
        let name = self.vm(id)?.spec.name.clone();
        let generation = self.enter_phase(id, VmOwnershipPhase::Running { owner })?;
        let host = self.node_name(owner.node);
        if let Some((op, suffix)) = failed_migration {
            let reason = format!("the daemon of {host}, the source, was restarted{suffix}");
            self.end_operation(op, OperationResult::Failed { reason });
        }

        let op = failed_migration.map(|(op, _)| op);
        let about = EventSubject { node: Some(owner.node), vm: Some(id), op, ..EventSubject::default() };
        self.record_event(about, format!("VM {name} {how} on {host}"));
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Checks that `owner` may boot the VM. Returns the migration that this interrupts.
    fn check_claimable(&self, vm: &Vm, owner: Owner) -> Result<Option<OpId>, Refusal> {
        let (holder, failed_migration) = match &vm.phase {
            VmOwnershipPhase::Stopped { .. } => return Ok(None),
            VmOwnershipPhase::Running { owner } => (*owner, None),
            VmOwnershipPhase::Migrating { op, from, .. } => (*from, Some(*op)),
            // After the switchover the guest may be running on the target, and booting it could run it twice.
            VmOwnershipPhase::SwitchedOver { to, .. } => {
                let target = self.node_name(to.node);
                let why = format!(
                    "it switched over to {target}, which has not yet confirmed that it runs or handed it back; if \
                     {target} is permanently lost, an operator can take it back"
                );
                return Err(Refusal::wrong_phase(vm, why));
            }
        };

        // An owned VM passes only to a later daemon of the same node: only that knows that the earlier one is gone.
        if holder.node != owner.node {
            let why = format!("it runs on {}", self.node_name(holder.node));
            return Err(Refusal::not_permitted(vm, owner.node, why));
        }
        if holder.incarnation >= owner.incarnation {
            return Err(Refusal::wrong_phase(vm, "this incarnation of the daemon owns it already"));
        }
        Ok(failed_migration)
    }

    /// The owner releases the VM. A later incarnation of its node may do so instead, since the earlier one's guest is
    /// gone. A stop commits before QEMU exits, so that it is not mistaken for a crash (rule 1).
    pub(super) fn release(
        &mut self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
        cause: &VmStopCause,
    ) -> ApplyResult {
        let by = self.proposal.proposer;
        let at = self.proposal.at;
        let vm = self.vm_at_generation(id, expect)?;
        let (owner, failed_migration) = match &vm.phase {
            VmOwnershipPhase::Running { owner } => (*owner, None),
            VmOwnershipPhase::Migrating { op, from, .. } => (*from, Some(*op)),
            // The target won, and its guest may have acted: the source's older copy must not act again.
            VmOwnershipPhase::SwitchedOver { op, to, .. } => (*to, Some(*op)),
            VmOwnershipPhase::Stopped { .. } => return Err(Refusal::wrong_phase(vm, "it is stopped already")),
        };
        let side = if matches!(vm.phase, VmOwnershipPhase::SwitchedOver { .. }) { "target" } else { "source" };
        if owner.node != by {
            return Err(Refusal::not_permitted(vm, by, format!("it runs on {}", self.node_name(owner.node))));
        }
        self.check_incarnation(vm, Owner { node: by, incarnation })?;
        let Some(cause) = sanitize_cause(cause) else {
            let why = "an owner cannot report its VM as new or its own host as lost; specify why the VM stopped";
            return Err(Refusal::invalid("cause", why));
        };

        let vm = self.vm_mut(id)?;
        // The number of failed starts in a row decides the delay before the next one.
        vm.failed_starts = failed_starts(vm, &cause, at);
        // The home starts the VM again as long as its desired state is running. A reboot relies on that.
        if vm.pending_reboot.is_none() && stays_stopped(vm, &cause) {
            vm.desired = DesiredVmState::Stopped { force: false };
        }
        let vm_name = vm.spec.name.clone();
        let restarts = vm.pending_reboot.is_some() && vm.desired == DesiredVmState::Running;
        let generation = self.enter_phase(id, VmOwnershipPhase::Stopped { cause: cause.clone() })?;

        let host = self.node_name(by);
        if let Some(op) = failed_migration {
            let reason = format!("the VM stopped on {host}, the {side}: {cause}");
            self.end_operation(op, OperationResult::Failed { reason: sanitize(&reason) });
        }

        let about = EventSubject { node: Some(by), vm: Some(id), op: failed_migration, ..EventSubject::default() };
        // The trigger of the restart has its own event.
        let why =
            if restarts && cause == VmStopCause::Operator { "it is restarting".to_string() } else { cause.to_string() };
        self.record_event(about, format!("VM {vm_name} stopped on {host}: {why}"));
        Ok(ApplyOutcome::NewGeneration(generation))
    }
}

/// The cause as it is recorded; `None` if the proposal may not give this cause.
fn sanitize_cause(cause: &VmStopCause) -> Option<VmStopCause> {
    match cause {
        VmStopCause::NeverStarted | VmStopCause::HostLost(_) => None,
        VmStopCause::GuestPowerOff | VmStopCause::Operator | VmStopCause::DaemonEnded | VmStopCause::Shutdown => {
            Some(cause.clone())
        }
        VmStopCause::QemuEnded(detail) => Some(VmStopCause::QemuEnded(sanitize(detail))),
        VmStopCause::StartFailed(detail) => Some(VmStopCause::StartFailed(sanitize(detail))),
    }
}

/// True if the VM is to stay stopped: the guest or a user wanted that, or the VM does not restart by itself.
fn stays_stopped(vm: &Vm, cause: &VmStopCause) -> bool {
    match cause {
        VmStopCause::GuestPowerOff => true,
        VmStopCause::DaemonEnded | VmStopCause::Shutdown => {
            vm.desired == DesiredVmState::Running && !vm.restarts_with_daemon()
        }
        // The desired state is already recorded, and may have changed since: a start after the stop wins.
        VmStopCause::Operator => matches!(vm.desired, DesiredVmState::Stopped { .. }),
        // After a failure the desired state stays as it is, so that the VM is started again.
        VmStopCause::NeverStarted
        | VmStopCause::QemuEnded(_)
        | VmStopCause::StartFailed(_)
        | VmStopCause::HostLost(_) => false,
    }
}

/// The number of failed starts in a row, this stop included. The elapsed time comes from the nodes' clocks and may be
/// wrong; it only decides the delay before the next start.
fn failed_starts(vm: &Vm, cause: &VmStopCause, at: u64) -> u32 {
    match cause {
        // These say nothing about whether the VM can start.
        VmStopCause::NeverStarted | VmStopCause::DaemonEnded | VmStopCause::HostLost(_) => vm.failed_starts,
        VmStopCause::GuestPowerOff | VmStopCause::Operator | VmStopCause::Shutdown => 0,
        VmStopCause::StartFailed(_) => vm.failed_starts.saturating_add(1),
        // A crash after a long run begins a new series. An early one counts as another failed start.
        VmStopCause::QemuEnded(_) if at.saturating_sub(vm.phase_changed_at) >= STEADY_RUN_MS => 1,
        VmStopCause::QemuEnded(_) => vm.failed_starts.saturating_add(1),
    }
}
