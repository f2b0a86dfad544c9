//! Reads values in format 8 of the log: encoded by position, without names.
//!
//! The types here are frozen. They only describe the order of the bytes, so they have the fields of that time and no
//! documentation; the current types are in `pollux_state`. A value is read with the frozen type and converted to a
//! record, which the current type reads like any other: fields added since get their defaults. Nothing is written in
//! this format.

mod command;
mod state;

use pollux_wire::{cbor_record, codec};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    encoding::{RaftCodecError, STORED},
    openraft_types::{LogId, Membership},
};

/// A value of the store that can be read in every supported format.
pub(crate) trait VersionedStoreValue: Serialize + DeserializeOwned {
    /// The frozen type.
    type Format8: Serialize + DeserializeOwned;

    /// Reads a value in format 8.
    fn from_format8(bytes: &[u8]) -> Result<Self, RaftCodecError> {
        let frozen: Self::Format8 = codec::decode(bytes, STORED)?;
        let record = cbor_record::encode(&frozen, STORED)?;
        Ok(cbor_record::decode(&record, STORED)?)
    }
}

/// An entry of the log.
#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    log_id: LogId,
    payload: Payload,
}

#[derive(Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "it lives for one conversion")]
enum Payload {
    Blank,
    Normal(command::Proposal),
    Membership(Membership),
}

impl VersionedStoreValue for crate::openraft_types::Entry {
    type Format8 = Entry;
}

impl VersionedStoreValue for pollux_state::ClusterState {
    type Format8 = state::ClusterState;
}

// openraft's own types have not changed since.
impl VersionedStoreValue for LogId {
    type Format8 = Self;
}

impl VersionedStoreValue for crate::openraft_types::Vote {
    type Format8 = Self;
}

impl VersionedStoreValue for crate::openraft_types::SnapshotMeta {
    type Format8 = Self;
}

#[cfg(test)]
mod tests {
    use pollux_state::{ClusterState, Proposal};
    use pollux_wire::limits::EncodedSizeLimit;

    use super::*;

    fn from_hex(digits: &str) -> Vec<u8> {
        let pairs = (0..digits.len()).step_by(2).map(|at| &digits[at..at + 2]);
        pairs.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
    }

    /// The file was written by the last release with format 8, and has the same proposals as records.
    #[test]
    fn every_kind_of_command_means_what_it_did() {
        let then = include_str!("format8/golden/proposals.hex").lines();
        let now = include_str!("../../../state/src/tests/golden/proposals.hex").lines();
        let mut read = 0;
        for (then, now) in then.zip(now) {
            let frozen: command::Proposal = codec::decode(&from_hex(then), EncodedSizeLimit::Small).unwrap();
            let record = cbor_record::encode(&frozen, EncodedSizeLimit::Small).unwrap();
            let now: Proposal = cbor_record::decode(&from_hex(now), EncodedSizeLimit::Small).unwrap();
            assert_eq!(cbor_record::decode(&record, EncodedSizeLimit::Small), Ok(now));
            read += 1;
        }
        assert_eq!(read, 38, "number of proposals in format 8");
    }

    #[test]
    fn a_state_with_one_of_everything_is_read_whole() {
        let bytes = from_hex(include_str!("format8/golden/state.hex").trim());
        let state = ClusterState::from_format8(&bytes).unwrap();
        state.check().unwrap();

        // Nothing is lost: the converted value equals the frozen one.
        let frozen: state::ClusterState = codec::decode(&bytes, STORED).unwrap();
        let back: state::ClusterState =
            cbor_record::decode(&cbor_record::encode(&state, STORED).unwrap(), STORED).unwrap();
        assert_eq!(codec::encode(&back, STORED), codec::encode(&frozen, STORED));
        assert_eq!(codec::encode(&frozen, STORED).unwrap(), bytes);
    }
}
