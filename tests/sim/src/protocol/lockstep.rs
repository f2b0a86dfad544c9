//! The model of lockstep: a second node that holds a guest as of its last epoch, and output that waits for that.
//!
//! An epoch is a whole snapshot here: how its pages travel is the business of moves, and of the tests of `pollux-replication`. What is
//! modelled is the order of things: what the guest sent is held, sealed with the snapshot, let out when the secondary has it and the kernel
//! still takes the word; a secondary that falls silent, an owner that does, and who goes on.

use std::collections::VecDeque;

use pollux_state::{
    Command, VmCommand,
    id::{Generation, OpId, Owner, VmId},
    vm::{Desired, Pair, Phase, Protection, Vm},
};
use pollux_vm::{Event, Ticket};

use super::{
    Control, Time,
    agenda::{Happening, Process, Task, Work},
    fence::FENCE_MS,
    guest::{Frame, Machine, Snapshot, State},
    link::{End, STREAMS, Wire},
    milestone::Milestone,
    world::{NODES, Read, World},
};

/// For how long the fence takes an epoch's word: the time of the product, in proportion to the pace of this world.
pub(super) const PAIR_FENCE_MS: Time = 80;
/// One side has heard nothing of the other for so long: it is lost.
const SILENCE_MS: Time = 90;
/// Frames of a guest that wait at most; it stands still then (safety rule 11).
const HELD_MAX: usize = 16;
/// Between two epochs.
const EPOCH_MS: (Time, Time) = (8, 30);
/// Numbers of questions about epochs, and of those whether the guest may be heard without a secondary: apart from the core's.
const EPOCHS: u64 = 1 << 40;
const ALONE: u64 = 1 << 41;

/// Output of a guest that nobody may hear yet.
#[derive(Debug, Default)]
pub(super) struct Hold {
    /// The session whose epochs these are: each counts from 1.
    pub(super) session: Option<u64>,
    /// The epoch under way.
    epoch: u64,
    frames: VecDeque<(u64, Frame)>,
    /// The epoch of an announcement that waits.
    announcement: Option<u64>,
}

/// A node's notes on a pair, beside the session.
#[derive(Debug, Default)]
pub(super) struct Lockstep {
    /// Owner: the log says that the secondary protects, from this epoch on.
    pub(super) protects: Option<u64>,
    /// Owner: the last epoch that the secondary has.
    pub(super) acknowledged: u64,
    /// The other side is given up: nothing more is sent, let out or acknowledged.
    pub(super) over: bool,
    /// Secondary: the guest as of the last whole epoch.
    pub(super) copy: Option<Snapshot>,
    /// Successor: the guest with which it is to go on as the owner.
    pub(super) handed: Option<Snapshot>,
    /// The pair follows another, and the secondary has kept its copy.
    pub(super) kept: bool,
    /// Owner of such a pair: the secondary is ready.
    pub(super) ready: bool,
    /// Secondary: when it acknowledged one last, by the clock of the cores, ...
    last: Time,
    /// ... and when it heard of the owner last.
    heard: Time,
}

impl Lockstep {
    /// Owner: true if no epoch of this machine is under way.
    pub(super) fn is_acknowledged(&self, machine: &Option<Machine>) -> bool {
        machine
            .as_ref()
            .and_then(|machine| machine.hold.as_ref())
            .is_none_or(|hold| hold.epoch == self.acknowledged + 1)
    }
}

impl World {
    /// The owner begins to copy its guest.
    pub(super) fn pair(&mut self, process: Process, vm: VmId, op: OpId, to: Owner, generation: Generation) {
        self.connect(process, vm, op, to, generation);
        let Some(part) = self.part(process, vm) else { return };
        part.lockstep = Lockstep::default();
        if let Some(session) = part.session.and_then(|id| self.sessions.get_mut(&id)) {
            session.pair = true;
        }
    }

    /// The secondary's standby waits: what the guest sends does so from here on, too.
    pub(super) fn begin_epochs(&mut self, process: Process, vm: VmId, session: u64) {
        let Some(part) = self.part(process, vm) else { return };
        if part.lockstep.kept {
            if !std::mem::replace(&mut part.lockstep.ready, true) {
                self.begin_if_ready(process, vm);
            }
            return;
        }
        if !self.hold_anew(process, vm) {
            return;
        }
        self.next_epoch(process, vm, session);
        if self.settings.control == Some(Control::CopyUnawaited) {
            self.tell(process, vm, Event::PairCopied);
        }
    }

