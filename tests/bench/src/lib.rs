//! Code shared by the benchmarks: signal handling, result rows and link shaping.

mod link_shaping;
mod row;

pub use link_shaping::LinkShaping;
pub use pollux_chaos::signals::{INTERRUPTED, unless_interrupted};
pub use row::{BenchRow, Spread};
