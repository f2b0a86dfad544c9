//! The record that shared storage keeps beside a replica.

use alloc::{string::String, vec::Vec};
use core::fmt;

use pollux_wire::{
    cbor_record,
    codec::{WireDecodeError, WireEncodeError},
    id::{Generation, NodeId},
    limits::EncodedSizeLimit,
};
use serde::{Deserialize, Serialize};

/// A node's right to be the gateway of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayClaim {
    /// The fencing token. It rises whenever another node becomes the gateway.
    pub generation: Generation,
    pub node: NodeId,
}

/// The name by which the storage knows one client, and can refuse it. No later client has the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClientAddress(pub String);

/// The last gateway of a replica. The clients of all earlier ones are blocklisted, or have ended without a write in
/// flight.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRecord {
    pub claim: GatewayClaim,
    /// `None`: it has released the replica, and need not be fenced.
    pub client: Option<ClientAddress>,
}

impl GatewayClaim {
    /// True if this claim may replace `recorded`. A node repeats its own after a restart. Two nodes have the same
    /// generation only if both halves of a split cluster were recovered, and then the first keeps the replica.
    #[must_use]
    pub fn may_follow(self, recorded: Self) -> bool {
        self.generation > recorded.generation || self == recorded
    }
}

impl GatewayRecord {
    /// The maximum length of an encoded record, in bytes.
    pub const BYTES_MAX: usize = EncodedSizeLimit::Small.bytes();

    /// Its form on the storage.
    ///
    /// # Errors
    /// If the address is absurdly long.
    pub fn encode(&self) -> Result<Vec<u8>, WireEncodeError> {
        cbor_record::encode(self, EncodedSizeLimit::Small)
    }

    /// The inverse of [`Self::encode`].
    ///
    /// # Errors
    /// If these bytes are not a record.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireDecodeError> {
        cbor_record::decode(bytes, EncodedSizeLimit::Small)
    }
}

impl fmt::Display for GatewayClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.node, self.generation)
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(generation: u64, node: u64) -> GatewayClaim {
        GatewayClaim { generation: Generation(generation), node: NodeId(node) }
    }

    #[test]
    fn claim_follows_older_ones_and_itself() {
        assert!(claim(5, 1).may_follow(claim(4, 2)));
        assert!(claim(5, 1).may_follow(claim(5, 1)));
        assert!(!claim(5, 1).may_follow(claim(5, 2)));
        assert!(!claim(5, 1).may_follow(claim(6, 1)));
    }

    #[test]
    fn record_format_is_fixed() {
        let record = GatewayRecord { claim: claim(7, 2), client: Some(ClientAddress("10.0.0.2:0/9".into())) };
        let stored = b"\xa2\x65claim\xa2\x6ageneration\x07\x64node\x02\x66client\x6c10.0.0.2:0/9";

        assert_eq!(record.encode().unwrap(), stored);
        assert_eq!(GatewayRecord::decode(stored).unwrap(), record);
        for length in 0..stored.len() {
            assert!(GatewayRecord::decode(&stored[..length]).is_err(), "a truncated record would name no client");
        }
    }
}
