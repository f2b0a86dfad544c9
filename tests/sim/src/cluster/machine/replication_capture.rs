//! State capture of a model machine, for migration and lockstep.

use std::sync::{Arc, atomic::Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_memory::PageSet;
use pollux_replication::{
    ConsoleLog, MemoryVerifyProgress, NextPairRole, PagedMemory, ReplicableGuest, ReplicatedGuestError,
    RetainedMemoryInfo,
    dirty_page_readers::{DirtyPageReader, FormerPairDirtyPages},
};
use pollux_state::id::{NodeId, OpId};

use super::{
    super::{ClusterSimMilestone, ClusterSimNegativeControl},
    COMMAND_MS, LAUNCH_MS, SimQemu,
};

/// Shortest and longest time in which devices are saved, in milliseconds.
const SAVE_MS: (u64, u64) = (3, 10);
/// The same for the halt of an epoch. A busy guest runs for five times as long before the next one.
const HALT_MS: (u64, u64) = (5, 15);
/// Maximum number of held packets before the guest is paused (safety rule 11).
const HELD_MAX: u64 = 60;
/// Separates the fence keys of epochs from those of log requests.
const EPOCH_KEY_BASE: u64 = 1 << 31;

pub(super) fn exited_error() -> ReplicatedGuestError {
    ReplicatedGuestError("its process is gone".into())
}

#[async_trait]
impl ReplicableGuest for SimQemu {
    fn memory(&self) -> Arc<dyn PagedMemory> {
        self.memory.clone()
    }

    async fn populated(&self) -> Result<PageSet, ReplicatedGuestError> {
        Ok(self.memory.populated())
    }

    async fn track(&self) -> Result<DirtyPageReader, ReplicatedGuestError> {
        self.delay(COMMAND_MS).await;
        self.distribute_dirty();
        self.program.lock().track();
        Ok(self.readers.lock().subscribe())
    }

    async fn scan(&self, reader: &DirtyPageReader, dirty: &mut PageSet) -> Result<(), ReplicatedGuestError> {
        let is_tracked = self.distribute_dirty();
        reader.take(dirty);
        if is_tracked { Ok(()) } else { Err(ReplicatedGuestError("nobody tracks this guest".into())) }
    }

    fn traces(&self) -> FormerPairDirtyPages {
        self.traces.lock().clone()
    }

    fn begin_epochs(&self, pair: OpId, reader: &DirtyPageReader) {
        self.traces.lock().begin(pair, reader);
        self.retain_memory(None);
    }

    fn retained_memory(&self) -> Option<RetainedMemoryInfo> {
        self.recorder.retained.get(self.me.node, self.vm).map(|(_, retained)| retained)
    }

    fn mark_synced(&self, pair: Option<OpId>) {
        if self.program.lock().boot == 0 {
            self.retain_memory(pair.map(|pair| (pair, PageSet::empty(self.memory.pages()))));
        }
    }

    /// These guests are so small that all retained pages are compared and repaired. In a large guest they would not be.
    fn record_verify(&self, MemoryVerifyProgress { mismatched_pages, .. }: MemoryVerifyProgress) {
        if mismatched_pages > 0 {
            self.recorder.violation(format!(
                "{mismatched_pages} retained pages of {} differ but are in no trace (rule 26)",
                self.vm
            ));
        }
    }

    async fn save(&self) -> Result<Bytes, ReplicatedGuestError> {
        self.delay(SAVE_MS).await;
        self.check_paused()?;
        Ok(self.program.lock().save())
    }

    fn next_secondary_number(&self) -> u64 {
        self.secondaries.fetch_add(1, Ordering::AcqRel) + 1
    }

    async fn hold_output(&self, number: u64, _: NodeId, _: u64) -> Result<(), ReplicatedGuestError> {
        self.nic.lock().hold(number);
        // The pair may have ended meanwhile, before there was anything to release.
        if self.last_released.load(Ordering::Acquire) >= number {
            self.nic.lock().stop_holding(number);
            return Err(ReplicatedGuestError("its secondary is gone".into()));
        }
        Ok(())
    }

    async fn state_for(&self, _: NextPairRole, _: NodeId, state: Bytes) -> Result<Bytes, ReplicatedGuestError> {
        self.delay(COMMAND_MS).await;
        self.check_paused()?;
        if self.should_fail() {
            Err(ReplicatedGuestError("its replicas are not known to be equal".into()))
        } else {
            Ok(state)
        }
    }

    async fn pause_briefly(&self) -> Result<(), ReplicatedGuestError> {
        self.run_control.halt().await;
        self.delay(HALT_MS).await;
        if self.exited.is_cancelled() {
            self.run_control.end_halt();
            return Err(exited_error());
        }
        Ok(())
    }

    async fn checkpoint(&self, _: u64) -> Result<Bytes, ReplicatedGuestError> {
        self.check_paused()?;
        self.nic.lock().seal();
        Ok(self.program.lock().save())
    }

    async fn sample_state(&self) -> Result<Bytes, ReplicatedGuestError> {
        self.check_paused()?;
        Ok(self.program.lock().save())
    }

    async fn is_responsive(&self) -> bool {
        !self.exited.is_cancelled()
    }

    async fn unpause(&self) -> Result<(), ReplicatedGuestError> {
        self.run_control.end_halt();
        if self.exited.is_cancelled() { Err(exited_error()) } else { Ok(()) }
    }

    async fn try_state(&self, state: Bytes) -> Result<(), ReplicatedGuestError> {
        let fits = self.program.lock().check_state(&state);
        fits.map_err(|reason| self.recorder.refuse(format!("at its trial {reason}")))
    }

    async fn try_epoch(&self, state: Bytes) -> Result<(), ReplicatedGuestError> {
        // The memory may change only if this node takes over meanwhile, and nobody asks for the result then.
        self.delay(LAUNCH_MS).await;
        let tried = self.program.lock().check_state(&state).map_err(ReplicatedGuestError);
        self.recorder.reach(ClusterSimMilestone::TriedBesideEpochs);
        tried
    }

    fn note_epoch(&self, epoch: u64) {
        self.nic.lock().fence.note_request(EPOCH_KEY_BASE + epoch);
    }

    async fn release(&self, epoch: u64) -> bool {
        let mut nic = self.nic.lock();
        let in_time = nic.fence.unlock(EPOCH_KEY_BASE + epoch);
        if in_time {
            nic.release(epoch);
            self.traces.lock().keep_last();
        }
        in_time
    }

    fn output_is_full(&self) -> bool {
        let full = *self.nic.lock().held().borrow() >= HELD_MAX;
        if full {
            self.recorder.reach(ClusterSimMilestone::OutputWasFull);
        }
        full
    }

    async fn wait_for_output(&self) {
        let mut held = self.nic.lock().held();
        if held.wait_for(|packets| *packets > 0).await.is_err() {
            std::future::pending().await
        }
    }

    fn log(&self) -> ConsoleLog {
        ConsoleLog::default()
    }

    fn prepend_console(&self, _: &ConsoleLog) {}
}

impl SimQemu {
    /// Gives every reader what was written since the last scan; `false`: nobody tracks.
    pub(super) fn distribute_dirty(&self) -> bool {
        let mut found = PageSet::empty(self.memory.pages());
        let forgetful = self.recorder.control == Some(ClusterSimNegativeControl::ForgetOnePage);
        let is_tracked = self.program.lock().scan(&mut found, forgetful);
        self.readers.lock().publish(found);
        is_tracked
    }

    /// A guest must be paused while it is saved.
    fn check_paused(&self) -> Result<(), ReplicatedGuestError> {
        if self.exited.is_cancelled() {
            return Err(exited_error());
        }
        if self.run_control.is_running() {
            self.recorder.violation(format!("{} was saved while it ran", self.vm));
        }
        Ok(())
    }
}
