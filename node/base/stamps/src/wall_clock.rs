//! The daemon's only source of wall-clock time.
//!
//! It provides log entry timestamps, the expiry of tokens, drains and pauses, and displayed times. An injected fault
//! skews them all together, as a wrong host clock would.
//!
//! These have their own clocks and are unaffected:
//! - ownership decisions, which use the cores' steady clock (`DaemonUptimeClock`);
//! - guests, whose QEMU reads the host clock at boot, and which are only corrected for their pauses;
//! - certificates, which never expire;
//! - injected faults themselves, which use [`host_ms`]: a skew would end their permission early, or never.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use pollux_state::{UnixMs, whole_ms};
use tokio::time::Instant;

/// The wall clock of a daemon. Clones are the same clock.
#[derive(Debug, Clone, Default)]
pub struct WallClock {
    skew: Arc<Mutex<Option<InjectedClockSkew>>>,
}

/// An injected fault. It expires by itself, because every read checks the deadline.
#[derive(Debug, Clone, Copy)]
struct InjectedClockSkew {
    ahead_ms: i64,
    until: Instant,
}

impl WallClock {
    /// The current time.
    #[must_use]
    pub fn now(&self) -> UnixMs {
        self.read(host_ms())
    }

    /// Skews the clock against the host's by `ahead_ms`, which may be negative, until a deadline.
    pub fn inject_skew(&self, ahead_ms: i64, until: Instant) {
        *self.skew.lock() = Some(InjectedClockSkew { ahead_ms, until });
    }

    /// Removes the skew early.
    pub fn clear_skew(&self) {
        *self.skew.lock() = None;
    }

    /// The time that it shows when the host's clock shows `host_time`.
    fn read(&self, host_time: UnixMs) -> UnixMs {
        let mut skew = self.skew.lock();
        *skew = skew.filter(|skew| Instant::now() < skew.until);
        host_time.saturating_add_signed(skew.map_or(0, |skew| skew.ahead_ms))
    }
}

/// The current time by this host's own clock.
#[must_use]
pub fn host_ms() -> UnixMs {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    whole_ms(since_1970)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn skew_is_shared_and_expires() {
        let clock = WallClock::default();
        let minute = Duration::from_secs(60);
        let clone = clock.clone();
        assert_eq!(clone.read(5_000), 5_000);
        clock.inject_skew(3_000, Instant::now() + minute);
        assert_eq!(clone.read(5_000), 8_000);
        clock.inject_skew(-9_000, Instant::now() + minute);
        assert_eq!(clone.read(5_000), 0, "there is no time before 1970");

        tokio::time::advance(minute).await;
        assert_eq!(clone.read(5_000), 5_000, "nobody ended it");
        clock.inject_skew(3_000, Instant::now() + minute);
        clock.clear_skew();
        assert_eq!(clone.read(5_000), 5_000);
    }
}
