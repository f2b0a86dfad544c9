//! Code shared by the benchmarks: signal handling, child processes, test data, result rows and link shaping.

mod child_guard;
mod json_result_row;
mod link_shaping;
mod random_data;

pub use child_guard::ChildGuard;
pub use json_result_row::{BenchRow, MedianAndRange, median};
pub use link_shaping::LinkShaping;
pub use pollux_chaos::signals::{INTERRUPTED, unless_interrupted};
pub use random_data::RandomData;
