//! The state of a model machine, for a move or for a secondary in lockstep.

use std::sync::{Arc, atomic::Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_memory::PageSet;
use pollux_replication::{
    Compared, ConsoleLog, GuestError, GuestState, Heir, Memory, Remnant,
    readers::{Reader, Traces},
};
use pollux_state::id::{NodeId, OpId};

use super::{
    super::{Control, Milestone},
    LAUNCH_MS, Machine, ORDER_MS,
};

/// Shortest and longest time in which devices are saved, in milliseconds.
const SAVE_MS: (u64, u64) = (3, 10);
/// The same for the halt of an epoch. A busy guest runs for five times as long before the next one.
const HALT_MS: (u64, u64) = (5, 15);
/// Words of a guest that wait at most; it stands still then (safety rule 11).
const HELD_MAX: u64 = 60;
/// Keys of epochs for the kernel's fence, apart from those of questions to the log.
const EPOCHS: u64 = 1 << 31;

fn gone() -> GuestError {
    GuestError("its process is gone".into())
}

#[async_trait]
impl GuestState for Machine {
    fn memory(&self) -> Arc<dyn Memory> {
        self.memory.clone()
    }

    async fn populated(&self) -> Result<PageSet, GuestError> {
        Ok(self.memory.populated())
    }

    async fn track(&self) -> Result<Reader, GuestError> {
        self.takes(ORDER_MS).await;
        self.share_written();
        self.program().track();
        Ok(self.readers().begin())
    }

    async fn scan(&self, reader: &Reader, dirty: &mut PageSet) -> Result<(), GuestError> {
        let is_tracked = self.share_written();
        reader.take(dirty);
        if is_tracked { Ok(()) } else { Err(GuestError("nobody tracks this guest".into())) }
    }

    fn traces(&self) -> Traces {
        self.own_traces().clone()
    }

    fn begins_epochs(&self, pair: OpId, reader: &Reader) {
        self.own_traces().begin(pair, reader);
        self.note_remnant(None);
    }

    fn remnant(&self) -> Option<Remnant> {
        self.recorder.remnants.get(self.me.node, self.vm).map(|(_, remnant)| remnant)
    }

    fn vouch(&self, pair: Option<OpId>) {
        if self.program().boot == 0 {
            self.note_remnant(pair.map(|pair| (pair, PageSet::empty(self.memory.pages()))));
        }
    }

    /// These guests are so small that all pages of a remnant are compared, and mended. Those of a large one would not be.
    fn compared(&self, Compared { differed, .. }: Compared) {
        if differed > 0 {
            self.recorder
                .violation(format!("{differed} pages of a remnant of {} differ that no trace has (rule 26)", self.vm));
        }
    }

    async fn save(&self) -> Result<Bytes, GuestError> {
        self.takes(SAVE_MS).await;
        self.stands_still()?;
        Ok(self.program().save())
    }

    fn next_number(&self) -> u64 {
        self.secondaries.fetch_add(1, Ordering::AcqRel) + 1
    }

    async fn hold_output(&self, number: u64, _: NodeId, _: u64) -> Result<(), GuestError> {
        self.card().hold(number);
        // The pair may have ended meanwhile, before there was anything to release.
        if self.parted.load(Ordering::Acquire) >= number {
            self.card().let_go(number);
            return Err(GuestError("its second node is gone".into()));
        }
        Ok(())
    }

    async fn state_for(&self, _: Heir, _: NodeId, state: Bytes) -> Result<Bytes, GuestError> {
        self.takes(ORDER_MS).await;
        self.stands_still()?;
        if self.fails() { Err(GuestError("its replicas are not known to be equal".into())) } else { Ok(state) }
    }

    async fn halt(&self) -> Result<(), GuestError> {
        self.going.halt().await;
        self.takes(HALT_MS).await;
        if self.over.is_cancelled() {
            self.going.go_on();
            return Err(gone());
        }
        Ok(())
    }

    async fn checkpoint(&self, _: u64) -> Result<Bytes, GuestError> {
        self.stands_still()?;
        self.card().seal();
        Ok(self.program().save())
    }

    async fn sample_state(&self) -> Result<Bytes, GuestError> {
        self.stands_still()?;
        Ok(self.program().save())
    }

    async fn is_well(&self) -> bool {
        !self.over.is_cancelled()
    }

    async fn go_on(&self) -> Result<(), GuestError> {
        self.going.go_on();
        if self.over.is_cancelled() { Err(gone()) } else { Ok(()) }
    }

    async fn try_state(&self, state: Bytes) -> Result<(), GuestError> {
        let fits = self.program().fits(&state);
        fits.map_err(|why| self.recorder.refuse(format!("at its trial {why}")))
    }

    async fn try_epoch(&self, state: Bytes) -> Result<(), GuestError> {
        // The memory may change only if this node takes over meanwhile, and nobody asks for the result then.
        self.takes(LAUNCH_MS).await;
        let tried = self.program().fits(&state).map_err(GuestError);
        self.recorder.reach(Milestone::TriedBesideEpochs);
        tried
    }

    fn note_epoch(&self, epoch: u64) {
        self.card().fence.note(EPOCHS + epoch);
    }

    async fn release(&self, epoch: u64) -> bool {
        let mut card = self.card();
        let in_time = card.fence.unlock(EPOCHS + epoch);
        if in_time {
            card.let_out(epoch);
            self.own_traces().keep_last();
        }
        in_time
    }

    fn output_is_full(&self) -> bool {
        let full = *self.card().held().borrow() >= HELD_MAX;
        if full {
            self.recorder.reach(Milestone::OutputWasFull);
        }
        full
    }

    async fn output_waits(&self) {
        let mut held = self.card().held();
        if held.wait_for(|words| *words > 0).await.is_err() {
            std::future::pending().await
        }
    }

    fn log(&self) -> ConsoleLog {
        ConsoleLog::default()
    }

    fn remember(&self, _: &ConsoleLog) {}
}

impl Machine {
    /// Gives every reader what was written since the last scan; `false`: nobody tracks.
    pub(super) fn share_written(&self) -> bool {
        let (mut found, forgetful) =
            (PageSet::empty(self.memory.pages()), self.recorder.control == Some(Control::ForgetOnePage));
        let is_tracked = self.program().scan(&mut found, forgetful);
        self.readers().share(found);
        is_tracked
    }

    /// Whoever saves a guest has it stand still.
    fn stands_still(&self) -> Result<(), GuestError> {
        if self.over.is_cancelled() {
            return Err(gone());
        }
        if self.going.goes() {
            self.recorder.violation(format!("{} was saved while it ran", self.vm));
        }
        Ok(())
    }
}
