//! Join tokens, with the cryptography and the randomness that [`pollux_wire::join_token`] lacks.

use std::{
    fmt,
    net::SocketAddr,
    ops::Deref,
    str::FromStr,
    time::{Duration, SystemTime},
};

use pollux_wire::{id::ClusterId, join_token};

pub use join_token::JoinTokenParseError;

use crate::certificate::{CertificateFingerprint, sha256};

/// A join token. Its holder can join once, under the name in it, until it expires.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken(pub join_token::JoinTokenFields);

impl JoinToken {
    /// Creates a token with a new secret.
    ///
    /// # Errors
    /// If the name is not valid for a node, or there are no addresses or too many.
    pub fn create(
        cluster: ClusterId,
        ca_fingerprint: CertificateFingerprint,
        node_name: &str,
        addresses: Vec<SocketAddr>,
        expires: SystemTime,
    ) -> Result<Self, JoinTokenParseError> {
        let token = join_token::JoinTokenFields {
            cluster,
            ca_fingerprint: ca_fingerprint.0,
            node_name: node_name.to_owned(),
            addresses,
            secret: rand::random(),
            expires_unix_s: expires.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO).as_secs(),
        };
        token.check()?;
        Ok(Self(token))
    }

    /// The fingerprint of the cluster CA.
    #[must_use]
    pub fn pinned_ca(&self) -> CertificateFingerprint {
        CertificateFingerprint(self.ca_fingerprint)
    }

    /// SHA-256 of the secret, which the cluster stores instead of the secret itself.
    #[must_use]
    pub fn secret_hash(&self) -> [u8; 32] {
        Self::hash(&self.secret)
    }

    /// The hash of a joiner's secret, to compare with the stored one.
    #[must_use]
    pub fn hash(secret: &[u8; 32]) -> [u8; 32] {
        sha256(secret)
    }
}

impl Deref for JoinToken {
    type Target = join_token::JoinTokenFields;

    fn deref(&self) -> &join_token::JoinTokenFields {
        &self.0
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.write(sha256).map_err(|_| fmt::Error)?)
    }
}

impl FromStr for JoinToken {
    type Err = JoinTokenParseError;

    fn from_str(text: &str) -> Result<Self, JoinTokenParseError> {
        join_token::JoinTokenFields::read(text, sha256).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        let mut token = JoinToken::create(
            ClusterId([5; 16]),
            CertificateFingerprint([6; 32]),
            "leda",
            vec!["10.0.0.1:7000".parse().unwrap(), "[fd00::1]:7000".parse().unwrap()],
            SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000),
        )
        .unwrap();
        token.0.secret = [9; 32];
        token
    }

    #[test]
    fn a_token_survives_being_pasted() {
        let line = token().to_string();
        assert!(!line.contains(char::is_whitespace));
        assert_eq!(format!("  {line}\n").parse::<JoinToken>(), Ok(token()));
    }

    #[test]
    fn token_format_is_unchanged() {
        assert_eq!(
            token().to_string(),
            "pollux1.BQUFBQUFBQUFBQUFBQUFBQYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBAAAAAAAAABsZWRhAgAAAAAAAAAAAAAACgAAAVgbAQAAAP0AAAAAAAAAAAAAAAAAAAFYGwkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJANJJawAAAABPOGiC"
        );
    }

    #[test]
    fn a_mistyped_token_is_refused() {
        let line = token().to_string();
        let mistyped = line.replacen('C', "D", 1);
        assert_ne!(mistyped, line);
        assert_eq!(mistyped.parse::<JoinToken>(), Err(JoinTokenParseError::Checksum));
    }

    #[test]
    fn the_secret_stays_out_of_logs() {
        assert!(!format!("{:?}", token()).contains('9'));
    }

    #[test]
    fn token_needs_valid_name_and_address() {
        let expires = SystemTime::now();
        let create = |name, addresses| {
            JoinToken::create(ClusterId([1; 16]), CertificateFingerprint([1; 32]), name, addresses, expires)
        };
        assert_eq!(create("leda", vec![]), Err(JoinTokenParseError::Addresses));
        assert_eq!(create("leda!", vec!["10.0.0.1:1".parse().unwrap()]), Err(JoinTokenParseError::Name));
    }
}
