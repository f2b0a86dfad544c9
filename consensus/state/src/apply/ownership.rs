//! Claiming and releasing the right to run a VM on its home (safety rule 1).

use alloc::{format, string::ToString};

use super::{About, Step};
use crate::{
    command::{Outcome, Refusal},
    frozen::STARTS,
    id::{Generation, Incarnation, OpId, Owner, VmId},
    level::UUIDS_SINCE,
    limits::STEADY_RUN_MS,
    operation::OperationResult,
    text::plain,
    uuid::MachineUuid,
    vm::{Desired, Phase, StopCause, Vm},
};

impl Step<'_> {
    /// The home starts the VM from nothing: the VM was stopped, or the guest died with an earlier incarnation of the
    /// node.
    pub(super) fn claim(&mut self, id: VmId, expect: Generation, incarnation: Incarnation) -> Result<Outcome, Refusal> {
        let by = self.proposal.by;
        let owner = Owner { node: by, incarnation };
        let vm = self.vm_at(id, expect)?;
        if vm.home != by {
            return Err(Refusal::not_yours(vm, by, format!("its home is {}", self.node_name(vm.home))));
        }
        self.current_life(vm, owner)?;
        if vm.desired != Desired::Running {
            return Err(Refusal::wrong_phase(vm, "it is being stopped; start it first"));
        }
        let failed_move = self.claimable(vm, owner)?;
        if let Some(why) = vm.spec.disks.iter().find_map(|disk| self.state.why_not_ready(disk.volume)) {
            return Err(Refusal::wrong_phase(vm, why));
        }
        let revived = !matches!(vm.phase, Phase::Stopped { .. });
        let uuid = (self.state.level >= UUIDS_SINCE).then(|| MachineUuid::of(self.proposal.id));
        let vm = self.vm_mut(id)?;
        vm.end_run();
        vm.spec.uuid = vm.spec.uuid.or(uuid);
        let how = format!("{STARTS}{}", if revived { " again after a restart of the daemon" } else { "" });
        self.own(id, owner, failed_move.map(|op| (op, ", and the guest with it")), &how)
    }

    /// The node continues with the guest that it left paused: its earlier incarnation ended, or the guest's secondary took
    /// it over in vain. It does so whatever users want now, since this is the only copy.
    pub(super) fn go_on(&mut self, id: VmId, expect: Generation, incarnation: Incarnation) -> Result<Outcome, Refusal> {
        let owner = Owner { node: self.proposal.by, incarnation };
        let vm = self.vm_at(id, expect)?;
        self.current_life(vm, owner)?;
        if matches!(vm.phase, Phase::Stopped { .. }) {
            return Err(Refusal::wrong_phase(vm, "its guest had ended"));
        }
        // Stays until the guest runs: by it the node's next incarnation knows that nobody else had the guest meanwhile.
        let vain = vm.taken.filter(|taken| taken.in_vain && taken.from.node == owner.node);
        let returns = vain.is_some() && vm.phase.owner().is_some_and(|now| now.node != owner.node);
        let failed_move = if returns { None } else { self.claimable(vm, owner)? };
        let how = if returns { "goes on as it was left" } else { "goes on after a restart of the daemon" };
        let owned = self.own(id, owner, failed_move.map(|op| (op, "")), how)?;
        let vm = self.vm_mut(id)?;
        (vm.home, vm.taken) = (owner.node, vain);
        Ok(owned)
    }

    /// Gives `owner` the right to run the VM and fails the move that this ended.
    fn own(
        &mut self,
        id: VmId,
        owner: Owner,
        failed_move: Option<(OpId, &str)>,
        how: &str,
    ) -> Result<Outcome, Refusal> {
        let name = self.vm(id)?.spec.name.clone();
        let generation = self.enter(id, Phase::Running { owner })?;
        let place = self.node_name(owner.node);
        if let Some((op, too)) = failed_move {
            let reason = format!("the daemon of {place}, the source, was restarted{too}");
            self.end_operation(op, OperationResult::Failed { reason });
        }
        let op = failed_move.map(|(op, _)| op);
        let about = About { node: Some(owner.node), vm: Some(id), op, ..About::default() };
        self.event(about, format!("VM {name} {how} on {place}"));
        Ok(Outcome::Owned(generation))
    }

    /// Checks that `owner` may start the VM from nothing. Returns the move that this ends.
    fn claimable(&self, vm: &Vm, owner: Owner) -> Result<Option<OpId>, Refusal> {
        let (holder, failed_move) = match &vm.phase {
            Phase::Stopped { .. } => return Ok(None),
            Phase::Running { owner } => (*owner, None),
            Phase::Moving { op, from, .. } => (*from, Some(*op)),
            Phase::Arriving { to, .. } => {
                let target = self.node_name(to.node);
                let why = format!(
                    "it switched over to {target}, which has yet to say that it runs or to give it back; if {target} is \
                     lost for good, an operator can take it back"
                );
                return Err(Refusal::wrong_phase(vm, why));
            }
        };
        if holder.node != owner.node {
            let why = format!("it runs on {}", self.node_name(holder.node));
            return Err(Refusal::not_yours(vm, owner.node, why));
        }
        if holder.incarnation >= owner.incarnation {
            return Err(Refusal::wrong_phase(vm, "this incarnation of the daemon owns it already"));
        }
        Ok(failed_move)
    }

    /// The owner gives up the right. A later incarnation of its node may do so in its place: the earlier one's guest is
    /// gone.
    pub(super) fn release(
        &mut self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
        cause: &StopCause,
    ) -> Result<Outcome, Refusal> {
        let (by, at) = (self.proposal.by, self.proposal.at);
        let vm = self.vm_at(id, expect)?;
        let (owner, failed_move) = match &vm.phase {
            Phase::Running { owner } => (*owner, None),
            Phase::Moving { op, from, .. } => (*from, Some(*op)),
            // The target won, and its guest may have acted: the source's older copy must not act again.
            Phase::Arriving { op, to, .. } => (*to, Some(*op)),
            Phase::Stopped { .. } => return Err(Refusal::wrong_phase(vm, "it is stopped already")),
        };
        let end = if matches!(vm.phase, Phase::Arriving { .. }) { "target" } else { "source" };
        if owner.node != by {
            return Err(Refusal::not_yours(vm, by, format!("it runs on {}", self.node_name(owner.node))));
        }
        self.current_life(vm, Owner { node: by, incarnation })?;
        let Some(cause) = kept(cause) else {
            return Err(Refusal::invalid(
                "cause",
                "a VM that ran is not new, and its own node does not call itself lost; say why it stopped",
            ));
        };

        let vm = self.vm_mut(id)?;
        vm.failed_starts = failed_starts(vm, &cause, at);
        if vm.reboot.is_none() && stays_stopped(vm, &cause) {
            vm.desired = Desired::Stopped { force: false };
        }
        let (vm_name, restarts) = (vm.spec.name.clone(), vm.reboot.is_some() && vm.desired == Desired::Running);
        let generation = self.enter(id, Phase::Stopped { cause: cause.clone() })?;
        let place = self.node_name(by);
        if let Some(op) = failed_move {
            let reason = format!("the VM stopped on {place}, the {end}: {cause}");
            self.end_operation(op, OperationResult::Failed { reason: plain(&reason) });
        }
        let about = About { node: Some(by), vm: Some(id), op: failed_move, ..About::default() };
        // Who wanted the restart, or what, is an event of its own.
        let why = if restarts && cause == StopCause::Operator { "it restarts".to_string() } else { cause.to_string() };
        self.event(about, format!("VM {vm_name} stopped on {place}: {why}"));
        Ok(Outcome::Owned(generation))
    }
}

