//! Proposals about users.

use alloc::{string::String, vec::Vec};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::access::AccessRole;

/// A change to remote access ([`crate::access`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum AccessCommand {
    /// A new user.
    AddUser {
        /// Their name.
        name: String,
        /// Their rights.
        role: AccessRole,
        /// SHA-256 of the secret in their key.
        key: [u8; 32],
    },
    /// Change a user's role.
    SetRole {
        /// Their name.
        name: String,
        /// Their rights.
        role: AccessRole,
    },
    /// Replace a user's key, revoking the old one.
    SetKey {
        /// Their name.
        name: String,
        /// SHA-256 of the secret in it.
        key: [u8; 32],
    },
    /// Remove a user.
    RemoveUser {
        /// Their name.
        name: String,
    },
    /// The CA certificate for the nodes' HTTPS APIs. The first one is kept, because user keys pin it.
    OfferAuthority {
        /// As DER.
        certificate: Vec<u8>,
    },
}
