//! Users, who reach the API from afar.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The TCP port at which each node serves users, unless it is told otherwise.
pub const WEB_PORT: u16 = 7443;
/// The beginning of the name of an [uploaded file](UploadView), which stands wherever a request takes the path of an image.
pub const UPLOAD_PREFIX: &str = "upload:/";

/// The rights of a user. Each role has those of the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UserRole {
    /// Reads everything but consoles, screens and their logs.
    Viewer,
    /// Also uses those; creates, changes, starts, stops, moves and protects VMs; takes snapshots.
    Operator,
    /// Also deletes and rolls back; manages users, nodes and pools; names files of a host; overrides.
    Admin,
}

impl fmt::Display for UserRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        })
    }
}

/// A person or a program with a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UserView {
    /// Their name.
    pub name: String,
    /// Their rights.
    pub role: UserRole,
    /// Time at which they got their key.
    pub key_since: u64,
}

/// Add a user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddUser {
    /// Unique: 1 to 40 of `a-z 0-9 -`, starting with a letter.
    pub name: String,
    /// Their rights.
    pub role: UserRole,
}

/// Give a user other rights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetUser {
    /// Their rights.
    pub role: UserRole,
}

/// A user with a new key, which the cluster does not keep.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct KeyView {
    /// The user.
    pub user: UserView,
    /// The key, for the header `Authorization: Bearer KEY`.
    pub key: String,
}

impl fmt::Debug for KeyView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyView").field("user", &self.user).finish_non_exhaustive()
    }
}

/// The ways into the cluster from afar.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct AccessView {
    /// The user who asks; `null`: somebody at a daemon's socket.
    pub caller: Option<UserView>,
    /// Certificate of the authority that signs those of the nodes, as PEM; `null`: there has been no user yet.
    pub certificate: Option<String>,
    /// Its SHA-256, as browsers show it.
    pub fingerprint: Option<String>,
    /// The port of each node that runs VMs.
    pub ports: Vec<PortView>,
}

/// The port of one node for users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PortView {
    /// The node.
    pub node: String,
    /// Its address, if it is open.
    pub url: Option<String>,
    /// Reason why it is shut.
    pub shut: Option<String>,
}

/// Make room for a file on the answering node. Its content follows by `PUT /v1/uploads/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginUpload {
    /// Name of the file, without a directory.
    pub name: String,
    /// Size in bytes.
    pub size_bytes: u64,
}

/// A file that a client sends to a node. It waits there for an import, for an hour at most.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UploadView {
    /// Its id.
    pub id: String,
    /// Its name in requests to the same node, in place of a path.
    pub path: String,
    /// Size in bytes.
    pub size_bytes: u64,
}
