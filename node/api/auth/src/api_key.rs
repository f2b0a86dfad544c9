//! A user's API key: a secret, and a prefix of the HTTPS CA's fingerprint.

use std::{fmt, str::FromStr};

use aws_lc_rs::digest::{SHA256, digest};

const PREFIX: &str = "plx_";
const SECRET_BYTES: usize = 20;
const PIN_BYTES: usize = 16;

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

/// 160 random bits. `Debug` hides them.
#[derive(Clone)]
pub struct ApiKeySecret([u8; SECRET_BYTES]);

/// The text is not a key. The error omits it, since it may be another secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not a key: expected {PREFIX} and {} hexadecimal digits", 2 * (SECRET_BYTES + PIN_BYTES))]
pub struct InvalidApiKey;

fn from_hex<const N: usize>(text: &str) -> Result<[u8; N], InvalidApiKey> {
    if text.len() != 2 * N {
        return Err(InvalidApiKey);
    }
    let (pairs, _) = text.as_bytes().as_chunks::<2>();
    let mut bytes = [0; N];
    for (byte, [high, low]) in bytes.iter_mut().zip(pairs) {
        *byte = hex_digit(*high)? << 4 | hex_digit(*low)?;
    }
    Ok(bytes)
}

fn hex_digit(character: u8) -> Result<u8, InvalidApiKey> {
    let value = char::from(character).to_digit(16).ok_or(InvalidApiKey)?;
    u8::try_from(value).map_err(|_| InvalidApiKey)
}

fn hex(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
}

impl ApiKeySecret {
    /// A new one. `None`: the system has no randomness.
    #[must_use]
    pub fn random() -> Option<Self> {
        let mut bytes = [0; SECRET_BYTES];
        aws_lc_rs::rand::fill(&mut bytes).ok()?;
        Some(Self(bytes))
    }

    /// The only form in which it is stored. It is too long to guess, so a fast hash suffices.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        sha256(&self.0)
    }
}

impl fmt::Debug for ApiKeySecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl fmt::Display for ApiKeySecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        hex(&self.0, f)
    }
}

impl FromStr for ApiKeySecret {
    type Err = InvalidApiKey;

    fn from_str(text: &str) -> Result<Self, InvalidApiKey> {
        from_hex(text).map(Self)
    }
}

/// A user's secret, with a pin of the cluster's HTTPS CA.
#[derive(Debug, Clone)]
pub struct ApiKeyWithCaPin {
    /// The part by which the cluster knows the user.
    pub secret: ApiKeySecret,
    pin: [u8; PIN_BYTES],
}

fn pin(certificate: &[u8]) -> [u8; PIN_BYTES] {
    let hash = sha256(certificate);
    std::array::from_fn(|index| hash[index])
}

impl ApiKeyWithCaPin {
    /// The key for a cluster whose authority has this certificate.
    #[must_use]
    pub fn new(secret: ApiKeySecret, authority: &[u8]) -> Self {
        Self { secret, pin: pin(authority) }
    }

    /// Identifies the key's cluster, in hexadecimal digits. It is no secret.
    #[must_use]
    pub fn cluster(&self) -> String {
        self.pin.map(|byte| format!("{byte:02x}")).concat()
    }

    /// True if this is the certificate of the key's CA.
    pub(crate) fn pins(&self, certificate: &[u8]) -> bool {
        self.pin == pin(certificate)
    }
}

impl fmt::Display for ApiKeyWithCaPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.secret)?;
        hex(&self.pin, f)
    }
}

impl FromStr for ApiKeyWithCaPin {
    type Err = InvalidApiKey;

    /// Ignores whitespace and line breaks from pasting.
    fn from_str(text: &str) -> Result<Self, InvalidApiKey> {
        let text: String = text.chars().filter(|letter| !letter.is_whitespace() && *letter != '\u{feff}').collect();
        let digits = text.strip_prefix(PREFIX).ok_or(InvalidApiKey)?;
        let (secret, pin) = digits.split_at_checked(2 * SECRET_BYTES).ok_or(InvalidApiKey)?;
        Ok(Self { secret: secret.parse()?, pin: from_hex(pin)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_key_parses_and_malformed_keys_fail() {
        let key = ApiKeyWithCaPin::new(ApiKeySecret::random().unwrap(), b"authority");
        let text = key.to_string();
        let read: ApiKeyWithCaPin = format!("\u{feff} {}\r\n{}\n", &text[..50], &text[50..]).parse().unwrap();
        assert!(read.secret.hash() == key.secret.hash() && read.pins(b"authority") && !read.pins(b"another"));
        assert!(!format!("{key:?}").contains(&key.secret.to_string()));
        for at in 0..text.len() {
            assert!(text[..at].parse::<ApiKeyWithCaPin>().is_err(), "cut at {at}");
            for wrong in ["+", "ä", "G"] {
                assert!(
                    [&text[..at], wrong, &text[at + 1..]].concat().parse::<ApiKeyWithCaPin>().is_err(),
                    "{wrong} at {at}"
                );
            }
        }
        assert!(format!("{text}00").parse::<ApiKeyWithCaPin>().is_err());
    }
}
