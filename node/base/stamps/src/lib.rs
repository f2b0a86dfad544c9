//! The time and the ID with which a daemon stamps its log entries. Simulations and injected faults control both.
//!
//! **In:** the host's clock and its random numbers. **Out:** timestamps and IDs.
//!
//! Storage and compute both propose entries, so it must depend on neither.

mod ids;
mod wall_clock;

pub use ids::IdGenerator;
pub use wall_clock::{WallClock, host_ms};
