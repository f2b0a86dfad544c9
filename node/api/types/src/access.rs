//! Users and remote API access.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Default TCP port of the HTTPS API.
pub const WEB_PORT: u16 = 7443;
/// Name prefix of an [uploaded file](UploadedFileView). Such a name is valid wherever a request takes an image path.
pub const UPLOAD_PREFIX: &str = "upload:/";

/// A user's role. Each role includes the permissions of the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UserRole {
    /// Reads everything but consoles, screens and their logs.
    Viewer,
    /// Also uses those; creates, changes, starts, stops, migrates and protects VMs; takes snapshots.
    Operator,
    /// Also deletes and rolls back; manages users, nodes and pools; uses host paths and overrides.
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
    /// User name.
    pub name: String,
    pub role: UserRole,
    /// Time at which the key was issued.
    pub key_since: u64,
    /// The role applies only to VMs and volumes with one of these tags. Empty: to all.
    #[serde(default)]
    pub tags: Vec<String>,
    /// The networks to which the user may connect NICs, as `br0` or `br0,vlan=20-29`. Empty: all.
    #[serde(default)]
    pub networks: Vec<String>,
    /// True if the user has no key, and is signed in through the OpenID provider.
    #[serde(default)]
    pub single_sign_on: bool,
}

impl UserView {
    /// True if the role applies only to some VMs or networks.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        !self.tags.is_empty() || !self.networks.is_empty()
    }
}

/// Request for a new user, with a role and its limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddUser {
    /// Unique: 1 to 40 of `a-z 0-9 -`, starting with a letter.
    pub name: String,
    pub role: UserRole,
    /// Limits the role to VMs and volumes with one of these tags. What the user creates gets the first by default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Limits the networks of NICs, as `br0` or `br0,vlan=20-29`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
    /// Allows every network. An operator or admin with `tags` needs either this or `networks`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_networks: bool,
}

/// Change a user's role, or its limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "SetUser", deny_unknown_fields)]
pub struct SetUserRole {
    /// New role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<UserRole>,
    /// New tags; an empty list lifts this limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<String>>,
    /// New networks; an empty list allows all. A change that makes a user an operator or admin of tags needs this, unless
    /// the user has networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub networks: Option<Vec<String>>,
}

/// A user with a new key, which the cluster does not keep.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "KeyView")]
pub struct IssuedUserKeyView {
    pub user: UserView,
    /// The key, for the header `Authorization: Bearer KEY`.
    pub key: String,
}

impl fmt::Debug for IssuedUserKeyView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyView").field("user", &self.user).finish_non_exhaustive()
    }
}

/// Remote access to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "AccessView")]
pub struct RemoteAccessView {
    /// The calling user; `null` on the daemon's Unix socket.
    pub caller: Option<UserView>,
    /// PEM certificate of the CA that signs the nodes' HTTPS certificates; `null` until the first user is added. It
    /// is valid for any name, except in the response to `GET /v1/access/certificate`.
    pub certificate: Option<String>,
    /// Its SHA-256, as browsers show it.
    pub fingerprint: Option<String>,
    /// The HTTPS endpoint of each host.
    pub ports: Vec<HttpsEndpointView>,
}

/// A node's HTTPS endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "PortView")]
pub struct HttpsEndpointView {
    pub node: String,
    /// Its address, if it is open.
    pub url: Option<String>,
    /// Reason why it is closed.
    pub shut: Option<String>,
}

/// Reserve space for an upload on the responding node. Send the content with `PUT /v1/uploads/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "BeginUpload", deny_unknown_fields)]
pub struct ReserveUploadRequest {
    /// Name of the file, without a directory.
    pub name: String,
    /// Size in bytes.
    pub size_bytes: u64,
}

/// A file uploaded to a node. It is kept for import for up to an hour.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "UploadView")]
pub struct UploadedFileView {
    pub id: String,
    /// Its name in requests to the same node, in place of a path.
    pub path: String,
    /// Size in bytes.
    pub size_bytes: u64,
}
