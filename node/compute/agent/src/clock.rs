//! The VM cores' clock: milliseconds since the daemon started, including time spent in host suspend, so that Raft
//! responses age across a suspend (safety rules 3 and 5).

use std::time::Duration;

use pollux_vm::Millis;
use tokio::time::Instant;

use crate::host_suspend::suspended;

/// Time since the daemon started, including host suspend.
#[derive(Debug, Clone, Copy)]
pub struct DaemonUptimeClock {
    started: Instant,
    suspended_at_start: Duration,
    /// Reads the total time for which the host was suspended since it booted.
    read_suspended: fn() -> Duration,
}

impl DaemonUptimeClock {
    /// A clock that begins now.
    #[must_use]
    pub fn start() -> Self {
        Self::start_with(suspended)
    }

    /// A clock with a custom source of suspend time.
    #[must_use]
    pub fn start_with(read_suspended: fn() -> Duration) -> Self {
        Self { started: Instant::now(), suspended_at_start: read_suspended(), read_suspended }
    }

    /// The current time.
    #[must_use]
    pub fn now(&self) -> Millis {
        pollux_state::whole_ms(self.started.elapsed() + self.time_suspended())
    }

    /// The time of tokio's clock, which stops while the host is suspended, at which this clock will show `at`.
    #[must_use]
    pub fn to_instant(&self, at: Millis) -> Instant {
        self.started + Duration::from_millis(at).saturating_sub(self.time_suspended())
    }

    fn time_suspended(&self) -> Duration {
        (self.read_suspended)().saturating_sub(self.suspended_at_start)
    }
}

#[cfg(test)]
#[path = "clock_tests.rs"]
mod tests;
