//! Users with remote access to the cluster. Access through a daemon's local socket needs no user.

use alloc::{collections::BTreeMap, string::String, vec::Vec};

use serde::{Deserialize, Serialize};

use crate::UnixMs;

/// The rights of a user. Each role has those of the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessRole {
    /// Read-only, without access to guest contents.
    Viewer,
    /// Operates and uses VMs.
    Operator,
    /// Everything.
    Admin,
}

impl AccessRole {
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
    pub role: AccessRole,
    /// SHA-256 of the secret in their key.
    pub key: [u8; 32],
    /// The time at which they got that key.
    pub since: UnixMs,
}

/// All users, and the CA certificate with which they verify the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessControl {
    /// By name; at most [`crate::limits::USERS_MAX`].
    pub users: BTreeMap<String, User>,
    /// The certificate of the CA for the nodes' HTTPS APIs, as DER. Empty: none yet.
    pub authority: Vec<u8>,
}

impl AccessControl {
    /// True if nobody has ever had access.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}
