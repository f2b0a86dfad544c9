//! The daemon: one per node, started by `pollux node run` and stopped by a signal.
//!
//! It opens the node's state directory ([`pollux_home`]), binds the [link](pollux_link), starts consensus, commits its
//! incarnation, and only then manages VMs. The API responds from the start, and reports which parts are not ready.
//!
//! ```text
//!   start: dir, lock -> link -> consensus -> API -> incarnation committed -> linearizable read -> VMs
//!   stop:  VMs (machines exit) -> API -> consensus -> link
//! ```
//!
//! **In:** user requests ([`pollux_http::Backend`]) and RPCs from other daemons. **Out:** proposals, responses and
//! metrics. VMs, volumes and leader tasks are separate packages, which the daemon starts and stops.
//!
//! It must never depend on the CLI: the binary passes in its settings ([`RunConfig`]).

mod address;
mod admission;
mod api;
mod backend;
mod ca_key;
mod cdrom;
mod chaos;
mod clock_skew;
mod clone_identity;
mod cluster_log;
mod collector;
mod console;
mod cpu_baseline;
mod create_vm;
mod daemon;
mod dead_hosts;
mod definition;
mod delete_vm;
mod error;
mod explain;
mod failovers;
mod host_check;
mod host_info;
mod hotplug;
mod https;
mod https_ca;
mod jobs;
mod leader_adapter;
mod lookup;
mod metrics;
mod name_list;
mod node_removal;
mod peer_service;
mod preflight;
mod problems;
mod reconfigure;
mod recovery;
mod retained_memory;
mod rpc;
mod rpc_client;
mod rpc_handlers;
mod run;
mod scheduling;
mod screen;
mod secondaries;
mod shutdown;
mod snapshots;
mod startup;
mod storage;
mod systemd;
mod usage;
mod usage_history;
mod users;
mod views;
mod vm_policy;
mod witness_check;

pub use crate::metrics::MetricsError;
pub use cluster_log::ClusterLog;
pub use error::RunError;
pub use host_check::check;
pub use https::HttpsSettings;
pub use pollux_agent::qemu::UidRange;
pub use pollux_pools::ScrubSettings;
pub use recovery::{RecoverError, plan, recover, rejoin};
pub use run::{RunConfig, run, run_with};
pub use shutdown::ShutdownSignal;
pub use startup::{begin_incarnation, bootstrap_cluster, confirm_current};
pub use witness_check::check as check_witness;
