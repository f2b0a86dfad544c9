//! Offers a standby's retained memory to the primary, and compares it on request (safety rule 26).

use pollux_link::SendStream;
use pollux_state::id::OpId;
use pollux_vm::migration_messages::MessageToSource;

use super::ReplicationSinkSession;
use crate::{
    Result, RetainedMemoryInfo,
    control_stream::send_message,
    memory_verification::{SLICE_PAGES, digest, mismatched_pages},
};

/// Runs of pages in one message.
const RUNS_MAX: usize = 8_192;

impl ReplicationSinkSession {
    /// Offers any retained memory to a primary with these `traces`. Zeroes it if the primary cannot use it.
    pub(super) async fn offer_retained_memory(&self, send: &mut SendStream, traces: Option<&[OpId]>) -> Result<()> {
        let standby = self.standby()?;
        // Without an offer, the primary takes the memory to be all zeros, as that of a fresh standby is.
        let Some(RetainedMemoryInfo { trace }) = standby.retained_memory() else { return Ok(()) };
        // The local trace lists the pages written here since an earlier pair's last epoch. It helps only if the primary
        // has a trace of the same pair.
        let trace = trace.filter(|(pair, _)| traces.is_some_and(|traces| traces.contains(pair)));
        if trace.is_none() {
            // Pages are about to arrive that no trace of that pair accounts for, so the memory must stop naming the
            // pair (safety rule 26).
            standby.mark_synced(None);
        }

        if traces.is_none() {
            // This source knows nothing of retained memory. It sends only the pages that its guest has written, and
            // takes all others to be zero. Zeroing goes in small steps, so that other tasks can run.
            let memory = self.page_destination(&standby.memory());
            for first in (0..memory.pages().div_ceil(SLICE_PAGES)).map(|slice| slice * SLICE_PAGES) {
                memory.zero(first..memory.pages().min(first + SLICE_PAGES))?;
                tokio::task::yield_now().await;
            }
            return Ok(());
        }

        let (pair, written) = trace.unzip();
        let runs: Vec<_> = written.iter().flat_map(|written| written.runs()).collect();
        if runs.is_empty() {
            // The loop below would send nothing, and the primary would then take the memory to be all zeros.
            return send_message(send, &MessageToSource::RetainedMemory { of: pair, written: Vec::new() }).await;
        }
        // A control message has a size limit.
        for part in runs.chunks(RUNS_MAX) {
            send_message(send, &MessageToSource::RetainedMemory { of: pair, written: part.to_vec() }).await?;
        }
        Ok(())
    }

    /// Tells the owner which pages from `first` on have other digests here.
    pub(super) async fn compare_digests(&self, send: &mut SendStream, first: u64, digests: Vec<u64>) -> Result<()> {
        let pages = mismatched_pages(&*self.standby()?.memory(), first, &digests, digest(self.expected.op))?;
        tokio::task::yield_now().await;
        send_message(send, &MessageToSource::DigestsCompared { pages }).await
    }
}
