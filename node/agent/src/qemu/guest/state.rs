//! A guest as replication uses it: its memory, device state and output, on their way to a secondary or to the target of a
//! move.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use pollux_hooks::{
    fault_points::{self, Place},
    protections::{self, Protection},
};
use pollux_memory::PageSet;
use pollux_qemu::Outline;
use pollux_replication::{
    Compared, ConsoleLog, Costs, GuestError, GuestState, Heir, Memory, Remnant, Took,
    readers::{Reader, Traces},
};
use pollux_state::{
    id::{NodeId, OpId},
    limits::PAIR_FENCE_MS,
};
use pollux_vm::Ticket;
use pollux_wire::fault::in_words;
use tokio::time::Instant;

use super::{
    super::{blocking, drives, failed},
    FLUSH_BEFORE_PAUSE_MAX, QemuGuest, key,
};
use crate::host::Guest;

/// Maximum time for which a copy waits until its host's bridges pass its frames: the spanning tree protocol takes 30 s
/// by default. Less than a source waits for the copy.
const HELD_BACK_MAX: Duration = Duration::from_secs(45);
/// Interval at which that is checked.
const HELD_BACK_LOOK: Duration = Duration::from_millis(250);
/// Maximum output of a guest in lockstep that its secondary does not cover yet, in bytes. Above this the guest is
/// paused. Between two checks a guest sends no more than a few times this.
const HELD_BYTES_MAX: u64 = 32 << 20;
/// The same for its console: half of the kept output.
const HELD_CONSOLE_BYTES_MAX: u64 = 32 << 10;

/// The key of an epoch, kept apart from those of questions.
fn epoch_key(epoch: u64) -> u32 {
    key(Ticket(epoch)) | 1 << 31
}

#[async_trait]
impl GuestState for QemuGuest {
    fn memory(&self) -> Arc<dyn Memory> {
        self.memory.clone()
    }

    async fn populated(&self) -> Result<PageSet, GuestError> {
        let memory = self.memory.clone();
        blocking(move || {
            let mut set = PageSet::empty(memory.pages());
            let ranges = memory.data_ranges().map_err(failed("the memory's extents"))?;
            ranges.into_iter().for_each(|range| set.insert_range(range));
            Ok(set)
        })
        .await
    }

    async fn track(&self) -> Result<Reader, GuestError> {
        let (mut tracked, memory) = (self.tracker.clone().lock_owned().await, self.memory.clone());
        blocking(move || tracked.begin(&memory)).await
    }

    async fn scan(&self, reader: &Reader, dirty: &mut PageSet) -> Result<(), GuestError> {
        let scanned = self.written_pages().await;
        reader.take(dirty);
        scanned.map(drop)
    }

    fn traces(&self) -> Traces {
        self.lockstep().traces.clone()
    }

    fn begins_epochs(&self, pair: OpId, reader: &Reader) {
        self.lockstep().traces.begin(pair, reader);
        if self.owns_memory() {
            self.note_remnant(None);
        }
    }

    fn remnant(&self) -> Option<Remnant> {
        self.maker.remnants.get()?.of(self.vm)
    }

    fn vouch(&self, pair: Option<OpId>) {
        if self.is_standby.load(Ordering::Acquire) && self.owns_memory() {
            self.note_remnant(pair.map(|pair| (pair, None)));
            self.track_soon();
        }
    }

    async fn save(&self) -> Result<Bytes, GuestError> {
        // QEMU flushes its disks for that; they get no requests afterwards.
        let state = self.machine.save_state().await.map_err(|error| GuestError(in_words(&error)))?;
        self.drives.hand_over(state).await
    }

    fn next_number(&self) -> u64 {
        let mut lockstep = self.lockstep();
        lockstep.secondaries += 1;
        lockstep.secondaries
    }

    async fn hold_output(&self, number: u64, secondary: NodeId, after: u64) -> Result<(), GuestError> {
        self.drives.pair_up(number, secondary, after).await?;
        match self.machine.processors().await {
            Ok(processors) => self.lockstep().processors = Some(Arc::new(processors)),
            // Without measurements it counts as busy all the time.
            Err(error) => {
                tracing::warn!(vm = self.machine.name(), error = %in_words(&error), "cannot read the CPU time of its processors")
            }
        }
        self.lockstep().costs = Costs::default();
        self.lockstep().compared.send_replace(None);
        self.cards.hold(number).await;
        self.machine.console().hold(number);
        self.machine.pictures().hold(number);
        // The pair may have ended meanwhile, before there was anything to release.
        if self.lockstep().parted >= number {
            self.let_go(number).await;
            return Err(GuestError("its second node is gone".into()));
        }
        Ok(())
    }

    async fn state_for(&self, heir: Heir, secondary: NodeId, state: Bytes) -> Result<Bytes, GuestError> {
        let devices = drives::devices(&state)?;
        match heir {
            Heir::Owner => self.drives.for_next_owner(secondary, &devices).await,
            Heir::Secondary => self.drives.for_next_secondary(secondary, &devices),
        }
    }

    async fn take_back(&self) {
        if self.run.may_run()
            && let Err(error) = self.drives.stay().await
        {
            // The guest finds that out, and waits or is started anew.
            tracing::error!(vm = self.machine.name(), %error, "cannot take back the disks of a guest that stays");
        }
    }

