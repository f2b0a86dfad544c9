//! The clock of the cores: milliseconds since the daemon started, including the time for which the host was suspended.
//! Answers of the log from before a suspension thus age by it (safety rules 3 and 5).

use std::time::Duration;

use pollux_vm::Millis;
use tokio::time::Instant;

use crate::suspend::suspended;

/// The clock of the cores. See the module's text.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    started: Instant,
    suspended: Duration,
    /// Reads the total time for which the host was suspended since it booted.
    reading: fn() -> Duration,
}

impl Clock {
    /// A clock that begins now.
    #[must_use]
    pub fn start() -> Self {
        Self::start_by(suspended)
    }

    /// A clock that reads the time of suspensions by another function.
    #[must_use]
    pub fn start_by(reading: fn() -> Duration) -> Self {
        Self { started: Instant::now(), suspended: reading(), reading }
    }

    /// The current time.
    #[must_use]
    pub fn now(&self) -> Millis {
        pollux_replication::millis(self.started.elapsed() + self.missed())
    }

    /// The time of tokio's clock, which stops while the host is suspended, at which this clock will show `at`.
    #[must_use]
    pub fn timer(&self, at: Millis) -> Instant {
        self.started + Duration::from_millis(at).saturating_sub(self.missed())
    }

    fn missed(&self) -> Duration {
        (self.reading)().saturating_sub(self.suspended)
    }
}

#[cfg(test)]
#[path = "clock_tests.rs"]
mod tests;
