//! Reports, and the evidence of a failed run.

pub mod evidence;
pub mod formatting;
pub mod html_report;
pub mod journal;
pub mod junit;
pub mod report;
pub mod run_files;
pub mod run_summary_counts;
