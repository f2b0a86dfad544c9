//! The dirty page traces of a machine's pairs, and the memory retained after it (safety rule 26).
//!
//! ```text
//!   standby:  retained memory's metadata names the pair ---load---> a trace: QEMU's writes from then on
//!   owner:    a trace for each pair ---end---> retained memory's metadata has the last one
//! ```

use std::{sync::atomic::Ordering, time::Duration};

use pollux_memory::PageSet;
use pollux_replication::{GuestResult, ReplicableGuest, ReplicatedGuestError, RetainedMemoryInfo};
use pollux_state::id::OpId;

use super::{
    super::{blocking, error_context},
    QemuGuest,
};

/// Timeout for freezing all threads of a machine that is being destroyed.
const FREEZE_TIMEOUT: Duration = Duration::from_millis(200);

impl QemuGuest {
    /// Retains the memory beyond this machine, with this metadata.
    pub(super) fn retain_memory(&self, trace: Option<(OpId, Option<&PageSet>)>) {
        if let Some(retained) = self.factory.retained.get() {
            retained.keep(self.vm, &self.memory, trace);
        }
    }

    /// False once its memory may be that of another machine. A session may be late.
    pub(super) fn owns_memory(&self) -> bool {
        !self.stopped.is_cancelled() && !self.memory_handed_off.load(Ordering::Acquire)
    }

    /// Begins to track a standby's writes: that takes long for much memory, and a takeover should not wait for it.
    pub(super) fn track_in_background(&self) {
        let tracker = self.tracker.clone();
        let memory = self.memory.clone();
        self.factory.tasks.spawn(async move {
            let mut tracked = tracker.lock_owned().await;
            // Whoever needs a reader learns of a failure.
            let _ = blocking(move || tracked.attach(&memory)).await;
        });
    }

    /// QEMU may write the memory of this standby from here on.
    pub(super) async fn before_loading(&self) {
        self.is_standby.store(false, Ordering::Release);
        let Some(RetainedMemoryInfo { trace: Some((pair, written)) }) = self.retained_memory() else { return };

        // The retained memory may name its pair only while all written pages are known. From here on the trace has
        // them, until `save_trace`.
        self.retain_memory(None);
        match self.track().await {
            Ok(reader) => {
                reader.mark_dirty(written);
                self.lockstep().traces.begin(pair, &reader);
            }
            Err(error) => {
                tracing::debug!(vm = self.name(), %error, "the former primary will need a full memory comparison")
            }
        }
    }

    /// Freezes the machine permanently, and records which pages may differ from the other node of its last pair.
    pub(super) async fn save_trace(&self) -> GuestResult<()> {
        let last = self.traces().iter().next_back().map(|(pair, reader)| (pair, reader.clone()));
        let Some((pair, reader)) = last else { return Ok(()) };
        let Some(group) = self.cgroup.clone() else { return Ok(()) };

        // The dirty bits vanish with the process, so the last scan comes before it is killed. Once frozen, it writes
        // nothing after that scan.
        let to_freeze = group.clone();
        blocking(move || to_freeze.freeze(FREEZE_TIMEOUT).map_err(error_context("its control group"))).await?;
        self.scan_dirty_pages().await?;
        // A dying process loses them shortly before its exit is reported.
        if !group.is_frozen().map_err(error_context("its control group"))? {
            return Err(ReplicatedGuestError::new("its QEMU exited before the last scan"));
        }

        let mut written = PageSet::empty(self.memory.pages());
        reader.add_unconfirmed_to(&mut written);
        self.retain_memory(Some((pair, Some(&written))));
        Ok(())
    }
}
