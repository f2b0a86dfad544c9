//! The link model. A session has a control stream and page streams, each ordered. Any loss kills the session: nothing
//! more arrives, and the ends notice at different times, or one never does.

use pollux_state::{
    id::{Generation, OpId, Owner, VmId},
    operation::MigrationReport,
    vm::VmOwnershipPhase,
};
use pollux_vm::VmEvent;

use super::{
    Time,
    events::{ProtocolSimEvent, SimDaemonId, SimDaemonTask},
    guest::{ProtocolSimQemuState, SimGuestMemoryImage},
    world::ProtocolSimWorld,
};

/// Page streams of a session. A page always takes the same one, so that its versions stay in order.
pub(super) const STREAMS: usize = 2;

/// One end of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SimReplicationSide {
    Source,
    Target,
}

/// A message on a link.
#[derive(Debug, Clone)]
pub(super) enum SimReplicationMessage {
    Greeting,
    Ready,
    Refused(String),
    Pages(Vec<(usize, u64)>),
    Complete { frames: u64, device: u64, report: MigrationReport },
    Abandon(String),
    Epoch { epoch: u64, guest: Box<SimGuestMemoryImage> },
    Acknowledged(u64),
    HandOff(String),
    Alive,
    Last { guest: Box<SimGuestMemoryImage>, for_owner: bool },
    HasLast,
    Regrouped,
}

/// The connection of one migration or pair.
#[derive(Debug)]
pub(super) struct SimReplicationSession {
    pub(super) vm: VmId,
    /// True for a lockstep pair, false for a migration.
    pub(super) pair: bool,
    pub(super) op: OpId,
    pub(super) generation: Generation,
    /// The log index at which the source saw the operation.
    index: u64,
    pub(super) from: Owner,
    pub(super) source: SimDaemonId,
    pub(super) target: SimDaemonId,
    pub(super) broken: bool,
    /// Arrival time of the last message on each stream: pages, control, and the reverse direction.
    cursors: [Time; STREAMS + 2],
    pub(super) sent: u64,
    pub(super) received: u64,
    pub(super) complete: Option<(u64, u64, MigrationReport)>,
}

impl SimReplicationSession {
    pub(super) fn has(&self, process: SimDaemonId) -> bool {
        self.source == process || self.target == process
    }

    fn process(&self, end: SimReplicationSide) -> SimDaemonId {
        match end {
            SimReplicationSide::Source => self.source,
            SimReplicationSide::Target => self.target,
        }
    }
}

impl ProtocolSimWorld {
    pub(super) fn connect(&mut self, source: SimDaemonId, vm: VmId, op: OpId, to: Owner, generation: Generation) {
        let id = self.serial();
        let target = self.node_index(to.node);
        let serial = self.nodes[target].daemon.as_ref().map(|daemon| daemon.serial).unwrap_or_default();
        let index = self.nodes[source.node].applied;
        let target = SimDaemonId { node: target, serial };
        let Some(from) = self.daemon(source).and_then(|daemon| daemon.identity) else { return };
        let Some(actor) = self.actor(source, vm) else { return };
        let leftover = actor.session.replace(id);
        actor.pending = u64::MAX;
        if let Some(machine) = actor.machine.as_mut() {
            machine.dirty = Some(0);
        }
        if let Some(old) = leftover {
            self.violate(format!("{vm} starts a migration with leftover connection {old} (rule 18)"));
        }
        let session = SimReplicationSession {
            vm,
            pair: false,
            op,
            generation,
            index,
            from,
            source,
            target,
            broken: false,
            cursors: [0; STREAMS + 2],
            sent: 0,
            received: 0,
            complete: None,
        };
        self.sessions.insert(id, session);
        self.send(id, SimReplicationSide::Target, STREAMS, SimReplicationMessage::Greeting);
    }

    /// Sends a message. `stream` applies only towards the target; the reverse direction has one stream.
    pub(super) fn send(&mut self, id: u64, to: SimReplicationSide, stream: usize, wire: SimReplicationMessage) {
        let delay = self.random_delay(1, 7);
        let now = self.now;
        let Some(session) = self.sessions.get_mut(&id).filter(|session| !session.broken) else { return };
        let (from, target) = match to {
            SimReplicationSide::Target => (session.source.node, session.target),
            SimReplicationSide::Source => (session.target.node, session.source),
        };
        let cursor = &mut session.cursors[if to == SimReplicationSide::Target { stream } else { STREAMS + 1 }];
        *cursor = (*cursor).max(now + delay);
        let at = *cursor;
        if self.cut[from][target.node] || self.daemon(target).is_none() {
            return self.sever(id, None);
        }
        // No random tie-break: simultaneous messages of a stream must stay in order.
        self.queue.push(at, 0, ProtocolSimEvent::To(target, SimDaemonTask::Deliver { session: id, to, wire }));
    }

