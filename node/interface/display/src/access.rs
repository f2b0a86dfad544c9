//! Roles and their limits.

use pollux_api::{UserRole, UserView};

/// As in `operator for the tag shop, on br0,vlan=20`.
#[must_use]
pub fn rights(role: UserRole, tags: &[String], networks: &[String]) -> String {
    match (tags.join(" or "), networks.join(" and ")) {
        (tags, networks) if tags.is_empty() && networks.is_empty() => role.to_string(),
        (tags, networks) if tags.is_empty() => format!("{role} on {networks}"),
        (tags, networks) if networks.is_empty() => format!("{role} for the tag {tags}, on any network"),
        (tags, networks) => format!("{role} for the tag {tags}, on {networks}"),
    }
}

/// The [`rights`] of a user.
#[must_use]
pub fn rights_of(user: &UserView) -> String {
    rights(user.role, &user.tags, &user.networks)
}
