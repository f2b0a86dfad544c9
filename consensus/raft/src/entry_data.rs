//! The content of a log entry: one proposal, or a batch of them.

use std::fmt;

use bytes::Bytes;
use pollux_state::{AppliedEntry, ApplySafetyChecks, ClusterState, LogEntryPosition, Proposal};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};

use crate::{
    encoding::{RaftCodecError, decode, encode},
    panic_boundary::{ApplyPurpose, PanicBoundary, ProposalPanic},
};

/// One attempt to commit a proposal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) proposal: Proposal,
    /// See [`ClusterState::apply_attempt`].
    pub(crate) absent_until: u64,
}

/// The outcomes of an entry's proposals, in order. `None`: that attempt came too late, and was skipped.
pub(crate) type EntryOutcomes = Vec<Option<AppliedEntry>>;

/// An entry was not applied, or only in part.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryApplyError {
    #[error(transparent)]
    Codec(#[from] RaftCodecError),
    #[error("a proposal has panicked")]
    Panic(Box<ProposalPanic>),
}

/// The proposals of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EntryData {
    /// Written below level 7.
    Single(Box<Proposal>),
    /// A record with a list of [`Attempt`]s. It stays encoded until it is applied, so that sending it to each node
    /// costs only a copy. Older versions cannot decode the entry, and so cannot store a part of it.
    Batch(Bytes),
}

impl EntryData {
    pub(crate) fn batch(attempts: &[Attempt]) -> Result<Self, RaftCodecError> {
        encode(&attempts).map(Self::Batch)
    }

    /// The size of a batch; 0 for a single proposal.
    pub(crate) fn batch_bytes(&self) -> usize {
        if let Self::Batch(bytes) = self { bytes.len() } else { 0 }
    }

    /// The attempts in a batch; none for a single proposal.
    pub(crate) fn batched_attempts(&self) -> Result<Vec<Attempt>, RaftCodecError> {
        if let Self::Batch(bytes) = self { decode(bytes) } else { Ok(Vec::new()) }
    }

    /// Applies its proposals in order. All have the entry's position.
    pub(crate) fn apply(
        &self,
        state: &mut ClusterState,
        rules: &ApplySafetyChecks,
        position: LogEntryPosition,
        boundary: &dyn PanicBoundary,
    ) -> Result<EntryOutcomes, EntryApplyError> {
        let run = |proposal: &Proposal, apply: &mut dyn FnMut()| {
            let applied = boundary.run(ApplyPurpose::Entry, &proposal.command, apply);
            applied.map_err(|location| {
                EntryApplyError::Panic(Box::new(ProposalPanic { proposal: proposal.clone(), location }))
            })
        };

        let mut outcomes = Vec::new();
        match self {
            Self::Single(proposal) => {
                run(proposal, &mut || outcomes.push(Some(state.apply_with(rules, position, proposal))))?;
            }
            Self::Batch(_) => {
                for Attempt { proposal, absent_until } in &self.batched_attempts()? {
                    run(proposal, &mut || {
                        outcomes.push(state.apply_attempt(rules, position, proposal, *absent_until))
                    })?;
                }
            }
        }
        Ok(outcomes)
    }
}

impl Serialize for EntryData {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Single(proposal) => proposal.serialize(serializer),
            Self::Batch(bytes) => serializer.serialize_bytes(bytes),
        }
    }
}

impl<'de> Deserialize<'de> for EntryData {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(EntryDataVisitor)
    }
}

struct EntryDataVisitor;

impl<'de> Visitor<'de> for EntryDataVisitor {
    type Value = EntryData;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a proposal or a batch of proposals")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<EntryData, A::Error> {
        Box::deserialize(MapAccessDeserializer::new(map)).map(EntryData::Single)
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<EntryData, E> {
        Ok(EntryData::Batch(Bytes::copy_from_slice(bytes)))
    }
}