    /// The guest's output belongs to the first epoch of a new session from here on. `false`: its machine has ended.
    pub(super) fn hold_anew(&mut self, process: Process, vm: VmId) -> bool {
        self.flush(process, vm);
        let session = self.part(process, vm).and_then(|part| part.session);
        let Some(machine) = self.machine(process, vm).filter(|machine| machine.alive()) else { return false };
        let hold = machine.hold.get_or_insert_default();
        (hold.session, hold.epoch) = (session, 1);
        hold.frames.iter_mut().for_each(|(epoch, _)| *epoch = 1);
        hold.announcement = hold.announcement.map(|_| 1);
        true
    }

    pub(super) fn next_epoch(&mut self, process: Process, vm: VmId, session: u64) {
        let pause = self.soon(EPOCH_MS.0, EPOCH_MS.1);
        self.put_to(process, pause, Task::Epoch { vm, session });
    }

    /// The guest stands still for a moment: what it has sent belongs to what it is now.
    pub(super) fn epoch(&mut self, process: Process, vm: VmId, session: u64) {
        self.flush(process, vm);
        let (clocks, control) = (self.clocks(process.node), self.settings.control);
        let Some(part) = self.part(process, vm).filter(|part| part.session == Some(session)) else { return };
        let over = part.lockstep.over;
        if part.machine.as_ref().is_some_and(|machine| !machine.alive()) && control == Some(Control::LostWithItsGuest) {
            return self.tell(process, vm, Event::SessionLost("the guest could not be stopped".into()));
        }
        let Some(part) = self.part(process, vm) else { return };
        let Some(machine) = part.machine.as_mut().filter(|machine| machine.state == State::Runs && !over) else {
            return;
        };
        let mut guest = machine.guest.clone();
        guest.device = guest.digest();
        let Some(hold) = &mut machine.hold else { return };
        let epoch = hold.epoch;
        hold.epoch += 1;
        machine.fence.note(Ticket(EPOCHS + epoch), clocks);
        self.halt_if_wanted(process, vm, session);
        self.send(session, End::Target, STREAMS, Wire::Epoch { epoch, guest: Box::new(guest) });
        self.put_to(process, SILENCE_MS, Task::EpochLate { vm, session, epoch });
        if self.settings.control == Some(Control::ReleaseBeforeAcknowledged) {
            self.let_out_epoch(process, vm, epoch);
        }
    }

    /// The secondary has had its time to say that it has an epoch.
    pub(super) fn epoch_late(&mut self, process: Process, vm: VmId, session: u64, epoch: u64) {
        let clocks = self.clocks(process.node);
        let Some(part) = self.part(process, vm).filter(|part| part.session == Some(session)) else { return };
        if part.lockstep.acknowledged >= epoch || part.lockstep.over {
            return;
        }
        part.lockstep.over = true;
        self.end_halt(process, vm);
        if let (Some(Control::AloneUnasked), Some(machine)) = (self.settings.control, self.machine(process, vm)) {
            machine.fence.pry_open(clocks);
            self.let_out(process, vm, u64::MAX);
        }
        self.tell(process, vm, Event::SessionLost("the secondary has acknowledged nothing for long".into()));
    }

    /// An epoch reaches the secondary.
    pub(super) fn take_epoch(&mut self, process: Process, vm: VmId, session: u64, epoch: u64, guest: Snapshot) {
        let last = self.core_time(process.node);
        let Some(part) = self.part(process, vm).filter(|part| !part.lockstep.over) else { return };
        (part.lockstep.copy, part.lockstep.handed, part.lockstep.last) = (Some(guest), None, last);
        self.send(session, End::Source, 0, Wire::Acknowledged(epoch));
        self.hears_owner(process, vm, session);
    }

    /// The secondary has a sign of life.
    pub(super) fn hears_owner(&mut self, process: Process, vm: VmId, session: u64) {
        let now = self.now;
        self.part(process, vm).into_iter().for_each(|part| part.lockstep.heard = now);
        self.put_to(process, SILENCE_MS, Task::Quiet { vm, session });
    }

    /// The secondary looks at when it has heard of the owner last.
    pub(super) fn quiet(&mut self, process: Process, vm: VmId, session: u64) {
        let now = self.now;
        let Some(part) = self.part(process, vm).filter(|part| part.session == Some(session)) else { return };
        if now >= part.lockstep.heard + SILENCE_MS {
            self.owner_lost(process, vm, "the owner has said nothing for long");
        }
    }

    /// From here on the secondary acknowledges nothing.
    pub(super) fn owner_lost(&mut self, process: Process, vm: VmId, why: &str) {
        let Some(part) = self.part(process, vm).filter(|part| !part.lockstep.over) else { return };
        part.lockstep.over = true;
        let last = part.lockstep.last;
        if self.log.down {
            self.oracle.leaderless.insert(vm);
        } else {
            self.oracle.leaderless.remove(&vm);
        }
        self.tell(process, vm, Event::OwnerLost { why: why.into(), last });
    }

