//! The daemon: one per node, started by `pollux node run` and stopped by a signal.
//!
//! It opens the node's state directory ([`pollux_state_dir`]), binds the [link](pollux_link), starts consensus, commits its
//! incarnation, and only then manages VMs. The API responds from the start, and reports which parts are not ready.
//!
//! ```text
//!   start: dir, lock -> link -> consensus -> API -> incarnation committed -> linearizable read -> VMs
//!   stop:  VMs (machines exit) -> API -> consensus -> link
//! ```
//!
//! **In:** user requests ([`pollux_http::ApiBackend`]) and RPCs from other daemons. **Out:** proposals, responses and
//! metrics. VMs, volumes and leader tasks are separate packages, which the daemon starts and stops. Each domain has a
//! service; `services.rs` shows which of them holds which.
//!
//! It must never depend on the CLI: the binary passes in its settings ([`DaemonRunConfig`]).

mod access;
mod api_dispatch;
mod api_errors;
mod backups;
mod chaos;
mod cluster_handle;
mod cluster_log;
mod creation;
mod daemon;
mod deletion;
mod error;
mod healing;
mod host_paths;
mod host_secrets;
mod images;
mod job_boundary;
mod jobs;
mod leader_adapter;
mod lifecycle;
mod lists;
mod local_runtime;
mod metrics;
mod monitoring;
mod name_list_format;
mod name_lookup;
mod node_backups;
mod nodes;
mod notifications;
mod operations;
mod peers;
mod recycle_bin;
mod secret_files;
mod services;
mod snapshots;
mod storage;
mod streamed_import;
#[cfg(test)]
mod test_states;
mod views;
mod visibility;
mod vms;

pub use crate::metrics::MetricsError;
pub use access::https::HttpsSettings;
pub use cluster_log::ConsensusWithMetrics;
pub use error::DaemonRunError;
pub use lifecycle::run::{DaemonRunConfig, run, run_with};
pub use lifecycle::shutdown::ShutdownSignal;
pub use lifecycle::startup_entries::{begin_incarnation, bootstrap_cluster, confirm_current};
pub use nodes::entry_drop::{DropEntryError, drop_entry};
pub use nodes::host_check::check;
pub use nodes::quorum_loss_recovery::{ClusterRecoveryError, plan, recover, rejoin};
pub use nodes::stopped_node::StoppedNodeError;
pub use nodes::witness_disk_durability::check as check_witness;
pub use pollux_agent::qemu::QemuUidRange;
pub use pollux_agent::qemu::{RESCUER_ARGUMENT, run_rescuer};
pub use pollux_backup::{WORKER_ARGUMENT, WorkerProgram, run_worker};
pub use pollux_pools::{RBD_WORKER_ARGUMENT, ScrubSettings, run_rbd_worker};
pub use pollux_raft::{entry_drop::EntryDropError, quorum_loss_recovery::SurvivorLogError};
pub use pollux_stamps::WallClock;
