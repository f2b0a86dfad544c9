//! Whole copies of guests, and who gives up the last of them.
//!
//! The ledger stays intact whenever a whole copy survived that could still get the right to run (safety rule 17). So no entry
//! of the log may take that right from all of them, and no core may end the last one.
//!
//! A copy is whole if it is consistent and holds everything that was ever acknowledged: the source's own machine, running or
//! paused, or a standby that has every page and the device state that fits. It survives as long as its machine and its daemon
//! do: one that ends takes its copies with it (docs/adr/0004), but for those that it leaves to the next one, and so does a host that
//! cannot record that the guest may act. The right can be had by whom the phase names, in a life that is current: everybody else is fenced off.
//!
//! After a takeover, the copy of the previous owner counts once its core has decided to keep it.
//!
//! Whatever else gives the last whole copy up must be an [`Exception`].

use pollux_state::{
    ClusterState, Command, VmCommand,
    id::{OpId, Owner, VmId},
    vm::{Phase, StopCause, Taken, Vm},
};
use pollux_vm::Activity;

use super::{
    agenda::Process,
    daemon::LIMITS,
    fault::LEADERLESS_MS,
    guest::{Snapshot, State},
    world::World,
};

/// A case in which a whole copy may be given up although it survived. These are all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exception {
    /// The guest switched itself off, a user wants it stopped, or an operator declared its host lost. That the first two are
    /// true is checked elsewhere.
    Wished,
    /// The guest acted at the target, or nobody can know that it did not: the source's copy may be an older one. What lets
    /// nobody know is QEMU's end before it answered, a record on disk that the guest may act, or a host that forgot its
    /// records together with a daemon that could not say before how it was.
    MayHaveActed,
    /// The target was sent everything and said nothing for as long as a source waits, all that time with a leader to say it
    /// to, as far as the source had heard. It is cut off, or asleep, and the source has no copy any more.
    Silent,
    /// The owner was silent to its secondary, which got the right to go on and was lost before it could.
    TakenOver,
    /// Its owner was cut off or dead for longer than a lease, and a user has chosen that it reboots elsewhere then.
    OutOfReach,
    /// An owner ended its pair while it still had its copy, as far as it had heard, and the log took its word.
    PairEnded,
    /// The source called the move off while it still had its copy, as far as it had heard, and the log took its word.
    CalledOff,
    /// The owner gave up its place to two nodes that had the guest, and both were lost before the entry.
    Regrouped,
}

impl Exception {
    fn name(self) -> &'static str {
        match self {
            Self::Wished => "wished",
            Self::MayHaveActed => "may_have_acted",
            Self::Silent => "silent",
            Self::TakenOver => "taken_over",
            Self::OutOfReach => "out_of_reach",
            Self::PairEnded => "pair_ended",
            Self::CalledOff => "called_off",
            Self::Regrouped => "regrouped",
        }
    }
}

