//! Formats sizes, times and states, so that the CLI and the web UI agree.
//!
//! **In:** API views. **Out:** text. It must depend only on the API types.

pub mod access;
pub mod backup;
pub mod guard;
pub mod natural_order;
pub mod operation;
pub mod units;
pub mod vm;
