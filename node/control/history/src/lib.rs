//! A month of resource usage for each VM and host, in bounded space (ADR 0079).
//!
//! ```text
//!   a sample every 5 s --> UsageMean --> HistoryStore, on its host and on two others --> a ring file per VM or host
//!   a chart <-- merge_copies <-- what each host has
//! ```
//!
//! **In:** usage samples. **Out:** their means over time, and what a guest waited for. This package knows neither the
//! cluster state nor the network: the daemon distributes the samples, and gathers the copies.

mod bottleneck;
mod mean;
mod ring_file;
mod store;

pub use bottleneck::{recent_bottleneck, worst_bottleneck};
pub use mean::{Resolution, UsageMean, merge_copies};
pub use store::{HistoryStore, HistorySubject};
