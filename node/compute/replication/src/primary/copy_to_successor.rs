//! The copy to a successor: an [initial copy](super::initial_copy) alongside the epochs, then the remainder while the
//! guest is paused.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pollux_state::{operation::MigrationReport, vm::LockstepPolicy};
use pollux_vm::{
    VmEvent,
    events_and_effects::{MigrationProgress, MigrationStage, PrecopyRoundReport},
    migration_messages::MessageToTarget,
};
use pollux_wire::limits::PAGE_BYTES;
use tokio::time::sleep;

use super::{
    InitialCopyPageCounts, PrimarySession, initial_copy::LockstepInitialCopy, resync::RetainedPageCheckTiming,
};
use crate::{ReplicationError, ReplicationSourceParams, Result, page_stream::PrecopyRoundCounters};

/// Interval at which the progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The session with a node that is to take a place in the pair. Cheap to clone.
#[derive(Clone)]
pub struct PairSuccessorSession {
    session: Arc<PrimarySession>,
    copied: Arc<Mutex<Option<LockstepInitialCopy>>>,
}

impl PairSuccessorSession {
    /// Starts copying, at `bandwidth` bytes per second at most. Reports `SuccessorProgress`, then `SuccessorCopied` or
    /// `SuccessorLost`.
    #[must_use]
    pub fn start(params: ReplicationSourceParams, limits: LockstepPolicy, bandwidth: Option<u64>) -> Self {
        let mut session = PrimarySession::new(params, bandwidth);
        session.pair_change.to_successor = true;
        session.policy.send_replace(limits);
        let successor = Self { session: Arc::new(session), copied: Arc::default() };
        successor.session.services.spawn(successor.clone().copy());
        successor
    }

    /// Copies the running guest to the successor, and reports progress meanwhile. Ends with `SuccessorCopied` or
    /// `SuccessorLost`.
    async fn copy(self) {
        let session = &self.session;
        let reporting = async {
            loop {
                sleep(PROGRESS_INTERVAL).await;
                // A dropped report is replaced by the next.
                let _ = session.events.try_send(VmEvent::SuccessorProgress(session.progress()));
            }
        };
        // The current secondary protects the VM meanwhile, so there is time to verify all retained memory up front.
        let copied = tokio::select! {
            biased;
            copied = session.unless_lost(session.run_initial_copy(RetainedPageCheckTiming::Upfront)) => copied,
            never = reporting => never,
        };
        match copied {
            Ok(copied) => {
                // Stored before the event, which leads to the pause in which `send_rest` needs the dirty page reader.
                *self.copied.lock() = Some(copied);
                let _ = session.events.send(VmEvent::SuccessorCopied { op: session.header.op }).await;
            }
            // `report_loss` turns this into `SuccessorLost`, so the current pair is not affected.
            Err(error) => session.report_loss(VmEvent::SessionLost(error.to_string())),
        }
    }

    pub(super) fn session(&self) -> &Arc<PrimarySession> {
        &self.session
    }

    /// Sends the paused guest's remaining pages. Returns the totals.
    pub(super) async fn send_rest(&self) -> Result<MigrationReport> {
        let session = &self.session;
        // Empty if the session has been ended meanwhile.
        let copied = self.copied.lock().take();
        let LockstepInitialCopy { reader, mut pending, throttle, .. } = copied.ok_or(ReplicationError::CopyEnded)?;
        let throttle_percent = throttle.map_or(0, |throttle| throttle.percent());

        session.guest.scan(&reader, &mut pending).await.map_err(ReplicationError::Tracking)?;
        let memory = session.guest.memory();
        // The guest is waiting, so no bandwidth limit applies. The 0 is a round number that only labels the page
        // frames.
        session
            .unless_lost(session.send_counted(0, pending, memory, &session.urgent_limiter, session.next_round()))
            .await?;

        let (rounds, sent) = session.rounds.lock().totals();
        let PrecopyRoundReport { pages, zero_pages, wire_bytes, .. } = sent;
        Ok(MigrationReport { rounds, wire_bytes, pages, zero_pages, throttle_percent, ..MigrationReport::default() })
    }

    /// Ends the session. `reason` is set if the succession failed.
    pub fn end(self, reason: Option<&str>) {
        // This lifts the throttle.
        self.copied.lock().take();
        let last_message = match reason {
            Some(reason) => MessageToTarget::Abandon { reason: reason.into() },
            // The log has the new pair. This tells the successor that the end of the session is no failure.
            None => MessageToTarget::PairChanged,
        };
        self.session.close(last_message);
    }
}

impl InitialCopyPageCounts {
    /// The number of rounds, and their pages so far.
    fn totals(&self) -> (u32, PrecopyRoundReport) {
        let current = self.current.sent();
        let pages = self.completed.pages + current.pages;
        let zero_pages = self.completed.zero_pages + current.zero_pages;
        let wire_bytes = self.completed.wire_bytes + current.wire_bytes;
        (self.count, PrecopyRoundReport { pages, zero_pages, wire_bytes, took_ms: 0 })
    }
}

impl PrimarySession {
    /// Number of pages that its first copy has sent so far.
    pub(super) fn copied_pages(&self) -> u64 {
        let (_, sent) = self.rounds.lock().totals();
        sent.pages
    }

    /// The counters for the next round of the initial copy.
    pub(super) fn next_round(&self) -> Arc<PrecopyRoundCounters> {
        let mut rounds = self.rounds.lock();
        let (count, completed) = rounds.totals();
        *rounds = InitialCopyPageCounts { count: count + 1, completed, current: Arc::default() };
        rounds.current.clone()
    }

    fn progress(&self) -> MigrationProgress {
        let rounds = self.rounds.lock();
        let (round, sent) = rounds.totals();
        MigrationProgress {
            // Rounds count from 1. Before the first, the successor's standby is starting or its retained memory is
            // being compared.
            phase: if round == 0 { MigrationStage::Preparing } else { MigrationStage::Copying },
            round,
            memory_bytes: sent.pages * PAGE_BYTES as u64,
            wire_bytes: sent.wire_bytes,
            pending_pages: rounds.current.left_pages(),
            ..MigrationProgress::default()
        }
    }
}
