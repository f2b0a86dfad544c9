//! The rate at which replicas are brought up to date or compared, without slowing the guest down.
//!
//! The capacity of disks and links is unknown, so it is measured. Copying may be busy all the time while the guest's
//! requests are answered quickly, or it makes none. Once one has waited, copying gets at most half of the time for a while;
//! the rate rises until that is reached, and the next tick lowers a rate that was too high. It never falls below a floor
//! that any disk and link can carry, so that copying always finishes. Data that goes over a link also needs the node's
//! permission ([`super::ReplicaConnector::may_send`]).

use std::time::Duration;

use futures::future::BoxFuture;
use pollux_mirror::Millis;
use tokio::time::Instant;

use super::TICK_MS;

/// Minimum rate while the guest uses the volume, in bytes per second, unless a user sets a lower limit: a fraction of
/// the capacity of any disk or link.
pub(super) const BUSY_BYTES_S: u64 = 64 << 20;
/// Minimum rate while the guest does not use it, in bytes per second.
pub(super) const IDLE_BYTES_S: u64 = 256 << 20;
/// Maximum rate, in bytes per second.
const BYTES_S_MAX: u64 = 2 << 30;
/// A read or write of the guest that takes this long has waited: as long as a spinning disk needs for a seek. Flushes say
/// nothing, for they take longer on any disk that is written to.
const WAITED: Duration = Duration::from_millis(10);
/// Maximum part of the time for which copying may be busy after that, in percent, and the duration of that limit.
const SHARED_PERCENT: u64 = 50;
const SHARED_MS: Millis = 10 * TICK_MS;
/// Maximum time that one tick pays for, in milliseconds. What a late one left unused is lost: all of it at once would flood the disk, and copy
/// everything before it is known which replicas are far.
const PAID_MS_MAX: Millis = 3 * TICK_MS;

/// See the module's text.
pub(super) struct Copying {
    /// A user's limit, in bytes per second.
    pub(super) most: Option<u64>,
    /// Bytes that this volume may copy by now and that the node has not granted yet.
    pub(super) owed: u64,
    /// The pending request to the node.
    pub(super) leave: Option<BoxFuture<'static, u64>>,
    /// The current rate, in bytes per second.
    rate: u64,
    /// The number of the guest's requests at the last tick.
    seen: u64,
    /// The time since which copying has been busy, if it is.
    since: Option<Instant>,
    /// Time for which copying was busy since the last tick.
    worked: Duration,
    /// Remaining time in which copying leaves the guest its share.
    shares_ms: Millis,
}

impl Copying {
    pub(super) fn new() -> Self {
        let (rate, worked) = (BUSY_BYTES_S, Duration::ZERO);
        Self { most: None, owed: 0, leave: None, rate, seen: 0, since: None, worked, shares_ms: 0 }
    }

    /// A read or write of the guest has taken this long, or has so far.
    pub(super) fn guest_waited(&mut self, time: Duration) {
        if time >= WAITED {
            self.shares_ms = SHARED_MS;
        }
    }

    /// Call this with the new state whenever copying may have begun or ended.
    pub(super) fn is_under_way(&mut self, now_is: bool) {
        match (self.since, now_is) {
            (None, true) => self.since = Some(Instant::now()),
            (Some(since), false) => {
                self.worked += since.elapsed();
                self.since = None;
            }
            (None, false) | (Some(_), true) => {}
        }
    }

    /// The number of bytes that may be copied after `passed` milliseconds. `requests` is the number of the guest's
    /// requests so far.
    pub(super) fn credit(&mut self, passed: Millis, requests: u64) -> u64 {
        if let Some(since) = &mut self.since {
            self.worked += since.elapsed();
            *since = Instant::now();
        }
        let worked = std::mem::take(&mut self.worked);
        let busy = std::mem::replace(&mut self.seen, requests) != requests;
        let least = if busy { BUSY_BYTES_S } else { IDLE_BYTES_S };
        let shares = self.shares_ms > 0;
        self.shares_ms = self.shares_ms.saturating_sub(passed);
        let worked_percent = u64::try_from(worked.as_micros()).unwrap_or(u64::MAX) / 10 / passed.max(1);
        self.rate = match worked_percent {
            0 => self.rate,
            // At most halved at a time: the measurement is a single tick and may be an outlier.
            too_much if shares && too_much > SHARED_PERCENT => {
                self.rate / 100 * (SHARED_PERCENT * 100 / too_much).max(50)
            }
            _ => self.rate / 4 * 5,
        };
        self.rate = self.rate.clamp(least, BYTES_S_MAX);
        self.most.map_or(self.rate, |most| most.min(self.rate)).saturating_mul(passed.min(PAID_MS_MAX)) / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tick of 20 ms, of which copying was busy for `percent`. The guest made a request that took `ms`, if any.
    async fn tick(copying: &mut Copying, percent: u64, ms: Option<u64>) -> u64 {
        copying.guest_waited(Duration::from_millis(ms.unwrap_or_default()));
        copying.is_under_way(true);
        tokio::time::advance(Duration::from_micros(200 * percent)).await;
        copying.is_under_way(false);
        tokio::time::advance(Duration::from_micros(200 * (100 - percent))).await;
        let requests = copying.seen + u64::from(ms.is_some());
        copying.credit(20, requests) * 50
    }

    #[tokio::test(start_paused = true)]
    async fn who_copies_nothing_has_the_floor_and_what_a_person_allows_is_the_most() {
        let mut copying = Copying::new();
        assert_eq!(tick(&mut copying, 0, Some(30)).await, BUSY_BYTES_S / 50 * 50);
        assert_eq!(copying.credit(20, 1), IDLE_BYTES_S / 50, "it has asked for nothing since");
        copying.most = Some(1_000);
        assert_eq!(copying.credit(20, 9), 20);
    }

    #[test]
    fn a_late_tick_grants_what_a_few_would_have() {
        let mut copying = Copying::new();
        let three = 3 * copying.credit(TICK_MS, 0);
        let late = copying.credit(60_000, 0);
        assert!((three..three + 3).contains(&late), "{late} bytes, and three ticks {three}");
    }

    #[tokio::test(start_paused = true)]
    async fn beside_a_guest_that_waits_the_rate_rises_until_half_of_the_time_is_taken() {
        let mut copying = Copying::new();
        // A disk and a link that carry 400 MiB a second.
        let carries = 400 << 20;
        let mut rate = BUSY_BYTES_S;
        for _ in 0..50 {
            rate = tick(&mut copying, (rate * 100 / carries).min(100), Some(30)).await;
        }
        assert!((carries / 3..carries * 2 / 3).contains(&rate), "{} MiB/s", rate >> 20);

        // From here on they carry less, and in the end only the floor.
        for _ in 0..50 {
            rate = tick(&mut copying, 100, Some(30)).await;
        }
        assert_eq!(rate, BUSY_BYTES_S / 50 * 50);
    }

    #[tokio::test(start_paused = true)]
    async fn beside_a_guest_that_is_served_quickly_it_takes_all_and_gives_it_back_when_the_guest_waits() {
        let mut copying = Copying::new();
        let carries = 1_000 << 20;
        let mut rate = IDLE_BYTES_S;
        for _ in 0..50 {
            rate = tick(&mut copying, (rate * 100 / carries).min(100), Some(2)).await;
        }
        assert!(rate >= carries, "{} MiB/s", rate >> 20);
        for _ in 0..5 {
            rate = tick(&mut copying, (rate * 100 / carries).min(100), Some(30)).await;
        }
        assert!(rate < carries * 2 / 3, "{} MiB/s", rate >> 20);
    }
}
