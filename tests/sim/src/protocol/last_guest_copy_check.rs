//! Checks that the last complete copy of a guest is never given up.
//!
//! Nothing acknowledged may be lost while a complete copy survives that could still get ownership (safety rule 17). So
//! no log entry may exclude all such copies, and no core may discard the last one.
//!
//! A copy is complete if it is consistent and has everything ever acknowledged: the source's machine, running or
//! paused, or a standby with all pages and matching device state. It lasts as long as its machine and daemon
//! (docs/adr/0004), unless it is kept for the next daemon. It is also lost if its host cannot record that the guest may
//! run. Only current incarnations named by the phase can get ownership; all others are fenced.
//!
//! After a takeover, the previous owner's copy counts once its core has decided to keep it.
//!
//! Any other loss of the last complete copy must match [`PermittedGuestCopyLoss`].

use pollux_state::{
    ClusterState, Command, VmCommand,
    id::{OpId, Owner, VmId},
    vm::{TakeoverAwaitingLease, Vm, VmOwnershipPhase, VmStopCause},
};
use pollux_vm::VmRoleActivityKind;

use super::{
    daemon::LIMITS,
    events::SimDaemonId,
    fault_injection::LEADERLESS_MS,
    guest::{ProtocolSimQemuState, SimGuestMemoryImage},
    world::{ProtocolSimWorld, SimVmActor},
};

/// The only cases in which a surviving complete copy may be given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PermittedGuestCopyLoss {
    /// The guest switched itself off, a user wants it stopped, or an operator declared its host lost. That the first two are
    /// true is checked elsewhere.
    Requested,
    /// The guest ran on the target, or that cannot be ruled out, so the source's copy may be stale. It cannot be ruled
    /// out if QEMU exited before replying, a record on disk allows the guest to run, or the host lost its records
    /// before its daemon could report.
    MayHaveActed,
    /// The target was sent everything but stayed unresponsive for the source's full timeout, while there was a leader
    /// as far as the source knew. It is partitioned or frozen, and the source has lost its copy.
    Unresponsive,
    /// The secondary took over from an unresponsive owner, and was lost before it could resume the guest.
    TakenOver,
    /// Its owner was cut off or dead for longer than a lease, and a user has chosen that it reboots elsewhere then.
    LeaseExpired,
    /// An owner ended its pair believing that it still had its copy, and that was committed.
    PairEnded,
    /// The source aborted the migration believing that it still had its copy, and that was committed.
    Aborted,
    /// The owner handed over to two nodes that had the guest, and both were lost before the commit.
    Regrouped,
}

impl PermittedGuestCopyLoss {
    fn name(self) -> &'static str {
        match self {
            Self::Requested => "requested",
            Self::MayHaveActed => "may_have_acted",
            Self::Unresponsive => "silent",
            Self::TakenOver => "taken_over",
            Self::LeaseExpired => "out_of_reach",
            Self::PairEnded => "pair_ended",
            Self::Aborted => "called_off",
            Self::Regrouped => "regrouped",
        }
    }
}

impl ProtocolSimWorld {
    /// An entry of the log was applied to the state `before`.
    pub(super) fn check_survival(&mut self, before: &ClusterState, command: &Command) {
        let changes = before.vms.values().map(|vm| (vm, self.log.state.vms.get(&vm.id)));
        // The end of a pair leaves the phase as it is.
        let changes = changes.filter(|(before, after)| {
            after.is_none_or(|vm| vm.phase != before.phase || vm.pair.is_none() && before.pair.is_some())
        });
        let changes: Vec<_> = changes
            .map(|(before, after)| {
                let had = self.survivors(Some(before));
                let has = self.survivors(after);
                (before.id, before.phase.clone(), before.takeover, had, has)
            })
            .collect();
        for (vm, before, taken, had, has) in changes {
            if !has.is_empty() {
                continue;
            }
            if had.is_empty() {
                self.note_too_early(vm, &before, command);
                continue;
            }
            match self.permitted_loss(vm, taken, &before, command) {
                Some(exception) => *self.outcome.given_up.entry(exception.name()).or_default() += 1,
                None => self.violate(format!(
                    "{vm}, {before}, is given up by {command:?}, although a complete copy of it survived in {had:?} \
                     (rule 17)"
                )),
            }
        }
    }

    /// No node has a complete copy, but one may be in flight.
    fn note_too_early(&mut self, vm: VmId, before: &VmOwnershipPhase, command: &Command) {
        if let VmOwnershipPhase::Migrating { op, .. } = before
            && self.oracle.handed.contains_key(op)
            && self.exception(vm, before, command).is_none()
        {
            self.oracle.too_early.insert(*op, format!("{command:?}"));
        }
    }

    /// A target has every page and the device state.
    pub(super) fn check_arrival(&mut self, process: SimDaemonId, vm: VmId, op: OpId) {
        let identity = self.daemon(process).and_then(|daemon| daemon.identity);
        let complete = identity.is_some_and(|identity| {
            self.log.state.is_current_incarnation(identity) && self.has_complete_copy(identity, vm, Some(op))
        });
        if let Some(command) = self.oracle.too_early.remove(&op).filter(|_| complete) {
            self.violate(format!(
                "{vm} was given up by {command}, although a complete copy of it survived in flight to {identity:?} \
                 (rule 17)"
            ));
        }
    }

