//! Turns panics in the code under test into failures of the current seed.
//!
//! tokio swallows task panics, so a hook records them where they occur, but only on threads that are running a
//! simulation.

use std::{
    cell::{Cell, RefCell},
    panic::{self, AssertUnwindSafe},
    sync::Once,
};

thread_local! {
    static WATCHING: Cell<bool> = const { Cell::new(false) };
    /// The message and location of the first panic.
    static FIRST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs a simulation on this thread. Any panic, even in a spawned task, fails it.
///
/// # Errors
/// The panic message, or the run's own error.
pub(crate) fn catch<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    begin();
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    match (end(), result) {
        (Some(panic), _) => Err(panic),
        (None, Ok(result)) => result,
        (None, Err(_)) => Err("a panic without a message".into()),
    }
}

/// A run begins on this thread.
fn begin() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !WATCHING.get() {
                return before(info);
            }
            let location = info.location().map(ToString::to_string).unwrap_or_default();
            let message = info.payload_as_str().unwrap_or("no message");
            FIRST_PANIC.with_borrow_mut(|found| {
                found.get_or_insert(format!("a panic at {location}: {message}"));
            });
        }));
    });
    FIRST_PANIC.set(None);
    WATCHING.set(true);
}

/// Has there been one since the run began?
pub(crate) fn has_panicked() -> bool {
    FIRST_PANIC.with_borrow(Option::is_some)
}

/// The run is over: the first panic, if there was one.
fn end() -> Option<String> {
    WATCHING.set(false);
    FIRST_PANIC.take()
}
