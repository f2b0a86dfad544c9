//! A join token: lets a new node find the cluster, recognise it, and be recognised by it. One line, to be pasted:
//! `pollux1.` and the base64url encoding of the fields with a checksum of four bytes.
//!
//! The checksum is the beginning of the SHA-256 of the fields. This package has no cryptography: callers provide the
//! hash function.

use alloc::{format, string::String, vec::Vec};
use core::{fmt, net::SocketAddr};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use crate::{
    codec::{self, WireEncodeError},
    id::{ClusterId, is_node_name},
    limits::{self, EncodedSizeLimit},
};

const PREFIX: &str = "pollux1.";
const CHECKSUM_BYTES: usize = 4;

/// The SHA-256 function, provided by the caller.
pub type Sha256 = fn(&[u8]) -> [u8; 32];

/// The fields of a token. Its holder can join once, under this name, until it expires.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenFields {
    pub cluster: ClusterId,
    /// SHA-256 of the cluster CA's certificate.
    pub ca_fingerprint: [u8; 32],
    /// The name of the node that it admits.
    pub node_name: String,
    /// The addresses of members, in the order in which to try them.
    pub addresses: Vec<SocketAddr>,
    /// The secret by which the cluster recognises the joiner.
    pub secret: [u8; 32],
    /// The time from which the cluster refuses it, in seconds since the Unix epoch.
    pub expires_unix_s: u64,
}

/// Text that is not a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenParseError {
    /// The text does not begin like a token.
    #[error("this is not a join token: a token starts with \"pollux1.\"")]
    NotAToken,
    /// The token has a newer format.
    #[error("this token's format is too new for this build of pollux: upgrade this node")]
    Newer,
    /// A character that a token never contains.
    #[error("the token contains an invalid character; was it broken over two lines?")]
    Character,
    /// The checksum does not match.
    #[error("the token is incomplete or mistyped: its checksum does not match")]
    Checksum,
    /// The checksum matches, but the fields are invalid.
    #[error("the token is malformed")]
    Malformed,
    /// The name is not valid for a node.
    #[error("the token's node name is invalid")]
    Name,
    /// There is no address, or there are too many.
    #[error("a token must contain 1 to {max} addresses", max = limits::TOKEN_ADDRESSES_MAX)]
    Addresses,
}

impl JoinTokenFields {
    /// Checks the name and the number of addresses.
    ///
    /// # Errors
    /// If the name is not valid for a node, or there are no addresses or too many.
    pub fn check(&self) -> Result<(), JoinTokenParseError> {
        if !is_node_name(&self.node_name) {
            return Err(JoinTokenParseError::Name);
        }
        if !(1..=limits::TOKEN_ADDRESSES_MAX).contains(&self.addresses.len()) {
            return Err(JoinTokenParseError::Addresses);
        }
        Ok(())
    }

    /// The token as a line of text.
    ///
    /// # Errors
    /// If it is too large for a small message.
    pub fn write(&self, sha256: Sha256) -> Result<String, WireEncodeError> {
        let mut bytes = codec::encode(self, EncodedSizeLimit::Small)?;
        let checksum = sha256(&bytes);
        bytes.extend_from_slice(&checksum[..CHECKSUM_BYTES]);
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)))
    }

    /// Parses a pasted token.
    ///
    /// # Errors
    /// The first problem with it.
    pub fn read(text: &str, sha256: Sha256) -> Result<Self, JoinTokenParseError> {
        let text = text.trim();
        let Some(encoded) = text.strip_prefix(PREFIX) else {
            let is_newer = format_version(text).is_some_and(|version| version > 1);
            return Err(if is_newer { JoinTokenParseError::Newer } else { JoinTokenParseError::NotAToken });
        };
        let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        if !encoded.bytes().all(is_base64url) {
            return Err(JoinTokenParseError::Character);
        }

        // A truncated token may have an impossible length for base64; report that as a checksum error, too.
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| JoinTokenParseError::Checksum)?;
        let (fields, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(JoinTokenParseError::Checksum)?;
        if sha256(fields)[..CHECKSUM_BYTES] != checksum[..] {
            return Err(JoinTokenParseError::Checksum);
        }

        let token: Self = codec::decode(fields, EncodedSizeLimit::Small).map_err(|_| JoinTokenParseError::Malformed)?;
        token.check()?;
        Ok(token)
    }
}

/// The number in a prefix such as `pollux2.`.
fn format_version(text: &str) -> Option<u32> {
    let (digits, _) = text.strip_prefix("pollux")?.split_once('.')?;
    digits.parse().ok()
}

impl fmt::Debug for JoinTokenFields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the secret, because this ends up in logs.
        f.debug_struct("Token")
            .field("cluster", &self.cluster)
            .field("node_name", &self.node_name)
            .field("addresses", &self.addresses)
            .field("expires_unix_s", &self.expires_unix_s)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use alloc::{format, string::ToString, vec};

    use super::*;

    /// A replacement for SHA-256: different bytes give different digests.
    fn digest(bytes: &[u8]) -> [u8; 32] {
        let sum = bytes.iter().fold(7_u64, |sum, byte| sum.wrapping_mul(31).wrapping_add(u64::from(*byte)));
        let mut digest = [0; 32];
        digest[..8].copy_from_slice(&sum.to_le_bytes());
        digest
    }

    fn token() -> JoinTokenFields {
        JoinTokenFields {
            cluster: ClusterId([5; 16]),
            ca_fingerprint: [6; 32],
            node_name: "leda".to_string(),
            addresses: vec!["10.0.0.1:7000".parse().unwrap(), "[fd00::1]:7000".parse().unwrap()],
            secret: [9; 32],
            expires_unix_s: 1_800_000_000,
        }
    }

    #[test]
    fn parse_errors_are_specific() {
        let line = token().write(digest).unwrap();
        let read = |text: &str| JoinTokenFields::read(text, digest);
        assert_eq!(read("hunter2"), Err(JoinTokenParseError::NotAToken));
        assert_eq!(read(&line.replacen("pollux1", "pollux2", 1)), Err(JoinTokenParseError::Newer));
        assert_eq!(read(&format!("{} {}", &line[..20], &line[20..])), Err(JoinTokenParseError::Character));
        for cut in 1..line.len() - PREFIX.len() {
            assert_eq!(read(&line[..line.len() - cut]), Err(JoinTokenParseError::Checksum), "{cut} cut off");
        }
        let mistyped = line.replacen('C', "D", 1);
        assert_ne!(mistyped, line);
        assert_eq!(read(&mistyped), Err(JoinTokenParseError::Checksum));
    }

    #[test]
    fn parsed_token_needs_valid_name_and_address() {
        let read = |token: JoinTokenFields| JoinTokenFields::read(&token.write(digest).unwrap(), digest);
        assert_eq!(read(JoinTokenFields { node_name: "leda!".to_string(), ..token() }), Err(JoinTokenParseError::Name));
        assert_eq!(read(JoinTokenFields { addresses: vec![], ..token() }), Err(JoinTokenParseError::Addresses));
        let many = vec![token().addresses[0]; limits::TOKEN_ADDRESSES_MAX + 1];
        assert_eq!(read(JoinTokenFields { addresses: many, ..token() }), Err(JoinTokenParseError::Addresses));
        let nonsense = [1, 2, 3];
        let bytes = [&nonsense[..], &digest(&nonsense)[..CHECKSUM_BYTES]].concat();
        let line = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes));
        assert_eq!(JoinTokenFields::read(&line, digest), Err(JoinTokenParseError::Malformed));
    }
}
