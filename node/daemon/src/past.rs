//! The last hour of this host's usage and of its guests', made from readings of their sums. It is kept in memory alone.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pollux_agent::host::Used;
use pollux_api::Usage;
use pollux_state::{UnixMs, id::VmId};

use crate::metrics::float;

/// Time between two readings.
pub(super) const EVERY: Duration = Duration::from_secs(5);
/// Readings that are kept: an hour.
const KEPT: usize = 720;

/// The sums at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct Reading {
    /// The time of day, which may jump, ...
    pub(super) at: UnixMs,
    /// ... and the time since the first reading.
    pub(super) after: Duration,
    /// Ticks in which the host's processors were busy, and all of them.
    pub(super) ticks: (u64, u64),
    /// The host's memory that is not available.
    pub(super) memory_bytes: u64,
    /// The guests that run here, each with the number of its processors.
    pub(super) vms: BTreeMap<VmId, (Used, u32)>,
}

/// The usage between two readings.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Interval {
    pub(super) host: Usage,
    pub(super) vms: BTreeMap<VmId, Usage>,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Past {
    last: Option<Reading>,
    intervals: VecDeque<Interval>,
}

impl Past {
    pub(super) fn add(&mut self, now: Reading) {
        if let Some(then) = self.last.as_ref().filter(|then| then.after < now.after) {
            if self.intervals.len() == KEPT {
                self.intervals.pop_front();
            }
            self.intervals.push_back(between(then, &now));
        }
        self.last = Some(now);
    }

    pub(super) fn latest(&self) -> Option<Interval> {
        self.intervals.back().cloned()
    }

    /// The usage of a guest, or else of the host, oldest first.
    pub(super) fn of(&self, vm: Option<VmId>) -> Vec<Usage> {
        self.intervals.iter().filter_map(|it| vm.map_or(Some(&it.host), |vm| it.vms.get(&vm))).copied().collect()
    }
}

fn between(then: &Reading, now: &Reading) -> Interval {
    let time = now.after.saturating_sub(then.after);
    let (mut vms, mut all) = (BTreeMap::new(), Used::default());
    for (vm, (used, vcpus)) in &now.vms {
        let Some((before, _)) = then.vms.get(vm).filter(|(before, _)| before.process == used.process) else { continue };
        let more = more(before, used);
        let cpu_percent = percent(more.processors.as_secs_f64(), (time * *vcpus).as_secs_f64());
        vms.insert(*vm, Usage { at: now.at, cpu_percent, memory_bytes: used.memory_bytes, ..rates(&more, time) });
        all.disks = all.disks + more.disks;
        all.received_bytes += more.received_bytes;
        all.sent_bytes += more.sent_bytes;
    }
    let (busy, ticks) = (now.ticks.0.saturating_sub(then.ticks.0), now.ticks.1.saturating_sub(then.ticks.1));
    let cpu_percent = percent(float(busy), float(ticks));
    Interval { host: Usage { at: now.at, cpu_percent, memory_bytes: now.memory_bytes, ..rates(&all, time) }, vms }
}

/// The growth of the sums. They fall when a device goes.
fn more(then: &Used, now: &Used) -> Used {
    Used {
        processors: now.processors.saturating_sub(then.processors),
        disks: pollux_volume::Traffic {
            read_bytes: now.disks.read_bytes.saturating_sub(then.disks.read_bytes),
            written_bytes: now.disks.written_bytes.saturating_sub(then.disks.written_bytes),
            requests: now.disks.requests.saturating_sub(then.disks.requests),
            waited: now.disks.waited.saturating_sub(then.disks.waited),
        },
        received_bytes: now.received_bytes.saturating_sub(then.received_bytes),
        sent_bytes: now.sent_bytes.saturating_sub(then.sent_bytes),
        ..*now
    }
}

/// The figures of disks and network.
fn rates(more: &Used, time: Duration) -> Usage {
    let per_s = |bytes: u64| u64::try_from(u128::from(bytes) * 1_000 / time.as_millis().max(1)).unwrap_or(u64::MAX);
    let wait_us = more.disks.waited.as_micros().checked_div(more.disks.requests.into());
    Usage {
        read_bytes_per_s: per_s(more.disks.read_bytes),
        written_bytes_per_s: per_s(more.disks.written_bytes),
        requests_per_s: tenths(float(more.disks.requests) / time.as_secs_f64()),
        wait_us: wait_us.and_then(|us| us.try_into().ok()),
        received_bytes_per_s: per_s(more.received_bytes),
        sent_bytes_per_s: per_s(more.sent_bytes),
        ..Usage::default()
    }
}

fn percent(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { tenths(100.0 * part / whole) } else { 0.0 }
}

fn tenths(figure: f64) -> f64 {
    (figure * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use pollux_volume::Traffic;

    use super::*;

    /// Two guests of two processors, which have each used so many units in this process.
    fn reading(number: u32, process: i32, units: u32) -> Reading {
        let (count, waited) = (u64::from(units), Duration::from_millis(30) * units);
        let disks = Traffic { read_bytes: 500 * count, written_bytes: 0, requests: 10 * count, waited };
        let processors = Duration::from_secs(1) * units;
        let used = Used { process, processors, memory_bytes: 7, disks, received_bytes: 50 * count, sent_bytes: 0 };
        let (at, vms) = (u64::from(number), [(VmId(1), (used, 2)), (VmId(2), (used, 2))].into());
        Reading { at, after: EVERY * number, ticks: (250 * at, 1_000 * at), memory_bytes: 9, vms }
    }

    #[test]
    fn a_host_has_its_own_processors_and_the_traffic_of_its_guests() {
        let mut past = Past::default();
        past.add(reading(1, 40, 100));
        assert!(past.latest().is_none());
        past.add(reading(2, 40, 101));
        let Interval { host, vms } = past.latest().unwrap();
        let guest = Usage {
            at: 2,
            cpu_percent: 10.0,
            memory_bytes: 7,
            read_bytes_per_s: 100,
            requests_per_s: 2.0,
            wait_us: Some(3_000),
            received_bytes_per_s: 10,
            ..Usage::default()
        };
        assert_eq!(vms[&VmId(1)], guest);
        let twice = Usage { read_bytes_per_s: 200, requests_per_s: 4.0, received_bytes_per_s: 20, ..guest };
        assert_eq!(host, Usage { cpu_percent: 25.0, memory_bytes: 9, ..twice });
    }

    #[test]
    fn sums_of_another_machine_or_of_fewer_devices_make_no_spike() {
        let mut past = Past::default();
        [reading(1, 40, 1), reading(2, 41, 900), reading(3, 41, 5)].into_iter().for_each(|it| past.add(it));
        assert_eq!(past.of(Some(VmId(1))), [Usage { at: 3, memory_bytes: 7, ..Usage::default() }]);
    }

    #[test]
    fn an_hour_is_kept() {
        let mut past = Past::default();
        (0..=1_000).for_each(|number| past.add(reading(number, 40, number)));
        assert_eq!((past.of(None).len(), past.of(None)[0].at), (KEPT, 281));
    }
}
