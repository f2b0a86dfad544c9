//! The compact encoding of control messages: serde through bincode, integers in fixed width and little-endian. With
//! fixed width, the bytes that bincode counts against its limit are the bytes on the wire, so the limit is exact.
//!
//! Only this module uses bincode, so that replacing it is a single change (see `docs/adr/` for the reasons). Enum
//! variants are encoded by position: add new ones at the end and never reorder them.

use alloc::vec::Vec;

use bincode::{
    config::{self, Config, Configuration, Fixint, LittleEndian},
    enc::write::Writer,
    error::{DecodeError as RawDecode, EncodeError as RawEncode},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::limits::{self, EncodedSizeLimit};

/// A value that cannot be encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireEncodeError {
    /// The encoding would exceed the limit of its class.
    #[error("the encoding would exceed {limit_bytes} bytes, the limit of this kind of message")]
    TooLarge { limit_bytes: usize },
    /// The type has no encoding: a sequence without a length, or a `Serialize` that failed.
    #[error("the value has no encoding")]
    Unencodable,
}

/// The bytes do not encode a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireDecodeError {
    /// The message exceeds the limit of its class.
    #[error("{found_bytes} bytes, but the limit for this kind of message is {limit_bytes}")]
    TooLarge { found_bytes: usize, limit_bytes: usize },
    /// The bytes end in the middle of a value, or announce more than they hold.
    #[error("the message ends in the middle of a value")]
    Truncated,
    /// The value ends before the bytes do.
    #[error("{extra_bytes} bytes follow the end of the message")]
    Trailing { extra_bytes: usize },
    /// Some bytes are invalid at their position.
    #[error("the bytes are not a value of the expected type")]
    Malformed,
}

type FixedIntConfig = Configuration<LittleEndian, Fixint>;
const FIXED: FixedIntConfig = config::standard().with_fixed_int_encoding();

/// Encodes a value in at most `limit`.
///
/// # Errors
/// If it is larger, or its type has no encoding.
pub fn encode<T: Serialize + ?Sized>(value: &T, limit: EncodedSizeLimit) -> Result<Vec<u8>, WireEncodeError> {
    let mut bounded = BoundedWriter { bytes: Vec::new(), limit_bytes: limit.bytes(), overflowed: false };
    match bincode::serde::encode_into_writer(value, &mut bounded, FIXED) {
        Ok(()) => Ok(bounded.bytes),
        Err(_) if bounded.overflowed => Err(WireEncodeError::TooLarge { limit_bytes: limit.bytes() }),
        Err(_) => Err(WireEncodeError::Unencodable),
    }
}

/// Decodes a value from exactly these bytes. Never panics on any input, and allocates no more than the limit for any
/// one string or byte string.
///
/// # Errors
/// If there are too many or too few bytes, or invalid ones.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], limit: EncodedSizeLimit) -> Result<T, WireDecodeError> {
    if bytes.len() > limit.bytes() {
        return Err(WireDecodeError::TooLarge { found_bytes: bytes.len(), limit_bytes: limit.bytes() });
    }

    // bincode takes its limit as a constant, so each class needs a call of its own.
    match limit {
        EncodedSizeLimit::Small => decode_with(bytes, FIXED.with_limit::<{ limits::SMALL_BYTES_MAX }>()),
        EncodedSizeLimit::Control => decode_with(bytes, FIXED.with_limit::<{ limits::CONTROL_BYTES_MAX }>()),
        EncodedSizeLimit::Consensus => decode_with(bytes, FIXED.with_limit::<{ limits::CONSENSUS_BYTES_MAX }>()),
        EncodedSizeLimit::State => decode_with(bytes, FIXED.with_limit::<{ limits::STATE_BYTES_MAX }>()),
    }
}