impl World {
    /// An entry of the log was applied to the state `before`.
    pub(super) fn check_survival(&mut self, before: &ClusterState, command: &Command) {
        let changes = before.vms.values().map(|vm| (vm, self.log.state.vms.get(&vm.id)));
        // The end of a pair leaves the phase as it is.
        let changes = changes.filter(|(before, after)| {
            after.is_none_or(|vm| vm.phase != before.phase || vm.pair.is_none() && before.pair.is_some())
        });
        let changes: Vec<_> = changes
            .map(|(before, after)| {
                let (had, has) = (self.survivors(Some(before)), self.survivors(after));
                (before.id, before.phase.clone(), before.taken, had, has)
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
            match self.excuse(vm, taken, &before, command) {
                Some(exception) => *self.oracle.given_up.entry(exception.name()).or_default() += 1,
                None => self.violate(format!(
                    "{vm}, {before}, is given up by {command:?}, although a whole copy of it survived in {had:?} (rule 17)"
                )),
            }
        }
    }

    /// Nobody has a whole copy, but one may be on its way.
    fn note_too_early(&mut self, vm: VmId, before: &Phase, command: &Command) {
        if let Phase::Moving { op, .. } = before
            && self.oracle.handed.contains_key(op)
            && self.exception(vm, before, command).is_none()
        {
            self.oracle.too_early.insert(*op, format!("{command:?}"));
        }
    }

    /// A target has every page and the device state.
    pub(super) fn check_arrival(&mut self, process: Process, vm: VmId, op: OpId) {
        let life = self.daemon(process).and_then(|daemon| daemon.life);
        let whole = life.is_some_and(|life| self.log.state.lives(life) && self.holds_whole(life, vm, Some(op)));
        if let Some(command) = self.oracle.too_early.remove(&op).filter(|_| whole) {
            self.violate(format!(
                "{vm} was given up by {command}, although a whole copy of it survived on its way to {life:?} (rule 17)"
            ));
        }
    }

    /// A core is about to end its machine.
    pub(super) fn check_last_copy(&mut self, process: Process, vm: VmId) {
        let Some(life) = self.daemon(process).and_then(|daemon| daemon.life) else { return };
        let known = self.log.state.vms.get(&vm);
        // What an earlier daemon left does not end with a machine.
        let left = known.is_some_and(|vm| self.is_left(life, vm));
        if self.survivors(known) == [life] && !left {
            self.violate(format!("{life} ends the last whole copy of {vm}, which it may still get to run (rule 17)"));
        }
    }

    /// A core proposes something.
    pub(super) fn note_abort(&mut self, process: Process, command: &Command) {
        let (vm, op, other_cause) = if let Command::Vm(VmCommand::AbortMove { vm, op, .. }) = command {
            (vm, op, true)
        } else if let Command::Vm(VmCommand::EndPair { vm, op, reason, .. }) = command {
            (
                vm,
                op,
                ["a user wants", "about to move", "it timed out", "acknowledged nothing"]
                    .iter()
                    .any(|cause| reason.contains(cause)),
            )
        } else {
            return;
        };
        // An owner that gives its secondary up because its own guest is lost gives the last copy up. One that has
        // another cause cannot know of an end that it has not been told yet.
        let machine = self.machine(process, *vm).filter(|machine| machine.acted);
        match machine.map(|machine| machine.alive() || other_cause && !machine.mourned) {
            Some(true) => self.oracle.called_off.insert(*op),
            Some(false) => self.oracle.called_off.remove(op),
            None => false,
        };
    }

    /// The nodes that hold a whole copy and have the right to run it, or could get it.
    fn survivors(&self, vm: Option<&Vm>) -> Vec<Owner> {
        let Some(vm @ Vm { id, phase, pair, .. }) = vm else { return Vec::new() };
        let beside = pair.as_ref().filter(|pair| pair.protects).map(|pair| pair.secondary);
        let beside = beside.filter(|secondary| self.log.state.lives(*secondary) && self.holds_epoch(*secondary, *id));
        let candidates = match Some(phase) {
            Some(Phase::Running { owner }) => vec![(*owner, None)],
            Some(Phase::Moving { op, from, to } | Phase::Arriving { op, from, to }) => {
                vec![(*from, None), (*to, Some(*op))]
            }
            Some(Phase::Stopped { .. }) | None => vec![],
        };
        let fit =
            |(owner, by): &(Owner, Option<OpId>)| self.log.state.lives(*owner) && self.holds_whole(*owner, *id, *by);
        let left = phase.owner().filter(|owner| self.is_left(*owner, vm));
        let before = vm.taken.map(|taken| taken.from);
        let before = before.filter(|owner| self.is_left(*owner, vm) || self.keeps(*owner, *id));
        candidates.into_iter().filter(fit).map(|(owner, _)| owner).chain(beside).chain(left).chain(before).collect()
    }

    /// An owner whose secondary has taken the guest over holds it, paused.
    fn keeps(&self, owner: Owner, vm: VmId) -> bool {
        let daemon = self.nodes[self.node_of(owner.node)].daemon.as_ref();
        let part = daemon.and_then(|daemon| daemon.parts.get(&vm));
        part.is_some_and(|part| part.core.doing() == Activity::WaitingForDaemon)
            && self.log.state.lives(owner)
            && self.holds_whole(owner, vm, None)
    }

    /// A secondary has the guest as of its last output.
    fn holds_epoch(&self, owner: Owner, vm: VmId) -> bool {
        let daemon = self.nodes[self.node_of(owner.node)].daemon.as_ref();
        let daemon = daemon.filter(|daemon| daemon.life == Some(owner) && !daemon.leaving);
        let Some(part) = daemon.and_then(|daemon| daemon.parts.get(&vm)) else { return false };
        let standby = part.machine.as_ref().is_some_and(|machine| machine.alive() && !machine.doomed);
        let (copy, acknowledged) = (part.lockstep.copy.as_ref(), self.oracle.ledger.get(&vm));
        let current = |copy: &Snapshot| acknowledged.is_none_or(|it| copy.counted() >= (it.boot, it.counter));
        standby && copy.is_some_and(current)
    }

    /// `by`: the move by which it came there, if that is not over.
    fn holds_whole(&self, owner: Owner, vm: VmId, by: Option<OpId>) -> bool {
        let daemon = self.nodes[self.node_of(owner.node)].daemon.as_ref();
        let daemon = daemon.filter(|daemon| daemon.life == Some(owner) && !daemon.leaving);
        let Some(part) = daemon.and_then(|daemon| daemon.parts.get(&vm)) else { return false };
        let Some(machine) = part.machine.as_ref().filter(|machine| !machine.doomed && !machine.unfit) else {
            return false;
        };
        if by.is_some_and(|op| part.admitted.is_none_or(|(admitted, ..)| admitted != op)) {
            return false;
        }
        let own = machine.acted && matches!(machine.state, State::Still | State::Runs);
        let digest = machine.guest.digest();
        let received = part.device == Some(digest) || machine.loaded && machine.guest.device == digest;
        let arrived = machine.standby && !machine.acted && machine.state == State::Still && received;
        let (counted, acknowledged) = (machine.counted(), self.oracle.ledger.get(&vm));
        let current = acknowledged.is_none_or(|it| (counted.boot, counted.counter) >= (it.boot, it.counter));
        (own || arrived) && current
    }

    /// While a takeover is not over, the secondary alone knows whether the guest has acted there: it may give the owner's copy
    /// up then, and otherwise has to say first that it took over in vain.
    fn excuse(&self, vm: VmId, taken: Option<Taken>, before: &Phase, command: &Command) -> Option<Exception> {
        if let (Some(taken), Some(owner)) = (taken, before.owner()) {
            let record = self.nodes[self.node_of(owner.node)].records.get(&vm);
            if record.is_some_and(|record| record.op == taken.op && record.committed_to_run) {
                return Some(Exception::MayHaveActed);
            }
            let known = |cause: &StopCause| matches!(cause, StopCause::Operator | StopCause::GuestPowerOff);
            let by_itself = matches!(command, Command::Vm(VmCommand::Claim { .. }))
                || matches!(command, Command::Vm(VmCommand::Release { cause, .. }) if !known(cause));
            if by_itself && !taken.in_vain {
                return None;
            }
        }
        self.exception(vm, before, command)
    }

    fn exception(&self, vm: VmId, before: &Phase, command: &Command) -> Option<Exception> {
        match (command, before) {
            (Command::Vm(VmCommand::ReleaseLost { .. }) | Command::Vm(VmCommand::TakeBack { .. }), _)
            | (Command::Vm(VmCommand::Release { cause: StopCause::Operator | StopCause::GuestPowerOff, .. }), _) => {
                Some(Exception::Wished)
            }
            (
                Command::Vm(VmCommand::Release { .. }) | Command::Vm(VmCommand::Arrived { .. }),
                Phase::Arriving { to, .. },
            ) => self.may_have_acted(*to, vm).then_some(Exception::MayHaveActed),
            (Command::Vm(VmCommand::AbortMove { .. }), Phase::Moving { op, .. })
                if self.oracle.called_off.contains(op) =>
            {
                Some(Exception::CalledOff)
            }
            (
                Command::Vm(VmCommand::AbortMove { .. })
                | Command::Vm(VmCommand::Claim { .. })
                | Command::Vm(VmCommand::Release { .. }),
                Phase::Moving { op, .. },
            ) => {
                let handed = self.oracle.handed.get(op)?;
                let waited = self.log.up_ms(self.now) - handed + LEADERLESS_MS;
                (waited >= LIMITS.decide_ms).then_some(Exception::Silent)
            }
            (Command::Vm(VmCommand::Regroup { .. }), _) => Some(Exception::Regrouped),
            (Command::Vm(VmCommand::TakeOver { .. }), Phase::Running { .. }) => Some(Exception::TakenOver),
            (Command::Vm(VmCommand::EndPair { op, .. }), _) if self.oracle.called_off.contains(op) => {
                Some(Exception::PairEnded)
            }
            (Command::Vm(VmCommand::Restart { .. }), _) => Some(Exception::OutOfReach),
            // Its secondary had the time to go on with it.
            (Command::Vm(VmCommand::Claim { .. } | VmCommand::Release { .. }), Phase::Running { .. }) => {
                let waited = self.log.up_ms(self.now) - self.oracle.alive.get(&vm)? + LEADERLESS_MS;
                (waited >= LIMITS.take_over_ms).then_some(Exception::Silent)
            }
            _ => None,
        }
    }

    /// As far as anybody can know, once this life of the target lets the VM go.
    fn may_have_acted(&self, target: Owner, vm: VmId) -> bool {
        let host = &self.nodes[self.node_of(target.node)];
        let daemon = host.daemon.as_ref().filter(|daemon| daemon.life == Some(target));
        if let Some(machine) = daemon.and_then(|daemon| daemon.parts.get(&vm)?.machine.as_ref()) {
            return machine.acted || machine.unknown;
        }
        let forgot = |record: &super::world::Record| record.boot != host.boot && !record.in_order;
        host.records.get(&vm).is_some_and(|record| record.committed_to_run || forgot(record))
    }
}
