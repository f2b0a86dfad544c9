//! Size-limited encoding of stored values and messages. All use the record format, so that nodes of different versions
//! can read each other's entries, snapshots and messages.

use bytes::Bytes;
use pollux_wire::{
    cbor_record,
    codec::{WireDecodeError, WireEncodeError},
    limits::EncodedSizeLimit,
};
use serde::{Serialize, de::DeserializeOwned};

/// The limit of values in the store; a snapshot is the largest.
pub(crate) const STORED: EncodedSizeLimit = EncodedSizeLimit::State;
/// The limit of messages between consensus layers.
const MESSAGE: EncodedSizeLimit = EncodedSizeLimit::Consensus;
/// The limit of one proposal. Many fit into one message.
pub(crate) const PROPOSAL: EncodedSizeLimit = EncodedSizeLimit::Small;

/// The reason why a value cannot be encoded or decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RaftCodecError {
    #[error(transparent)]
    Encode(#[from] WireEncodeError),
    #[error(transparent)]
    Decode(#[from] WireDecodeError),
    #[error("an empty value")]
    Empty,
    #[error("the value has version {found}, but this pollux supports up to {known}")]
    Version { found: u8, known: u8 },
    #[error("the cluster uses level {found}, but this version of pollux supports {known}: install a newer one")]
    Level { found: u32, known: u32 },
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, RaftCodecError> {
    Ok(cbor_record::encode(value, MESSAGE).map(Bytes::from)?)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RaftCodecError> {
    Ok(cbor_record::decode(bytes, MESSAGE)?)
}

/// Checks that a proposal is small enough for the log, and returns its size in bytes.
pub(crate) fn check_proposal<T: Serialize>(proposal: &T) -> Result<usize, RaftCodecError> {
    Ok(cbor_record::encode(proposal, PROPOSAL)?.len())
}
