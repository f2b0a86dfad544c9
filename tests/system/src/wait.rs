//! Polls for a condition with a deadline, instead of sleeping for a fixed time.

use std::{
    fmt::Debug,
    thread,
    time::{Duration, Instant},
};

/// Timeout for the cluster to settle. It covers an election, a daemon start and a migration's timeouts.
pub const SETTLE: Duration = Duration::from_secs(60);
/// Shortest and longest pause between two checks. Within these it is four times as long as the check: most checks run `pollux`, and
/// would otherwise take a third of a processor from the cluster that they wait for.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Polls until the check succeeds, and returns its value.
///
/// # Panics
/// After `limit`, with the last error.
#[track_caller]
pub fn wait_for<T>(what: &str, limit: Duration, check: impl FnMut() -> Result<T, String>) -> T {
    match try_wait_for(limit, check) {
        Ok(found) => found,
        Err(last) => panic!("timed out after {} s waiting for {what}; last result: {last}", limit.as_secs()),
    }
}

/// Reads a value until it meets a condition, for at most [`SETTLE`], and returns it.
#[track_caller]
pub fn wait_until<T: Debug>(what: &str, mut read: impl FnMut() -> T, condition: impl Fn(&T) -> bool) -> T {
    wait_for(what, SETTLE, || {
        let value = read();
        if condition(&value) { Ok(value) } else { Err(format!("{value:?}")) }
    })
}

/// Polls a condition until it holds, for at most [`SETTLE`].
#[track_caller]
pub fn wait_true(what: &str, condition: impl FnMut() -> bool) {
    wait_until(what, condition, |holds| *holds);
}

/// Polls until the check succeeds or `limit` has passed.
///
/// # Errors
/// The last check's error, on timeout.
pub fn try_wait_for<T>(limit: Duration, mut check: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let end = Instant::now() + limit;
    loop {
        let began = Instant::now();
        match check() {
            Err(_) if Instant::now() < end => thread::sleep((4 * began.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX)),
            found => return found,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_at_first_success() {
        let mut polls = 0;
        let found = wait_for("the third poll", Duration::from_secs(10), || {
            polls += 1;
            if polls == 3 { Ok(polls) } else { Err(format!("poll {polls}")) }
        });
        assert_eq!(found, 3);
    }

    #[test]
    #[should_panic(expected = "waiting for the moon; last result: a lamp")]
    fn timeout_reports_the_last_error() {
        wait_for("the moon", Duration::ZERO, || Err::<(), _>("a lamp".to_owned()));
    }
}
