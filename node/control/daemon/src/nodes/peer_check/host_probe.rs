//! Measures this host's disks and scans, away from the runtime's threads.

use std::{io, path::PathBuf, time::Duration};

use pollux_api::SyncMeasurement;
use pollux_replication::micros;
use tokio::{task::spawn_blocking, time::timeout};

use crate::nodes::flush_latency::probe_disk;

/// Time for all flushes of one disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn sync_latency(name: String, directory: io::Result<PathBuf>) -> SyncMeasurement {
    let probed = match timeout(DISK_TIMEOUT, spawn_blocking(move || probe_disk(&directory?))).await {
        Ok(joined) => joined.unwrap_or_else(|error| Err(error.into())),
        Err(_) => Err(io::Error::other(format!("it did not finish within {} s", DISK_TIMEOUT.as_secs()))),
    };
    match probed {
        Ok(disk) => {
            SyncMeasurement { name, sync_us: Some(micros(disk.flush).into()), in_memory: disk.in_memory, error: None }
        }
        Err(error) => SyncMeasurement { name, sync_us: None, in_memory: false, error: Some(error.to_string()) },
    }
}

/// `None`: this host cannot track dirty pages.
pub(super) async fn scan_us_per_gib() -> Option<u64> {
    let scanned = spawn_blocking(pollux_memory::scan_time_per_gib).await.ok()?;
    let time = scanned.inspect_err(|error| tracing::warn!(%error, "cannot measure the speed of scans")).ok()?;
    Some(micros(time).into())
}