/// The cause as it is recorded; `None` if the proposal may not give this cause.
fn kept(cause: &StopCause) -> Option<StopCause> {
    match cause {
        StopCause::New | StopCause::HostLost(_) => None,
        StopCause::GuestPowerOff | StopCause::Operator | StopCause::DaemonEnded => Some(cause.clone()),
        StopCause::QemuEnded(seen) => Some(StopCause::QemuEnded(plain(seen))),
        StopCause::StartFailed(seen) => Some(StopCause::StartFailed(plain(seen))),
    }
}

/// True if the VM is to stay stopped: the guest or a user wanted that, or the VM does not restart by itself.
fn stays_stopped(vm: &Vm, cause: &StopCause) -> bool {
    match cause {
        StopCause::GuestPowerOff => true,
        StopCause::DaemonEnded => vm.desired == Desired::Running && !vm.comes_back(),
        // The log has the user's wish already. It may have changed since: a start after the stop counts.
        StopCause::Operator => matches!(vm.desired, Desired::Stopped { .. }),
        StopCause::New | StopCause::QemuEnded(_) | StopCause::StartFailed(_) | StopCause::HostLost(_) => false,
    }
}

/// The number of failed starts in a row, this stop included. The elapsed time comes from the nodes' clocks and may be
/// wrong; it only decides the delay before the next start.
fn failed_starts(vm: &Vm, cause: &StopCause, at: u64) -> u32 {
    match cause {
        StopCause::New | StopCause::DaemonEnded | StopCause::HostLost(_) => vm.failed_starts,
        StopCause::GuestPowerOff | StopCause::Operator => 0,
        StopCause::StartFailed(_) => vm.failed_starts.saturating_add(1),
        StopCause::QemuEnded(_) if at.saturating_sub(vm.since) >= STEADY_RUN_MS => 1,
        StopCause::QemuEnded(_) => vm.failed_starts.saturating_add(1),
    }
}
