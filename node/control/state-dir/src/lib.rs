//! A node's state directory, from bootstrap to switching clusters.
//!
//! ```text
//!   bootstrap                 creates a cluster, or joins one with a token
//!   readdress                 changes the node's address
//!   cluster_identity_switch   replaces the node's identity and log with those for another cluster
//!   disaster_recovery_plan    the plan and the reports of a recovery
//!   entry_drop_report         the report on a dropped log entry
//!   dir                       the layout, atomic writes, and the lock for a single daemon
//! ```
//!
//! **In:** operator commands while no daemon runs; the running daemon, which owns the directory. **Out:** files.
//!
//! It must never depend on the log store, on VMs or on the daemon: the CLI uses it without them.

pub mod bootstrap;
pub mod cluster_identity_switch;
pub mod dir;
pub mod disaster_recovery_plan;
pub mod entry_drop_report;
pub mod readdress;

/// Default directory for a node's identity, log and keys.
pub const DEFAULT_DIR: &str = "/var/lib/pollux";
