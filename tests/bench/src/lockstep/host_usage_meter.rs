//! Host resource usage: CPU, the link between the nodes and, under KVM, guest page faults.

use std::{fs, time::Instant};

use anyhow::{Context, Result};

use crate::{cpu_time, testbed::BenchTestbed, vm_with_volume::NAME};

/// KVM's count of page faults in all guests since boot. Needs debugfs.
const FAULTS: &str = "/sys/kernel/debug/kvm/pf_taken";

/// The counters at one moment.
pub(super) struct HostCounters {
    at: Instant,
    /// Busy and total CPU ticks of this machine.
    busy: u64,
    ticks: u64,
    sent_bytes: u64,
    faults: Option<u64>,
}

/// Usage per second between two readings.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BenchHostUsageRates {
    /// Of all CPUs of this machine, in percent.
    pub(super) cpu_percent: f64,
    /// From the guest's node to the others.
    pub(super) link_mb_per_s: f64,
    /// `None` if the counter is unavailable.
    pub(super) faults_per_s: Option<f64>,
    /// Faults per checkpoint: the cost of write protection. Also `None` without lockstep.
    pub(super) faults_per_epoch: Option<f64>,
}

impl HostCounters {
    pub(super) fn read(testbed: &BenchTestbed) -> Result<Self> {
        let output =
            BenchTestbed::run_on(&testbed.source, &["ip", "-json", "-statistics", "link", "show", "cluster0"])?;
        let output: serde_json::Value = serde_json::from_str(&output)?;
        let sent_bytes = output[0]["stats64"]["tx"]["bytes"].as_u64().context("`ip` reports no statistics")?;
        let (busy, ticks) = cpu_time::ticks()?;
        let faults = fs::read_to_string(FAULTS).ok().and_then(|count| count.trim().parse().ok());
        Ok(Self { at: Instant::now(), busy, ticks, sent_bytes, faults })
    }

    pub(super) fn since(&self, testbed: &BenchTestbed) -> Result<BenchHostUsageRates> {
        let now = Self::read(testbed)?;
        let seconds = (now.at - self.at).as_secs_f64();
        let faults = now.faults.zip(self.faults).map(|(now, then)| now.saturating_sub(then));
        let faults_per_s = faults.filter(|faults| *faults > 0).map(|faults| faults as f64 / seconds);
        let epochs_per_s = if faults_per_s.is_some() {
            epoch_stat(testbed, "epochs_per_10_s")?.map(|epochs| epochs / 10.0)
        } else {
            None
        };
        Ok(BenchHostUsageRates {
            cpu_percent: 100.0 * (now.busy - self.busy) as f64 / (now.ticks - self.ticks).max(1) as f64,
            link_mb_per_s: (now.sent_bytes - self.sent_bytes) as f64 / 1e6 / seconds,
            faults_per_s,
            faults_per_epoch: faults_per_s.zip(epochs_per_s).map(|(faults, epochs)| faults / epochs),
        })
    }
}

/// A statistic of the guest's recent epochs, by its name in `vm show`, if it is in lockstep.
pub(crate) fn epoch_stat(testbed: &BenchTestbed, figure: &str) -> Result<Option<f64>> {
    let vm = testbed.pollux(&["vm", "show", NAME])?;
    Ok(vm["secondary"]["cost"][figure].as_f64().filter(|figure| *figure > 0.0))
}