fn decode_with<T: DeserializeOwned, C: Config>(bytes: &[u8], config: C) -> Result<T, WireDecodeError> {
    let (value, used) = bincode::serde::decode_from_slice(bytes, config).map_err(classify)?;
    match bytes.len() - used {
        0 => Ok(value),
        extra_bytes => Err(WireDecodeError::Trailing { extra_bytes }),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the variants are another crate's and all the rest mean the same")]
fn classify(error: RawDecode) -> WireDecodeError {
    // The input is within the limit, so a value that exceeds the limit has announced more bytes than there are.
    match error {
        RawDecode::UnexpectedEnd { .. } | RawDecode::LimitExceeded => WireDecodeError::Truncated,
        _ => WireDecodeError::Malformed,
    }
}

/// A vector that refuses to grow beyond its limit, so that an oversized value is not built before it is measured.
struct BoundedWriter {
    bytes: Vec<u8>,
    limit_bytes: usize,
    overflowed: bool,
}

impl Writer for BoundedWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), RawEncode> {
        if bytes.len() > self.limit_bytes - self.bytes.len() {
            self.overflowed = true;
            return Err(RawEncode::Other("over the limit"));
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use alloc::{string::String, vec};

    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;
    use crate::id::{ClusterId, NodeId};
    use EncodedSizeLimit::{Control, Small, State};

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    enum Sample {
        Nothing,
        Text(String),
        Many { cluster: ClusterId, nodes: Vec<NodeId>, bytes: Vec<u8>, maybe: Option<u32> },
    }

    fn sample() -> impl Strategy<Value = Sample> {
        prop_oneof![
            Just(Sample::Nothing),
            ".{0,40}".prop_map(Sample::Text),
            (any::<[u8; 16]>(), vec_of(any::<u64>()), vec_of(any::<u8>()), any::<Option<u32>>()).prop_map(
                |(cluster, nodes, bytes, maybe)| Sample::Many {
                    cluster: ClusterId(cluster),
                    nodes: nodes.into_iter().map(NodeId).collect(),
                    bytes,
                    maybe,
                }
            ),
        ]
    }

    fn vec_of<T: core::fmt::Debug>(item: impl Strategy<Value = T>) -> impl Strategy<Value = Vec<T>> {
        proptest::collection::vec(item, 0..50)
    }

    proptest! {
        #[test]
        fn values_survive_a_round_trip(value in sample()) {
            let bytes = encode(&value, Small).unwrap();
            prop_assert_eq!(decode::<Sample>(&bytes, Small), Ok(value));
        }

        #[test]
        fn garbage_is_refused_or_round_trips(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(value) = decode::<Sample>(&bytes, Small) {
                prop_assert_eq!(encode(&value, Small).unwrap(), bytes);
            }
        }

        #[test]
        fn truncated_message_is_refused(value in sample(), cut in 1_usize..20) {
            let bytes = encode(&value, Small).unwrap();
            let short = &bytes[..bytes.len().saturating_sub(cut)];
            prop_assert!(decode::<Sample>(short, Small).is_err());
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let value = Sample::Many {
            cluster: ClusterId([7; 16]),
            nodes: vec![NodeId(1), NodeId(0x0203)],
            bytes: vec![9, 8],
            maybe: Some(5),
        };
        let golden = [
            &[2, 0, 0, 0][..],
            &[7; 16],
            &[2, 0, 0, 0, 0, 0, 0, 0],
            &[1, 0, 0, 0, 0, 0, 0, 0],
            &[3, 2, 0, 0, 0, 0, 0, 0],
            &[2, 0, 0, 0, 0, 0, 0, 0, 9, 8],
            &[1, 5, 0, 0, 0],
        ]
        .concat();
        assert_eq!(encode(&value, Small).unwrap(), golden);
    }

    #[test]
    fn trailing_bytes_are_refused() {
        let mut bytes = encode(&Sample::Nothing, Small).unwrap();
        bytes.extend([0, 0]);
        assert_eq!(decode::<Sample>(&bytes, Small), Err(WireDecodeError::Trailing { extra_bytes: 2 }));
    }

    #[test]
    fn encoder_and_decoder_enforce_the_limit() {
        let fits = vec![1_u8; limits::SMALL_BYTES_MAX - 8];
        let bytes = encode(&fits, Small).unwrap();
        assert_eq!(bytes.len(), limits::SMALL_BYTES_MAX);
        assert_eq!(decode::<Vec<u8>>(&bytes, Small).unwrap(), fits);

        let over = vec![1_u8; limits::SMALL_BYTES_MAX - 7];
        let refused = WireEncodeError::TooLarge { limit_bytes: limits::SMALL_BYTES_MAX };
        assert_eq!(encode(&over, Small), Err(refused));
        let bytes = encode(&over, Control).unwrap();
        assert!(matches!(decode::<Vec<u8>>(&bytes, Small), Err(WireDecodeError::TooLarge { .. })));
    }

    #[test]
    fn declared_length_is_not_trusted() {
        let huge_length = u64::MAX.to_le_bytes();
        assert_eq!(decode::<String>(&huge_length, State), Err(WireDecodeError::Truncated));
    }
}
