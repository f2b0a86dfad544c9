//! The cluster state as the CLI reports it, and its health.

pub mod cli_json;
pub mod health;
pub mod interrupted_job_cleanup;
pub mod inventory;
