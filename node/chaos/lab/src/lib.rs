//! A lab: several Pollux nodes on one machine, each in its own network namespace, with links that can be cut.
//!
//! ```text
//!        plx-NAME-n1             plx-NAME-n2        ...      plx-NAME-lan
//!   cluster0 10.77.0.1      cluster0 10.77.0.2              lan0 10.78.0.254   <- clients
//!   br0 <- guests' TAPs     br0 <- guests' TAPs                   |
//!     |        |               |        |                         |
//!   lan0    cluster0         lan0    cluster0                     |
//!     '--------|---------------'--------|--------- lan -----------'
//!              '------------------------'--------- cluster            (two bridges in plx-NAME-sw)
//! ```
//!
//! Everything is created inside those namespaces, so the host's addresses, routes and firewall are never touched. A lab
//! outlives the process that created it: its state is `lab.json` in its directory, which every operation rereads under
//! a lock. Its resources are recognised by their names, its namespaces and the `POLLUX_LAB` environment variable, so
//! [`Lab::down`] also cleans up a partial or forgotten lab, and touches nothing else.
//!
//! The demo, the system tests and `pollux lab` build on this. It calls `ip` and `nft`, and needs root.

mod ceph;
mod cleanup;
mod cluster_setup;
mod error;
mod external_programs;
mod host_commands;
mod host_summary;
mod lab;
mod lock;
mod network;
mod nfs;
mod partition;
mod process_identity;
mod resource_names;
mod shared_storage;
mod state_file;
mod storage_host;
mod vm_cgroups;

pub use ceph::{CEPH_POOL, LabCeph};
pub use cleanup::leftovers;
pub use cluster_setup::formation_timeout;
pub use error::LabError;
pub use host_commands::{LabCommandOutput, LabNamespaceHost};
pub use host_summary::{has_kvm, host_summary};
pub use lab::{Lab, LabNodeStatus, LabStatus, LabTeardownGuard};
pub use nfs::LabNfs;
pub use partition::{LabLinkSelector, LabPort};
pub use process_identity::{LabDaemonState, PidWithStartTime};
pub use resource_names::{CLIENT_ADDRESS, CLUSTER_PORT, DEFAULT_LAB, LabName, NODES_MAX, names};
pub use shared_storage::{LabStorage, LabStorageKind};
pub use state_file::{LabConfig, LabDaemonProgram};
