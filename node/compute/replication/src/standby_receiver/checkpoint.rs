//! The secondary's checkpoint: the guest as of its last complete epoch.
//!
//! A copy reused from an earlier pair protects the guest immediately, but its states now come from another QEMU. So the
//! first one gets a trial load alongside the epochs (safety rule 8). The trial needs unchanged memory; later epochs are
//! acknowledged and deferred until it ends. The same applies to a standby with different devices, and to the first
//! state with a new device (rule 27).

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_link::SendStream;
use pollux_state::operation::MigrationReport;
use pollux_vm::{
    Millis, VmEvent,
    migration_messages::{MessageToSource, MigrationStandbyDevices, PageChecksums},
};
use pollux_wire::OUTPUT_COMMIT_EVENTS;
use tokio::{sync::MutexGuard, task::JoinHandle, time::Instant};

use super::{ReplicationSinkSession, paused_since};
use crate::{
    ConsoleLog, GuestResult, PagedMemory, ReplicatedGuestError, ReplicationError, Result,
    control_stream::send_message,
    epoch_staging::{EpochStagedMemory, StagedEpoch},
    memory_verification,
};

/// The copy of a pair that has ended, with which the next one begins.
pub struct PreviousPairGuestCopy {
    /// The guest's memory.
    pub memory: Arc<dyn PagedMemory>,
    /// Its device state, as that of an epoch.
    pub state: Bytes,
    /// When the guest was paused.
    pub paused_at: Instant,
}

/// An epoch that has arrived; its pages are in the staging area.
pub(super) struct ReceivedEpoch {
    pub(super) epoch: u64,
    pub(super) state: Bytes,
    /// The state is a difference to the previous epoch's.
    pub(super) is_state_delta: bool,
    /// Console output since the previous epoch.
    pub(super) console: Vec<ConsoleLog>,
    /// The primary may hotplug devices in lockstep. One of the previous release does not, and would not understand the
    /// message about a new trial.
    pub(super) may_hotplug: bool,
}

/// The state with which this node is to become the owner.
pub(super) struct SecondaryHandoverState {
    pub(super) epoch: u64,
    pub(super) state: Bytes,
    pub(super) report: MigrationReport,
    /// The time at which it arrived, by the clock of the cores.
    pub(super) received_at: Millis,
    /// When the guest was paused.
    pub(super) paused_at: Instant,
}

/// A trial load running alongside the epochs.
pub(super) type TrialTask = JoinHandle<GuestResult<()>>;

/// The last complete epoch.
#[derive(Default)]
pub(super) struct SecondaryCheckpoint {
    /// Its number in this session.
    epoch: u64,
    state: Bytes,
    /// The time at which it arrived. `None`: there is none, or it is being applied.
    received_at: Option<Instant>,
    /// A trial load has yet to pass, because the owner, the standby or the guest's devices are new.
    needs_trial: bool,
    /// The pages of the epochs since the one that is being tried.
    deferred_epochs: Option<Vec<StagedEpoch>>,
    /// The owner waits for the trial of a new standby.
    is_rebuilding: bool,
    /// The standby's last information on whether its memory has every acknowledged epoch. `None`: it was told nothing.
    marked_synced: Option<bool>,
    /// Console output that no standby has got yet.
    console: Vec<ConsoleLog>,
    final_state: Option<SecondaryHandoverState>,
    /// No further epoch is accepted or acknowledged.
    closed: bool,
}

impl SecondaryCheckpoint {
    pub(super) fn reused(state: Bytes, since: Instant) -> Self {
        Self { state, received_at: Some(since), needs_trial: true, ..Self::default() }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.received_at.is_some()
    }

    /// Its device state, and when the guest was paused.
    pub(super) fn for_takeover(&self) -> Option<(Bytes, Instant)> {
        Some((self.state.clone(), self.received_at?))
    }

    pub(super) fn take_final_state(&mut self) -> Option<SecondaryHandoverState> {
        self.final_state.take()
    }

    /// The device state of `epoch`, which must be the next one. With `is_difference`, `state` is relative to the last.
    fn decode_next_state(&self, epoch: u64, state: Bytes, is_difference: bool) -> Result<Bytes> {
        // An epoch has only the changes since the one before, so none may be missing. A difference is an XOR, which
        // needs two states of the same length.
        if epoch != self.epoch + 1 || (is_difference && state.len() != self.state.len()) {
            return Err(ReplicationError::EpochOutOfOrder { epoch, last: self.epoch });
        }
        if !is_difference {
            return Ok(state);
        }
        let mut state = Vec::from(state);
        pollux_memory::xor_into(&mut state, &self.state);
        Ok(Bytes::from(state))
    }