    pub(super) fn on_message(&mut self, id: u64, to: SimReplicationSide, wire: SimReplicationMessage) {
        let Some(session) = self.sessions.get(&id).filter(|session| !session.broken) else { return };
        let process = session.process(to);
        let vm = session.vm;
        let pair = session.pair;
        let other = session.process(if to == SimReplicationSide::Source {
            SimReplicationSide::Target
        } else {
            SimReplicationSide::Source
        });
        if self.cut[other.node][process.node] {
            return self.sever(id, None);
        }
        if let SimReplicationMessage::Greeting = wire {
            if let Some(daemon) = self.daemon(process) {
                daemon.greetings.push(id);
            }
            return self.process_greetings(process);
        }
        let op = self.sessions[&id].op;
        let joins = self.actor(process, vm).is_some_and(|actor| actor.regroup.joiner == Some(id));
        if !joins && self.actor(process, vm).is_none_or(|actor| actor.session != Some(id)) {
            return;
        }
        match wire {
            SimReplicationMessage::Greeting => {}
            SimReplicationMessage::Ready if joins => self.notify(process, vm, VmEvent::SuccessorCopied { op }),
            SimReplicationMessage::Refused(reason) if joins => {
                self.notify(process, vm, VmEvent::SuccessorLost { op, reason })
            }
            SimReplicationMessage::Alive => self.note_owner_alive(process, vm, id),
            SimReplicationMessage::Last { guest, for_owner } => self.receive_last(process, vm, id, *guest, for_owner),
            SimReplicationMessage::HasLast => self.on_last_ack(process, vm),
            SimReplicationMessage::Regrouped => {
                self.actor(process, vm).into_iter().for_each(|actor| actor.session = None)
            }
            SimReplicationMessage::Ready if pair => self.begin_epochs(process, vm, id),
            SimReplicationMessage::Ready => self.notify(process, vm, VmEvent::PeerReady),
            SimReplicationMessage::Epoch { epoch, guest } => self.receive_epoch(process, vm, id, epoch, *guest),
            SimReplicationMessage::Acknowledged(epoch) => self.on_ack(process, vm, id, epoch),
            SimReplicationMessage::HandOff(reason) => self.owner_lost(process, vm, &reason),
            SimReplicationMessage::Abandon(reason) if pair => self.owner_lost(process, vm, &reason),
            SimReplicationMessage::Refused(reason) => self.notify(process, vm, VmEvent::PeerRefused(reason)),
            SimReplicationMessage::Pages(pages) => self.receive_pages(process, id, &pages),
            SimReplicationMessage::Complete { frames, device, report } => {
                self.receive_complete(process, id, (frames, device, report))
            }
            SimReplicationMessage::Abandon(reason) => self.notify(process, vm, VmEvent::PeerAbandoned(reason)),
        }
    }

    /// A target admits the sessions it waits for, refuses those that the log knows to be over, and lets the others wait: its
    /// copy of the log may be behind.
    pub(super) fn process_greetings(&mut self, process: SimDaemonId) {
        let Some(daemon) = self.daemon(process) else { return };
        for id in std::mem::take(&mut daemon.greetings) {
            let Some(session) = self.sessions.get(&id).filter(|session| !session.broken) else { continue };
            let vm = session.vm;
            let op = session.op;
            let from = session.from;
            let generation = session.generation;
            let index = session.index;
            let actor = self.actor(process, vm);
            let wanted = actor.is_some_and(|actor| {
                let fits = actor.admitted == Some((op, from, generation)) && actor.session.is_none();
                let fits = fits && actor.machine.as_ref().is_some_and(|machine| machine.standby && !machine.has_run);
                actor.session = if fits { Some(id) } else { actor.session };
                fits
            });
            if wanted {
                if self.actor(process, vm).is_some_and(|actor| actor.lockstep.kept) {
                    self.note_owner_alive(process, vm, id);
                }
                self.notify(process, vm, VmEvent::SourceConnected);
                self.send_ready(process, vm);
                continue;
            }
            let node = &self.nodes[process.node];
            let seen = node.state.vms.get(&vm);
            let migrating = matches!(seen.map(|vm| &vm.phase), Some(VmOwnershipPhase::Migrating { op: current, .. }) if *current == op);
            let joins = seen.and_then(|vm| vm.pending_successor()).is_some_and(|successor| successor.op == op);
            let on = migrating || joins || seen.and_then(|vm| vm.pair.as_ref()).is_some_and(|pair| pair.op == op);
            if node.applied >= index && !on {
                self.send(
                    id,
                    SimReplicationSide::Source,
                    0,
                    SimReplicationMessage::Refused("there is no such migration".into()),
                );
            } else if let Some(daemon) = self.daemon(process) {
                daemon.greetings.push(id);
            }
        }
    }

