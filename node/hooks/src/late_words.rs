//! Words to the log that are said again seconds later, as if a slow network had carried them several times.
//!
//! The environment variable `POLLUX_LATE_WORDS` switches them on. With the log's comparisons they change nothing.

use std::time::Duration;

/// The pauses after each of which a daemon says once more what the log has accepted from it.
#[cfg(feature = "for-tests")]
#[must_use]
pub fn pauses() -> &'static [Duration] {
    use std::{env, sync::LazyLock};

    /// Such a word does harm once a guest has booted, and shows only if the fault is over that excuses a boot. Both take longer on a
    /// busy machine.
    const PAUSES: [Duration; 3] = [Duration::from_secs(20), Duration::from_secs(30), Duration::from_secs(45)];
    static ARE_ON: LazyLock<bool> = LazyLock::new(|| env::var_os("POLLUX_LATE_WORDS").is_some());

    if *ARE_ON { &PAUSES } else { &[] }
}

/// None in this build.
#[cfg(not(feature = "for-tests"))]
#[must_use]
pub const fn pauses() -> &'static [Duration] {
    &[]
}
