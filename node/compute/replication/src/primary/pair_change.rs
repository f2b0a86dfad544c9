//! The transition from one lockstep pair to the next, with the guest paused in between (safety rule 25).
//!
//! ```text
//!   old session:  pause | an epoch; output released | final state to the successor | PausedAtEpoch ... the log decides
//!   new session:  track, hold output | PairCopied | the guest runs ... set_protected() | epoch 1
//! ```
//! The old session resumes the guest if the succession is cancelled or the pair ends; the new one does if only the
//! secondary has changed. A guest whose gate was closed never runs again, whichever session resumes it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_memory::PageSet;
use pollux_state::{
    id::{NodeId, OpId},
    operation::MigrationReport,
    whole_ms,
};
use pollux_vm::{VmEvent, migration_messages::MessageToTarget};
use tokio::{
    sync::{MutexGuard, watch},
    time::{Instant, timeout},
};

use super::{
    LockstepPrimary, PairSuccessorSession, PrimarySession, epoch::SecondaryBacklog, initial_copy::LockstepInitialCopy,
};
use crate::{
    NextPairRole, ReplicationError, Result,
    control_stream::{send_console, send_message},
    dirty_page_readers::DirtyPageReader,
    page_stream::with_stall_timeout,
    source_streams::PageTraffic,
};

/// Maximum time for the secondary of a new pair to be ready, in milliseconds. No output of the guest leaves meanwhile.
const READY_TIMEOUT_MS: u64 = 1_000;
/// Maximum number of epochs that cannot be the final one because a driver is initializing a device or the secondary is
/// late.
const ATTEMPTS_MAX: u32 = 2_000;

/// A request to keep the guest paused for a new pair.
#[derive(Clone)]
pub struct PairChangePauseRequest {
    /// The succession.
    pub op: OpId,
    /// The owner of the new pair.
    pub owner: NodeId,
    pub secondary: NodeId,
    /// The node that received a copy; `None`: primary and secondary swap roles.
    pub successor: Option<PairSuccessorSession>,
}

/// The previous pair's final epoch, from which the next pair continues.
#[derive(Debug, Clone)]
pub struct PreviousPairFinalEpoch {
    /// The number by which the guest's volumes know its last epoch.
    pub epoch: u64,
    /// Set if the guest is paused here until the new session resumes it. The reader has every write since that epoch.
    pub paused_guest_reader: Option<DirtyPageReader>,
}

/// A session's part in a succession.
#[derive(Default)]
pub(super) struct PairChangeState {
    /// It copies to a successor, not to the secondary.
    pub(super) to_successor: bool,
    requested: watch::Sender<Option<PairChangePauseRequest>>,
    /// Epochs that could not be the final one.
    attempts: AtomicU32,
    paused_guest: Mutex<Option<PausedGuest>>,
    /// Number of final states that the peer has acknowledged.
    final_states_acked: watch::Sender<u64>,
}

/// A paused guest. Whoever takes this must resume it.
struct PausedGuest {
    epoch: u64,
    reader: DirtyPageReader,
    /// The state for this node, if it is to be the secondary.
    own_state: Option<Bytes>,
}

impl PairChangeState {
    pub(super) fn record_final_ack(&self) {
        self.final_states_acked.send_modify(|count| *count += 1);
    }

    /// Turns a loss into `SuccessorLost` if this session copies to a successor. That cancels only the pair change `op`;
    /// the original event would end the current pair, whose secondary is fine.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a session reports no other loss")]
    pub(super) fn map_loss(&self, op: OpId, event: VmEvent) -> VmEvent {
        match event {
            VmEvent::SessionLost(reason) | VmEvent::PeerRefused(reason) if self.to_successor => {
                VmEvent::SuccessorLost { op, reason }
            }
            other => other,
        }
    }

    fn take_paused(&self) -> Option<PausedGuest> {
        self.paused_guest.lock().take()
    }
}

impl LockstepPrimary {
    /// Keeps the guest paused at the end of the next epoch. Reports `PausedAtEpoch` or `SuccessorLost`.
    pub fn pause_at_epoch(&self, request: PairChangePauseRequest) {
        self.session.pair_change.attempts.store(0, Ordering::Relaxed);
        self.session.pair_change.requested.send_replace(Some(request));
    }