    /// The secondary has this epoch.
    pub(super) fn acknowledged(&mut self, process: Process, vm: VmId, session: u64, epoch: u64) {
        let Some(part) = self.part(process, vm).filter(|part| !part.lockstep.over) else { return };
        part.lockstep.acknowledged = epoch;
        if part.regroup.halted {
            let clocks = self.clocks(process.node);
            if !self.machine(process, vm).is_some_and(|machine| machine.fence.unlock(Ticket(EPOCHS + epoch), clocks)) {
                return self.carry_on(process, vm);
            }
            self.let_out(process, vm, epoch);
            return self.send_last(process, vm);
        }
        if part.lockstep.protects.is_some_and(|from| epoch >= from) {
            self.let_out_epoch(process, vm, epoch);
        }
        if epoch == 1 {
            self.tell(process, vm, Event::PairCopied);
        }
        self.next_epoch(process, vm, session);
    }

    /// Output that waits up to this epoch leaves, if the kernel still takes the word of it: some moments later, on a busy host much later.
    fn let_out_epoch(&mut self, process: Process, vm: VmId, epoch: u64) {
        let busy = self.mishap(300);
        let (clocks, delay) = (self.clocks(process.node), self.soon(0, if busy { PAIR_FENCE_MS } else { 3 }));
        let Some(part) = self.part(process, vm) else { return };
        let (session, Some(machine)) = (part.session, part.machine.as_mut()) else { return };
        if machine.fence.unlock(Ticket(EPOCHS + epoch), clocks) {
            let machine = machine.serial;
            self.put_to(process, delay, Task::LetOut { vm, machine, session, epoch });
            if busy && self.mishap(self.temper.ambush) {
                // The secondary takes the owner for lost while what it let go is on its way.
                session.into_iter().for_each(|id| self.sever(id, None));
            }
        }
    }

    /// The guest stands still until something of it has left.
    pub(super) fn output_is_full(&mut self, process: Process, vm: VmId) {
        self.milestones.reach(Milestone::OutputWasFull);
        if self.settings.control == Some(Control::ReleaseWhenFull) {
            self.let_out(process, vm, u64::MAX);
        }
    }

    /// The bridges are told where the VM is. In lockstep that waits like the guest's own frames.
    pub(super) fn announce(&mut self, process: Process, vm: VmId) {
        let waits = self.settings.control != Some(Control::AnnouncementNotHeld);
        match self.machine(process, vm).and_then(|machine| machine.hold.as_mut()) {
            Some(hold) if waits => hold.announcement = Some(hold.epoch),
            Some(_) | None => self.announced(process, vm),
        }
    }

    pub(super) fn let_out(&mut self, process: Process, vm: VmId, epoch: u64) {
        let open = self.machine(process, vm).filter(|machine| machine.gate.is_some());
        if open.and_then(|machine| machine.hold.as_mut()?.announcement.take_if(|of| *of <= epoch)).is_some() {
            self.announced(process, vm);
        }
        let clocks = self.clocks(process.node);
        let Some(life) = self.daemon(process).and_then(|daemon| daemon.life) else { return };
        while let Some(machine) = self.machine(process, vm) {
            let (gate, passes) = (machine.gate, machine.fence.passes(clocks));
            let hold = machine.hold.as_mut();
            let Some((_, frame)) = hold.and_then(|hold| hold.frames.pop_front_if(|(of, _)| *of <= epoch)) else {
                return;
            };
            match gate {
                Some(generation) if passes => {
                    machine.let_out = true;
                    self.emitted(vm, life, generation, frame);
                }
                Some(_) => self.oracle.fenced += 1,
                None => self.oracle.dropped += 1,
            }
        }
    }

    /// An entry says that the secondary protects the guest: it has a whole copy by then.
    pub(super) fn check_copy(&mut self, vm: VmId, op: OpId) {
        for process in self.processes() {
            let Some(part) = self.part(process, vm) else { continue };
            let admitted = part.admitted.is_some_and(|(admitted, ..)| admitted == op);
            if admitted && part.machine.is_some() && part.lockstep.copy.is_none() {
                self.violate(format!("{vm} counts as protected by a node that has no whole copy of it (rule 8)"));
            }
        }
    }

    /// It is committed that the secondary protects the guest.
    pub(super) fn protected(&mut self, process: Process, vm: VmId, generation: Generation) {
        self.oracle.protected += 1;
        let Some(part) = self.part(process, vm) else { return };
        if let Some(machine) = &mut part.machine {
            // An epoch that the fence was told of before has a longer word than it may.
            part.lockstep.protects = machine.hold.as_ref().map(|hold| hold.epoch);
            machine.gate = machine.gate.map(|_| generation);
            machine.fence.grants_for(PAIR_FENCE_MS);
        }
        self.begin_if_ready(process, vm);
        self.ambush_at(vm, process.node);
    }

