//! The JSON of `pollux -o json`, for fault injection and the system tests.
//!
//! Most types are those of the API. [`Vm`], [`ClusterStatusJson`] and [`Node`] are subsets with a default, since a
//! scenario is checked against placeholders before its lab or its canaries exist. [`OperationResultJson`] and
//! [`ParsedCliErrorJson`] are formats of the CLI alone.

use std::collections::BTreeSet;

pub use pollux_api::{
    ComparedView as Compared, DiskView as Disk, EventView as Event, EventsView as Happened, FailoverView as Failover,
    LastFailoversView as Failovers, MigrationStatsView as Report, NicView as Nic, OperationResult,
    OperationView as Operation, PlacementExplanationView as Why, PreflightView as Preflight, Problem, ProblemCode,
    ReplicaView as Replica, SecondaryView as Secondary, VolumeHealth, VolumeView as Volume,
};
use serde::Deserialize;

/// `vm show`, `vm list`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Vm {
    pub name: String,
    /// `running` or `stopped`: what the user wants.
    pub desired: String,
    /// `stopped`, `running`, `moving` or `arriving`: its ownership state.
    pub phase: String,
    /// The owner node.
    pub node: Option<String>,
    /// The time at which `phase` last changed, in milliseconds since 1970.
    pub since: u64,
    /// The node on which it is started.
    pub home: String,
    /// The fencing token.
    pub generation: u64,
    /// The owning node's activity.
    pub runtime: String,
    /// Why it is paused although it may run, if so.
    pub trouble: Option<String>,
    /// The reason why its firmware's variables are not saved, if they are not.
    pub unsaved: Option<String>,
    /// Why its NICs are disconnected, if any are.
    pub cut_off: Option<String>,
    /// The volume with its firmware's variables.
    pub firmware: Option<String>,
    /// The reason why it does not run, while stopped.
    pub stop_cause: Option<String>,
    /// Attempts to start it that failed in a row.
    pub failed_starts: u32,
    /// The operation under way.
    pub operation: Option<String>,
    /// It is being restarted.
    pub restarting: bool,
    /// `none`, `restart` or `lockstep`.
    pub protection: String,
    /// It is protected, but would not currently survive a host failure.
    #[serde(default)]
    pub at_risk: bool,
    /// That is so although it has its secondary or lease, and its replicas.
    #[serde(default)]
    pub fails_rehearsal: bool,
    /// Its lockstep secondary.
    pub secondary: Option<Secondary>,
    /// The node that a user chose for its secondary.
    #[serde(rename = "second_node")]
    pub preferred_secondary: Option<String>,
    /// Its addresses, as reported by the guest agent.
    #[serde(default)]
    pub addresses: Option<Vec<String>>,
    pub nics: Vec<Nic>,
    pub disks: Vec<Disk>,
}

impl Vm {
    /// The owner node.
    ///
    /// # Panics
    /// If there is none.
    #[must_use]
    pub fn owner(&self) -> &str {
        self.node.as_deref().unwrap_or_else(|| panic!("{} has no owner: {self:?}", self.name))
    }
}

/// The result at the end of `vm migrate`, `op watch` and `op cancel`.
#[derive(Clone, Debug, Deserialize)]
pub struct OperationResultJson {
    /// The operation's id.
    pub operation: String,
    /// The operation's result.
    pub result: Option<String>,
    /// The reason why it failed.
    pub reason: Option<String>,
    /// Its statistics.
    pub report: Option<Report>,
}

/// The parts of the JSON output of `pollux cluster status` that a run reads.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct ClusterStatusJson {
    pub id: String,
    pub answered_by: String,
    /// Nothing is wrong.
    pub healthy: bool,
    /// The node that leads.
    pub leader: Option<String>,
    /// Changes are possible.
    pub quorum: bool,
    /// The nodes that vote.
    pub voters: Vec<String>,
    /// The level that all nodes understand.
    pub level: u32,
    /// All nodes.
    pub nodes: Vec<Node>,
    pub problems: Vec<Problem>,
    /// The last failovers that worked.
    #[serde(default)]
    pub failovers: Failovers,
}

/// `node show`, `node list`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Node {
    pub name: String,
    /// The address on which its daemon listens.
    pub address: String,
    /// The incarnation of its daemon.
    pub incarnation: u64,
    /// `alive`, `suspect`, `down` or `unknown`.
    pub health: String,
    /// `ok`, `low`, `failed` or `unknown`: its log.
    pub log: String,
    /// It is draining or drained.
    pub drain: Option<serde_json::Value>,
    #[serde(default)]
    pub labels: Vec<String>,
    pub rack: Option<String>,
}

/// The message that every failure leaves on standard error.
#[derive(Clone, Debug, Deserialize)]
pub struct ParsedCliErrorJson {
    /// The failure.
    pub error: String,
    /// The remedy.
    pub todo: String,
    /// The exit code of the process.
    pub exit_code: i32,
}

/// A placeholder for a secondary that does not protect its VM yet.
pub(crate) fn secondary_on(node: String) -> Secondary {
    Secondary { node, protects: false, since: 0, leaves: false, successor: None, cost: None, comparison: None }
}

/// The nodes of a volume's in-sync set.
#[must_use]
pub fn in_sync_nodes(volume: &Volume) -> BTreeSet<&str> {
    volume.replicas.iter().filter(|replica| replica.in_sync).map(|replica| replica.node.as_str()).collect()
}
