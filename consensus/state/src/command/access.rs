//! Proposals about users.

use alloc::{boxed::Box, string::String, vec::Vec};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{
    UnixMs,
    access::AccessRole,
    access_scope::AccessScope,
    backup::SecretsId,
    quota::Quota,
    single_sign_on::{GroupRole, OidcProvider},
};

/// A change to remote access ([`crate::access`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum AccessCommand {
    /// A new user.
    AddUser {
        name: String,
        /// Their rights.
        role: AccessRole,
        /// SHA-256 of the secret in their key.
        key: [u8; 32],
        /// The limits of their role.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        scope: Option<Box<AccessScope>>,
    },
    /// Change a user's role.
    SetRole {
        name: String,
        /// Their rights.
        role: AccessRole,
        /// New limits. `None`: they stay.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        scope: Option<Box<AccessScope>>,
    },
    /// Replace a user's key, revoking the old one.
    SetKey {
        name: String,
        /// SHA-256 of the secret in it.
        key: [u8; 32],
    },
    RemoveUser {
        name: String,
    },
    /// The CA certificate for the nodes' HTTPS APIs. The first one is kept, because user keys pin it.
    #[serde(rename = "OfferAuthority")]
    #[strum(serialize = "OfferAuthority")]
    OfferCaCertificate {
        /// As DER.
        certificate: Vec<u8>,
    },
    /// A browser has signed in with a key.
    BeginSession {
        /// SHA-256 of its cookie.
        cookie: [u8; 32],
        /// SHA-256 of the key's secret.
        key: [u8; 32],
        /// The time at which the session ends.
        expires: UnixMs,
    },
    /// A browser has signed in at the OpenID provider.
    BeginProviderSession {
        /// SHA-256 of its cookie.
        cookie: [u8; 32],
        /// The user, as the provider has vouched for them.
        identity: Box<ProviderIdentity>,
        /// The time at which the session ends.
        expires: UnixMs,
    },
    /// A browser has signed out.
    EndSession {
        /// SHA-256 of its cookie.
        cookie: [u8; 32],
    },
    /// Set or remove the OpenID provider. Its users are signed out.
    SetProvider {
        /// `None` also removes the roles of its groups.
        provider: Option<Box<OidcProvider>>,
    },
    /// Give a role to a group of the provider. If it had one, the provider's users are signed out.
    SetGroupRole {
        /// The group and its rights.
        group: Box<GroupRole>,
    },
    /// Take the role from a group. The provider's users are signed out.
    RemoveGroupRole {
        /// Name of the group.
        group: String,
    },
    /// Set the quota of a tag. VMs and volumes that exceed it stay.
    SetQuota {
        tag: String,
        /// `None` removes it.
        quota: Option<Box<Quota>>,
    },
    /// Replace the client secret that an earlier version has put into the state. Nobody is signed out.
    MoveClientSecret {
        /// The file that holds it on each host.
        secret: SecretsId,
    },
}

/// A user of the OpenID provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderIdentity {
    /// The provider, which may have been replaced since it was asked.
    pub issuer: String,
    /// Their permanent ID there.
    pub subject: String,
    /// Their name there.
    pub name: String,
    /// Those of their groups that have a role.
    pub groups: Vec<String>,
    /// A random [`crate::access::User::key_hash`], in case they are new.
    pub key: [u8; 32],
}

impl AccessCommand {
    /// The cluster level from which every daemon understands this command.
    pub(crate) const fn level(&self) -> u32 {
        match self {
            // A scope limits a role to certain tags or networks. An older daemon would skip it and grant the whole
            // role, so only the forms without one are allowed at the earlier level.
            Self::AddUser { scope: None, .. }
            | Self::SetRole { scope: None, .. }
            | Self::SetKey { .. }
            | Self::RemoveUser { .. }
            | Self::OfferCaCertificate { .. } => crate::feature_level::USERS_SINCE,
            Self::AddUser { .. }
            | Self::SetRole { .. }
            | Self::BeginSession { .. }
            | Self::BeginProviderSession { .. }
            | Self::EndSession { .. }
            | Self::SetProvider { .. }
            | Self::SetGroupRole { .. }
            | Self::RemoveGroupRole { .. } => crate::feature_level::TEAMS_SINCE,
            Self::SetQuota { .. } => crate::feature_level::QUOTAS_SINCE,
            Self::MoveClientSecret { .. } => crate::feature_level::HOST_SECRETS_SINCE,
        }
    }
}
