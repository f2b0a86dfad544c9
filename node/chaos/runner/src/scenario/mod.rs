//! Chooses faults and their targets, from a scenario file or a seed.

pub mod careless;
pub mod fault;
pub mod generator;
pub mod healthy_jobs;
pub mod operator_job;
pub mod scenario_file;
pub mod schedule;
pub mod site_fault;
pub mod storage_fault;
pub mod targeting;
pub mod victims;
