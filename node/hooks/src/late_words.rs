//! Words to the log that are said again seconds later, as if a slow network had carried them twice.
//!
//! The environment variable `POLLUX_LATE_WORDS` switches them on. With the log's comparisons they change nothing.

use std::time::Duration;

/// The time after which a daemon says once more what the log has accepted from it.
#[cfg(feature = "for-tests")]
#[must_use]
pub fn pause() -> Option<Duration> {
    use std::{env, sync::LazyLock};

    /// Long enough for a guest to have booted meanwhile, also on a busy machine, and for the fault to be over that excuses a boot.
    const PAUSE: Duration = Duration::from_secs(45);
    static ARE_ON: LazyLock<bool> = LazyLock::new(|| env::var_os("POLLUX_LATE_WORDS").is_some());

    ARE_ON.then_some(PAUSE)
}

/// None in this build.
#[cfg(not(feature = "for-tests"))]
#[must_use]
pub const fn pause() -> Option<Duration> {
    None
}
