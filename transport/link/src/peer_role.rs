//! The role of a node in the cluster. It is part of the certificate, so that no node can simply claim it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The role of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerMembershipRole {
    /// Runs VMs and votes.
    Member,
    /// Votes, and runs nothing.
    Witness,
}

impl PeerMembershipRole {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Witness => "witness",
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        [Self::Member, Self::Witness].into_iter().find(|role| role.as_str() == text)
    }
}

impl fmt::Display for PeerMembershipRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A set of roles with a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AllowedPeerRoles {
    /// No role: there is no such method or session.
    None,
    /// Members only.
    Members,
    /// Members and witnesses.
    All,
}

impl AllowedPeerRoles {
    /// True if a node of this role has the permission.
    #[must_use]
    pub const fn allows(self, role: PeerMembershipRole) -> bool {
        match (self, role) {
            (Self::None, _) | (Self::Members, PeerMembershipRole::Witness) => false,
            (Self::Members, PeerMembershipRole::Member) | (Self::All, _) => true,
        }
    }
}
