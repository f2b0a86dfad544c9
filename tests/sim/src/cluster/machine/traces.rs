//! The traces of a model machine, and the remnant that it leaves.

use std::sync::{MutexGuard, PoisonError};

use pollux_memory::PageSet;
use pollux_replication::{GuestState, Memory, Remnant, readers::Traces};
use pollux_state::id::OpId;

use super::{super::Control, Machine};

impl Machine {
    pub(super) fn own_traces(&self) -> MutexGuard<'_, Traces> {
        self.traces.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Its memory is to outlive it, unless it has ended.
    pub(super) fn note_remnant(&self, of: Option<(OpId, PageSet)>) {
        if !self.over.is_cancelled() {
            self.recorder.remnants.put(self.me.node, self.vm, (self.memory.clone(), Remnant { of }));
        }
    }

    /// The guest may write the memory of this standby from here on.
    pub(super) async fn before_loading(&self) {
        let Some(Remnant { of: Some((pair, written)) }) = self.remnant() else { return };
        self.note_remnant(None);
        if let Ok(reader) = self.track().await {
            reader.mark(written);
            self.own_traces().begin(pair, &reader);
        }
    }

    /// Notes the pages in which its memory may differ from that of the other node of its last pair.
    pub(super) fn leave_trace(&self) {
        let traces = self.traces();
        let Some((pair, reader)) = traces.iter().next_back() else { return };
        let mut written = PageSet::empty(self.memory.pages());
        self.share_written();
        if self.recorder.control != Some(Control::StaleRemnant) {
            reader.unconfirmed(&mut written);
        }
        self.note_remnant(Some((pair, written)));
    }
}
