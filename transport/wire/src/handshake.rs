//! The handshake of every connection, on the first stream that the dialling side opens.
//!
//! ```text
//! Hello, 32 bytes                           Reply, 16 bytes
//!  0  magic "PLUX"                           0  magic "PLUX"
//!  4  version                                4  version of the accepting side
//!  5  class                                  5  verdict
//!  6  zero, 2 bytes                          6  zero, 2 bytes
//!  8  cluster, 16 bytes                      8  node of the accepting side, 8 bytes
//! 24  node of the dialling side, 8 bytes
//! ```
//! Integers are little-endian. The magic, version field and length of both are the same in every version, so that any
//! two builds can detect a version mismatch.

use zerocopy::{
    FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned,
    little_endian::{U16, U64},
};

use crate::id::{ClusterId, NodeId};

/// The first bytes of every connection.
pub const MAGIC: [u8; 4] = *b"PLUX";
/// Size of a [`PeerHandshakeHello`], in bytes.
pub const HELLO_BYTES: usize = 32;
/// Size of a [`HelloReply`], in bytes.
pub const HELLO_REPLY_BYTES: usize = 16;

/// The purpose of a connection. Each connection has a single class, so that a bulk transfer cannot delay a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConnectionPurpose {
    /// Consensus calls.
    Consensus = 1,
    /// Everything between daemons that is not consensus: VM streams and daemon calls.
    Bulk = 2,
    /// One join, from a node that has no certificate yet.
    Join = 3,
}

impl ConnectionPurpose {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::Consensus, Self::Bulk, Self::Join].into_iter().find(|known| *known as u8 == byte)
    }
}

/// The first message of the dialling side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerHandshakeHello {
    /// Its version of the protocol.
    pub version: u8,
    /// The purpose of the connection.
    pub purpose: ConnectionPurpose,
    /// The cluster to which it belongs, or which it wants to join.
    pub cluster: ClusterId,
    /// Its id; 0 when it joins.
    pub node: NodeId,
}

/// The decision of the answering side.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeVerdict {
    /// The connection is open.
    #[error("accepted")]
    Accepted = 1,
    /// The answering side does not support the other's version; the answer has its own.
    #[error("it speaks another version of the protocol")]
    WrongVersion = 2,
    /// The answering side is in another cluster.
    #[error("it belongs to another cluster")]
    WrongCluster = 3,
    /// The hello contradicts the certificate.
    #[error("the claimed identity or purpose does not match the certificate")]
    WrongIdentity = 4,
    /// The node was removed from the cluster.
    #[error("this node is no longer part of the cluster")]
    NotAdmitted = 5,
    /// The answering side has reached its limit of connections.
    #[error("it has reached its limit of connections")]
    Busy = 6,
}

impl HandshakeVerdict {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::Accepted, Self::WrongVersion, Self::WrongCluster, Self::WrongIdentity, Self::NotAdmitted, Self::Busy]
            .into_iter()
            .find(|known| *known as u8 == byte)
    }
}

/// The reply to a hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HelloReply {
    /// Its version of the protocol.
    pub version: u8,
    pub verdict: HandshakeVerdict,
    /// Its id.
    pub node: NodeId,
}

