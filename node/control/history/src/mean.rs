//! Mean usage over a period, in a form that can be combined with that of other periods. Pure.

use std::collections::BTreeMap;

use pollux_api::{HistoryRange, ResourceUsageSample};
use serde::{Deserialize, Serialize};

/// The number of values in a [`UsageMean`].
pub(crate) const VALUES: usize = 11;

/// The length of the periods over which usage is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolution {
    /// Kept for a day.
    Minute,
    /// Kept for 31 days.
    HalfHour,
}

impl Resolution {
    /// The finest one that covers a range.
    #[must_use]
    pub const fn of(range: HistoryRange) -> Self {
        match range {
            HistoryRange::Hour | HistoryRange::Day => Self::Minute,
            HistoryRange::Week | HistoryRange::Month => Self::HalfHour,
        }
    }

    /// The length of a period, in milliseconds.
    #[must_use]
    pub const fn step_ms(self) -> u64 {
        match self {
            Self::Minute => 60_000,
            Self::HalfHour => 1_800_000,
        }
    }

    /// The start of the period that contains `time`.
    #[must_use]
    pub const fn period_of(self, time: u64) -> u64 {
        time - time % self.step_ms()
    }
}

/// The usage of a VM or host in one period.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct UsageMean {
    /// A time in the period, in milliseconds since 1970. For a stored period, its start.
    pub at: u64,
    /// The time that was measured, which is less than the period if the guest ran only for a part of it.
    pub(crate) seconds: f32,
    /// In the order of [`Self::of_sample`]. Latencies are kept as waiting time per second, so that their mean is one
    /// over requests, not over time.
    pub(crate) values: [f32; VALUES],
    /// The wait for disk limits, kept like those latencies. Peers read `values` by position, so it has its own name.
    #[serde(default)]
    pub(crate) limit_wait: f32,
}

impl UsageMean {
    /// A sample that covers this many seconds.
    #[must_use]
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        reason = "seven digits suffice for a chart"
    )]
    pub fn of_sample(sample: &ResourceUsageSample, seconds: f32) -> Self {
        let requests = sample.requests_per_s as f32;
        let values = [
            sample.cpu_percent as f32,
            sample.cpu_wait_percent as f32,
            sample.memory_bytes as f32,
            sample.read_bytes_per_s as f32,
            sample.written_bytes_per_s as f32,
            requests,
            sample.wait_us.unwrap_or(0) as f32 * requests,
            sample.replica_wait_us as f32 * requests,
            sample.link_wait_us as f32 * requests,
            sample.received_bytes_per_s as f32,
            sample.sent_bytes_per_s as f32,
        ];
        Self { at: sample.at, seconds, values, limit_wait: sample.limit_wait_us as f32 * requests }
    }

    /// As a sample whose interval ends at `end`.
    #[must_use]
    pub fn to_sample(&self, end: u64) -> ResourceUsageSample {
        let [cpu, cpu_wait, memory, read, written, requests, wait, replica_wait, link_wait, received, sent] =
            self.values.map(f64::from);
        let per_request = |wait: f64| (requests > 0.0).then(|| whole(wait / requests));
        ResourceUsageSample {
            at: end,
            cpu_percent: tenths(cpu),
            cpu_wait_percent: tenths(cpu_wait),
            memory_bytes: whole(memory),
            read_bytes_per_s: whole(read),
            written_bytes_per_s: whole(written),
            requests_per_s: tenths(requests),
            wait_us: per_request(wait),
            replica_wait_us: per_request(replica_wait).unwrap_or(0),
            link_wait_us: per_request(link_wait).unwrap_or(0),
            limit_wait_us: per_request(self.limit_wait.into()).unwrap_or(0),
            received_bytes_per_s: whole(received),
            sent_bytes_per_s: whole(sent),
        }
    }

    /// Includes the usage of some more time.
    pub(crate) fn add(&mut self, other: &Self) {
        self.seconds += other.seconds;
        let weight = other.seconds / self.seconds;
        for (value, added) in self.values.iter_mut().zip(other.values) {
            *value += (added - *value) * weight;
        }
        self.limit_wait += (other.limit_wait - self.limit_wait) * weight;
    }

    /// False for an empty slot of a file, and for a damaged one.
    pub(crate) fn is_valid(&self) -> bool {
        let is_quantity = |value: &f32| value.is_finite() && *value >= 0.0;
        self.seconds.is_normal() && self.values.iter().chain([&self.seconds, &self.limit_wait]).all(is_quantity)
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn whole(value: f64) -> u64 {
    value.round() as u64
}

fn tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// One series from those of several hosts, oldest first. They overlap, so each period is taken from the host that has
/// measured, or received, most of it.
pub fn merge_copies(copies: impl IntoIterator<Item = UsageMean>) -> Vec<UsageMean> {
    let mut best = BTreeMap::new();
    for copy in copies {
        let kept = best.entry(copy.at).or_insert(copy);
        if copy.seconds > kept.seconds {
            *kept = copy;
        }
    }
    best.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_load(requests_per_s: f64, wait_us: Option<u64>) -> ResourceUsageSample {
        let link_wait_us = wait_us.unwrap_or(0) / 2;
        ResourceUsageSample { requests_per_s, wait_us, link_wait_us, ..ResourceUsageSample::default() }
    }

    #[test]
    fn every_field_of_a_sample_is_kept() {
        let sample = ResourceUsageSample {
            at: 1,
            cpu_percent: 2.5,
            cpu_wait_percent: 3.5,
            memory_bytes: 4 << 30,
            read_bytes_per_s: 5,
            written_bytes_per_s: 6,
            requests_per_s: 7.5,
            wait_us: Some(800),
            replica_wait_us: 90,
            link_wait_us: 100,
            limit_wait_us: 110,
            received_bytes_per_s: 11,
            sent_bytes_per_s: 12,
        };
        assert_eq!(UsageMean::of_sample(&sample, 5.0).to_sample(1), sample);
    }

    #[test]
    fn latency_is_a_mean_over_requests() {
        let mut mean = UsageMean::of_sample(&disk_load(0.0, None), 10.0);
        assert_eq!(mean.to_sample(0).wait_us, None);

        mean.add(&UsageMean::of_sample(&disk_load(90.0, Some(1_000)), 5.0));
        mean.add(&UsageMean::of_sample(&disk_load(10.0, Some(11_000)), 5.0));
        assert_eq!(mean.to_sample(0), disk_load(25.0, Some(2_000)));
    }

    #[test]
    fn the_most_complete_copy_of_each_period_wins() {
        let copy = |at, seconds| UsageMean { at, seconds, values: [0.0; VALUES], limit_wait: 0.0 };
        let merged = merge_copies([copy(2, 20.0), copy(1, 60.0), copy(2, 60.0), copy(2, 40.0), copy(1, 60.0)]);
        assert_eq!(merged, [copy(1, 60.0), copy(2, 60.0)]);
    }
}
