//! Waiting for a condition, with a deadline. Nothing in these tests waits for a length of time.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Longest wait for the cluster to be as it should: an election, a daemon's start and a move's timeouts all fit.
pub const SETTLE: Duration = Duration::from_secs(60);
/// Shortest and longest pause between two checks. Within these it is four times as long as the check: most checks run `pollux`, and
/// would otherwise take a third of a processor from the cluster that they wait for.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Looks until `look` finds what it looks for, and returns it.
///
/// # Panics
/// If that takes longer than `limit`, with what was seen instead the last time.
#[track_caller]
pub fn until<T>(what: &str, limit: Duration, look: impl FnMut() -> Result<T, String>) -> T {
    match within(limit, look) {
        Ok(found) => found,
        Err(instead) => panic!("waited {} s in vain for {what}; instead: {instead}", limit.as_secs()),
    }
}

/// Looks until `look` finds what it looks for, or `limit` has passed.
///
/// # Errors
/// The limit has passed: the error is the one of the last look.
pub fn within<T>(limit: Duration, mut look: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let end = Instant::now() + limit;
    loop {
        let began = Instant::now();
        match look() {
            Err(_) if Instant::now() < end => thread::sleep((4 * began.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX)),
            found => return found,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_look_that_finds_it_ends_the_wait() {
        let mut looks = 0;
        let found = until("the third look", Duration::from_secs(10), || {
            looks += 1;
            if looks == 3 { Ok(looks) } else { Err(format!("look {looks}")) }
        });
        assert_eq!(found, 3);
    }

    #[test]
    #[should_panic(expected = "in vain for the moon; instead: a lamp")]
    fn a_wait_in_vain_says_what_there_was_instead() {
        until("the moon", Duration::ZERO, || Err::<(), _>("a lamp".to_owned()));
    }
}
