//! The copy of a secondary: the guest as of its last whole epoch.
//!
//! A copy that was kept of an earlier pair protects the guest at once, and its states now come from another QEMU. So the first one is tried
//! beside the epochs (safety rule 8). The trial needs the memory as it was; later epochs are acknowledged and set aside until it has ended.
//! The same goes for a standby with other devices, and for the first state with a new one (rule 27).

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use pollux_hooks::fault_points::{self, Place};
use pollux_link::SendStream;
use pollux_state::operation::MoveReport;
use pollux_vm::{
    Event, Millis,
    message::{Refit, Slice, ToSource},
};
use pollux_wire::OUTPUT_COMMIT_EVENTS;
use tokio::{sync::MutexGuard, task::JoinHandle, time::Instant};

use super::Gathering;
use crate::{
    ConsoleLog, GuestError, Memory, ReplicationError, Result, comparing,
    control::send_message,
    staging::{Epoch, STAGED_BYTES_MAX, Staging},
};

/// The copy of a pair that has ended, with which the next one begins.
pub struct Kept {
    /// The guest's memory.
    pub memory: Arc<dyn Memory>,
    /// Its device state, as that of an epoch.
    pub state: Bytes,
    /// The time since which it stands still.
    pub since: Instant,
}

/// An epoch that has arrived; its pages are in the staging area.
pub(super) struct Whole {
    pub(super) epoch: u64,
    pub(super) state: Bytes,
    /// The state is a difference to the previous epoch's.
    pub(super) difference: bool,
    /// Console output since the previous epoch.
    pub(super) said: Vec<ConsoleLog>,
    /// Its owner may change the guest's devices in lockstep; one of the last release does not, and would not understand the word of a new trial.
    pub(super) may_change: bool,
}

/// The state with which this node is to become the owner.
pub(super) struct Last {
    pub(super) epoch: u64,
    pub(super) state: Bytes,
    pub(super) report: MoveReport,
    /// The time at which it arrived, by the clock of the cores.
    pub(super) at: Millis,
    /// The time since which the guest stands still.
    pub(super) since: Instant,
}

/// A trial beside the epochs.
pub(super) type Trial = JoinHandle<Result<(), GuestError>>;

/// The last complete epoch.
#[derive(Default)]
pub(super) struct Copy {
    /// Its number in this session.
    epoch: u64,
    state: Bytes,
    /// The time at which it arrived. `None`: there is none, or it is being applied.
    at: Option<Instant>,
    /// No state of this owner has been tried yet.
    is_untried: bool,
    /// The pages of the epochs since the one that is being tried.
    aside: Option<Vec<Epoch>>,
    /// The owner waits for the trial of a new standby.
    is_refitted: bool,
    /// The standby was told that its memory has every epoch that was acknowledged. `None`: it was told nothing.
    vouched: Option<bool>,
    /// Console output that no standby has got yet.
    said: Vec<ConsoleLog>,
    last: Option<Last>,
    /// No further epoch is accepted or acknowledged.
    closed: bool,
}

impl Copy {
    pub(super) fn of(Kept { memory, state, since }: Kept) -> (Arc<dyn Memory>, Self) {
        (memory, Self { state, at: Some(since), is_untried: true, ..Self::default() })
    }

    pub(super) fn is_whole(&self) -> bool {
        self.at.is_some()
    }

    /// Its device state, and the time since which the guest stands still.
    pub(super) fn for_takeover(&self) -> Option<(Bytes, Instant)> {
        Some((self.state.clone(), self.at?))
    }

    pub(super) fn take_last(&mut self) -> Option<Last> {
        self.last.take()
    }

    /// Writes these epochs to the memory. After an error the copy is not whole any more.
    fn apply(&mut self, staging: &Staging, epochs: impl IntoIterator<Item = Epoch>) -> Result<()> {
        let at = self.at.take();
        epochs.into_iter().try_for_each(|epoch| staging.apply(epoch))?;
        self.at = at;
        Ok(())
    }
}

/// Waits for the result of a trial; for ever if there is none.
pub(super) async fn end_of(trial: &mut Option<Trial>) -> Result<(), GuestError> {
    let Some(running) = trial else { return std::future::pending().await };
    let tried = running.await.unwrap_or_else(|error| Err(GuestError(error.to_string())));
    *trial = None;
    tried
}

impl Gathering {
    async fn copy(&self) -> Result<(MutexGuard<'_, Copy>, &Staging)> {
        let (Some(copy), Some(staging)) = (&self.copy, self.staging.get()) else {
            return Err(ReplicationError::UnexpectedEpoch);
        };
        Ok((copy.lock().await, staging))
    }