    /// It is committed that the guest runs without a secondary: it is heard again once the log has said so to this host's kernel.
    pub(super) fn go_alone(&mut self, process: Process, vm: VmId, generation: Generation) {
        self.disconnect(process, vm, "the owner goes on alone");
        let Some(part) = self.part(process, vm) else { return };
        part.lockstep = Lockstep::default();
        let Some(machine) = &mut part.machine else { return };
        machine.gate = machine.gate.map(|_| generation);
        machine.fence.grants_for(FENCE_MS);
        if machine.hold.is_some() {
            self.ask_alone(process, vm);
        } else {
            self.machine_does(process, vm, (0, 3), Work::Parted);
        }
    }

    fn ask_alone(&mut self, process: Process, vm: VmId) {
        let ticket = Ticket(ALONE + self.serial());
        if let Some(daemon) = self.daemon(process) {
            daemon.reads.push(Read { vm, ticket, reached: None });
            self.send_read(process, vm, ticket);
        }
    }

    /// `true`: it was a question whether the guest may be heard without a secondary.
    pub(super) fn answered_alone(&mut self, process: Process, vm: VmId, ticket: Ticket) -> bool {
        if ticket.0 < ALONE {
            return false;
        }
        let clocks = self.clocks(process.node);
        let session = self.part(process, vm).and_then(|part| part.session);
        if session.is_some_and(|id| self.sessions.get(&id).is_some_and(|session| session.pair)) {
            // Another secondary has what waits.
            self.machine_does(process, vm, (0, 3), Work::Parted);
            return true;
        }
        let Some(machine) = self.machine(process, vm) else { return true };
        if machine.gate.is_none() || machine.fence.unlock(ticket, clocks) {
            self.let_out(process, vm, u64::MAX);
            if let Some(machine) = self.machine(process, vm) {
                machine.hold = None;
            }
            self.machine_does(process, vm, (0, 3), Work::Parted);
        } else {
            self.ask_alone(process, vm);
        }
        true
    }

    /// The guest does not go on here; the secondary hears it, or finds out.
    pub(super) fn hand_off(&mut self, process: Process, vm: VmId, why: String) {
        self.end_halt(process, vm);
        let Some(id) = self.part(process, vm).and_then(|part| part.session.take()) else { return };
        self.send(id, End::Target, STREAMS, Wire::HandOff(why));
        self.sever_later(id, process);
    }

    /// The secondary takes no further epoch, and its standby becomes what the last whole one was.
    pub(super) fn close_copy(&mut self, process: Process, vm: VmId) {
        let Some(part) = self.part(process, vm) else { return };
        part.lockstep.over = true;
        if let (Some(machine), Some(copy)) = (&mut part.machine, &part.lockstep.copy) {
            machine.guest = Snapshot { device: 0, ..copy.clone() };
            part.device = Some(copy.device);
        }
    }

    /// The leader looks for a second node for whatever has none and should.
    pub(super) fn look_after_pairs(&mut self) {
        let pause = self.soon(20, 80);
        self.put(pause, Happening::Pairs);
        let (node, place) = (self.rng.index(NODES), self.rng.index(NODES));
        // Now and then a secondary is to be replaced.
        let replaces = self.temper.regroups && !self.calm && self.rng.chance(150);
        let state = &self.log.state;
        let bare = |vm: &&Vm| {
            let runs = matches!(vm.phase, Phase::Running { owner } if state.lives(owner) && owner.node != self.nodes[place].id);
            let wants_one = vm.pair.is_none() || (replaces && vm.has_heir());
            runs && vm.protection == Protection::Lockstep
                && wants_one
                && vm.successor.is_none()
                && vm.desired == Desired::Running
        };
        let bare = state.vms.values().find(bare).map(|vm| (vm.id, vm.generation));
        let (Some((vm, expect)), Some(_)) = (bare, &self.nodes[place].daemon) else { return };
        self.send_as_user(node, Command::Vm(VmCommand::BeginPair { vm, expect, to: self.nodes[place].id }));
    }

    /// Chance decides whether a user cares for a VM so much, or no more.
    pub(super) fn protection(&mut self) -> Protection {
        match self.rng.below(100) {
            0..65 => Protection::Lockstep,
            65..95 => Protection::Restart,
            _ => Protection::None,
        }
    }
}

impl Hold {
    pub(super) fn push(&mut self, frame: Frame) {
        self.frames.push_back((self.epoch, frame));
    }

    pub(super) fn is_full(&self) -> bool {
        self.frames.len() >= HELD_MAX
    }
}

/// Tells whether this node's life is the secondary of the pair.
pub(super) fn is_beside(pair: Option<&Pair>, life: Option<Owner>) -> bool {
    pair.is_some_and(|pair| Some(pair.secondary) == life)
}
