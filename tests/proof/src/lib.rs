//! Runs simulations and labs in time slices, records each finished slice as a line of evidence, and generates a page
//! with the results.
//!
//! ```text
//!   schedule --> slice: pollux-sim --json, or pollux-chaos-run --> evidence.jsonl --> totals --> page --> docs/proof.md
//! ```
//!
//! - [`evidence`] is the file and its types. Pure, except for reading and appending.
//! - [`soak_schedule`] chooses the next slice. Pure.
//! - [`slice`](mod@slice) runs one in a separate process, so that a crash is a finding too. [`signals`] end it early.
//! - [`provenance`] identifies the commit and the machine.
//! - [`evidence_totals`] aggregates the evidence, and [`markdown_report`] renders it. Pure.
//!
//! **Old commits.** Evidence is kept as the code changes. The page shows how much of it belongs to the upcoming release
//! series, identified by the cluster [level](pollux_state::feature_level), which rises with the first change after a release
//! that older nodes would not understand. The version in `Cargo.toml` is unsuitable: it rises only at release, after
//! all the evidence was collected.

pub mod evidence;
pub mod evidence_totals;
pub mod markdown_report;
pub mod provenance;
pub mod signals;
pub mod slice;
pub mod soak_schedule;
