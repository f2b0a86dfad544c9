//! Applies a VM's resource limits to its machine, and the CPU boost of a machine that is to resume a guest.
//!
//! One task per machine applies them whenever they change or a device is plugged in.

use std::{sync::Arc, time::Duration};

use pollux_cgroup::CpuWeight;
use pollux_state::vm_limits::{CPU_WEIGHT_DEFAULT, VmLimits};
use pollux_volume::DriveStats;
use tokio::time::{sleep, timeout};

use super::QemuGuest;

/// A machine that is to resume a guest gets this many times its CPU weight: its clients are waiting, unlike those of
/// other guests.
const BOOST_FACTOR: u64 = 10;
/// How long the boost outlasts the resume: enough to serve waiting clients.
const BOOST_DURATION: Duration = Duration::from_millis(500);
/// Interval at which disk limits are applied again. Lockstep pauses let requests through, and QEMU would otherwise make
/// up for all of them later, by stalling the guest's disks for as long as it takes.
const DISK_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The limits that a machine should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WantedLimits {
    pub(super) limits: VmLimits,
    pub(super) is_boosted: bool,
}

/// QEMU adds some time to each request by itself. Less than this is not taken for a wait for the limits.
const LIMIT_WAIT_MIN: Duration = Duration::from_millis(1);

/// The time for which requests have waited for the disk limits. They wait inside QEMU, so it is the difference between
/// the latency that QEMU has measured and that of the drives.
#[derive(Debug, Default)]
pub(super) struct LimitWait {
    last: Option<(Duration, DriveStats)>,
    total: Duration,
}

impl LimitWait {
    /// Adds a reading of both latencies. `in_qemu` is `None` without a limit.
    fn add(&mut self, in_qemu: Option<Duration>, drives: DriveStats) {
        let now = in_qemu.map(|latency| (latency, drives));
        let Some((in_qemu, (qemu_before, before))) = in_qemu.zip(std::mem::replace(&mut self.last, now)) else {
            return;
        };

        let in_drives = drives.total_latency.saturating_sub(before.total_latency);
        let waited = in_qemu.saturating_sub(qemu_before).saturating_sub(in_drives);
        let requests = u32::try_from(drives.requests.saturating_sub(before.requests)).unwrap_or(u32::MAX);
        if waited >= LIMIT_WAIT_MIN * requests {
            self.total += waited;
        }
    }
}

impl QemuGuest {
    /// The traffic of its disks, with the wait for their limits.
    pub(super) async fn disk_traffic(&self) -> DriveStats {
        let VmLimits { iops, disk_bytes_per_s, .. } = self.limits.borrow().limits;
        let is_limited = iops.or(disk_bytes_per_s).is_some();
        let in_qemu = if is_limited { self.machine.disk_latency().await.ok() } else { None };
        let drives = self.drives.traffic();

        let mut wait = self.limit_wait.lock();
        wait.add(in_qemu, drives);
        DriveStats { total_latency: drives.total_latency + wait.total, limit_latency: wait.total, ..drives }
    }

    /// Runs until the machine ends.
    pub(in super::super) async fn enforce_limits(self: Arc<Self>) {
        let cpu = CpuWeight::open(self.cgroup.as_deref(), self.machine.child().pid());
        let mut wanted = self.limits.subscribe();
        let mut is_throttled = false;
        loop {
            let WantedLimits { limits, is_boosted } = *wanted.borrow_and_update();
            let boost = if is_boosted { BOOST_FACTOR } else { 1 };
            let weight = limits.cpu_weight.unwrap_or(CPU_WEIGHT_DEFAULT) * boost;
            match cpu.as_ref().map(|cpu| cpu.set(weight)) {
                Ok(Ok(())) => {}
                Ok(Err(ref error)) | Err(&ref error) => {
                    tracing::debug!(vm = self.name(), %error, "cannot set its CPU weight")
                }
            }

            self.nics.set_limit(limits.net_bytes_per_s).await;

            let wants_throttle = limits.iops.is_some() || limits.disk_bytes_per_s.is_some();
            if wants_throttle || is_throttled {
                let applied = self.machine.limit_disks(limits.iops, limits.disk_bytes_per_s).await;
                // After a failure the old limits may still apply, so lifting them is retried, too.
                is_throttled = wants_throttle || applied.is_err();
                if let Err(error) = applied {
                    tracing::debug!(vm = self.name(), %error, "cannot apply its disk limits; will retry");
                }
            }

            let refresh_after = if is_throttled { DISK_REFRESH_INTERVAL } else { Duration::MAX };
            let _ = timeout(refresh_after, wanted.changed()).await;
        }
    }

    /// Ends the CPU boost shortly after the guest has resumed.
    pub(super) fn schedule_boost_end(&self) {
        let limits = self.limits.clone();
        self.factory.tasks.spawn(self.stopped.clone().run_until_cancelled_owned(async move {
            sleep(BOOST_DURATION).await;
            limits.send_if_modified(|wanted| std::mem::take(&mut wanted.is_boosted));
        }));
    }
}
