//! Catches a panic of the state machine, so that its caller can say which log entry has caused it.

use std::{
    cell::{Cell, RefCell},
    panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind},
};

thread_local! {
    static IS_ISOLATED: Cell<bool> = const { Cell::new(false) };
    /// Only the hook learns the location, so it leaves it here.
    static CAUGHT: RefCell<Option<CaughtPanic>> = const { RefCell::new(None) };
}

/// A panic that nobody has logged yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaughtPanic {
    /// File and line in the source.
    pub location: String,
    /// Its message, which may quote secrets.
    pub reason: Option<String>,
}

/// Runs `work`, which must change nothing that another thread can see. The caller discards its data after a panic.
///
/// # Errors
/// It has panicked, in whichever source file.
pub fn isolate(work: impl FnOnce()) -> Result<(), CaughtPanic> {
    let outer = IS_ISOLATED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_ISOLATED.set(outer);

    let without_hook = || CaughtPanic { location: "an unknown location".to_owned(), reason: None };
    result.map_err(|_| CAUGHT.take().unwrap_or_else(without_hook))
}

/// True if [`isolate`] is going to return this panic.
pub(crate) fn intercept(panic: &PanicHookInfo<'_>) -> bool {
    if !IS_ISOLATED.get() {
        return false;
    }
    CAUGHT.set(CaughtPanic::of(panic));
    true
}

impl CaughtPanic {
    pub(crate) fn of(panic: &PanicHookInfo<'_>) -> Option<Self> {
        let location = panic.location()?;
        let location = format!("{}:{}", location.file(), location.line());
        Some(Self { location, reason: panic.payload_as_str().map(str::to_owned) })
    }
}
