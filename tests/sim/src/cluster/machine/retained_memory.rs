//! A model machine's traces and retained memory.

use pollux_memory::PageSet;
use pollux_replication::{PagedMemory, ReplicableGuest, RetainedMemoryInfo};
use pollux_state::id::OpId;

use super::{super::ClusterSimNegativeControl, SimQemu};

impl SimQemu {
    /// Registers the memory for retention, unless the machine has exited.
    pub(super) fn retain_memory(&self, trace: Option<(OpId, PageSet)>) {
        if !self.exited.is_cancelled() {
            self.recorder.retained.insert(self.me.node, self.vm, (self.memory.clone(), RetainedMemoryInfo { trace }));
        }
    }

    /// The guest may write the memory of this standby from here on.
    pub(super) async fn before_loading(&self) {
        let Some(RetainedMemoryInfo { trace: Some((pair, written)) }) = self.retained_memory() else { return };
        self.retain_memory(None);
        if let Ok(reader) = self.track().await {
            reader.mark_dirty(written);
            self.traces.lock().begin(pair, &reader);
        }
    }

    /// Notes the pages in which its memory may differ from that of the other node of its last pair.
    pub(super) fn save_trace(&self) {
        let traces = self.traces();
        let Some((pair, reader)) = traces.iter().next_back() else { return };
        let mut written = PageSet::empty(self.memory.pages());
        self.distribute_dirty();
        if self.recorder.control != Some(ClusterSimNegativeControl::StaleRetainedMemory) {
            reader.add_unconfirmed_to(&mut written);
        }
        self.retain_memory(Some((pair, written)));
    }
}
