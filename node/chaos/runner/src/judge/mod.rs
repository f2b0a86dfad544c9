//! Turns observations into a record, and the record into a verdict.

pub mod fault_impact_per_guest;
pub mod operator_actions;
pub mod outage_phases;
pub mod pre_fault;
pub mod probe_verdict;
pub mod record;
pub(crate) mod recorder;
pub mod verdict;
