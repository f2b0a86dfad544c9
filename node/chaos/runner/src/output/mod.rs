//! Reports, and the evidence of a failed run.

pub mod evidence;
pub mod formatting;
pub mod journal;
pub mod junit;
pub mod outputs;
pub mod page;
pub mod report;
pub mod stats;