    /// The successor was removed and the pair is unchanged: resumes the guest if paused.
    pub fn cancel_succession(&self) {
        self.session.pair_change.requested.send_replace(None);
    }

    /// This node stays the primary in a new pair. The guest remains paused for the next session. `None` if it was not
    /// paused.
    #[must_use]
    pub fn into_base_epoch(self) -> Option<PreviousPairFinalEpoch> {
        // Taken before the session closes, or `final_epoch` would resume the guest.
        let paused = self.session.pair_change.take_paused();
        self.session.close(MessageToTarget::PairChanged);
        let PausedGuest { epoch, reader, .. } = paused?;
        Some(PreviousPairFinalEpoch { epoch, paused_guest_reader: Some(reader) })
    }

    /// A new pair has another primary. Returns the state that this node needs as its secondary. Close the gate first.
    #[must_use]
    pub fn demote(self) -> Option<Bytes> {
        // The paused guest is not taken, so `final_epoch` still ends its pause. Behind a closed gate it does not run
        // again.
        let own_state =
            self.session.pair_change.paused_guest.lock().as_ref().and_then(|paused| paused.own_state.clone());
        self.session.close(MessageToTarget::PairChanged);
        own_state
    }
}

impl PrimarySession {
    /// Waits for a pair change request and a passed trial load. The secondary's standby does not change from then on.
    pub(super) async fn wait_for_pair_change(&self) -> (PairChangePauseRequest, MutexGuard<'_, ()>) {
        let mut requested = self.pair_change.requested.subscribe();
        loop {
            // No pair change begins until the secondary has shown that it can load the guest (safety rule 25).
            self.wait_for_trial().await;
            // The sender lives as long as this.
            let _ = requested.wait_for(Option::is_some).await;
            // Excludes a rebuild of the secondary's standby for as long as the caller keeps the guard.
            let guard = self.change_lock.lock().await;
            // The request may have been cancelled while this waited for the lock.
            let request = requested.borrow().clone();
            if let Some(request) = request {
                return (request, guard);
            }
        }
    }

    /// Runs an epoch and, if possible, keeps the guest paused until the log has decided. This is the pause in which the
    /// VM changes to a new pair (safety rule 25). Afterwards the guest is resumed here, unless the next pair's session
    /// has taken it.
    pub(super) async fn final_epoch(
        self: &Arc<Self>,
        request: PairChangePauseRequest,
        epoch: u64,
        backlog: &mut SecondaryBacklog,
    ) -> Result<()> {
        let paused_at = Instant::now();
        self.guest.pause_to_save().await?;
        let state = self.epoch_while_paused(epoch, backlog).await;
        match &state {
            Ok(Some(state)) => {
                // `epoch` counts within this session, but the guest's volumes keep counting across pairs.
                match self.distribute_state(&request, self.base_epoch + epoch, state, paused_at, backlog).await {
                    // Fails only if the next pair's session has taken the guest, so skipping the resume is right.
                    Ok(paused) => self.stay_paused_until_decided(request.op, paused).await?,
                    Err(reason) => self.give_up_pair_change(request.op, reason).await,
                }
            }
            // This epoch cannot be the last, for example because a driver was setting up a device or the secondary was
            // late. The request stays, so the next epoch is another attempt.
            Ok(None) => {
                let attempts = self.pair_change.attempts.fetch_add(1, Ordering::Relaxed) + 1;
                if attempts >= ATTEMPTS_MAX {
                    self.give_up_pair_change(request.op, ReplicationError::NoFinalEpoch).await;
                }
            }
            // The error is returned once the guest runs again.
            Err(_) => {}
        }

        // The volumes may have been handed over to a new primary. If the guest may still run here, it needs them back
        // first.
        self.guest.reclaim_volumes().await;
        self.guest.unpause().await?;
        if matches!(state, Ok(None)) {
            // The next attempt would follow at once. The guest first runs as long as it was paused, so that it makes
            // progress.
            tokio::time::sleep(paused_at.elapsed()).await;
        }
        state.map(drop)
    }

