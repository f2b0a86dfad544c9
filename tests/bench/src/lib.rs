//! Code shared by the benchmarks: signal handling, result rows and link shaping.

mod json_result_row;
mod link_shaping;

pub use json_result_row::{BenchRow, MedianAndRange};
pub use link_shaping::LinkShaping;
pub use pollux_chaos::signals::{INTERRUPTED, unless_interrupted};