    /// Takes the buffered pages of a complete epoch, and writes them to the standby's memory. While a trial load reads
    /// that memory, they are set aside in `deferred_epochs` instead.
    fn apply_or_defer_pages(&mut self, staging: &EpochStagedMemory) -> Result<()> {
        let pages = staging.take();
        let Some(deferred) = &mut self.deferred_epochs else { return self.apply(staging, [pages]) };

        // They still count against the limit of `staging`, so a slow trial cannot use up this node's memory.
        deferred.push(pages);
        Ok(())
    }

    /// Writes these epochs to memory. An error leaves the copy incomplete.
    fn apply(&mut self, staging: &EpochStagedMemory, epochs: impl IntoIterator<Item = StagedEpoch>) -> Result<()> {
        // `received_at` is the checkpoint's arrival time, and no takeover is possible without it. A partly applied
        // epoch leaves the copy corrupt, so `received_at` is restored only after the last page.
        let at = self.received_at.take();
        for epoch in epochs {
            staging.apply(epoch)?;
        }
        self.received_at = at;
        Ok(())
    }
}

/// Waits for the result of the background trial load, and clears `trial`. A task that panicked counts as a failed
/// trial. Without a trial it never returns, so that it can be a branch of a `select!`.
pub(super) async fn wait_for_trial(trial: &mut Option<TrialTask>) -> GuestResult<()> {
    let Some(running) = trial else { return std::future::pending().await };
    let result = running.await.unwrap_or_else(|error| Err(ReplicatedGuestError::new(error)));
    *trial = None;
    result
}

impl ReplicationSinkSession {
    async fn lock_checkpoint(&self) -> Result<(MutexGuard<'_, SecondaryCheckpoint>, &EpochStagedMemory)> {
        let copy = self.checkpoint.as_ref().ok_or(ReplicationError::UnexpectedEpoch)?;
        let staging = self.staging.get().ok_or(ReplicationError::UnexpectedEpoch)?;
        Ok((copy.lock().await, staging))
    }

    /// Accepts no further epoch, and puts all that were acknowledged into the standby. Returns `None` for a migration,
    /// which has no checkpoint.
    pub(super) async fn close(&self) -> Option<MutexGuard<'_, SecondaryCheckpoint>> {
        // `accept_epoch` holds this lock until it has sent its acknowledgement, so none follows from here on.
        let mut copy = self.checkpoint.as_ref()?.lock().await;
        if copy.closed {
            // The standby may have been loaded since the first call, so its memory and console must be left alone.
            return Some(copy);
        }
        copy.closed = true;

