//! Replays proposals seconds later, as if a slow network had duplicated them.
//!
//! Enabled by the environment variable `POLLUX_LATE_WORDS`. The log's generation checks make the replays harmless.

use std::time::Duration;

/// The delays after each of which a daemon resends an accepted proposal.
#[cfg(feature = "for-tests")]
#[must_use]
pub fn pauses() -> &'static [Duration] {
    use std::{env, sync::LazyLock};

    /// A replay does harm once a guest has booted, and is noticed only after the fault that excuses a boot has ended.
    /// Both take longer on a busy machine.
    const DELAYS: [Duration; 3] = [Duration::from_secs(20), Duration::from_secs(30), Duration::from_secs(45)];
    static ENABLED: LazyLock<bool> = LazyLock::new(|| env::var_os("POLLUX_LATE_WORDS").is_some());

    if *ENABLED { &DELAYS } else { &[] }
}

/// None in this build.
#[cfg(not(feature = "for-tests"))]
#[must_use]
pub const fn pauses() -> &'static [Duration] {
    &[]
}
