//! Identifiers of the objects in a cluster. Each is minted once and never reused (safety rule 19).

use core::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::limits;

macro_rules! counted {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The next one.
            ///
            /// # Panics
            /// After 2^64 of them, which no cluster reaches.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("a 64-bit counter does not run out"))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

counted!(
    /// A host running `pollux`. 0 is no node.
    NodeId,
    "node-"
);
counted!(
    /// A virtual machine. 0 is no VM.
    VmId,
    "vm-"
);
counted!(
    /// A pool for replicas on one node. 0 is no pool.
    PoolId,
    "pool-"
);
counted!(
    /// A virtual disk. 0 is no volume.
    VolumeId,
    "volume-"
);
counted!(
    /// One copy of a volume, in one pool. 0 is no replica.
    ReplicaId,
    "replica-"
);
counted!(
    /// The fencing token of a VM: increases by one whenever ownership changes. 0: never ran. A volume has its own, for
    /// write access.
    Generation,
    "g"
);
counted!(
    /// One incarnation of a daemon: minted and committed at each start. 0: never started.
    Incarnation,
    "i"
);

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let digits = text.as_bytes();
                if digits.len() != 32 {
                    return Err(ParseIdError);
                }
                let mut bytes = [0; 16];
                for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
                    *byte = hex_digit(pair[0])? << 4 | hex_digit(pair[1])?;
                }
                Ok(Self(bytes))
            }
        }
    };
}

random_id!(
    /// Identifies a cluster for ever. 32 hexadecimal digits as text.
    ClusterId
);
random_id!(
    /// Identifies a proposal or an operation: a repeated proposal finds its own result by it (safety rule 2).
    OpId
);

/// The text is not 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected an identifier of 32 hexadecimal digits")]
pub struct ParseIdError;

fn hex_digit(byte: u8) -> Result<u8, ParseIdError> {
    match byte {
        b'0'..=b'9' => Ok(byte - b'0'),
        b'a'..=b'f' => Ok(byte - b'a' + 10),
        b'A'..=b'F' => Ok(byte - b'A' + 10),
        _ => Err(ParseIdError),
    }
}

/// An Ethernet address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MacAddr(pub [u8; 6]);

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, rest @ ..] = self.0;
        write!(f, "{first:02x}")?;
        for byte in rest {
            write!(f, ":{byte:02x}")?;
        }
        Ok(())
    }
}

impl FromStr for MacAddr {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        // Windows prints hyphens, and Linux colons.
        let separator = if text.contains('-') { '-' } else { ':' };
        let mut parts = text.split(separator);
        let mut bytes = [0; 6];
        for byte in &mut bytes {
            let part = parts.next().ok_or(ParseIdError)?;
            let [high, low] = part.as_bytes() else { return Err(ParseIdError) };
            *byte = hex_digit(*high)? << 4 | hex_digit(*low)?;
        }
        if parts.next().is_some() { Err(ParseIdError) } else { Ok(Self(bytes)) }
    }
}

/// One incarnation of one node's daemon, which may own a VM (safety rule 1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Owner {
    pub node: NodeId,
    /// The incarnation of its daemon.
    pub incarnation: Incarnation,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.incarnation)
    }
}

/// True if this is a valid name for a node: one DNS label.
#[must_use]
pub fn is_node_name(name: &str) -> bool {
    (1..=limits::NODE_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && !name.starts_with('-')
        && !name.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_address_is_read_as_linux_and_windows_print_it() {
        for text in ["00:15:5d:01:02:03", "00-15-5D-01-02-03"] {
            assert_eq!(text.parse().ok(), Some(MacAddr([0, 0x15, 0x5d, 1, 2, 3])));
        }
        assert!("00-15-5D:01:02:03".parse::<MacAddr>().is_err());
    }
}
