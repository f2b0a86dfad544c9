//! The users who may use the cluster from afar. Whoever may open a daemon's socket needs to be none of them.

use alloc::{collections::BTreeMap, string::String, vec::Vec};

use serde::{Deserialize, Serialize};

use crate::UnixMs;

/// The rights of a user. Each role has those of the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Reads, but not what is inside of guests.
    Viewer,
    /// Runs VMs, and uses them.
    Operator,
    /// Everything.
    Admin,
}

impl Role {
    /// Its name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

/// A person or a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Their rights.
    pub role: Role,
    /// SHA-256 of the secret in their key.
    pub key: [u8; 32],
    /// The time at which they got that key.
    pub since: UnixMs,
}

/// All of them, and the certificate by which they know the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// By name; at most [`crate::limits::USERS_MAX`].
    pub users: BTreeMap<String, User>,
    /// The certificate of the authority that signs those of the nodes' ports, as DER. Empty: there is none yet.
    pub authority: Vec<u8>,
}

impl Access {
    /// True if nobody has ever had access.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}
