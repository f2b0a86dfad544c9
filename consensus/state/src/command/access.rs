//! Proposals about users.

use alloc::{string::String, vec::Vec};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::access::Role;

/// A change of who may use the cluster from afar ([`crate::access`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum AccessCommand {
    /// A new user.
    AddUser {
        /// Their name.
        name: String,
        /// Their rights.
        role: Role,
        /// SHA-256 of the secret in their key.
        key: [u8; 32],
    },
    /// A user gets other rights.
    SetRole {
        /// Their name.
        name: String,
        /// Their rights.
        role: Role,
    },
    /// A user gets another key, and the old one is of no use any more.
    SetKey {
        /// Their name.
        name: String,
        /// SHA-256 of the secret in it.
        key: [u8; 32],
    },
    /// A user goes.
    RemoveUser {
        /// Their name.
        name: String,
    },
    /// The certificate of the authority for the nodes' ports. The first one stays: keys name it.
    OfferAuthority {
        /// As DER.
        certificate: Vec<u8>,
    },
}