    /// Accepts no further epoch, and puts all that were acknowledged into the standby.
    pub(super) async fn close(&self) -> Option<MutexGuard<'_, Copy>> {
        let mut copy = self.copy.as_ref()?.lock().await;
        if std::mem::replace(&mut copy.closed, true) {
            // Its standby may have been loaded since.
            return Some(copy);
        }
        if let (Some(aside), Some(staging)) = (copy.aside.take(), self.staging.get())
            && let Err(why) = copy.apply(staging, aside)
        {
            tracing::error!(pair = %self.op, %why, "the last epochs cannot be written to the memory");
        }
        self.show_console(&mut copy);
        self.vouch(&mut copy);
        Some(copy)
    }

    /// Tells the standby whether its memory has every epoch that was acknowledged, unless it knows.
    fn vouch(&self, copy: &mut Copy) {
        let has_all = copy.is_whole() && copy.aside.is_none();
        if let (true, Ok(standby)) = (copy.epoch > 0, self.standby())
            && copy.vouched.replace(has_all) != Some(has_all)
        {
            standby.vouch(has_all.then_some(self.op));
        }
    }

    /// Lets go of the standby, and of its trial: the core has another one made.
    pub(super) async fn refit(&self, refit: Refit) -> Result<()> {
        let (mut copy, staging) = self.copy().await?;
        if copy.closed {
            return Ok(());
        }
        let aside = copy.aside.take();
        copy.apply(staging, aside.into_iter().flatten())?;
        (copy.is_untried, copy.is_refitted, copy.vouched) = (true, true, None);
        self.guest.send_replace(None);
        drop(copy);
        self.tell(Event::RefitWanted(refit)).await;
        Ok(())
    }

    fn show_console(&self, copy: &mut Copy) {
        if let Ok(standby) = self.standby() {
            copy.said.drain(..).for_each(|log| standby.remember(&log));
        }
    }

    /// Takes a complete epoch, acknowledges it, and compares a `slice` of it. May begin the `trial`.
    pub(super) async fn take_epoch(
        &self,
        send: &mut SendStream,
        Whole { epoch, state, difference, said, may_change }: Whole,
        slice: Option<Slice>,
        trial: &mut Option<Trial>,
    ) -> Result<()> {
        let arrived = Instant::now();
        let (mut copy, staging) = self.copy().await?;
        if copy.closed {
            return Ok(());
        }
        if epoch != copy.epoch + 1 || (difference && state.len() != copy.state.len()) {
            return Err(ReplicationError::EpochOutOfOrder { epoch, last: copy.epoch });
        }
        let state = if difference {
            state.iter().zip(&copy.state).map(|(change, then)| change ^ then).collect::<Bytes>()
        } else {
            state
        };
        if !copy.is_untried
            && let Err(error) = self.standby()?.check_state(&state)
        {
            if !may_change || !self.standby()?.is_state(&state) {
                return Err(ReplicationError::InvalidState(epoch, error));
            }
            copy.is_untried = true;
            send_message(send, &ToSource::Trying).await?;
        }
        tracing::trace!(epoch, "taken");
        fault_points::at(Place::EpochTaken).await;
        let pages = staging.take();
        match &mut copy.aside {
            Some(aside) if aside.iter().chain([&pages]).map(Epoch::bytes).sum::<usize>() > STAGED_BYTES_MAX => {
                return Err(ReplicationError::TrialOverflow);
            }
            Some(aside) => aside.push(pages),
            None => copy.apply(staging, [pages])?,
        }
        copy.said.extend(said);
        self.show_console(&mut copy);
        (copy.epoch, copy.state, copy.at, copy.last) = (epoch, state, Some(arrived), None);
        tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "epoch_applied", pair = %self.op, number = epoch);
        fault_points::at(Place::EpochApplied).await;
        self.acknowledged_at.store((self.services.now)(), Ordering::Release);
        send_message(send, &ToSource::Acknowledged { epoch }).await?;
        let is_applied = copy.aside.is_none();
        if let (true, true, Ok(standby)) = (copy.is_untried, is_applied, self.standby()) {
            let state = copy.state.clone();
            *trial = Some(self.services.tasks.spawn(async move { standby.try_epoch(state).await }));
            copy.aside = Some(Vec::new());
        }
        self.vouch(&mut copy);
        drop(copy);
        let Some(slice) = slice else { return Ok(()) };
        // Nothing changes before the next epoch is announced, which comes after this. Of no pages, the slice is sent again.
        let (pages, differ) = match is_applied {
            true => (slice.sums.len() as u64, comparing::differing(&slice, staging)?),
            false => (0, Vec::new()),
        };
        send_message(send, &ToSource::Compared { pages, differ }).await
    }

    /// The reason, if a trial has failed.
    pub(super) fn refusal(&self, tried: Result<(), GuestError>) -> Option<GuestError> {
        let why = tried.err()?;
        tracing::error!(pair = %self.op, %why, "the guest cannot be loaded here, and would be lost with its owner");
        Some(why)
    }

    /// The trial beside the epochs has ended.
    pub(super) async fn has_been_tried(&self, send: &mut SendStream, tried: Result<(), GuestError>) -> Result<()> {
        let (mut copy, staging) = self.copy().await?;
        // The memory has changed under it if the copy was closed.
        let Some(aside) = copy.aside.take() else { return Ok(()) };
        copy.apply(staging, aside)?;
        if let Some(why) = self.refusal(tried) {
            return Err(ReplicationError::TrialFailed(why));
        }
        copy.is_untried = false;
        self.vouch(&mut copy);
        if std::mem::take(&mut copy.is_refitted) {
            send_message(send, &ToSource::Refitted).await?;
        }
        send_message(send, &ToSource::Tried { refused: None }).await
    }

    /// Keeps the state with which this node takes its place in the next pair: the owner's if there is a `report`. It has all pages.
    pub(super) async fn take_last(
        &self,
        send: &mut SendStream,
        epoch: u64,
        state: Bytes,
        report: Option<MoveReport>,
    ) -> Result<()> {
        let (now, at) = (Instant::now(), (self.services.now)());
        let (mut copy, _) = self.copy().await?;
        if copy.closed {
            return Ok(());
        }
        self.standby()?.check_state(&state).map_err(ReplicationError::InvalidFinalState)?;
        match report {
            Some(report) => {
                let since = now.checked_sub(std::time::Duration::from_millis(report.pause_ms.into())).unwrap_or(now);
                copy.last = Some(Last { epoch, state, report, at, since });
            }
            None => (copy.state, copy.at) = (state, Some(now)),
        }
        send_message(send, &ToSource::HasLast).await
    }
}
