//! Supplies free memory that is as quick to use as on a real host.
//!
//! A VM with free page reporting returns free memory to its host within seconds. The first write to such memory then
//! costs as much CPU time as migrating it, and who pays depends on the size of its pages and on what ran before.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result};
use memmap2::{Advice, MmapMut};

const PIECE_BYTES: usize = 16 << 20;
/// 1 GiB per second is freed, more than a copy allocates on two cores.
const PIECE_INTERVAL: Duration = Duration::from_millis(16);
/// Enough for eight seconds.
const PIECES: usize = 512;

/// Memory that has been written to, so the machine's host has mapped it.
pub(crate) struct WarmMemory {
    pieces: Vec<MmapMut>,
}

impl WarmMemory {
    pub(crate) fn reserve() -> Result<Self> {
        let written_piece = |_| {
            let mut piece = MmapMut::map_anon(PIECE_BYTES).context("cannot reserve memory")?;
            // Huge pages take next to no time to free. A kernel without them refuses, and the memory is warm anyway.
            let _ = piece.advise(Advice::HugePage);
            piece.fill(1);
            Ok(piece)
        };
        Ok(Self { pieces: (0..PIECES).map(written_piece).collect::<Result<_>>()? })
    }

    /// Frees it piece by piece while `work` runs. The kernel allocates the memory that was freed last.
    pub(crate) fn supply_during<T>(mut self, work: impl FnOnce() -> T) -> T {
        let (running, ended) = mpsc::sync_channel::<()>(0);
        let pieces = &mut self.pieces;
        thread::scope(|scope| {
            scope.spawn(move || {
                while pieces.pop().is_some() && ended.recv_timeout(PIECE_INTERVAL) == Err(RecvTimeoutError::Timeout) {}
            });
            let _running = running;
            work()
        })
    }
}
