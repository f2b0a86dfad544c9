//! The role of a node in a VM: one file per role, with only the data that the role needs.
//!
//! A role handles the events that concern it, and then steps: it compares itself with the view, and stays or changes.
//! Late events for an earlier role (such as `RoundLanded`) are dropped here.

mod idle;
mod keeping;
mod pairing;
mod releasing;
mod running;
mod secondary;
mod sink;
mod source;
mod starting;
mod succession;
mod successor;

pub(crate) use idle::Idle;
pub(crate) use keeping::Keeping;
pub(crate) use releasing::Releasing;
pub(crate) use running::Running;
pub(crate) use secondary::Secondary;
pub(crate) use sink::Sink;
pub(crate) use source::Source;
pub(crate) use starting::Starting;
pub(crate) use successor::Successor;

use crate::{
    Activity, Millis,
    core::VmCore,
    event::{Effects, Event},
};

/// The role of a node in a VM.
#[derive(Debug)]
pub(crate) enum Role {
    /// Nothing of the VM is here.
    Idle(Idle),
    /// The VM was claimed; its machine is being made.
    Starting(Starting),
    /// The guest runs here.
    Running(Running),
    /// The guest runs here, or is paused, while it moves to another node.
    Source(Source),
    /// A copy is being made here for a move.
    Sink(Sink),
    /// A copy is kept here for lockstep.
    Secondary(Secondary),
    /// That copy has become the guest, by a move in lockstep; it is being loaded.
    Successor(Successor),
    /// The guest is paused: for the next incarnation of this daemon, or until its secondary runs it.
    Keeping(Keeping),
    /// The guest has ended; the log must record that before its machine goes.
    Releasing(Releasing),
    /// The machine is being ended.
    Discarding(Discarding),
}

/// The machine is being ended; nothing else happens until it is gone (safety rule 18).
#[derive(Debug)]
pub(crate) struct Discarding;

/// The result of a step.
#[derive(Debug)]
pub(crate) enum Turn {
    /// The role stays.
    Stay(Role),
    /// Another role, which steps at once.
    Go(Role),
}

impl Role {
    pub(crate) fn activity(&self) -> Activity {
        match self {
            Self::Idle(_) => Activity::Idle,
            Self::Starting(_) => Activity::Starting,
            Self::Running(running) => running.activity(),
            Self::Source(source) => source.activity(),
            Self::Sink(sink) => sink.activity(),
            Self::Secondary(secondary) => secondary.activity(),
            Self::Successor(_) => Activity::Resuming,
            Self::Keeping(_) => Activity::WaitingForDaemon,
            Self::Releasing(_) => Activity::Stopping,
            Self::Discarding(_) => Activity::Ending,
        }
    }

    pub(crate) fn step(self, core: &mut VmCore, fx: &mut Effects) -> Turn {
        match self {
            Self::Idle(idle) => idle.step(core, fx),
            Self::Starting(starting) => starting.step(core, fx),
            Self::Running(running) => running.step(core, fx),
            Self::Source(source) => source.step(core, fx),
            Self::Sink(sink) => sink.step(core, fx),
            Self::Secondary(secondary) => secondary.step(core, fx),
            Self::Successor(successor) => successor.step(core, fx),
            Self::Keeping(keeping) => keeping.step(core, fx),
            Self::Releasing(releasing) => releasing.step(core, fx),
            Self::Discarding(Discarding) => Turn::Stay(Self::Discarding(Discarding)),
        }
    }

    pub(crate) fn take_in(&mut self, now: Millis, event: Event) {
        match self {
            Self::Starting(starting) => starting.take_in(event),
            Self::Running(running) => running.take_in(event),
            Self::Source(source) => source.take_in(now, event),
            Self::Sink(sink) => sink.take_in(event),
            Self::Secondary(secondary) => secondary.take_in(now, event),
            Self::Discarding(Discarding) => {
                if event == Event::Gone {
                    *self = Self::Idle(Idle::new(now));
                }
            }
            Self::Successor(successor) => successor.take_in(event),
            Self::Keeping(keeping) => keeping.take_in(event),
            Self::Releasing(releasing) => releasing.take_in(&event),
            Self::Idle(_) => {}
        }
    }

    /// A read of the log has ended, after this time in milliseconds.
    pub(crate) fn confirmed(&mut self, took_ms: u32) {
        if let Self::Source(source) = self {
            source.confirmed(took_ms);
        }
    }

    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        match self {
            Self::Idle(idle) => idle.deadline(core),
            Self::Source(source) => source.deadline(core),
            Self::Sink(sink) => sink.deadline(core),
            Self::Secondary(secondary) => secondary.deadline(core),
            Self::Running(running) => running.deadline(core),
            Self::Keeping(keeping) => keeping.deadline(),
            Self::Starting(_) | Self::Successor(_) | Self::Releasing(_) | Self::Discarding(_) => None,
        }
    }
}
