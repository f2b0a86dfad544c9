//! Decides how far a panic reaches in the daemon (safety rule 36, ADR 0070).
//!
//! A panic aborts the process, unless it happens inside a *boundary* ([`contain`]) and outside the core's source files.
//! Then it unwinds to that boundary, which returns an error, and it is logged and [counted](history). A panic of the
//! state machine returns to its caller ([`isolate`]), which names the log entry and then decides.
//!
//! **In:** panics, through the process's hook. **Out:** an abort, or an error and a record.
//!
//! It depends on no other package of Pollux, so that any of them can have a boundary.

mod boundary;
mod hook;
mod isolation;

pub use boundary::{Contained, Panicked, RESTART_DELAY, WorkKind, contain, spawn_blocking, supervise};
pub use hook::{PanicRecord, history, install_hook, report_contained};
pub use isolation::{CaughtPanic, isolate};