    /// Reports the pause, and waits without a timeout until the succession `op` is cancelled or the session ends. Fails
    /// if the next session has taken the guest, which this one must not resume then.
    async fn stay_paused_until_decided(&self, op: OpId, paused: PausedGuest) -> Result<()> {
        let mut requested = self.pair_change.requested.subscribe();
        // Stored before the event, which leads to the new pair. Whoever takes it out again must resume the guest.
        *self.pair_change.paused_guest.lock() = Some(paused);
        failpoints::at(Failpoint::Standing).await;
        let _ = self.events.send(VmEvent::PausedAtEpoch { op }).await;

        // The wait goes on if the secondary is lost: the log may have the new pair already.
        let is_cancelled =
            |request: &Option<PairChangePauseRequest>| request.as_ref().is_none_or(|request| request.op != op);
        self.cancel.run_until_cancelled(async { requested.wait_for(is_cancelled).await.is_ok() }).await;

        if self.pair_change.take_paused().is_none() {
            return Err(ReplicationError::Superseded);
        }
        Ok(())
    }

    /// Withdraws the request for the pair change `op`, and reports its failure. The current pair continues.
    async fn give_up_pair_change(&self, op: OpId, reason: ReplicationError) {
        // A request for a later succession may have replaced this one, and must stay.
        self.pair_change.requested.send_if_modified(|request| request.take_if(|request| request.op == op).is_some());
        let _ = self.events.send(VmEvent::SuccessorLost { op, reason: reason.to_string() }).await;
    }

    /// Gives each node of the new pair the state for its role, unless it has it. The guest has been paused since
    /// `paused_at`.
    async fn distribute_state(
        self: &Arc<Self>,
        request: &PairChangePauseRequest,
        epoch: u64,
        state: &Bytes,
        paused_at: Instant,
        backlog: &mut SecondaryBacklog,
    ) -> Result<PausedGuest> {
        let me = self.header.from.node;
        let state_for = async |role| self.guest.state_for(role, request.secondary, state.clone()).await;
        // If this node becomes the secondary, it needs a state to take over from, and keeps that itself.
        let own_state = if request.secondary == me { Some(state_for(NextPairRole::Secondary).await?) } else { None };

        // The peer is the successor, or the current secondary if the two nodes only swap roles. It becomes the primary
        // unless this node stays the owner.
        let peer_role = if request.owner == me { NextPairRole::Secondary } else { NextPairRole::Primary };
        let mut report = MigrationReport::default();
        let peer_state = match &request.successor {
            Some(successor) => {
                // The state for a primary includes handing over the volumes. `join!` lets that finish even if sending
                // fails: an abandoned handover would continue after the volumes were reclaimed.
                let (peer_state, totals) = tokio::join!(state_for(peer_role), successor.send_rest());
                let peer_state = peer_state?;
                report = totals?;

                // `send_rest` has scanned again, which reveals any page that QEMU wrote after the epoch. The successor
                // then has memory that is newer than the device state, so the pair must not change.
                backlog.reader.take(&mut backlog.dirty);
                if !backlog.dirty.is_empty() {
                    return Err(ReplicationError::MemoryChanged);
                }
                peer_state
            }
            None => state_for(peer_role).await?,
        };

        // The report also tells its receiver that it is to be the primary.
        report.pause_ms = u32::try_from(whole_ms(paused_at.elapsed())).unwrap_or(u32::MAX);
        let report = (peer_role == NextPairRole::Primary).then_some(report);
        let peer = match &request.successor {
            Some(successor) => successor.session(),
            None => self,
        };
        peer.unless_lost(peer.send_final_state(epoch, &peer_state, report)).await?;
        Ok(PausedGuest { epoch, reader: backlog.reader.clone(), own_state })
    }

