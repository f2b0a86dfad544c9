//! The routes of users whose role is limited to tags or networks (safety rule 34).
//!
//! All others are closed to them. The handlers of these routes hide other people's objects.

/// Each covers the routes below it.
const OPEN_PREFIXES: [&str; 14] = [
    "/v1/vms",
    "/v1/vm-actions",
    "/v1/vm-definitions",
    "/v1/vm-plans",
    "/v1/vm-imports",
    "/v1/vm-import-plans",
    "/v1/volumes",
    "/v1/snapshots",
    "/v1/operations",
    "/v1/transfers",
    "/v1/uploads",
    "/v1/installations",
    "/v1/backups",
    "/v1/backup-tasks",
];

/// Overrides that need knowledge of the hosts, and access to their files.
const CLOSED_BELOW_PREFIXES: [&str; 5] = [
    "/v1/vms/{name}/takeback",
    "/v1/vms/{name}/release",
    "/v1/volumes/{name}/accept",
    "/v1/volumes/{name}/export",
    "/v1/volumes/{name}/verify",
];

const OPEN_ROUTES: [(&str, &str); 28] = [
    ("GET", "/v1/access"),
    ("GET", "/v1/access/certificate"),
    ("GET", "/v1/openapi.json"),
    ("GET", "/v1/cluster"),
    ("GET", "/v1/events"),
    ("GET", "/v1/nodes"),
    ("GET", "/v1/nodes/{name}"),
    ("GET", "/v1/nodes/{name}/usage"),
    ("GET", "/v1/nodes/{name}/history/{range}"),
    ("GET", "/v1/nodes/{name}/transfers/{id}"),
    ("GET", "/v1/usage"),
    ("GET", "/v1/pools"),
    ("GET", "/v1/quotas"),
    ("GET", "/v1/images"),
    ("GET", "/v1/images/{name}"),
    ("POST", "/v1/images/{name}/vms"),
    ("POST", "/v1/images/{name}/vm-plans"),
    ("POST", "/v1/images/{name}/volumes"),
    ("GET", "/v1/repositories"),
    ("GET", "/v1/repositories/{name}/backups"),
    ("GET", "/v1/repositories/{name}/loss"),
    ("GET", "/v1/repositories/{name}/vms/{vm}/backups"),
    ("GET", "/v1/repositories/{name}/backups/{id}"),
    ("DELETE", "/v1/repositories/{name}/backups/{id}"),
    ("GET", "/v1/repositories/{name}/backups/{id}/disks/{disk}"),
    ("POST", "/v1/repositories/{name}/backups/{id}/restore"),
    ("POST", "/v1/repositories/{name}/backups/{id}/rollback"),
    ("POST", "/v1/repositories/{name}/backups/{id}/prove"),
];

/// True if a user with limits may call this route, given the role for it.
#[must_use]
pub fn is_open_to_limited_users(method: &str, route: &str) -> bool {
    if OPEN_ROUTES.contains(&(method, route)) {
        return true;
    }
    OPEN_PREFIXES.iter().any(|prefix| is_at_or_below(route, prefix)) && !CLOSED_BELOW_PREFIXES.contains(&route)
}

/// Compares whole segments, so `/v1/backups` does not cover `/v1/backups-other`.
fn is_at_or_below(route: &str, prefix: &str) -> bool {
    route.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
