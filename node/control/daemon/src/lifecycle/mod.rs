//! Starting and stopping the daemon.

mod crash_report;
mod heap_release;
pub(crate) mod host_exit;
pub(crate) mod poisonous_entry;
mod rescue_lease;
pub(crate) mod run;
pub(crate) mod shutdown;
pub(crate) mod startup_entries;
pub(crate) mod systemd_restart_query;
pub(crate) mod unavailable_api;
pub(crate) mod watchdog;