        // Epochs that arrive during a trial load are set aside. They were acknowledged, so clients may have seen their
        // output, and a takeover must include them (safety rule 9).
        if let Some(deferred) = copy.deferred_epochs.take()
            && let Some(staging) = self.staging.get()
            && let Err(why) = copy.apply(staging, deferred)
        {
            tracing::error!(pair = %self.expected.op, %why, "the last epochs cannot be written to the memory");
        }
        self.flush_console(&mut copy);
        // Records whether the memory, if it is retained, can count as this pair's last epoch (safety rule 26).
        self.report_sync_status(&mut copy);
        Some(copy)
    }

    /// Tells the standby whether its memory has every epoch that was acknowledged, unless it knows. If the memory is
    /// retained later, only such memory may name this pair and skip the full comparison (safety rule 26).
    fn report_sync_status(&self, copy: &mut SecondaryCheckpoint) {
        // During a trial load, acknowledged epochs wait in `deferred_epochs` and are not in the memory.
        let has_all = copy.is_complete() && copy.deferred_epochs.is_none();
        // Epochs count from 1, so at 0 the memory has none of this pair yet.
        if copy.epoch == 0 || copy.marked_synced == Some(has_all) {
            return;
        }
        // A standby that is still starting is told with a later epoch.
        let Ok(standby) = self.standby() else { return };
        copy.marked_synced = Some(has_all);
        standby.mark_synced(has_all.then_some(self.expected.op));
    }

    /// Drops the standby, and asks the VM's state machine for one with these `devices`. The memory stays, and epochs
    /// continue meanwhile (safety rule 27).
    pub(super) async fn rebuild_standby(&self, devices: MigrationStandbyDevices) -> Result<()> {
        let (mut copy, staging) = self.lock_checkpoint().await?;
        if copy.closed {
            // This node may be taking over, and needs the standby that it has.
            return Ok(());
        }

        // These epochs were set aside to keep the memory unchanged for the old trial, whose result no longer matters.
        if let Some(deferred) = copy.deferred_epochs.take() {
            copy.apply(staging, deferred)?;
        }
        // The new standby must show that it can load the guest, and the primary waits to hear that. It also has yet to
        // be told whether its memory is current.
        copy.needs_trial = true;
        copy.is_rebuilding = true;
        copy.marked_synced = None;
        self.guest.send_replace(None);
        drop(copy);

        self.notify(VmEvent::StandbyRebuildRequested(devices)).await;
        Ok(())
    }

    /// Passes the console output of complete epochs to the standby. Without a standby, the output stays in `copy`.
    fn flush_console(&self, copy: &mut SecondaryCheckpoint) {
        if let Ok(standby) = self.standby() {
            for log in copy.console.drain(..) {
                standby.prepend_console(&log);
            }
        }
    }

    /// Makes a complete epoch the checkpoint for a takeover, and acknowledges it. `slice` has checksums of a part of
    /// the guest's memory, to verify the copy. May begin a `trial`: a load into a throwaway machine, which proves that
    /// the guest can run here (safety rule 8).
    pub(super) async fn accept_epoch(
        &self,
        send: &mut SendStream,
        received: ReceivedEpoch,
        slice: Option<PageChecksums>,
        trial: &mut Option<TrialTask>,
    ) -> Result<()> {
        let ReceivedEpoch { epoch, state, is_state_delta, console, may_hotplug } = received;
        let arrived = Instant::now();
        let (mut copy, staging) = self.lock_checkpoint().await?;
        if copy.closed {
            // This node may be taking over, so no further output of the primary may be released (safety rule 10).
            return Ok(());
        }

        // Fails unless this epoch directly follows the last one.
        let state = copy.decode_next_state(epoch, state, is_state_delta)?;
        // The last trial says nothing about a state with other devices. The primary is told before the acknowledgement,
        // so that it starts no pair change until the new trial has passed (safety rule 27). The check fails on a state
        // that no hotplug can explain, since a takeover could not load it.
        if !copy.needs_trial && self.has_other_devices(epoch, &state, may_hotplug)? {
            copy.needs_trial = true;
            send_message(send, &MessageToSource::TrialStarted).await?;
        }
        tracing::trace!(epoch, "taken");
        failpoints::at(Failpoint::EpochTaken).await;

        copy.apply_or_defer_pages(staging)?;
        copy.console.extend(console);
        self.flush_console(&mut copy);
        copy.epoch = epoch;
        copy.state = state;
        copy.received_at = Some(arrived);
        // The guest has run again, so a state that was handed over for a pair change is out of date.
        copy.final_state = None;
        self.acknowledge(send, epoch).await?;

        // The trial needs a standby, and memory that matches the state. Otherwise a later epoch gets it.
        let is_applied = copy.deferred_epochs.is_none();
        if copy.needs_trial
            && is_applied
            && let Ok(standby) = self.standby()
        {
            let state = copy.state.clone();
            *trial = Some(self.services.tasks.spawn(async move { standby.try_epoch(state).await }));
            // The trial reads the memory, so later epochs are set aside until it ends.
            copy.deferred_epochs = Some(Vec::new());
        }
        // Tells the standby whether its memory has every acknowledged epoch, which is not so during a trial. Only such
        // memory can skip the full comparison if it is retained for a later pair (safety rule 26).
        self.report_sync_status(&mut copy);
        drop(copy);

        let Some(slice) = slice else { return Ok(()) };
        let reply = if is_applied {
            // Nothing changes before the next epoch is announced, which comes after this.
            let differ = memory_verification::check_slice(&slice, staging)?;
            MessageToSource::SliceCompared { pages: slice.sums.len() as u64, differ }
        } else {
            // The memory lacks this epoch. A reply of zero pages gets the slice resent.
            MessageToSource::SliceCompared { pages: 0, differ: Vec::new() }
        };
        send_message(send, &reply).await
    }

    /// True if the state has other devices than the one that passed the last trial load, as after a hotplug. Fails if
    /// no hotplug can explain that: the primary's release has none in lockstep, or the state is malformed. Such an
    /// epoch must not be acknowledged, since a takeover could not load it.
    fn has_other_devices(&self, epoch: u64, state: &[u8], may_hotplug: bool) -> Result<bool> {
        let Err(error) = self.standby()?.check_state(state) else { return Ok(false) };
        if !may_hotplug || !self.standby()?.is_complete_state(state) {
            return Err(ReplicationError::InvalidState(epoch, error));
        }
        Ok(true)
    }

    /// Lets the primary release the output of `epoch`.
    async fn acknowledge(&self, send: &mut SendStream, epoch: u64) -> Result<()> {
        tracing::trace!(
            target: OUTPUT_COMMIT_EVENTS,
            event = "epoch_applied",
            pair = %self.expected.op,
            number = epoch
        );
        failpoints::at(Failpoint::EpochApplied).await;
        // The acknowledgement renews the primary's fence, and a takeover must wait until that has expired. So the time
        // is recorded before the message can leave (safety rule 11).
        self.acknowledged_at.store((self.services.now)(), Ordering::Release);
        send_message(send, &MessageToSource::Acknowledged { epoch }).await
    }

    /// Logs a failed trial, and returns its reason.
    pub(super) fn trial_error(&self, result: GuestResult<()>) -> Option<ReplicatedGuestError> {
        let why = result.err()?;
        tracing::error!(
            pair = %self.expected.op,
            %why,
            "the guest cannot be loaded here, and would be lost with its owner"
        );
        Some(why)
    }

    /// Handles the result of the background trial load, which tests whether the guest can be loaded here. A failure
    /// ends the pair, since this node could not take over.
    pub(super) async fn finish_trial(&self, send: &mut SendStream, result: GuestResult<()>) -> Result<()> {
        let (mut copy, staging) = self.lock_checkpoint().await?;
        // `deferred_epochs` has the epochs that were set aside to keep the memory unchanged for the trial. If it is
        // gone, `close` has applied them under the running trial, and the result means nothing.
        let Some(deferred) = copy.deferred_epochs.take() else { return Ok(()) };
        // These epochs were acknowledged, so they belong in the memory even if the trial has failed.
        copy.apply(staging, deferred)?;
        if let Some(why) = self.trial_error(result) {
            return Err(ReplicationError::TrialFailed(why));
        }

        copy.needs_trial = false;
        // The standby's memory has every acknowledged epoch again, which matters if it is retained (safety rule 26).
        self.report_sync_status(&mut copy);
        // The primary asked for this standby because of a device change, and is waiting to go on with it.
        if copy.is_rebuilding {
            copy.is_rebuilding = false;
            send_message(send, &MessageToSource::StandbyRebuilt).await?;
        }
        send_message(send, &MessageToSource::TrialEnded { refused: None }).await
    }

    /// Stores the state for this node's role in the next pair: primary if there is a `report`. All pages have arrived.
    pub(super) async fn accept_final_state(
        &self,
        send: &mut SendStream,
        epoch: u64,
        state: Bytes,
        report: Option<MigrationReport>,
    ) -> Result<()> {
        let now = Instant::now();
        let received_at = (self.services.now)();
        let (mut copy, _) = self.lock_checkpoint().await?;
        if copy.closed {
            // This node may be taking over from its last epoch. Without a reply, the primary proposes no new pair.
            return Ok(());
        }
        // The next pair relies on this state at once, so it must have the layout that has passed a trial load here.
        self.standby()?.check_state(&state).map_err(ReplicationError::InvalidFinalState)?;

        match report {
            // The last epoch stays as it is: the log may still keep the present pair.
            Some(report) => {
                let paused_at = paused_since(now, report.pause_ms);
                copy.final_state = Some(SecondaryHandoverState { epoch, state, report, received_at, paused_at });
            }
            // As the next secondary, this node would take over from this state, so it becomes the checkpoint.
            None => {
                copy.state = state;
                copy.received_at = Some(now);
            }
        }
        send_message(send, &MessageToSource::FinalStateReceived).await
    }
}
