//! A user's key: a secret, and the beginning of the fingerprint of the cluster's authority.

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
pub struct Secret([u8; SECRET_BYTES]);

/// The text is no key. It is not repeated: it may be another secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is no key: one is {PREFIX} and {} hexadecimal digits", 2 * (SECRET_BYTES + PIN_BYTES))]
pub struct BadKey;

fn from_hex<const N: usize>(text: &str) -> Result<[u8; N], BadKey> {
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return Err(BadKey) };
    let digit = |digit: u8| char::from(digit).to_digit(16);
    let bytes: Option<Vec<u8>> =
        pairs.iter().map(|[high, low]| u8::try_from(digit(*high)? << 4 | digit(*low)?).ok()).collect();
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or(BadKey)
}

fn hex(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
}

impl Secret {
    /// A new one. `None`: the system has no randomness.
    #[must_use]
    pub fn random() -> Option<Self> {
        let mut bytes = [0; SECRET_BYTES];
        aws_lc_rs::rand::fill(&mut bytes).ok().map(|()| Self(bytes))
    }

    /// All that is kept of it. It is too long to be guessed, so the hash need not be slow.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        sha256(&self.0)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        hex(&self.0, f)
    }
}

impl FromStr for Secret {
    type Err = BadKey;

    fn from_str(text: &str) -> Result<Self, BadKey> {
        from_hex(text).map(Self)
    }
}

/// See the module's text.
#[derive(Debug, Clone)]
pub struct Key {
    /// The part by which the cluster knows the user.
    pub secret: Secret,
    pin: [u8; PIN_BYTES],
}

fn pin(certificate: &[u8]) -> [u8; PIN_BYTES] {
    let hash = sha256(certificate);
    std::array::from_fn(|at| hash[at])
}

impl Key {
    /// The key for a cluster whose authority has this certificate.
    #[must_use]
    pub fn new(secret: Secret, authority: &[u8]) -> Self {
        Self { secret, pin: pin(authority) }
    }

    /// Identifies the key's cluster, in hexadecimal digits. It is no secret.
    #[must_use]
    pub fn cluster(&self) -> String {
        self.pin.map(|byte| format!("{byte:02x}")).concat()
    }

    pub(crate) fn names(&self, certificate: &[u8]) -> bool {
        self.pin == pin(certificate)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.secret)?;
        hex(&self.pin, f)
    }
}

impl FromStr for Key {
    type Err = BadKey;

    /// Takes it as it is pasted: with space around it, or broken into lines.
    fn from_str(text: &str) -> Result<Self, BadKey> {
        let text: String = text.chars().filter(|letter| !letter.is_whitespace() && *letter != '\u{feff}').collect();
        let (secret, pin) =
            text.strip_prefix(PREFIX).and_then(|it| it.split_at_checked(2 * SECRET_BYTES)).ok_or(BadKey)?;
        Ok(Self { secret: secret.parse()?, pin: from_hex(pin)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_as_it_is_pasted_and_nothing_else_is() {
        let key = Key::new(Secret::random().unwrap(), b"authority");
        let text = key.to_string();
        let read: Key = format!("\u{feff} {}\r\n{}\n", &text[..50], &text[50..]).parse().unwrap();
        assert!(read.secret.hash() == key.secret.hash() && read.names(b"authority") && !read.names(b"another"));
        assert!(!format!("{key:?}").contains(&key.secret.to_string()));
        for at in 0..text.len() {
            assert!(text[..at].parse::<Key>().is_err(), "cut at {at}");
            for wrong in ["+", "ä", "G"] {
                assert!([&text[..at], wrong, &text[at + 1..]].concat().parse::<Key>().is_err(), "{wrong} at {at}");
            }
        }
        assert!(format!("{text}00").parse::<Key>().is_err());
    }
}
