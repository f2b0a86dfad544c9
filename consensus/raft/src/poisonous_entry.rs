//! Describes a log entry whose application panics, and the part of the log that is dropped with it.

use std::fmt;

use openraft::CommittedLeaderId;
use pollux_state::{
    ClusterState, Command,
    id::{NodeId, PoolId, VmId, VolumeId},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{openraft_types::LogId, panic_boundary::ProposalPanic};

/// Added to the term and the index of a dropped entry. No log can have grown that far beyond an entry that nobody has
/// applied, so Raft sees every node that still has the entry as far behind.
const DROP_GAP: u64 = 1_000_000_000;

/// A log entry whose application panics. It holds no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoisonousEntry {
    pub(crate) id: LogId,
    /// The kind of the command that panics. The entry may hold others.
    kind: String,
    /// The objects that the command names, such as `VM web`.
    subjects: Vec<String>,
    /// The name of the node that has proposed it.
    proposer: String,
    /// File and line of the panic.
    location: String,
}

impl PoisonousEntry {
    /// `state` supplies the names of objects.
    pub(crate) fn new(id: LogId, panic: &ProposalPanic, state: &ClusterState) -> Self {
        let (kind, fields) = kind_and_fields(&panic.proposal.command);
        Self {
            id,
            kind,
            subjects: subjects(&fields, state),
            proposer: state.node_name(panic.proposal.proposer),
            location: panic.location.0.clone(),
        }
    }

    /// Its index in the log.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.id.index
    }
}

impl fmt::Display for PoisonousEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, kind, subjects, proposer, location } = self;
        write!(f, "log entry {} ({kind}", id.index)?;
        if !subjects.is_empty() {
            write!(f, " for {}", subjects.join(" and "))?;
        }
        write!(f, ", proposed by {proposer}) panics at {location}")
    }
}

/// The name under which the log stores this kind of command.
#[must_use]
pub fn command_kind(command: &Command) -> String {
    kind_and_fields(command).0
}

fn kind_and_fields(command: &Command) -> (String, Value) {
    if let Ok(Value::Object(variant)) = serde_json::to_value(command)
        && let Some(kind_and_fields) = variant.into_iter().next()
    {
        return kind_and_fields;
    }
    ("a command".to_owned(), Value::Null)
}

/// Reads only IDs and names, because any other field may be a secret.
fn subjects(fields: &Value, state: &ClusterState) -> Vec<String> {
    let mut subjects = Vec::new();
    if let Ok(id) = VmId::deserialize(&fields["vm"]) {
        subjects.push(state.vms.get(&id).map_or_else(|| id.to_string(), |vm| format!("VM {}", vm.spec.name)));
    }
    if let Ok(id) = VolumeId::deserialize(&fields["volume"]) {
        let volume = state.volumes.get(&id);
        subjects.push(volume.map_or_else(|| id.to_string(), |volume| format!("volume {}", volume.name)));
    }
    if let Ok(id) = NodeId::deserialize(&fields["node"]) {
        subjects.push(format!("node {}", state.node_name(id)));
    }
    if let Ok(id) = PoolId::deserialize(&fields["pool"]) {
        subjects.push(format!("pool {}", state.pool_location(id)));
    }

    // Objects that the command creates have no ID yet. Nothing has validated their names.
    let names = [&fields["name"], &fields["node_name"], &fields["spec"]["name"]];
    subjects.extend(names.into_iter().filter_map(Value::as_str).map(|name| format!("{name:?}")));
    subjects
}

/// The drop of a poisonous entry, and of all entries after it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryDrop {
    pub(crate) entry: PoisonousEntry,
    /// The entry before it.
    pub(crate) last_kept: LogId,
}

impl EntryDrop {
    /// The position from which the log continues, with the state after `last_kept`. Every node computes the same.
    pub(crate) fn resume_at(&self) -> LogId {
        let LogId { leader_id, index } = self.entry.id;
        let leader = CommittedLeaderId::new(leader_id.term.saturating_add(DROP_GAP), leader_id.node_id);
        LogId::new(leader, index.saturating_add(DROP_GAP))
    }

    /// True if the entry `id` is among the dropped ones.
    pub(crate) fn covers(&self, id: LogId) -> bool {
        self.last_kept < id && id < self.resume_at()
    }
}

/// A node's answer to the question whether an entry may be dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DropVerdict {
    /// It has never applied the entry.
    NeverApplied,
    /// An earlier daemon had the entry in its log, and did not record a crash at its first attempt.
    Unsure,
    /// It has applied the entry, and may have acted on it.
    Applied,
    /// It has dropped the entry already.
    Dropped,
    /// Its daemon is starting.
    NotReady,
}
