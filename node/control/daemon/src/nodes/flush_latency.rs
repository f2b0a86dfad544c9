//! Measures how long a disk takes to make a small write durable.

use std::{
    io::{self, Write},
    path::Path,
    time::{Duration, Instant},
};

use pollux_disk::MEMORY_FS_TYPES;
use rustix::fs::statfs;

/// Number of flushes that are timed.
const FLUSHES: usize = 20;
/// Bytes that each of them writes: the size of a short log entry on disk.
const FLUSH_BYTES: usize = 4096;

/// The disk below a directory.
pub(super) struct DiskProbe {
    /// Its content is lost on power failure.
    pub(super) in_memory: bool,
    /// 90th percentile of the flush latency.
    pub(super) flush: Duration,
}

/// Times small flushed writes in `dir`, like those of log entries, and returns their 90th percentile.
pub(super) fn probe_disk(dir: &Path) -> io::Result<DiskProbe> {
    let in_memory = MEMORY_FS_TYPES.contains(&statfs(dir)?.f_type);
    let mut file = tempfile::tempfile_in(dir)?;
    let mut times = Vec::with_capacity(FLUSHES);
    for _ in 0..FLUSHES {
        file.write_all(&[1; FLUSH_BYTES])?;
        let begun = Instant::now();
        file.sync_data()?;
        times.push(begun.elapsed());
    }

    times.sort_unstable();
    Ok(DiskProbe { in_memory, flush: times[FLUSHES * 9 / 10] })
}
