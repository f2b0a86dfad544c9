//! The last hour of host and guest usage, derived from counter readings and kept in memory. [`super::history`] keeps
//! it for longer.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pollux_agent::hypervisor_traits::GuestResourceUsage;
use pollux_api::ResourceUsageSample;
use pollux_state::{UnixMs, id::VmId};

use crate::metrics::float;

/// Time between two readings.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Readings that are kept: an hour.
const HISTORY_LEN: usize = 720;
/// Readings in a mean: five minutes.
const MEAN_LEN: usize = 60;

/// The counters at one instant.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResourceCountersSample {
    /// The time of day, which may jump, ...
    pub(crate) at: UnixMs,
    /// ... and the time since the first reading.
    pub(crate) elapsed: Duration,
    /// The host's busy and total CPU ticks.
    pub(crate) ticks: (u64, u64),
    /// The host's memory that is not available.
    pub(crate) memory_bytes: u64,
    /// The local guests, each with its vCPU count.
    pub(crate) vms: BTreeMap<VmId, (GuestResourceUsage, u32)>,
}

/// The usage between two readings.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct UsageInterval {
    pub(crate) host: ResourceUsageSample,
    pub(crate) vms: BTreeMap<VmId, ResourceUsageSample>,
}

/// Mean CPU usage, in percent of the host's CPUs and of each guest's vCPUs.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct MeanCpuUsage {
    pub(crate) host: f64,
    pub(crate) vms: BTreeMap<VmId, f64>,
}

/// A ring buffer of usage intervals.
#[derive(Debug, Default)]
pub(crate) struct UsageHistory {
    last: Option<ResourceCountersSample>,
    intervals: VecDeque<UsageInterval>,
}

impl UsageHistory {
    /// Adds a reading of the counters. Usage is the difference between two readings, so the first yields none.
    pub(crate) fn add(&mut self, now: ResourceCountersSample) -> Option<UsageInterval> {
        // Rates divide by the time between the readings, which must not be zero.
        let then = self.last.take().filter(|then| then.elapsed < now.elapsed);
        let interval = then.map(|then| interval_between(&then, &now));
        self.last = Some(now);

        self.intervals.extend(interval.clone());
        if self.intervals.len() > HISTORY_LEN {
            self.intervals.pop_front();
        }
        interval
    }

    pub(crate) fn latest(&self) -> Option<UsageInterval> {
        self.intervals.back().cloned()
    }

    /// The mean CPU usage of the last five minutes. A guest that has been here for a part of the time counts for that
    /// part, as it does in the host's figure.
    pub(crate) fn mean_cpu(&self) -> MeanCpuUsage {
        let mut mean = MeanCpuUsage::default();
        let count = float(self.intervals.len().min(MEAN_LEN) as u64);
        for interval in self.intervals.iter().rev().take(MEAN_LEN) {
            mean.host += interval.host.cpu_percent / count;
            for (vm, usage) in &interval.vms {
                *mean.vms.entry(*vm).or_default() += usage.cpu_percent / count;
            }
        }
        mean
    }

    /// The usage of a guest, or else of the host, oldest first.
    pub(crate) fn series(&self, vm: Option<VmId>) -> Vec<ResourceUsageSample> {
        match vm {
            Some(vm) => self.intervals.iter().filter_map(|interval| interval.vms.get(&vm)).copied().collect(),
            None => self.intervals.iter().map(|interval| interval.host).collect(),
        }
    }
}

/// The usage between two readings. The host's disk and network rates are the sums of its guests'.
fn interval_between(then: &ResourceCountersSample, now: &ResourceCountersSample) -> UsageInterval {
    let time = now.elapsed.saturating_sub(then.elapsed);
    let mut vms = BTreeMap::new();
    let mut all = GuestResourceUsage::default();
    for (vm, (used, vcpus)) in &now.vms {
        // The counters start again with each QEMU process.
        let Some((before, _)) = then.vms.get(vm).filter(|(before, _)| before.pid == used.pid) else { continue };
        let delta = counter_delta(before, used);
        let cpu_percent = percent(delta.cpu_time.as_secs_f64(), (time * *vcpus).as_secs_f64());
        let cpu_wait_percent = percent(delta.cpu_wait.as_secs_f64(), time.as_secs_f64());
        let memory_bytes = used.memory_bytes;
        vms.insert(
            *vm,
            ResourceUsageSample { at: now.at, cpu_percent, cpu_wait_percent, memory_bytes, ..rates(&delta, time) },
        );
        all.cpu_wait += delta.cpu_wait;
        all.disks = all.disks + delta.disks;
        all.received_bytes += delta.received_bytes;
        all.sent_bytes += delta.sent_bytes;
    }

    let (busy_now, total_now) = now.ticks;
    let (busy_then, total_then) = then.ticks;
    let cpu_percent = percent(float(busy_now.saturating_sub(busy_then)), float(total_now.saturating_sub(total_then)));
    let cpu_wait_percent = percent(all.cpu_wait.as_secs_f64(), time.as_secs_f64() * float(vms.len() as u64));
    let memory_bytes = now.memory_bytes;
    let host = ResourceUsageSample { at: now.at, cpu_percent, cpu_wait_percent, memory_bytes, ..rates(&all, time) };
    UsageInterval { host, vms }
}

