//! The roles of users.

use serde::{Deserialize, Serialize};

/// The rights of a user. Each role has those of the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
    /// The role in lower case, such as `viewer`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}
