//! Users with remote access to the cluster. Access through a daemon's local socket needs no user.

use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};

use serde::{Deserialize, Serialize};

pub use crate::access_role::AccessRole;
use crate::{UnixMs, access_scope::AccessScope, collections::Table, quota::Quota, single_sign_on::SingleSignOn};

/// A person or a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Their rights.
    pub role: AccessRole,
    /// SHA-256 of the secret in their key.
    #[serde(rename = "key")]
    pub key_hash: [u8; 32],
    /// The time at which they got that key.
    #[serde(rename = "since")]
    pub key_issued_at: UnixMs,
    /// The VMs and networks to which their role is limited.
    #[serde(default, skip_serializing_if = "AccessScope::is_unlimited")]
    pub scope: AccessScope,
    /// Their permanent ID at the OpenID provider, if they sign in there. Nobody knows the key of such a user.
    #[serde(rename = "subject", default, skip_serializing_if = "Option::is_none")]
    pub provider_subject: Option<String>,
    /// The positions of the provider's groups that give them their role, if there are several. Each group's networks
    /// count for its own tags, and `scope` is only their sum. A change that moves a group signs them out.
    #[serde(rename = "grants", default, skip_serializing_if = "Vec::is_empty")]
    pub granting_groups: Vec<usize>,
}

impl User {
    /// True for an admin without limits.
    #[must_use]
    pub fn is_cluster_admin(&self) -> bool {
        self.role == AccessRole::Admin && self.scope.is_unlimited()
    }
}

/// A browser's session, which all nodes accept. It ends early with the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The [`User::key_hash`] for which it stands.
    #[serde(rename = "key")]
    pub key_hash: [u8; 32],
    /// The time at which it ends.
    #[serde(rename = "expires")]
    pub expires_at: UnixMs,
}

/// All users, and the CA certificate with which they verify the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessControl {
    /// By name; at most [`crate::limits::USERS_MAX`].
    pub users: BTreeMap<String, User>,
    /// The certificate of the CA for the nodes' HTTPS APIs, as DER. Empty: none yet.
    #[serde(rename = "authority")]
    pub ca_certificate: Vec<u8>,
    /// By the SHA-256 of their cookie; at most [`crate::limits::SESSIONS_MAX`].
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub sessions: Table<[u8; 32], Session>,
    /// Sign-in through an OpenID provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub single_sign_on: Option<Box<SingleSignOn>>,
    /// By tag; at most [`crate::limits::QUOTAS_MAX`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quotas: BTreeMap<String, Quota>,
}

impl AccessControl {
    /// True if nobody has ever had access.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}
