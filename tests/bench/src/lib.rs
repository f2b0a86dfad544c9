//! The common parts of this package's benchmarks: their end, the rows that all of them print, and cables like real ones.

mod cable;
mod row;

pub use cable::Cables;
pub use pollux_chaos::ending::{INTERRUPTED, unless_interrupted};
pub use row::{Row, Spread};
