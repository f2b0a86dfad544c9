//! Decides when a channel's next message is due: events that belong together share a message, and failed deliveries are
//! retried with a backoff. Times are milliseconds of a monotonic clock.

/// A message is sent once no event has been added for this long, ...
const QUIET_MS: u64 = 4_000;
/// ... or its first event has waited for this long.
const GROUP_MS_MAX: u64 = 30_000;
/// The shortest time between two attempts. It doubles with each failure.
const INTERVAL_MS: u64 = 10_000;
const BACKOFF_MS_MAX: u64 = 300_000;

/// The schedule of one channel.
#[derive(Debug, Default)]
pub struct Outbox {
    /// The number of pending items, and the times at which the first and the last appeared.
    pending: Option<(usize, u64, u64)>,
    not_before: u64,
    failures: u32,
}

impl Outbox {
    /// True if a message with so many items should be sent now.
    pub fn is_due(&mut self, items: usize, now: u64) -> bool {
        self.pending = match self.pending {
            _ if items == 0 => None,
            Some((known, first, last)) => Some((items, first, if items == known { last } else { now })),
            None => Some((items, now, now)),
        };
        now >= self.not_before
            && self.pending.is_some_and(|(_, first, last)| now - last >= QUIET_MS || now - first >= GROUP_MS_MAX)
    }

    /// Records an attempt.
    pub fn record(&mut self, delivered: bool, now: u64) {
        self.not_before = now + (INTERVAL_MS << if delivered { 0 } else { self.failures.min(8) }).min(BACKOFF_MS_MAX);
        self.failures = if delivered { 0 } else { self.failures.saturating_add(1) };
        self.pending = self.pending.filter(|_| !delivered);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which attempts are made, if an event is added in each of the first `busy_s` seconds.
    fn attempts(busy_s: u64, delivered: bool) -> Vec<u64> {
        let (mut outbox, mut items) = (Outbox::default(), 0);
        let attempt = |second: &u64| {
            items += usize::from(*second < busy_s);
            let is_due = outbox.is_due(items, second * 1_000);
            if is_due {
                outbox.record(delivered, second * 1_000);
                items = if delivered { 0 } else { items };
            }
            is_due
        };
        (0..1_000).filter(attempt).collect()
    }

    #[test]
    fn bursts_are_grouped() {
        assert_eq!(attempts(3, true), [6]);
        assert_eq!(attempts(70, true), [30, 61, 73]);
    }

    #[test]
    fn failures_are_retried_with_a_backoff() {
        assert_eq!(attempts(1, false), [4, 14, 34, 74, 154, 314, 614, 914]);
    }
}
