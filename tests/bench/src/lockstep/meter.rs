//! Costs for the hosts: processors, the link between the nodes and, where KVM runs the guest, its page faults.

use std::{fs, time::Instant};

use anyhow::{Context, Result};

use crate::{stage::Stage, vm::NAME};

/// Page faults of all guests since the kernel started, as KVM counts them. There where debugfs is mounted.
const FAULTS: &str = "/sys/kernel/debug/kvm/pf_taken";

/// The counters at one moment.
pub(super) struct Meter {
    at: Instant,
    /// Ticks in which this machine's processors had something to do, and all of them.
    busy: u64,
    ticks: u64,
    sent_bytes: u64,
    faults: Option<u64>,
}

/// Use per second since.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Used {
    /// Of all processors of this machine, in percent.
    pub(super) cpu_percent: f64,
    /// From the guest's node to the others.
    pub(super) link_mb_per_s: f64,
    /// `None`: nobody counts them here.
    pub(super) faults_per_s: Option<f64>,
    /// The same for each time that a guest in lockstep stood still: what write-protection costs it. `None`: or it is in none.
    pub(super) faults_per_epoch: Option<f64>,
}

impl Meter {
    pub(super) fn read(stage: &Stage) -> Result<Self> {
        let told = Stage::on(&stage.source, &["ip", "-json", "-statistics", "link", "show", "cluster0"])?;
        let told: serde_json::Value = serde_json::from_str(&told)?;
        let sent_bytes = told[0]["stats64"]["tx"]["bytes"].as_u64().context("`ip` tells no statistics")?;
        let stat = fs::read_to_string("/proc/stat").context("/proc/stat")?;
        let (busy, ticks) = processors(&stat).context("/proc/stat tells nothing of its processors")?;
        let faults = fs::read_to_string(FAULTS).ok().and_then(|count| count.trim().parse().ok());
        Ok(Self { at: Instant::now(), busy, ticks, sent_bytes, faults })
    }

    pub(super) fn since(&self, stage: &Stage) -> Result<Used> {
        let now = Self::read(stage)?;
        let seconds = (now.at - self.at).as_secs_f64();
        let faults = now.faults.zip(self.faults).map(|(now, then)| now.saturating_sub(then));
        let faults_per_s = faults.filter(|faults| *faults > 0).map(|faults| faults as f64 / seconds);
        let epochs_per_s =
            if faults_per_s.is_some() { cost(stage, "epochs_per_10_s")?.map(|epochs| epochs / 10.0) } else { None };
        Ok(Used {
            cpu_percent: 100.0 * (now.busy - self.busy) as f64 / (now.ticks - self.ticks).max(1) as f64,
            link_mb_per_s: (now.sent_bytes - self.sent_bytes) as f64 / 1e6 / seconds,
            faults_per_s,
            faults_per_epoch: faults_per_s.zip(epochs_per_s).map(|(faults, epochs)| faults / epochs),
        })
    }
}

/// A figure of the guest's last epochs, by its name in `vm show`, if it is in lockstep.
pub(crate) fn cost(stage: &Stage, figure: &str) -> Result<Option<f64>> {
    let vm: serde_json::Value = serde_json::from_str(&stage.pollux(&["vm", "show", NAME])?)?;
    Ok(vm["secondary"]["cost"][figure].as_f64().filter(|figure| *figure > 0.0))
}

/// Busy ticks, and all, of the first line of `/proc/stat`: user, nice, system, idle, iowait, irq, softirq, steal.
fn processors(stat: &str) -> Option<(u64, u64)> {
    let ticks = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
    let ticks: Vec<u64> = ticks.map(|ticks| ticks.parse().ok()).collect::<Option<_>>()?;
    let (all, idle) = (ticks.iter().sum::<u64>(), ticks.get(3)? + ticks.get(4)?);
    Some((all - idle, all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_disk_is_no_work() {
        assert_eq!(processors("cpu  10 1 5 80 4 0 0 0 0 0\ncpu0 10 1 5 80 4 0 0 0 0 0\n"), Some((16, 100)));
        assert_eq!(processors("intr 5"), None);
    }
}