    /// Sends the last state, and waits until the other node has it.
    async fn send_final_state(&self, epoch: u64, state: &Bytes, report: Option<MigrationReport>) -> Result<()> {
        let connection = self.streams()?;
        let packed = lz4_flex::block::compress(state);
        // Pages travel on other streams. The number of page frames tells the other node when it has them all.
        let frames = connection.frames().await;
        let final_ack = self.pair_change.final_states_acked.subscribe();
        let state_bytes = state.len() as u64;
        let packed_bytes = packed.len() as u64;
        // The reply names no state, so replies are counted: an earlier succession may have sent one, too.
        let number = *final_ack.borrow() + 1;

        let sending = async {
            let mut control = connection.control.lock().await;
            // Only a successor lacks the console output. A secondary has received it with its epochs.
            if self.pair_change.to_successor {
                let console = self.guest.console_since(self.console_sent.load(Ordering::Relaxed));
                send_console(&mut control, &console).await?;
            }
            let message = MessageToTarget::FinalState { epoch, frames, state_bytes, packed_bytes, report };
            send_message(&mut control, &message).await?;
            control.write_all(&packed).await.map_err(ReplicationError::Stream)
        };
        with_stall_timeout(&self.urgent_limiter, sending).await?;
        self.wait_for_ack(final_ack, number).await
    }

    /// Starts with a secondary that has the paused guest's state. Returns when the guest runs and the secondary accepts
    /// epochs.
    pub(super) async fn begin_after_pair_change(
        self: &Arc<Self>,
        base: PreviousPairFinalEpoch,
    ) -> Result<LockstepInitialCopy> {
        // Connect immediately and concurrently: the secondary takes over from a primary that sends nothing.
        self.services.spawn(self.lost.clone().run_until_cancelled_owned(self.clone().connect_in_time()));

        let held = self.track_and_hold_output(&base).await;
        // A guest that the previous session paused is this one's to resume. On a new owner, the core does that.
        if base.paused_guest_reader.is_some() {
            if let Err(reason) = &held {
                // Without the hold, the secondary could not undo the guest's disk writes in a takeover. So the guest
                // stays paused until the log has ended the pair, which cancels this session.
                self.report_loss(VmEvent::SessionLost(reason.to_string()));
                self.cancel.cancelled().await;
            }
            self.guest.unpause().await?;
        }
        let reader = held?;
        // The secondary has a complete copy from the previous pair, so the guest may run.
        let _ = self.events.send(VmEvent::PairCopied).await;

        // Until the VM's state machine confirms the protection, an epoch would release no output. The secondary must
        // also be ready to receive one.
        let may_begin_epochs = async {
            let _ = self.is_protecting.subscribe().wait_for(|protects| *protects).await;
            let _ = self.standby_ready.subscribe().wait_for(|ready| *ready).await;
            Ok(())
        };
        self.unless_lost(may_begin_epochs).await?;
        // No page is pending: the reader has every write since the previous pair's final epoch.
        Ok(LockstepInitialCopy::new(reader, PageSet::empty(self.header.pages)))
    }

    /// Connects to the new secondary, and reports it lost unless it is ready within [`READY_TIMEOUT_MS`]. The guest's
    /// output is held meanwhile, so the link's own timeouts would keep its clients waiting too long.
    async fn connect_in_time(self: Arc<Self>) {
        let connecting = async {
            self.connect(PageTraffic::Epochs).await?;
            self.keep_alive();
            let _ = self.standby_ready.subscribe().wait_for(|ready| *ready).await;
            Ok(())
        };
        let error = match timeout(Duration::from_millis(READY_TIMEOUT_MS), connecting).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(_) => ReplicationError::ReadyTimeout { ms: READY_TIMEOUT_MS },
        };
        self.report_loss(VmEvent::SessionLost(error.to_string()));
    }

    /// Starts to track the guest's writes and to hold its output. The new pair protects the guest at once, so both must
    /// be in place before it runs (safety rule 25).
    async fn track_and_hold_output(&self, base: &PreviousPairFinalEpoch) -> Result<DirtyPageReader> {
        let reader = match &base.paused_guest_reader {
            // This node was already the primary. Its reader has every write since the final epoch.
            Some(reader) => reader.clone(),
            None => self.guest.track().await.map_err(ReplicationError::Tracking)?,
        };
        // Keeps the reader as the new pair's trace.
        self.guest.begin_epochs(self.header.op, &reader);
        self.hold_output(base.epoch).await?;
        Ok(reader)
    }
}