/// The increase of the counters, which drop when a device is unplugged.
fn counter_delta(then: &GuestResourceUsage, now: &GuestResourceUsage) -> GuestResourceUsage {
    GuestResourceUsage {
        cpu_time: now.cpu_time.saturating_sub(then.cpu_time),
        cpu_wait: now.cpu_wait.saturating_sub(then.cpu_wait),
        disks: pollux_volume::DriveStats {
            read_bytes: now.disks.read_bytes.saturating_sub(then.disks.read_bytes),
            written_bytes: now.disks.written_bytes.saturating_sub(then.disks.written_bytes),
            requests: now.disks.requests.saturating_sub(then.disks.requests),
            total_latency: now.disks.total_latency.saturating_sub(then.disks.total_latency),
            replica_latency: now.disks.replica_latency.saturating_sub(then.disks.replica_latency),
            link_latency: now.disks.link_latency.saturating_sub(then.disks.link_latency),
            limit_latency: now.disks.limit_latency.saturating_sub(then.disks.limit_latency),
        },
        received_bytes: now.received_bytes.saturating_sub(then.received_bytes),
        sent_bytes: now.sent_bytes.saturating_sub(then.sent_bytes),
        ..*now
    }
}

/// Disk and network rates.
fn rates(delta: &GuestResourceUsage, time: Duration) -> ResourceUsageSample {
    let per_s = |bytes: u64| u64::try_from(u128::from(bytes) * 1_000 / time.as_millis().max(1)).unwrap_or(u64::MAX);
    // `None` if there was no disk request.
    let per_request_us = |total: Duration| total.as_micros().checked_div(delta.disks.requests.into())?.try_into().ok();
    ResourceUsageSample {
        read_bytes_per_s: per_s(delta.disks.read_bytes),
        written_bytes_per_s: per_s(delta.disks.written_bytes),
        requests_per_s: tenths(float(delta.disks.requests) / time.as_secs_f64()),
        wait_us: per_request_us(delta.disks.total_latency),
        replica_wait_us: per_request_us(delta.disks.replica_latency).unwrap_or(0),
        link_wait_us: per_request_us(delta.disks.link_latency).unwrap_or(0),
        limit_wait_us: per_request_us(delta.disks.limit_latency).unwrap_or(0),
        received_bytes_per_s: per_s(delta.received_bytes),
        sent_bytes_per_s: per_s(delta.sent_bytes),
        ..ResourceUsageSample::default()
    }
}

fn percent(part: f64, total: f64) -> f64 {
    if total > 0.0 { tenths(100.0 * part / total) } else { 0.0 }
}

fn tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use pollux_volume::DriveStats;

    use super::*;

    /// Two guests with two vCPUs, each having used `units` in this process.
    fn reading(number: u32, pid: i32, units: u32) -> ResourceCountersSample {
        let count = u64::from(units);
        let total_latency = Duration::from_millis(30) * units;
        let disks = DriveStats {
            read_bytes: 500 * count,
            written_bytes: 0,
            requests: 10 * count,
            total_latency,
            replica_latency: total_latency / 2,
            link_latency: total_latency / 3,
            limit_latency: Duration::ZERO,
        };
        let cpu_time = Duration::from_secs(1) * units;
        let used = GuestResourceUsage {
            pid,
            cpu_time,
            cpu_wait: cpu_time / 4,
            memory_bytes: 7,
            disks,
            received_bytes: 50 * count,
            sent_bytes: 0,
        };
        let at = u64::from(number);
        let vms = [(VmId(1), (used, 2)), (VmId(2), (used, 2))].into();
        ResourceCountersSample {
            at,
            elapsed: SAMPLE_INTERVAL * number,
            ticks: (250 * at, 1_000 * at),
            memory_bytes: 9,
            vms,
        }
    }

    #[test]
    fn host_has_own_cpu_and_summed_guest_traffic() {
        let mut history = UsageHistory::default();
        history.add(reading(1, 40, 100));
        assert!(history.latest().is_none());
        history.add(reading(2, 40, 101));
        let UsageInterval { host, vms } = history.latest().unwrap();
        let guest = ResourceUsageSample {
            at: 2,
            cpu_percent: 10.0,
            cpu_wait_percent: 5.0,
            replica_wait_us: 1_500,
            link_wait_us: 1_000,
            memory_bytes: 7,
            read_bytes_per_s: 100,
            requests_per_s: 2.0,
            wait_us: Some(3_000),
            received_bytes_per_s: 10,
            ..ResourceUsageSample::default()
        };
        assert_eq!(vms[&VmId(1)], guest);
        let twice =
            ResourceUsageSample { read_bytes_per_s: 200, requests_per_s: 4.0, received_bytes_per_s: 20, ..guest };
        assert_eq!(host, ResourceUsageSample { cpu_percent: 25.0, memory_bytes: 9, ..twice });
    }

    #[test]
    fn counter_resets_cause_no_spike() {
        let mut history = UsageHistory::default();
        for sample in [reading(1, 40, 1), reading(2, 41, 900), reading(3, 41, 5)] {
            history.add(sample);
        }
        assert_eq!(
            history.series(Some(VmId(1))),
            [ResourceUsageSample { at: 3, memory_bytes: 7, ..ResourceUsageSample::default() }]
        );
    }

    #[test]
    fn an_hour_is_kept() {
        let mut history = UsageHistory::default();
        for number in 0..=1_000 {
            history.add(reading(number, 40, number));
        }
        assert_eq!((history.series(None).len(), history.series(None)[0].at), (HISTORY_LEN, 281));
    }
}
