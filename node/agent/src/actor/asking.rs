//! The actor's requests to the log: proposals, which are repeated until they are answered or withdrawn, and reads.

use std::time::Duration;

use pollux_hooks::fault_points::{self, Place};
use pollux_state::{Command, Outcome, Proposal, VmCommand, id::OpId, level::FAILOVERS_SINCE, limits::ANSWER_MS};
use pollux_vm::{Event, Limits, Ticket, View};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{super::outage::Unheard, Actor, Mail};

/// Maximum time for one attempt to propose or to read, in milliseconds. The next follows with the same id.
const ATTEMPT_MS: u64 = 1_000;
// An answer that took as long as one attempt may take is still young enough to act on ...
const _: () = assert!(ATTEMPT_MS < Limits::USUAL.sure_ms);
// ... and the kernel accepts every answer on which a core may act.
const _: () = assert!(Limits::USUAL.sure_ms < ANSWER_MS);
/// Delay between attempts, in milliseconds.
const AGAIN_MS: u64 = 100;
/// Time after its move for which the guest's first frame is awaited, in milliseconds.
const SILENCE_MS_MAX: u64 = 60_000;
/// Maximum time for telling the log that a VM has survived, in milliseconds.
const SURVIVED_MS_MAX: u64 = 60_000;

impl Actor {
    pub(super) fn propose(&mut self, ticket: Ticket, mut command: Command) {
        if let Command::Vm(VmCommand::Arrived { op, report, .. }) = &mut command {
            report.parts = self.stopwatch.parts();
            self.arrival = Some((ticket, *op));
        }
        let proposal =
            Proposal { user: None, id: self.shared.mint(), by: self.me.node, at: self.shared.wall.now(), command };
        let cancel = CancellationToken::new();
        self.asks.insert(ticket, cancel.clone());
        let (log, post) = (self.shared.log.clone(), self.post.clone());
        self.note(ticket);
        self.shared.spawn(cancel.run_until_cancelled_owned(async move {
            if matches!(proposal.command, Command::Vm(VmCommand::Switchover { .. })) {
                fault_points::at(Place::Switchover).await;
            } else if matches!(proposal.command, Command::Vm(VmCommand::Arrived { .. })) {
                fault_points::at(Place::Arrived).await;
            } else if matches!(proposal.command, Command::Vm(VmCommand::TakeOver { .. })) {
                fault_points::at(Place::TakeOver).await;
            }
            let applied = log.insist(proposal.clone()).await;
            if let Outcome::Refused(why) = &applied.outcome {
                tracing::info!(command = ?proposal.command, %why, "refused by the log");
            }
            let answer = Event::Answered { ticket, index: applied.index, outcome: applied.outcome };
            // If the actor is gone, it needs no answer.
            let _ = post.send(Mail::Event(answer)).await;
        }));
    }

    /// Reports the guest's first frame after its move to the log. Sent once, because it is only for people.
    pub(super) fn listen_for_guest(&self, op: OpId) {
        let Some(guest) = self.guest.borrow().clone() else { return };
        let Some(silence) = self.stopwatch.silence() else { return };
        let log = self.shared.log.clone();
        let (id, by, cancel, wall) = (self.shared.mint(), self.me.node, self.ended.clone(), self.shared.wall.clone());
        self.shared.spawn(cancel.run_until_cancelled_owned(async move {
            let Ok(heard) = tokio::time::timeout(Duration::from_millis(SILENCE_MS_MAX), guest.heard()).await else {
                return;
            };
            let command = Command::HeardAgain { op, silence_ms: silence.until_ms(heard) };
            let proposal = Proposal { user: None, id, by, at: wall.now(), command };
            // Nobody waits for it, so there is a single attempt.
            if tokio::time::timeout(Duration::from_millis(ATTEMPT_MS), log.insist(proposal)).await.is_err() {
                tracing::debug!(%op, "the time of the guest's first frame may be missing in the log");
            }
        }));
    }

    /// Reports the parts of an outage to the log, once its guest was heard here.
    pub(super) fn end_outage(&self, unheard: Unheard) {
        let Some(guest) = self.guest.borrow().clone() else { return };
        if self.applied.borrow().state.level < FAILOVERS_SINCE {
            return;
        }
        let has_card = self.spec.as_ref().is_some_and(|spec| !spec.nics.is_empty());
        let (log, vm, mut machine) = (self.shared.log.clone(), self.vm, self.guest.subscribe());
        let (id, by, cancel, wall) = (self.shared.mint(), self.me.node, self.ended.clone(), self.shared.wall.clone());
        self.shared.spawn(cancel.run_until_cancelled_owned(async move {
            let heard = tokio::select! {
                heard = unheard.heard(&*guest, has_card) => heard,
                // It has ended, and must not be kept by this.
                _ = machine.changed() => return,
            };
            drop(guest);
            let Some(parts) = heard else {
                tracing::warn!("the guest was started in place of a silent host, and has sent nothing since");
                return;
            };
            tracing::info!(%parts, "an outage is over");
            let proposal =
                Proposal { user: None, id, by, at: wall.now(), command: VmCommand::Survived { vm, parts }.into() };
            // Another host may have died, and with it the leader.
            if tokio::time::timeout(Duration::from_millis(SURVIVED_MS_MAX), log.insist(proposal)).await.is_err() {
                tracing::warn!("the log may not know of this failover");
            }
        }));
    }

    pub(super) fn confirm(&mut self, ticket: Ticket) {
        self.reading.cancel();
        self.reading = CancellationToken::new();
        let reading = self.reading.clone();
        let (log, post, vm) = (self.shared.log.clone(), self.post.clone(), self.vm);
        let (applied, clock, guest) = (self.applied.clone(), self.shared.clock, self.guest.subscribe());
        self.shared.spawn(reading.run_until_cancelled_owned(async move {
            loop {
                let current = guest.borrow().clone();
                if let Some(guest) = current {
                    guest.note(ticket);
                }
                let asked = Instant::now();
                let began = clock.now();
                match log.catch_up(Duration::from_millis(ATTEMPT_MS)).await {
                    Ok(_) => {
                        let took_ms = u32::try_from(asked.elapsed().as_millis()).unwrap_or(u32::MAX);
                        let view = {
                            let applied = applied.borrow();
                            View::of(&applied.state, applied.applied, vm)
                        };
                        // The core must see the state that was read before it learns that this is current.
                        if post.send(Mail::Event(Event::Decided(view))).await.is_ok() {
                            let _ = post.send(Mail::Event(Event::Confirmed { ticket, began, took_ms })).await;
                        }
                        return;
                    }
                    Err(error) => tracing::debug!(%error, "the log could not be read; asking again"),
                }
                tokio::time::sleep(Duration::from_millis(AGAIN_MS)).await;
            }
        }));
    }

    /// Tells the kernel that the log is about to be asked: it counts the age of the answer from here.
    fn note(&self, question: Ticket) {
        let guest = self.guest.borrow().clone();
        if let Some(guest) = guest {
            guest.note(question);
        }
    }
}