    fn worked(&self) -> Vec<Duration> {
        let processors = self.lockstep().processors.clone();
        processors.map(|processors| processors.worked()).unwrap_or_default()
    }

    async fn until_idle(&self, most: Duration) {
        let processors = self.lockstep().processors.clone();
        if let Some(processors) = processors {
            // The runtime's own timer is too coarse.
            let _ = tokio::task::spawn_blocking(move || processors.until_idle(most)).await;
        }
    }

    async fn until_reachable(&self) {
        let began = Instant::now();
        while began.elapsed() < HELD_BACK_MAX {
            if !self.cards.are_held_back().await {
                return;
            }
            tokio::time::sleep(HELD_BACK_LOOK).await;
        }
        tracing::warn!(vm = %self.vm, "its bridge does not pass its frames yet; the move continues, and the guest is announced later");
    }

    async fn before_halt(&self) {
        // The rest is flushed while the guest is paused.
        self.drives.flush(FLUSH_BEFORE_PAUSE_MAX).await;
    }

    async fn halt(&self) -> Result<(), GuestError> {
        self.halt_by(self.machine.stop()).await
    }

    async fn halt_to_save(&self) -> Result<(), GuestError> {
        self.halt_by(self.machine.stop_to_save()).await
    }

    async fn checkpoint(&self, epoch: u64) -> Result<Bytes, GuestError> {
        // The guest is halted: its output until now belongs to this epoch, and only an epoch ends one.
        let sealing = async {
            self.cards.seal().await;
            self.machine.console().seal();
            self.machine.pictures().seal();
        };
        let (state, ()) = tokio::join!(self.machine.checkpoint(), sealing);
        self.drives.end_epoch(epoch, state.map_err(|error| GuestError(in_words(&error)))?).await
    }

    fn can_go_on_from(&self, state: &[u8]) -> bool {
        drives::unpack(state).is_none_or(|(_, devices)| !self.is_mid_setup(devices))
    }

    async fn sample_state(&self) -> Result<Bytes, GuestError> {
        self.machine.checkpoint().await.map_err(|error| GuestError(in_words(&error)))
    }

    async fn try_state(&self, state: Bytes) -> Result<(), GuestError> {
        self.trial.load(self.memory.clone(), state).await
    }

    async fn try_epoch(&self, state: Bytes) -> Result<(), GuestError> {
        self.try_state(drives::devices(&state)?).await
    }

    fn check_state(&self, state: &[u8]) -> Result<(), GuestError> {
        let (_, devices) = drives::unpack(state).ok_or_else(drives::cut_off)?;
        self.trial.check(devices)
    }

    fn is_state(&self, state: &[u8]) -> bool {
        drives::unpack(state).is_some_and(|(_, devices)| Outline::of(devices).is_ok())
    }

    async fn is_well(&self) -> bool {
        self.machine.status().await.is_ok()
    }

    async fn go_on(&self) -> Result<(), GuestError> {
        self.run.go_on(self.machine.cont()).await.map_err(failed("cont"))
    }

    fn note_epoch(&self, epoch: u64) {
        self.cards.note(epoch_key(epoch));
    }

    async fn release(&self, epoch: u64) -> bool {
        if !self.cards.every_fence("let an epoch out", |port| port.unlock(epoch_key(epoch))).await {
            return false;
        }
        self.drives.is_safe(epoch);
        fault_points::at(Place::Releasing).await;
        let waited = self.cards.release(epoch).await;
        self.machine.console().release(epoch);
        self.machine.pictures().release(epoch);
        let mut lockstep = self.lockstep();
        lockstep.waited = waited;
        lockstep.traces.keep_last();
        true
    }

    fn took(&self, epoch: Took) {
        let mut lockstep = self.lockstep();
        let (waited, now) = (lockstep.waited.take(), Instant::now());
        // From now on its clock needs attention.
        if !lockstep.costs.lasts(now) {
            self.inside.look.notify_one();
        }
        lockstep.costs.add(now, Took { waited, ..epoch });
    }

    fn compared(&self, compared: Compared) {
        self.lockstep().compared.send_replace(Some(compared));
    }

    fn output_is_full(&self) -> bool {
        let Some(frames) = self.cards.held_bytes() else { return false };
        frames > HELD_BYTES_MAX || *self.machine.console().held().borrow() > HELD_CONSOLE_BYTES_MAX
    }

    async fn output_waits(&self) {
        if protections::is_off(Protection::HeldOutput) {
            // Without epochs the kernel's fence would close, and hide most of the harm.
            return tokio::time::sleep(Duration::from_millis(PAIR_FENCE_MS / 4)).await;
        }
        let mut held = self.cards.held().await;
        held.extend([self.machine.console().held(), self.machine.pictures().held()]);
        let mut waiting: FuturesUnordered<_> =
            held.into_iter().map(|mut held| async move { held.wait_for(|bytes| *bytes > 0).await.is_ok() }).collect();
        while let Some(waits) = waiting.next().await {
            if waits {
                return;
            }
        }
        std::future::pending().await
    }

    fn log(&self) -> ConsoleLog {
        let (start, bytes) = self.machine.console().placed_log();
        ConsoleLog { start, bytes }
    }

    fn said_since(&self, from: u64) -> ConsoleLog {
        let (start, bytes) = self.machine.console().all_since(from);
        ConsoleLog { start, bytes }
    }

    fn remember(&self, log: &ConsoleLog) {
        self.machine.console().remember(log.start, &log.bytes);
    }
}
