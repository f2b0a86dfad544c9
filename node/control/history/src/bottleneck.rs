//! Finds what a guest waited for most: a core, its local disk, a replica, the link to one, or its limits. Pure.

use pollux_api::{Bottleneck, ResourceUsageSample, WaitCause};

use crate::mean::UsageMean;

/// A guest that waits for less of its time than this is not slowed down, in percent.
const NOTICEABLE_PERCENT: f64 = 5.0;

/// The largest wait in the mean of `periods`, which end at `end`.
#[must_use]
pub fn recent_bottleneck(periods: &[UsageMean], end: u64) -> Option<Bottleneck> {
    let (first, others) = periods.split_first()?;
    let mut mean = *first;
    others.iter().for_each(|period| mean.add(period));
    largest_wait(&mean.to_sample(end))
}

/// The largest wait in any of these samples. Of several that are equal, the one with the slowest requests.
#[must_use]
pub fn worst_bottleneck(samples: &[ResourceUsageSample]) -> Option<Bottleneck> {
    let waits = samples.iter().filter_map(largest_wait);
    waits.max_by_key(|wait| (wait.percent, wait.request_us))
}

fn largest_wait(sample: &ResourceUsageSample) -> Option<Bottleneck> {
    let disk_wait = |cause, part_us: u64| (cause, disk_wait_percent(sample, part_us), Some(part_us));
    let waits = [
        (WaitCause::Cpu, sample.cpu_wait_percent.min(100.0), None),
        disk_wait(WaitCause::LocalDisk, sample.local_wait_us()),
        disk_wait(WaitCause::Replica, sample.replica_wait_us),
        disk_wait(WaitCause::Link, sample.link_wait_us),
        disk_wait(WaitCause::Limit, sample.limit_wait_us),
    ];
    let (cause, percent, request_us) = waits.into_iter().max_by(|(_, one, _), (_, other, _)| one.total_cmp(other))?;
    if percent < NOTICEABLE_PERCENT {
        return None;
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is between 5 and 100")]
    let percent = percent.round() as u8;
    Some(Bottleneck::new(sample.at, cause, percent, request_us))
}

/// The share of its time in which the guest had a request in flight, times the share of `part_us` in a request.
/// Requests that overlap would add up to more than all of the time.
#[expect(clippy::cast_precision_loss, reason = "latencies are far below 2^52 microseconds")]
fn disk_wait_percent(sample: &ResourceUsageSample, part_us: u64) -> f64 {
    let Some(wait_us) = sample.wait_us.filter(|wait_us| *wait_us > 0) else { return 0.0 };
    let busy_percent = (sample.requests_per_s * wait_us as f64 / 10_000.0).min(100.0);
    busy_percent * part_us as f64 / wait_us as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_load(requests_per_s: f64, [local, replica, link]: [u64; 3]) -> ResourceUsageSample {
        let wait_us = Some(local + replica + link);
        ResourceUsageSample {
            requests_per_s,
            wait_us,
            replica_wait_us: replica,
            link_wait_us: link,
            ..Default::default()
        }
    }

    fn named(sample: ResourceUsageSample) -> Option<(WaitCause, u8)> {
        largest_wait(&sample).map(|wait| (wait.cause, wait.percent))
    }

    #[test]
    fn each_cause_is_named_when_it_is_the_largest() {
        assert_eq!(named(disk_load(100.0, [3_000, 1_000, 1_000])), Some((WaitCause::LocalDisk, 30)));
        assert_eq!(named(disk_load(100.0, [1_000, 4_000, 1_000])), Some((WaitCause::Replica, 40)));
        assert_eq!(named(disk_load(100.0, [1_000, 1_000, 5_000])), Some((WaitCause::Link, 50)));
        let crowded = ResourceUsageSample { cpu_wait_percent: 60.0, ..disk_load(100.0, [1_000, 1_000, 5_000]) };
        assert_eq!(named(crowded), Some((WaitCause::Cpu, 60)));
    }

    #[test]
    fn one_slow_request_is_no_bottleneck_and_a_deep_queue_is_all_of_the_time() {
        assert_eq!(named(ResourceUsageSample::default()), None);
        assert_eq!(named(disk_load(0.2, [100_000, 0, 0])), None);
        assert_eq!(named(disk_load(16_000.0, [0, 250, 750])), Some((WaitCause::Link, 75)));
    }

    #[test]
    fn the_worst_sample_stands_out_where_the_mean_hides_it() {
        let mut samples = vec![disk_load(10.0, [500, 0, 0]); 30];
        samples[7] = ResourceUsageSample { at: 7, ..disk_load(10.0, [0, 90_000, 0]) };
        let periods: Vec<_> = samples.iter().map(|sample| UsageMean::of_sample(sample, 60.0)).collect();

        assert_eq!(worst_bottleneck(&samples), Some(Bottleneck::new(7, WaitCause::Replica, 90, Some(90_000))));
        assert_eq!(recent_bottleneck(&periods, 0), None);
        assert_eq!(recent_bottleneck(&periods[7..9], 0).map(|wait| wait.percent), Some(45));
    }
}
