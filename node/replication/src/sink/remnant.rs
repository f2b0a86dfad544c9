//! A standby whose memory is a remnant of the guest: the owner is told of that, and has it compared (safety rule 26).

use pollux_link::SendStream;
use pollux_state::id::OpId;
use pollux_vm::message::ToSource;

use super::Gathering;
use crate::{
    Remnant, Result,
    comparing::{self, SLICE_PAGES},
    control::send_message,
};

/// Runs of pages in one message.
const RUNS_MAX: usize = 8_192;

impl Gathering {
    /// Tells an owner that has these `traces` of the standby's remnant, if there is one. For an owner that cannot use it, empties it.
    pub(super) async fn offer_remnant(&self, send: &mut SendStream, traces: Option<&[OpId]>) -> Result<()> {
        let standby = self.standby()?;
        let Some(Remnant { of }) = standby.remnant() else { return Ok(()) };
        let of = of.filter(|(pair, _)| traces.is_some_and(|traces| traces.contains(pair)));
        if of.is_none() {
            // The pages that come are not those of its partner in that pair.
            standby.vouch(None);
        }
        if traces.is_none() {
            let memory = self.staged(&standby.memory());
            for first in (0..memory.pages().div_ceil(SLICE_PAGES)).map(|slice| slice * SLICE_PAGES) {
                memory.zero(first..memory.pages().min(first + SLICE_PAGES))?;
                tokio::task::yield_now().await;
            }
            return Ok(());
        }
        let (of, written) = of.unzip();
        let runs: Vec<_> = written.iter().flat_map(|written| written.runs()).collect();
        for runs in runs.chunks(RUNS_MAX).chain(runs.is_empty().then_some(&runs[..])) {
            send_message(send, &ToSource::Remnant { of, written: runs.to_vec() }).await?;
        }
        Ok(())
    }

    /// Tells the owner which pages from `first` on have other digests here.
    pub(super) async fn compare_digests(&self, send: &mut SendStream, first: u64, digests: Vec<u64>) -> Result<()> {
        let pages = comparing::others(&*self.standby()?.memory(), first, &digests, comparing::digest(self.op))?;
        tokio::task::yield_now().await;
        send_message(send, &ToSource::Differ { pages }).await
    }
}