    /// A core is about to end its machine.
    pub(super) fn check_last_copy(&mut self, process: SimDaemonId, vm: VmId) {
        let Some(identity) = self.daemon(process).and_then(|daemon| daemon.identity) else { return };
        let known = self.log.state.vms.get(&vm);
        // A kept guest outlives the machine.
        let kept = known.is_some_and(|vm| self.has_kept_copy(identity, vm));
        if self.survivors(known) == [identity] && !kept {
            self.violate(format!(
                "{identity} discards the last complete copy of {vm}, which it may still get to run (rule 17)"
            ));
        }
    }

    /// A core proposes something.
    pub(super) fn note_abort(&mut self, process: SimDaemonId, command: &Command) {
        let (vm, op, other_cause) = if let Command::Vm(VmCommand::AbortMigration { vm, op, .. }) = command {
            (vm, op, true)
        } else if let Command::Vm(VmCommand::EndPair { vm, op, reason, .. }) = command {
            let causes = ["a user requested it", "about to migrate", "it timed out", "acknowledged nothing"];
            (vm, op, causes.iter().any(|cause| reason.contains(cause)))
        } else {
            return;
        };
        // An owner that drops its secondary because its own guest died gives up the last copy. With another cause, it
        // is not at fault for an exit not yet reported to it.
        let machine = self.machine(process, *vm).filter(|machine| machine.has_run);
        match machine.map(|machine| machine.alive() || other_cause && !machine.exit_reported) {
            Some(true) => self.oracle.called_off.insert(*op),
            Some(false) => self.oracle.called_off.remove(op),
            None => false,
        };
    }

    /// The nodes that hold a complete copy and have or could get ownership.
    fn survivors(&self, vm: Option<&Vm>) -> Vec<Owner> {
        let Some(vm @ Vm { id, phase, pair, .. }) = vm else { return Vec::new() };
        let standby = pair.as_ref().filter(|pair| pair.is_protecting).map(|pair| pair.secondary);
        let standby = standby
            .filter(|secondary| self.log.state.is_current_incarnation(*secondary) && self.holds_epoch(*secondary, *id));
        let candidates = match Some(phase) {
            Some(VmOwnershipPhase::Running { owner }) => vec![(*owner, None)],
            Some(VmOwnershipPhase::Migrating { op, from, to } | VmOwnershipPhase::SwitchedOver { op, from, to }) => {
                vec![(*from, None), (*to, Some(*op))]
            }
            Some(VmOwnershipPhase::Stopped { .. }) | None => vec![],
        };
        let fit = |(owner, by): &(Owner, Option<OpId>)| {
            self.log.state.is_current_incarnation(*owner) && self.has_complete_copy(*owner, *id, *by)
        };
        let kept = phase.owner().filter(|owner| self.has_kept_copy(*owner, vm));
        let before = vm.takeover.map(|taken| taken.previous_owner);
        let before = before.filter(|owner| self.has_kept_copy(*owner, vm) || self.holds_paused_copy(*owner, *id));
        candidates.into_iter().filter(fit).map(|(owner, _)| owner).chain(standby).chain(kept).chain(before).collect()
    }

    /// An owner whose secondary has taken the guest over holds it, paused.
    fn holds_paused_copy(&self, owner: Owner, vm: VmId) -> bool {
        let daemon = self.nodes[self.node_index(owner.node)].daemon.as_ref();
        let actor = daemon.and_then(|daemon| daemon.actors.get(&vm));
        actor.is_some_and(|actor| actor.core.activity() == VmRoleActivityKind::WaitingForDaemon)
            && self.log.state.is_current_incarnation(owner)
            && self.has_complete_copy(owner, vm, None)
    }

    /// This incarnation's actor for a VM, unless its daemon is gone or exiting.
    fn live_actor(&self, owner: Owner, vm: VmId) -> Option<&SimVmActor> {
        let daemon = self.nodes[self.node_index(owner.node)].daemon.as_ref();
        daemon.filter(|daemon| daemon.identity == Some(owner) && !daemon.leaving)?.actors.get(&vm)
    }

    /// A secondary has the guest as of its last output.
    fn holds_epoch(&self, owner: Owner, vm: VmId) -> bool {
        let Some(actor) = self.live_actor(owner, vm) else { return false };
        let standby = actor.machine.as_ref().is_some_and(|machine| machine.alive() && !machine.discarding);
        let copy = actor.lockstep.copy.as_ref();
        let acknowledged = self.oracle.ledger.get(&vm);
        let current =
            |copy: &SimGuestMemoryImage| acknowledged.is_none_or(|ack| copy.progress() >= (ack.boot, ack.counter));
        standby && copy.is_some_and(current)
    }