/// The bytes are not a valid hello or answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeDecodeError {
    /// The other side does not speak the Pollux protocol.
    #[error("the other side does not speak the Pollux protocol")]
    NotPollux,
    /// The other side uses another version. The rest of its hello cannot be interpreted.
    #[error("the other side speaks protocol version {theirs}, this side speaks {ours}")]
    Version {
        /// The version of this side.
        ours: u8,
        /// The version of the other side.
        theirs: u8,
    },
    /// The version matches, but the content is invalid.
    #[error("the other side's handshake is malformed")]
    Malformed,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHello {
    magic: [u8; 4],
    version: u8,
    purpose: u8,
    zero: U16,
    cluster: [u8; 16],
    node: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHelloReply {
    magic: [u8; 4],
    version: u8,
    verdict: u8,
    zero: U16,
    node: U64,
}

const _: () = assert!(size_of::<RawHello>() == HELLO_BYTES && size_of::<RawHelloReply>() == HELLO_REPLY_BYTES);

impl PeerHandshakeHello {
    /// The encoding for the wire.
    #[must_use]
    pub fn to_bytes(self) -> [u8; HELLO_BYTES] {
        zerocopy::transmute!(RawHello {
            magic: MAGIC,
            version: self.version,
            purpose: self.purpose as u8,
            zero: U16::ZERO,
            cluster: self.cluster.0,
            node: U64::new(self.node.0),
        })
    }

    /// Parses a hello, for a side that uses version `ours`.
    ///
    /// # Errors
    /// If it is malformed, or of another version.
    pub fn parse(bytes: [u8; HELLO_BYTES], ours: u8) -> Result<Self, HandshakeDecodeError> {
        let raw: RawHello = zerocopy::transmute!(bytes);
        check_header(raw.magic, raw.version, raw.zero, ours)?;
        let purpose = ConnectionPurpose::from_byte(raw.purpose).ok_or(HandshakeDecodeError::Malformed)?;
        Ok(Self { version: raw.version, purpose, cluster: ClusterId(raw.cluster), node: NodeId(raw.node.get()) })
    }
}

impl HelloReply {
    /// The encoding for the wire.
    #[must_use]
    pub fn to_bytes(self) -> [u8; HELLO_REPLY_BYTES] {
        zerocopy::transmute!(RawHelloReply {
            magic: MAGIC,
            version: self.version,
            verdict: self.verdict as u8,
            zero: U16::ZERO,
            node: U64::new(self.node.0),
        })
    }

    /// Parses an answer, for a side that uses version `ours`.
    ///
    /// # Errors
    /// If it is malformed, or the answering side uses another version.
    pub fn parse(bytes: [u8; HELLO_REPLY_BYTES], ours: u8) -> Result<Self, HandshakeDecodeError> {
        let raw: RawHelloReply = zerocopy::transmute!(bytes);
        check_header(raw.magic, raw.version, raw.zero, ours)?;
        let verdict = HandshakeVerdict::from_byte(raw.verdict).ok_or(HandshakeDecodeError::Malformed)?;
        Ok(Self { version: raw.version, verdict, node: NodeId(raw.node.get()) })
    }
}

/// Checks the fields that a hello and its reply share.
fn check_header(magic: [u8; 4], theirs: u8, zero: U16, ours: u8) -> Result<(), HandshakeDecodeError> {
    if magic != MAGIC || theirs == 0 {
        return Err(HandshakeDecodeError::NotPollux);
    }
    // The version comes before the other fields, which another version may use differently.
    if theirs != ours {
        return Err(HandshakeDecodeError::Version { ours, theirs });
    }
    if zero == U16::ZERO { Ok(()) } else { Err(HandshakeDecodeError::Malformed) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HELLO: PeerHandshakeHello = PeerHandshakeHello {
        version: 1,
        purpose: ConnectionPurpose::Bulk,
        cluster: ClusterId([0xab; 16]),
        node: NodeId(0x0102),
    };

    #[test]
    fn hello_matches_golden_bytes() {
        let golden = [&b"PLUX"[..], &[1, 2, 0, 0], &[0xab; 16], &[2, 1, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(HELLO.to_bytes()[..], golden[..]);
        assert_eq!(PeerHandshakeHello::parse(HELLO.to_bytes(), 1), Ok(HELLO));
    }

    #[test]
    fn reply_matches_golden_bytes() {
        let answer = HelloReply { version: 1, verdict: HandshakeVerdict::Busy, node: NodeId(3) };
        let golden = [&b"PLUX"[..], &[1, 6, 0, 0], &[3, 0, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(answer.to_bytes()[..], golden[..]);
        assert_eq!(HelloReply::parse(answer.to_bytes(), 1), Ok(answer));
    }

    #[test]
    fn version_mismatch_is_reported_first() {
        let mut bytes = HELLO.to_bytes();
        bytes[4] = 9;
        bytes[5..].fill(0xff);
        assert_eq!(PeerHandshakeHello::parse(bytes, 1), Err(HandshakeDecodeError::Version { ours: 1, theirs: 9 }));
    }

    #[test]
    fn zero_version_or_purpose_is_invalid() {
        let mut no_version = HELLO.to_bytes();
        no_version[4] = 0;
        assert_eq!(PeerHandshakeHello::parse(no_version, 1), Err(HandshakeDecodeError::NotPollux));
        let mut no_purpose = HELLO.to_bytes();
        no_purpose[5] = 0;
        assert_eq!(PeerHandshakeHello::parse(no_purpose, 1), Err(HandshakeDecodeError::Malformed));
    }

    proptest! {
        #[test]
        fn accepted_messages_round_trip(bytes in any::<[u8; 32]>(), answer in any::<[u8; 16]>()) {
            if let Ok(hello) = PeerHandshakeHello::parse(bytes, 1) {
                prop_assert_eq!(hello.to_bytes(), bytes);
            }
            if let Ok(parsed) = HelloReply::parse(answer, 1) {
                prop_assert_eq!(parsed.to_bytes(), answer);
            }
        }

        #[test]
        fn a_flipped_byte_never_panics(at in 0_usize..32, with in any::<u8>()) {
            let mut bytes = HELLO.to_bytes();
            bytes[at] ^= with;
            let _ = PeerHandshakeHello::parse(bytes, 1);
        }
    }
}
