//! Sign-in through an OpenID provider.

use serde::{Deserialize, Serialize};

use crate::{SecretText, UserRole};

/// The path to which the provider sends browsers back. Register it there for each address of the web UI.
pub const SSO_CALLBACK_PATH: &str = "/sso/callback";
/// The path at which a browser begins to sign in.
pub const SSO_START_PATH: &str = "/sso/start";

/// Set the OpenID provider. Its users are signed out, and another issuer starts without groups. For the same issuer,
/// omitted settings stay as they are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetOidcProvider {
    /// Its issuer URL, which must use HTTPS.
    pub issuer: String,
    /// The cluster's client ID.
    pub client_id: String,
    /// A public client has none. An empty one removes it.
    #[serde(default)]
    pub client_secret: Option<SecretText>,
    /// PEM certificates of the provider's CA, in place of those that the hosts trust. An empty text removes them.
    #[serde(default)]
    pub ca_certificates: Option<String>,
    /// The OAuth scopes to request besides `openid`. By default those of `profile`, `email` and `groups` that the
    /// provider offers.
    #[serde(default)]
    pub scopes: Option<Vec<String>>,
    /// The claim with the user's name; by default `preferred_username`.
    #[serde(default)]
    pub username_claim: Option<String>,
    /// The claim with the user's groups; by default `groups`. A dot selects a nested claim, as in `realm_access.roles`.
    #[serde(default)]
    pub groups_claim: Option<String>,
}

/// Give a role to one of the provider's groups, or change it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GrantGroupRole {
    /// The group, as the provider names it.
    pub group: String,
    /// The role of its members.
    pub role: UserRole,
    /// Limits the role to VMs and volumes with one of these tags.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Limits the networks of NICs, as `br0` or `br0,vlan=20-29`.
    #[serde(default)]
    pub networks: Vec<String>,
    /// Allows every network. An operator or admin with `tags` needs either this or `networks`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_networks: bool,
}

/// The rights of a group's members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct GroupRoleView {
    /// The group, as the provider names it.
    pub group: String,
    pub role: UserRole,
    /// The tags to which it is limited.
    pub tags: Vec<String>,
    /// The networks to which it is limited.
    pub networks: Vec<String>,
}

/// Take the role from a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeGroupRole {
    pub group: String,
}

/// The settings of single sign-on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SingleSignOnView {
    /// `null` if single sign-on is disabled.
    pub provider: Option<OidcProviderView>,
    /// The groups that have a role.
    pub groups: Vec<GroupRoleView>,
}

/// An OpenID provider, without the client secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct OidcProviderView {
    /// Its issuer URL.
    pub issuer: String,
    /// The cluster's client ID.
    pub client_id: String,
    /// The OAuth scopes that are requested besides `openid`.
    pub scopes: Vec<String>,
    /// The claim with the user's name.
    pub username_claim: String,
    /// The claim with the user's groups.
    pub groups_claim: String,
}