    /// `by` is the unfinished migration that brought the copy there, if any.
    fn has_complete_copy(&self, owner: Owner, vm: VmId, by: Option<OpId>) -> bool {
        let Some(actor) = self.live_actor(owner, vm) else { return false };
        let Some(machine) = actor.machine.as_ref().filter(|machine| !machine.discarding && !machine.record_failed)
        else {
            return false;
        };
        if by.is_some_and(|op| actor.admitted.is_none_or(|(admitted, ..)| admitted != op)) {
            return false;
        }
        let own =
            machine.has_run && matches!(machine.state, ProtocolSimQemuState::Paused | ProtocolSimQemuState::Running);
        let digest = machine.guest.digest();
        let received = actor.device == Some(digest) || machine.loaded && machine.guest.device == digest;
        let arrived = machine.standby && !machine.has_run && machine.state == ProtocolSimQemuState::Paused && received;
        let counted = machine.progress();
        let acknowledged = self.oracle.ledger.get(&vm);
        let current = acknowledged.is_none_or(|ack| (counted.boot, counted.counter) >= (ack.boot, ack.counter));
        (own || arrived) && current
    }

    /// During a takeover only the secondary knows whether the guest ran there. If it did, the owner's copy may be given
    /// up; otherwise the secondary must first hand the guest back.
    fn permitted_loss(
        &self,
        vm: VmId,
        taken: Option<TakeoverAwaitingLease>,
        before: &VmOwnershipPhase,
        command: &Command,
    ) -> Option<PermittedGuestCopyLoss> {
        if let (Some(taken), Some(owner)) = (taken, before.owner()) {
            let record = self.nodes[self.node_index(owner.node)].records.get(&vm);
            if record.is_some_and(|record| record.op == taken.op && record.committed_to_run) {
                return Some(PermittedGuestCopyLoss::MayHaveActed);
            }
            let known = |cause: &VmStopCause| matches!(cause, VmStopCause::Operator | VmStopCause::GuestPowerOff);
            let by_itself = matches!(command, Command::Vm(VmCommand::Claim { .. }))
                || matches!(command, Command::Vm(VmCommand::Release { cause, .. }) if !known(cause));
            if by_itself && !taken.guest_never_ran {
                return None;
            }
        }
        self.exception(vm, before, command)
    }

    fn exception(&self, vm: VmId, before: &VmOwnershipPhase, command: &Command) -> Option<PermittedGuestCopyLoss> {
        use VmOwnershipPhase::{Migrating, Running, SwitchedOver};
        let Command::Vm(command) = command else { return None };
        match (command, before) {
            (VmCommand::ReleaseFromLostHost { .. } | VmCommand::TakeBack { .. }, _)
            | (VmCommand::Release { cause: VmStopCause::Operator | VmStopCause::GuestPowerOff, .. }, _) => {
                Some(PermittedGuestCopyLoss::Requested)
            }
            (VmCommand::Release { .. } | VmCommand::CompleteMigration { .. }, SwitchedOver { to, .. }) => {
                self.may_have_acted(*to, vm).then_some(PermittedGuestCopyLoss::MayHaveActed)
            }
            (VmCommand::AbortMigration { .. }, Migrating { op, .. }) if self.oracle.called_off.contains(op) => {
                Some(PermittedGuestCopyLoss::Aborted)
            }
            (
                VmCommand::AbortMigration { .. } | VmCommand::Claim { .. } | VmCommand::Release { .. },
                Migrating { op, .. },
            ) => {
                let handed = self.oracle.handed.get(op)?;
                let waited = self.log.up_ms(self.now) - handed + LEADERLESS_MS;
                (waited >= LIMITS.switchover_ms).then_some(PermittedGuestCopyLoss::Unresponsive)
            }
            (VmCommand::PromoteSuccessor { .. }, _) => Some(PermittedGuestCopyLoss::Regrouped),
            (VmCommand::TakeOver { .. }, Running { .. }) => Some(PermittedGuestCopyLoss::TakenOver),
            (VmCommand::EndPair { op, .. }, _) if self.oracle.called_off.contains(op) => {
                Some(PermittedGuestCopyLoss::PairEnded)
            }
            (VmCommand::RestartElsewhere { .. }, _) => Some(PermittedGuestCopyLoss::LeaseExpired),
            // Its secondary had enough time to take over.
            (VmCommand::Claim { .. } | VmCommand::Release { .. }, Running { .. }) => {
                let waited = self.log.up_ms(self.now) - self.oracle.alive.get(&vm)? + LEADERLESS_MS;
                (waited >= LIMITS.take_over_ms).then_some(PermittedGuestCopyLoss::Unresponsive)
            }
            _ => None,
        }
    }

    /// True unless it is provable that the guest never ran, once this incarnation of the target releases the VM.
    fn may_have_acted(&self, target: Owner, vm: VmId) -> bool {
        let host = &self.nodes[self.node_index(target.node)];
        let daemon = host.daemon.as_ref().filter(|daemon| daemon.identity == Some(target));
        if let Some(machine) = daemon.and_then(|daemon| daemon.actors.get(&vm)?.machine.as_ref()) {
            return machine.has_run || machine.unknown;
        }
        let forgot = |record: &super::world::SimMigrationTargetRecord| record.boot != host.boot && !record.clean_exit;
        host.records.get(&vm).is_some_and(|record| record.committed_to_run || forgot(record))
    }
}