    /// Replies once the standby is ready and its source has connected.
    pub(super) fn send_ready(&mut self, process: SimDaemonId, vm: VmId) {
        let Some(actor) = self.actor(process, vm) else { return };
        let Some(id) = actor.session else { return };
        let ready = actor
            .machine
            .as_ref()
            .is_some_and(|machine| machine.standby && machine.state == ProtocolSimQemuState::Paused);
        if (ready || actor.lockstep.kept) && self.sessions.get(&id).is_some_and(|session| session.target == process) {
            self.send(id, SimReplicationSide::Source, 0, SimReplicationMessage::Ready);
        }
    }

    /// One end disconnects, with or without a message. Data in flight may or may not arrive.
    pub(super) fn disconnect(&mut self, process: SimDaemonId, vm: VmId, reason: &str) {
        self.end_succession(process, vm, SimReplicationMessage::Abandon(reason.into()));
        self.end_halt(process, vm);
        let Some(actor) = self.actor(process, vm) else { return };
        actor.pending = 0;
        if let Some(machine) = actor.machine.as_mut() {
            machine.dirty = None;
        }
        let Some(id) = actor.session.take() else { return };
        let Some(session) = self.sessions.get(&id) else { return };
        if session.source == process && self.rng.chance(500) {
            self.send(id, SimReplicationSide::Target, STREAMS, SimReplicationMessage::Abandon(reason.into()));
        } else if self.rng.chance(500) {
            self.sever(id, Some(process));
            return;
        }
        self.sever_later(id, process);
    }

    pub(super) fn sever_later(&mut self, id: u64, hung_up: SimDaemonId) {
        let Some(session) = self.sessions.get(&id) else { return };
        let end = if session.source == hung_up { SimReplicationSide::Target } else { SimReplicationSide::Source };
        let last = session.cursors.iter().copied().max().unwrap_or_default();
        let delay = self.random_delay(1, 40) + last.saturating_sub(self.now);
        let other = self.sessions[&id].process(end);
        self.schedule_task(other, delay, SimDaemonTask::SessionLost { session: id, to: end });
    }

    /// Breaks a session. `gone` is the end that needs no notification.
    pub(super) fn sever(&mut self, id: u64, gone: Option<SimDaemonId>) {
        let Some(session) = self.sessions.get_mut(&id).filter(|session| !session.broken) else { return };
        session.broken = true;
        let mut ends = vec![SimReplicationSide::Source, SimReplicationSide::Target];
        ends.retain(|end| Some(session.process(*end)) != gone);
        // At least one end finds out.
        let sure = self.rng.index(ends.len());
        for (position, end) in ends.into_iter().enumerate() {
            if position == sure || !self.should_fail(200) {
                let delay = self.random_delay(1, 120);
                let process = self.sessions[&id].process(end);
                self.schedule_task(process, delay, SimDaemonTask::SessionLost { session: id, to: end });
            }
        }
    }

    pub(super) fn session_lost(&mut self, id: u64, to: SimReplicationSide) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.broken = true;
        let process = session.process(to);
        let vm = session.vm;
        let is_secondary = session.pair && to == SimReplicationSide::Target;
        let op = session.op;
        if self.actor(process, vm).is_some_and(|actor| actor.regroup.joiner == Some(id)) {
            return self.notify(process, vm, VmEvent::SuccessorLost { op, reason: "it timed out".into() });
        }
        let Some(actor) = self.actor(process, vm).filter(|actor| actor.session == Some(id)) else { return };
        actor.session = None;
        if is_secondary {
            return self.owner_lost(process, vm, "it timed out");
        }
        self.notify(process, vm, VmEvent::SessionLost("it timed out".into()));
    }
}
