//! Orderly shutdown of hosts and of the whole cluster (ADR 0068).
//!
//! A guest needs more than its own host to shut down: a quorum renews its lease and evicts failed replicas, and other
//! hosts may have its disks. So a daemon announces its exit, and stays until the guests that depend on it are off.
//!
//! ```text
//!            ShutDownCluster                         ResumeVms          ResumeVms, without a priority
//!   (none) ------------------> Requested ----------> Starting { .. } -------------------------------> (none)
//!      |                          ^                     ^   |  ^
//!      |     AnnounceQuorumEnd    |                     |   '--'  once for each priority
//!      '---------------------> QuorumEnding ------------'
//! ```
//! None of this changes a VM's desired state, or who may run it. It only asks guests to stop, and delays their start.

use alloc::{collections::BTreeSet, vec::Vec};

use serde::{Deserialize, Serialize};

use crate::{
    failure_detector::{LivenessVerdict, NodeHealth},
    id::{NodeId, OpId},
    vm::VmPlacementPriority,
};

/// The shutdowns in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shutdowns {
    /// Nodes whose daemon has announced its exit, until their next daemon starts.
    pub exiting: BTreeSet<NodeId>,
    /// The shutdown of the whole cluster.
    pub cluster: Option<ClusterShutdown>,
}

/// A shutdown of the whole cluster, until all its VMs may start again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterShutdown {
    /// The proposal that began the current phase. A late proposal about an earlier phase is refused.
    pub id: OpId,
    pub phase: ShutdownPhase,
}

/// The phase of a [`ClusterShutdown`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShutdownPhase {
    /// A user has asked for it: all guests shut down.
    Requested {
        /// The hosts that were up at that time.
        hosts: BTreeSet<NodeId>,
        /// The nodes whose daemon has started again since.
        restarted: BTreeSet<NodeId>,
    },
    /// Too few voters will be left: the guests that need a quorum shut down.
    QuorumEnding,
    /// The hosts are back.
    Starting {
        /// The lowest priority whose VMs may start.
        priority: VmPlacementPriority,
    },
}

/// The reason why a guest has to be off, whatever its desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownReason {
    /// A user has shut down the cluster.
    Requested,
    /// It needs the quorum, which is ending.
    QuorumEnding,
    /// Its primary and its secondary are both exiting.
    PairExiting,
    /// All in-sync replicas of one of its disks are on exiting nodes, such as this one.
    DiskExiting(NodeId),
}

/// The fate of the quorum once all exiting nodes are gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumOutlook {
    /// A majority of the voters stays.
    Holds,
    /// No majority stays.
    Ends,
    /// It depends on voters that are neither known to be alive nor to be down, as just after an election.
    Undecided,
}

impl Shutdowns {
    /// True if nothing is shutting down.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.exiting.is_empty() && self.cluster.is_none()
    }

    /// The phase of the cluster's shutdown, if there is one.
    #[must_use]
    pub fn phase(&self) -> Option<&ShutdownPhase> {
        self.cluster.as_ref().map(|shutdown| &shutdown.phase)
    }

    /// True from the beginning of the cluster's shutdown until its first VMs may start again.
    #[must_use]
    pub fn is_cluster_stopping(&self) -> bool {
        matches!(self.phase(), Some(ShutdownPhase::Requested { .. } | ShutdownPhase::QuorumEnding))
    }

    /// Predicts whether `voters` keep their quorum, from the leader's view of their `health`.
    #[must_use]
    pub fn quorum_outlook(&self, voters: &[NodeId], health: &[NodeHealth]) -> QuorumOutlook {
        // A node that cannot write its log still sends heartbeats, but cannot vote (safety rule 23).
        let may_stay = |node: &&NodeHealth| {
            voters.contains(&node.node)
                && !self.exiting.contains(&node.node)
                && node.verdict != LivenessVerdict::Down
                && node.log.failure().is_none()
        };
        let candidates: Vec<&NodeHealth> = health.iter().filter(may_stay).collect();
        // A new leader considers every node alive at first. Only a known incarnation proves that a heartbeat has
        // arrived.
        let alive =
            candidates.iter().filter(|node| node.verdict == LivenessVerdict::Alive && node.incarnation.is_some());

        let majority = voters.len() / 2 + 1;
        if alive.count() >= majority {
            QuorumOutlook::Holds
        } else if candidates.len() < majority {
            QuorumOutlook::Ends
        } else {
            QuorumOutlook::Undecided
        }
    }
}
