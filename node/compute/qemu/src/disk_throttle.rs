//! Limits the disk I/O of a machine with QEMU's own throttle, which is no part of the device state.
//!
//! A pause lets the waiting requests through, so that a limit never lengthens it.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{QemuMachine, QmpError, machine::REPLY_TIMEOUT, pci_devices::disk_id_of};

/// A sample of all guests must not wait long for one busy QEMU.
const STATS_TIMEOUT: Duration = Duration::from_millis(500);

impl QemuMachine {
    /// Limits the disks that the machine has now, all together. Also forgives what pauses have let through.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn limit_disks(&self, iops: Option<u64>, bytes_per_s: Option<u64>) -> Result<(), QmpError> {
        let drives = self.qmp().execute("query-block", json!({}), REPLY_TIMEOUT).await?;
        let devices = drives.as_array().into_iter().flatten().filter_map(|drive| drive["qdev"].as_str());
        for device in devices.filter(|device| disk_id_of(device).is_some()) {
            let throttle = json!({
                "id": device, "group": "disks",
                "iops": iops.unwrap_or(0), "iops_rd": 0, "iops_wr": 0,
                "bps": bytes_per_s.unwrap_or(0), "bps_rd": 0, "bps_wr": 0,
            });
            self.execute("block_set_io_throttle", throttle).await?;
        }
        Ok(())
    }

    /// The time that all disk requests have taken as the guest sees it, which includes their wait for the limits.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn disk_latency(&self) -> Result<Duration, QmpError> {
        let drives = self.qmp().execute("query-blockstats", json!({}), STATS_TIMEOUT).await?;
        let kinds = ["rd_total_time_ns", "wr_total_time_ns", "flush_total_time_ns", "unmap_total_time_ns"];
        let times = drives.as_array().into_iter().flatten().flat_map(|drive| kinds.map(|kind| &drive["stats"][kind]));
        Ok(Duration::from_nanos(times.filter_map(Value::as_u64).sum()))
    }
}
