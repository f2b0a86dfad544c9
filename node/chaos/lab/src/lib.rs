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

mod cgroups;
mod cleanup;
mod cluster;
mod command;
mod error;
mod host;
mod lab;
mod lock;
mod name;
mod network;
mod partition;
mod process;
mod state;

pub use cleanup::leftovers;
pub use cluster::formation_timeout;
pub use error::LabError;
pub use host::{HostOutput, LabHost};
pub use lab::{Lab, LabGuard, LabStatus, NodeStatus};
pub use name::{CLIENT_ADDRESS, CLUSTER_PORT, DEFAULT_LAB, LabName, NODES_MAX, names};
pub use partition::Cable;
pub use process::{DaemonState, ProcessId};
pub use state::{LabConfig, LabDaemon};
