//! The OpenID provider, and the roles of its groups.

use alloc::{format, string::String, vec::Vec};

use serde::{Deserialize, Serialize};

use crate::{
    access_role::AccessRole,
    access_scope::AccessScope,
    backup::SecretsId,
    invalid_setting::InvalidSetting,
    limits::{OIDC_CERTIFICATES_MAX, OIDC_TEXT_MAX, SCOPE_ITEMS_MAX},
    notifications::Secret,
};

/// The end of the names of the provider's users. The names of users with a key have no `@`.
pub const USER_SUFFIX: &str = "@sso";

/// Sign-in through an OpenID provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SingleSignOn {
    pub provider: OidcProvider,
    /// In the order in which they were added.
    pub groups: Vec<GroupRole>,
}

/// An OpenID provider, and this cluster's registration there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OidcProvider {
    /// Its issuer URL.
    pub issuer: String,
    /// The cluster's client ID.
    pub client_id: String,
    /// The client secret, if it was set before hosts kept it outside the log.
    pub client_secret: Option<Secret>,
    /// The client secret otherwise. A public client has neither.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_secret: Option<SecretsId>,
    /// PEM certificates that replace the hosts' trusted CAs for this provider. Empty: none.
    pub ca_certificates: String,
    /// The OAuth scopes to request besides `openid`, separated by spaces.
    pub scopes: String,
    /// The claim with the user's name.
    pub username_claim: String,
    /// The claim with the user's groups.
    pub groups_claim: String,
}

/// The rights of a group's members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRole {
    /// The group, as the provider names it.
    pub group: String,
    pub role: AccessRole,
    /// Its limits.
    pub scope: AccessScope,
}

/// The rights of a member of some groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rights {
    /// The highest role of those groups.
    pub role: AccessRole,
    /// The sum of the limits of the groups with that role.
    pub scope: AccessScope,
    /// As [`User::granting_groups`](crate::access::User::granting_groups).
    pub grants: Vec<usize>,
}

impl SingleSignOn {
    /// The rights of a member of these groups. Unless `is_exact`, by the rules of version 0.4.0.
    #[must_use]
    pub fn rights_of(&self, groups: &[String], is_exact: bool) -> Option<Rights> {
        let memberships = || self.groups.iter().enumerate().filter(|(_, grant)| groups.contains(&grant.group));
        // A higher role ranks first. Within a role, a group without limits outranks those with limits.
        let rank = |GroupRole { role, scope, .. }: &GroupRole| {
            if is_exact {
                (*role, scope.is_unlimited(), false)
            } else {
                // An empty list means no limit, so the sum of a group limited by tags and one limited by networks would
                // have none. Only groups with the same kinds of limits rank alike.
                (*role, scope.tags.is_empty(), scope.networks.is_empty())
            }
        };

        // Only the groups of the highest rank count.
        let best = memberships().map(|(_, grant)| rank(grant)).max()?;
        let (role, ..) = best;
        let (mut grants, counted): (Vec<_>, Vec<_>) = memberships().filter(|(_, grant)| rank(grant) == best).unzip();

        let mut scope = AccessScope::default();
        for grant in &counted {
            add_up_to_limit(&mut scope.tags, &grant.scope.tags);
            add_up_to_limit(&mut scope.networks, &grant.scope.networks);
        }
        // No tags means all VMs.
        if counted.iter().any(|grant| grant.scope.tags.is_empty()) {
            scope.tags.clear();
        }

        // The positions are needed only to keep the networks of several groups apart.
        if !is_exact || grants.len() == 1 {
            grants.clear();
        }
        Some(Rights { role, scope, grants })
    }
}

fn add_up_to_limit<T: Clone + PartialEq>(all: &mut Vec<T>, more: &[T]) {
    for item in more {
        if !all.contains(item) && all.len() < SCOPE_ITEMS_MAX {
            all.push(item.clone());
        }
    }
}

impl OidcProvider {
    /// Checks the limits.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn validate(&self) -> Result<(), InvalidSetting> {
        check_text("issuer", &self.issuer)?;
        check_text("client ID", &self.client_id)?;
        check_text("username claim", &self.username_claim)?;
        check_text("groups claim", &self.groups_claim)?;
        if let Some(Secret(secret)) = &self.client_secret {
            check_text("client secret", secret)?;
        }
        if self.ca_certificates.len() > OIDC_CERTIFICATES_MAX {
            return Err(InvalidSetting("CA certificates", format!("give at most {OIDC_CERTIFICATES_MAX} bytes")));
        }
        if self.scopes.is_empty() { Ok(()) } else { check_text("scopes", &self.scopes) }
    }
}

/// Checks that a text is one line of limited length. The refusal omits the text, which may be a secret.
pub(crate) fn check_text(setting: &'static str, text: &str) -> Result<(), InvalidSetting> {
    if (1..=OIDC_TEXT_MAX).contains(&text.len()) && !text.contains(char::is_control) {
        return Ok(());
    }
    Err(InvalidSetting(setting, format!("give 1 to {OIDC_TEXT_MAX} bytes on one line")))
}
