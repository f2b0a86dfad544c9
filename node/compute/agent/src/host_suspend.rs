//! Detects whether the whole host was suspended: the kernel's timers stop meanwhile, and then continue as if nothing
//! had happened.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Readings of the two clocks that are further apart say nothing: the process was not scheduled between them.
const READ_GAP_MAX: Duration = Duration::from_millis(10);
/// Maximum number of attempts.
const TRIES_MAX: u32 = 100;

/// The time for which this host was suspended since it booted.
pub(crate) fn suspended() -> Duration {
    suspended_with(read_clock)
}

pub(crate) fn read_clock(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// The same with custom clocks: the boot clock is ahead of the monotonic one by the suspend time.
fn suspended_with(read: impl Fn(ClockId) -> Duration) -> Duration {
    let mut tries = 0;
    loop {
        let before = read(ClockId::Monotonic);
        let boot = read(ClockId::Boottime);
        let gap = read(ClockId::Monotonic).saturating_sub(before);
        tries += 1;
        if gap < READ_GAP_MAX || tries == TRIES_MAX {
            return boot.saturating_sub(before);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    /// Two readings of [`suspended`] that differ by less are the same one: the clocks are read one after the other.
    const TOLERANCE: Duration = Duration::from_millis(50);

    /// True if the host was suspended between two readings of [`suspended`].
    fn slept(before: Duration, after: Duration) -> bool {
        after.abs_diff(before) > TOLERANCE
    }

    /// Clocks whose reads take a microsecond, or a scripted time.
    #[derive(Default)]
    struct FakeClocks {
        awake: Cell<Duration>,
        suspended: Cell<Duration>,
        /// Durations of the next reads.
        interruptions: RefCell<Vec<Duration>>,
        reads: Cell<u32>,
    }

    impl FakeClocks {
        fn booted_an_hour_ago() -> Self {
            Self { awake: Cell::new(60 * MINUTE), ..Self::default() }
        }

        fn read(&self, clock: ClockId) -> Duration {
            self.reads.set(self.reads.get() + 1);
            let took = self.interruptions.borrow_mut().pop().unwrap_or(Duration::from_micros(1));
            self.awake.set(self.awake.get() + took);
            if clock == ClockId::Boottime {
                return self.awake.get() + self.suspended.get();
            }
            assert_eq!(clock, ClockId::Monotonic, "it says nothing of suspensions");
            self.awake.get()
        }

        fn reading(&self) -> Duration {
            suspended_with(|clock| self.read(clock))
        }
    }

    #[test]
    fn only_suspend_time_is_counted() {
        let host = FakeClocks::booted_an_hour_ago();
        let first = host.reading();
        assert!(first < TOLERANCE, "it never was: {first:?}");

        host.awake.set(host.awake.get() + MINUTE);
        assert!(!slept(first, host.reading()), "a minute went by, awake");

        host.suspended.set(MINUTE);
        let second = host.reading();
        assert!(slept(first, second));
        assert!(second.abs_diff(MINUTE) < TOLERANCE, "{second:?}");
    }

    /// The process is descheduled for a second between the two clock reads.
    #[test]
    fn a_busy_host_does_not_seem_to_have_been_suspended() {
        let host = FakeClocks::booted_an_hour_ago();
        let before = host.reading();
        for read in 0..3 {
            let mut reads = vec![Duration::from_micros(1); 3];
            reads[read] = Duration::from_secs(1);
            reads.reverse();
            *host.interruptions.borrow_mut() = reads;
            assert!(!slept(before, host.reading()), "an interruption before read {read}");
        }
    }

    #[test]
    fn retries_are_bounded_on_busy_host() {
        let host = FakeClocks::booted_an_hour_ago();
        *host.interruptions.borrow_mut() = vec![MINUTE; 10_000];
        host.reading();
        assert_eq!(host.reads.get(), 3 * TRIES_MAX);
    }

    #[test]
    fn a_host_that_is_awake_was_not_suspended_between_two_readings() {
        let before = suspended();
        for _ in 0..1_000 {
            assert!(!slept(before, suspended()));
        }
        assert!(slept(before, before + Duration::from_secs(1)));
    }
}
