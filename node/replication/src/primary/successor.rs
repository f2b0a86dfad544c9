//! The copy to a successor: a [first copy](super::copy) beside the epochs, and its rest while the guest stands.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pollux_link::To;
use pollux_state::{operation::MoveReport, vm::Terms};
use pollux_vm::{
    Event,
    event::{MovePhase, Progress, RoundReport},
    message::{Greeting, ToTarget},
};
use pollux_wire::limits::PAGE_BYTES;
use tokio::{sync::mpsc, time::sleep};

use super::{Epochs, Rounds, Session, copy::Copied, regroup::Regrouping};
use crate::{Budget, GuestState, ReplicationError, Result, Services, pages::Tally};

/// Interval at which the progress is reported.
const PROGRESS: Duration = Duration::from_millis(200);

/// The session with a node that is to take a place in the pair. Cheap to clone.
#[derive(Clone)]
pub struct Successor {
    session: Arc<Session>,
    copied: Arc<Mutex<Option<Copied>>>,
}

impl Successor {
    /// Starts copying, at `bandwidth` bytes per second at most. Reports `Preparing`, then `Prepared` or `SuccessorLost`.
    #[must_use]
    pub fn start(
        services: Services,
        guest: Arc<dyn GuestState>,
        (greeting, to): (Greeting, To),
        events: mpsc::Sender<Event>,
        (terms, bandwidth): (Terms, Option<u64>),
    ) -> Self {
        let mut regrouping = Regrouping::default();
        regrouping.is_successors = true;
        let session = Session::new(services, guest, greeting, to, events);
        let session = Arc::new(Session { budget: Budget::new(bandwidth), regrouping, ..session });
        session.terms.send_replace(terms);
        let successor = Self { session, copied: Arc::default() };
        successor.session.services.spawn(successor.clone().copy());
        successor
    }

    async fn copy(self) {
        let session = &self.session;
        let reporting = async {
            loop {
                sleep(PROGRESS).await;
                // The next one will do.
                let _ = session.events.try_send(Event::Preparing(session.progress()));
            }
        };
        let copied = tokio::select! {
            biased;
            copied = session.unless_lost(session.copy(super::resync::Proof::Before)) => copied,
            never = reporting => never,
        };
        match copied {
            Ok(copied) => {
                *self.copied.lock().unwrap_or_else(PoisonError::into_inner) = Some(copied);
                let _ = session.events.send(Event::Prepared { op: session.greeting.op }).await;
            }
            Err(why) => session.give_up(Event::SessionLost(why.to_string())),
        }
    }

    pub(super) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// Sends the pages that it still lacks of a guest that stands. Returns the totals.
    pub(super) async fn send_rest(&self) -> Result<MoveReport> {
        let session = &self.session;
        let copied = self.copied.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Copied { reader, mut pending, brake, .. } = copied.ok_or(ReplicationError::CopyEnded)?;
        let throttle_percent = brake.map_or(0, |brake| brake.percent());
        session.guest.scan(&reader, &mut pending).await.map_err(ReplicationError::Tracking)?;
        let (memory, at_once) = (session.guest.memory(), Arc::new(Epochs(session.clone())));
        session.unless_lost(session.send_counted(0, pending, memory, at_once, session.next_round())).await?;
        let (rounds, RoundReport { pages, zero_pages, wire_bytes, .. }) = session.rounds().all();
        Ok(MoveReport { rounds, wire_bytes, pages, zero_pages, throttle_percent, ..MoveReport::default() })
    }

    /// Ends the session. `reason`: it has not taken its place, because of this.
    pub fn end(self, reason: Option<&str>) {
        // That releases the brake.
        self.copied.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.session.part(reason.map_or(ToTarget::Regrouped, |reason| ToTarget::Abandon { reason: reason.into() }));
    }
}

impl Rounds {
    /// The number of rounds, and their pages so far.
    fn all(&self) -> (u32, RoundReport) {
        let (before, now) = (self.ended, self.current.sent());
        let (pages, zero_pages) = (before.pages + now.pages, before.zero_pages + now.zero_pages);
        (self.count, RoundReport { pages, zero_pages, wire_bytes: before.wire_bytes + now.wire_bytes, took_ms: 0 })
    }
}

impl Session {
    fn rounds(&self) -> MutexGuard<'_, Rounds> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Number of pages that its first copy has sent so far.
    pub(super) fn copied_pages(&self) -> u64 {
        self.rounds().all().1.pages
    }

    /// The tally for the next round of a first copy.
    pub(super) fn next_round(&self) -> Arc<Tally> {
        let mut rounds = self.rounds();
        let (count, ended) = rounds.all();
        *rounds = Rounds { count: count + 1, ended, current: Arc::default() };
        rounds.current.clone()
    }

    fn progress(&self) -> Progress {
        let rounds = self.rounds();
        let (round, sent) = rounds.all();
        Progress {
            phase: if round == 0 { MovePhase::Preparing } else { MovePhase::Copying },
            round,
            memory_bytes: sent.pages * PAGE_BYTES as u64,
            wire_bytes: sent.wire_bytes,
            pending_pages: rounds.current.left_pages(),
            ..Progress::default()
        }
    }
}
