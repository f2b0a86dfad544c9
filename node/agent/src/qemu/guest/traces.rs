//! The traces of a machine's pairs, and the remnant that it leaves (safety rule 26).
//!
//! ```text
//!   standby:  the note of its remnant names the pair ---load---> a trace: QEMU's writes from then on
//!   owner:    a trace for each pair ---end---> the note of its remnant has the last one
//! ```

use std::{sync::atomic::Ordering, time::Duration};

use pollux_memory::PageSet;
use pollux_replication::{GuestError, GuestState, Remnant};
use pollux_state::id::OpId;

use super::{
    super::{blocking, failed},
    QemuGuest,
};

/// Maximum time until all threads of a machine that ends stand still.
const FREEZE_MAX: Duration = Duration::from_millis(200);

impl QemuGuest {
    /// Its memory is to outlive this machine, with this note.
    pub(super) fn note_remnant(&self, of: Option<(OpId, Option<&PageSet>)>) {
        if let Some(remnants) = self.maker.remnants.get() {
            remnants.keep(self.vm, &self.memory, of);
        }
    }

    /// False once its memory may be that of another machine. A session may be late.
    pub(super) fn owns_memory(&self) -> bool {
        !self.over.is_cancelled() && !self.left.load(Ordering::Acquire)
    }

    /// Begins to track a standby's writes: that takes long for much memory, and a takeover should not wait for it.
    pub(super) fn track_soon(&self) {
        let (tracker, memory) = (self.tracker.clone(), self.memory.clone());
        self.maker.tasks.spawn(async move {
            let mut tracked = tracker.lock_owned().await;
            // Whoever needs a reader learns of a failure.
            let _ = blocking(move || tracked.attach(&memory)).await;
        });
    }

    /// QEMU may write the memory of this standby from here on.
    pub(super) async fn before_loading(&self) {
        self.is_standby.store(false, Ordering::Release);
        let Some(Remnant { of: Some((pair, written)) }) = self.remnant() else { return };
        self.note_remnant(None);
        match self.track().await {
            Ok(reader) => {
                reader.mark(written);
                self.lockstep().traces.begin(pair, &reader);
            }
            Err(error) => tracing::debug!(vm = self.name(), %error, "its former owner will be compared with all of it"),
        }
    }

    /// Stops the machine for good, and notes the pages in which its memory may differ from that of the other node of its last pair.
    pub(super) async fn leave_trace(&self) -> Result<(), GuestError> {
        let last = self.traces().iter().next_back().map(|(pair, reader)| (pair, reader.clone()));
        let (Some((pair, reader)), Some(group)) = (last, self.group.clone()) else { return Ok(()) };
        // The marks of written pages end with the process.
        let frozen = group.clone();
        blocking(move || frozen.freeze(FREEZE_MAX).map_err(failed("its control group"))).await?;
        self.written_pages().await?;
        // A process that is dying has lost them a moment before anybody hears of its end.
        if !group.is_frozen().map_err(failed("its control group"))? {
            return Err(GuestError("its QEMU has ended before the last scan".into()));
        }
        let mut written = PageSet::empty(self.memory.pages());
        reader.unconfirmed(&mut written);
        self.note_remnant(Some((pair, Some(&written))));
        Ok(())
    }
}
