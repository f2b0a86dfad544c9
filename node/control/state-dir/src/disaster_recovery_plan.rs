//! The plan and reports of a disaster recovery (docs/adr/0027). The recovery itself needs the log, so it is in the
//! daemon's crate.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};

/// A node's role in a recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DisasterRecoveryRole {
    /// The node whose log seeds the new cluster.
    Founder,
    /// It moves to the new cluster.
    Survivor,
    /// It is not part of the new cluster, and has to be off.
    Lost,
}

/// A node in a [`DisasterRecoveryPlan`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPlanNode {
    pub name: String,
    pub address: SocketAddr,
    /// It has a vote in the old cluster.
    pub votes: bool,
    /// Something answers at its address.
    pub answers: bool,
    /// Its log is newer than the founder's, or it has a leader.
    pub knows_more: bool,
    /// Its daemon runs, and its log is no newer than the founder's.
    pub agrees: bool,
    /// Its part in the recovery.
    pub fate: DisasterRecoveryRole,
}

/// A VM or a volume that suffers a loss.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryLoss {
    pub name: String,
    /// The nodes on which it ran, or the pools of its newest copies.
    pub was: Vec<String>,
    /// Pools with an older copy of a volume.
    pub older: Vec<String>,
}

/// The effects of recovering a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisasterRecoveryPlan {
    /// The identity of the cluster that has no quorum any more.
    pub cluster: String,
    /// The node whose log was read.
    pub node: String,
    /// The last entry of its log.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// Time of the last event that it knows of, in milliseconds since 1970.
    pub until: u64,
    /// All nodes.
    pub nodes: Vec<RecoveryPlanNode>,
    /// VMs that lost nodes owned.
    pub vms: Vec<RecoveryLoss>,
    /// Volumes of which no survivor has everything that was written.
    pub volumes: Vec<RecoveryLoss>,
    /// The survivors include a majority: there is nothing to recover.
    pub needless: bool,
}

impl DisasterRecoveryPlan {
    /// Names of the nodes with this role.
    pub fn nodes_with(&self, fate: DisasterRecoveryRole) -> impl Iterator<Item = &str> {
        self.nodes.iter().filter(move |node| node.fate == fate).map(|node| node.name.as_str())
    }
}

/// A cluster that was recovered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisasterRecoveryReport {
    /// The new cluster's identity.
    pub cluster: String,
    /// Its founder.
    pub node: String,
    /// A file for each other survivor, by its name. It holds a private key.
    pub survivors: BTreeMap<String, PathBuf>,
    /// Nodes that are not part of it, in the order in which they can be removed.
    pub lost: Vec<String>,
    /// No survivor has everything that was written to some volumes: the removal of the lost nodes has to give that up.
    pub gives_up_data: bool,
    /// The founder's identity, keys and log in the old cluster.
    pub former: PathBuf,
}

/// A survivor that moved to a recovered cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurvivorRejoinReport {
    /// The new cluster's identity.
    pub cluster: String,
    /// This node's name.
    pub node: String,
    /// The name of the cluster's founder.
    pub founder: String,
    /// The node's identity and log in the old cluster.
    pub former: PathBuf,
    /// Its daemon runs, and has to be restarted for this to take effect.
    pub running: bool,
}
