//! API handlers and checks for VMs.

mod attach_volume;
mod bulk_actions;
pub(crate) mod clone_identity;
pub(crate) mod console;
pub(crate) mod cpu_baseline;
pub(crate) mod create_vm;
pub(crate) mod delete_vm;
pub(crate) mod device_resolution;
pub(crate) mod explain_placement;
pub(crate) mod failover_views;
mod host_spreading;
pub(crate) mod hotplug;
mod migration;
pub(crate) mod migration_preflight;
mod power;
mod protection;
pub(crate) mod reconfigure;
pub(crate) mod retained_memory;
pub(crate) mod revisions_and_dry_runs;
pub(crate) mod scheduling;
pub(crate) mod screen;
pub(crate) mod secondary_candidates;
pub(crate) mod spec_conversions;
mod start_checks;
mod status;
mod switchover_history;
