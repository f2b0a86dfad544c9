//! The event log: a bounded list with consecutive numbers, so that a reader can resume where it stopped.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::{
    UnixMs,
    id::{NodeId, OpId, VmId, VolumeId},
};

/// One event. The last [`crate::limits::EVENTS_MAX`] are kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// Rises by one with each event, without gaps.
    pub number: u64,
    /// The time, by the proposer's clock.
    pub at: UnixMs,
    /// The node that it is about.
    pub node: Option<NodeId>,
    /// The VM that it is about.
    pub vm: Option<VmId>,
    /// The operation that it is part of.
    pub op: Option<OpId>,
    /// One human-readable sentence.
    pub text: String,
    /// The volume that it is about.
    pub volume: Option<VolumeId>,
    /// The remote user who requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Set if notification channels are told about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notice: Option<Notice>,
}

/// The reason why an event is worth a notification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    /// The cluster acted by itself.
    Action,
    /// The problem with this key has begun.
    ProblemRaised(String),
    /// The problem with this key has ended.
    ProblemCleared(String),
}
