//! The API's routes with their request and response objects, its headers and its errors.

use std::collections::BTreeMap;

use pollux_api::{AGE_HEADER, AGE_UNKNOWN, ErrorKind::*, LOG_NEXT_HEADER, console::PROTOCOL};
use pollux_http::{DEFAULT_SOCKET, documented_routes, table};

use super::ApiContract;

use crate::exit::CliExit;

/// Each route with its request (body or query) and response, named as in [`super::json_objects`].
pub(super) const ROUTES: &[(&str, &str, &str)] = &[
    ("DELETE /v1/nodes/{name}/links/{number}", "", "node"),
    ("DELETE /v1/notifications/{name}", "", "channel"),
    ("DELETE /v1/pools/{place}", "", "pool"),
    ("DELETE /v1/vms/{name}", "delete-vm", "vm"),
    ("DELETE /v1/vms/{name}/nics/{mac}", "", "vm"),
    ("DELETE /v1/volumes/{name}", "delete-volume", "volume"),
    ("DELETE /v1/volumes/{name}/replicas/{place}", "", "volume"),
    ("DELETE /v1/users/{name}", "", "user"),
    ("GET /v1/access", "read-query", "access"),
    ("GET /v1/access/certificate", "read-query", "access"),
    ("GET /v1/usage", "read-query", "usage"),
    ("GET /v1/nodes/{name}/usage", "read-query", "list of used"),
    ("GET /v1/vms/{name}/usage", "read-query", "list of used"),
    ("GET /v1/nodes/{name}/history/{range}", "read-query", "usage-history"),
    ("GET /v1/vms/{name}/history/{range}", "read-query", "usage-history"),
    ("POST /v1/vms/{name}/clone", "clone-vm", "transfer"),
    ("GET /v1/nodes/{name}/transfers/{id}", "read-query", "transfer"),
    ("GET /v1/users", "read-query", "list of user"),
    ("GET /metrics", "", "text"),
    ("GET /v1/chaos", "read-query", "chaos"),
    ("GET /v1/cluster", "read-query", "cluster"),
    ("GET /v1/cluster/settings", "read-query", "settings"),
    ("GET /v1/cluster/shutdown", "read-query", "cluster-shutdown"),
    ("GET /v1/events", "read-query", "events"),
    ("GET /v1/nodes", "read-query", "list of node"),
    ("GET /v1/nodes/{name}", "read-query", "node"),
    ("GET /v1/nodes/{name}/drain", "", "drain-plan"),
    ("GET /v1/notifications", "read-query", "list of channel"),
    ("GET /v1/openapi.json", "", "openapi"),
    ("GET /v1/operations", "read-query", "list of operation"),
    ("GET /v1/operations/{id}", "read-query", "operation"),
    ("GET /v1/pools", "read-query", "list of pool"),
    ("GET /v1/snapshots", "read-query", "list of snapshot"),
    ("GET /v1/transfers/{id}", "read-query", "transfer"),
    ("GET /v1/verifications/{node}/{id}", "read-query", "verification"),
    ("GET /v1/vms", "read-query", "list of vm"),
    ("GET /v1/vms/{name}", "read-query", "vm"),
    ("GET /v1/vms/{name}/console", "console-query", "console"),
    ("GET /v1/vms/{name}/definition", "read-query", "vm-definition"),
    ("GET /v1/vms/{name}/log", "read-query", "text"),
    ("GET /v1/vms/{name}/protection", "", "lockstep-preflight"),
    ("GET /v1/vms/{name}/screen", "", "screen"),
    ("GET /v1/vms/{name}/why", "read-query", "why"),
    ("GET /v1/volumes", "read-query", "list of volume"),
    ("GET /v1/volumes/{name}", "read-query", "volume"),
    ("POST /v1/chaos/abort", "abort-faults", "chaos"),
    ("POST /v1/chaos/allow", "allow-faults", "chaos"),
    ("POST /v1/chaos/forecast", "inject-fault", "fault-forecast"),
    ("POST /v1/chaos/inject", "inject-fault", "fault"),
    ("POST /v1/cluster/balance", "balance", "balanced"),
    ("POST /v1/cluster/healing", "set-healing", "healing"),
    ("POST /v1/cluster/settings", "set-settings", "settings"),
    ("POST /v1/cluster/shutdown", "", "cluster-shutdown"),
    ("POST /v1/cluster/start", "", "cluster-shutdown"),
    ("POST /v1/nodes/{name}/drain", "drain-node", "node"),
    ("POST /v1/nodes/{name}/labels", "label-node", "node"),
    ("POST /v1/nodes/{name}/undrain", "", "node"),
    ("POST /v1/nodes/{name}/ca-key", "", "node"),
    ("POST /v1/nodes/{name}/remove", "remove-node", "removed-node"),
    ("POST /v1/nodes/{name}/check", "", "peer-check"),
    ("POST /v1/nodes/{name}/links", "add-link", "node"),
    ("POST /v1/nodes/{name}/rack", "set-rack", "node"),
    ("POST /v1/nodes/{name}/memory-budget", "set-memory-budget", "node"),
    ("POST /v1/notifications", "add-channel", "channel"),
    ("POST /v1/notifications/{name}/test", "", "channel"),
    ("POST /v1/operations/{id}/cancel", "", "operation"),
    ("POST /v1/pools", "add-pool", "pool"),
    ("POST /v1/pools/{place}/login", "ceph-login", "pool"),
    ("POST /v1/pools/{place}/url", "set-pool-url", "pool"),
    ("POST /v1/snapshots", "snapshot-ref", "snapshot"),
    ("POST /v1/snapshots/clone", "clone-snapshot", "cloned"),
    ("POST /v1/snapshots/delete", "snapshot-ref", "snapshot"),
    ("POST /v1/snapshots/rollback", "snapshot-ref", "snapshot"),
    ("POST /v1/tokens", "token-request", "token"),
    ("POST /v1/transfers", "import-vm", "transfer"),
    ("POST /v1/uploads", "begin-upload", "upload"),
    ("PUT /v1/uploads/{id}", "", "upload"),
    ("POST /v1/users", "add-user", "key"),
    ("POST /v1/users/{name}/key", "", "key"),
    ("POST /v1/users/{name}/set", "set-user", "user"),
    ("POST /v1/vms", "create-vm", "vm"),
    ("POST /v1/installations", "install-vm", "transfer"),
    ("POST /v1/vms/{name}/eject", "eject-disc", "vm"),
    ("POST /v1/vms/{name}/grow", "grow-vm", "vm"),
    ("POST /v1/vms/{name}/insert", "insert-disc", "vm"),
    ("POST /v1/vms/{name}/failover", "fail-over-vm", "vm"),
    ("POST /v1/vms/{name}/migrate", "migrate-vm", "operation"),
    ("POST /v1/vm-plans", "plan-vm", "vm-plan"),
    ("POST /v1/vms/{name}/apply", "apply-vm", "vm-plan"),
    ("POST /v1/vms/{name}/device-plans", "plan-devices", "vm-plan"),
    ("POST /v1/vms/{name}/place", "place-vm", "vm"),
    ("POST /v1/vms/{name}/preflight", "preflight-vm", "preflight"),
    ("POST /v1/vms/{name}/release", "release-vm", "vm"),
    ("POST /v1/vms/{name}/nics", "create-nic", "vm"),
    ("POST /v1/vms/{name}/protect", "protect-vm", "vm"),
    ("POST /v1/vms/{name}/restart", "restart-vm", "vm"),
    ("POST /v1/vms/{name}/set", "set-vm", "vm"),
    ("POST /v1/vms/{name}/start", "start-vm", "vm"),
    ("POST /v1/vms/{name}/stop", "stop-vm", "vm"),
    ("POST /v1/vms/{name}/successor", "", "vm"),
    ("POST /v1/vms/{name}/takeback", "take-back-vm", "vm"),
    ("POST /v1/vms/{name}/verify", "", "vm"),
    ("POST /v1/volumes", "create-volume", "volume"),
    ("POST /v1/volumes/{name}/accept", "accept-replica", "volume"),
    ("POST /v1/volumes/{name}/attach", "attach-volume", "volume"),
    ("POST /v1/volumes/{name}/detach", "", "volume"),
    ("POST /v1/volumes/{name}/export", "export-volume", "transfer"),
    ("POST /v1/volumes/{name}/grow", "grow-volume", "volume"),
    ("POST /v1/volumes/{name}/import", "import-volume", "transfer"),
    ("POST /v1/volumes/{name}/move", "move-volume", "operation"),
    ("POST /v1/volumes/{name}/rename", "rename-volume", "volume"),
    ("POST /v1/volumes/{name}/set", "set-volume", "volume"),
    ("POST /v1/volumes/{name}/replicas", "add-replica", "volume"),
    ("POST /v1/volumes/{name}/verify", "verify-volume", "verification"),
    ("DELETE /v1/backup-jobs/{name}", "", "backup-job"),
    ("DELETE /v1/deleted/volumes/{name}", "", "recycle-bin"),
    ("DELETE /v1/repositories/{name}/backups/{id}", "", "backup"),
    ("GET /v1/backup-jobs", "read-query", "list of backup-job"),
    ("GET /v1/backup-tasks", "read-query", "list of backup-task"),
    ("GET /v1/backup-tasks/{id}", "read-query", "backup-task"),
    ("GET /v1/deleted", "read-query", "recycle-bin"),
    ("GET /v1/repositories", "read-query", "list of repository"),
    ("GET /v1/repositories/{name}/backups", "", "list of backup"),
    ("GET /v1/repositories/{name}/backups/{id}", "", "backup-detail"),
    ("GET /v1/repositories/{name}/backups/{id}/disks/{disk}", "", "nbd"),
    ("GET /v1/repositories/{name}/loss", "", "repository-loss"),
    ("GET /v1/repositories/{name}/vms/{vm}/backups", "", "list of backup"),
    ("POST /v1/backup-jobs", "create-backup-job", "backup-job"),
    ("POST /v1/backup-jobs/{name}/run", "", "backup-job"),
    ("POST /v1/backup-jobs/{name}/set", "set-backup-job", "backup-job"),
    ("POST /v1/backup-tasks/{id}/cancel", "", "backup-task"),
    ("POST /v1/backups", "create-backup", "backup-task"),
    ("POST /v1/deleted/vms/{name}/undelete", "undelete", "vm"),
    ("POST /v1/deleted/volumes/{name}/undelete", "undelete", "volume"),
    ("POST /v1/repositories", "add-repository", "repository-check"),
    ("POST /v1/repositories/{name}/backups/{id}/prove", "prove-backup", "backup-task"),
    ("POST /v1/repositories/{name}/backups/{id}/rollback", "roll-back-to-backup", "backup-task"),
    ("POST /v1/repositories/{name}/backups/{id}/restore", "restore-backup", "restored-vm"),
    ("POST /v1/repositories/{name}/check", "", "repository-check"),
    ("POST /v1/repositories/{name}/confirm", "confirm-key", "repository"),
    ("POST /v1/repositories/{name}/key", "", "recovery-sheet"),
    ("POST /v1/repositories/{name}/prune", "", "backup-task"),
    ("POST /v1/repositories/{name}/prune-now", "", "backup-task"),
    ("POST /v1/repositories/{name}/accept-loss", "", "repository-loss"),
    ("POST /v1/repositories/{name}/remove", "remove-repository", "repository"),
    ("POST /v1/repositories/{name}/set", "set-repository", "repository-check"),
    ("POST /v1/repositories/{name}/verify", "verify-repository", "backup-task"),
    ("GET /v1/vm-definitions", "read-query", "list of vm-definition"),
    ("POST /v1/vm-actions", "bulk-action", "list of bulk-result"),
    ("GET /v1/images", "read-query", "list of image"),
    ("GET /v1/images/{name}", "read-query", "image"),
    ("POST /v1/images", "add-image", "image"),
    ("DELETE /v1/images/{name}", "", "image"),
    ("POST /v1/images/{name}/vms", "vm-from-image", "vm"),
    ("POST /v1/images/{name}/vm-plans", "vm-from-image", "vm-plan"),
    ("POST /v1/images/{name}/volumes", "volume-from-image", "volume"),
    ("POST /v1/image-imports", "import-image", "transfer"),
    ("POST /v1/vm-imports", "import-machine", "transfer"),
    ("POST /v1/vm-import-plans", "import-machine", "vm-plan"),
    ("PUT /v1/transfers/{id}/content", "", "transfer"),
    ("POST /v1/backup-job-plans", "create-backup-job", "backup-job"),
    ("GET /v1/guard", "read-query", "guard"),
    ("POST /v1/guard/decide", "decide-guards", "guard"),
    ("POST /v1/guard/release", "reserved-ips", "guard"),
    ("POST /v1/guard/reserve", "reserved-ips", "guard"),
    ("POST /v1/vms/{name}/nics/{mac}/set", "set-nic-guard", "vm"),
    ("GET /v1/quotas", "read-query", "list of quota"),
    ("POST /v1/quotas/{name}", "set-quota", "quota"),
    ("DELETE /v1/quotas/{name}", "", "quota"),
    ("GET /v1/sso", "read-query", "sso"),
    ("POST /v1/sso", "set-provider", "sso"),
    ("DELETE /v1/sso", "", "sso"),
    ("POST /v1/sso/grant", "grant-role", "sso"),
    ("POST /v1/sso/revoke", "revoke-role", "sso"),
];

pub(super) fn current() -> ApiContract {
    let mut contract = ApiContract::default();
    let mut documented = documented_routes();
    documented.sort_unstable();
    let mut all = served_routes();
    all.sort_unstable();
    assert_eq!(documented, all, "the routes in the OpenAPI document differ from those served");
    for route in all {
        let found = ROUTES.iter().find(|(known, ..)| *known == route);
        let (_, takes, answers) =
            found.unwrap_or_else(|| panic!("{route} is not in ROUTES: add it with its request and response"));
        contract.add(&route, format_args!("answers {answers}"));
        if !takes.is_empty() {
            contract.add(&route, format_args!("takes {takes}"));
        }
    }
    contract.add("socket", DEFAULT_SOCKET);
    contract.add(format_args!("header {AGE_HEADER}"), format_args!("number or {AGE_UNKNOWN}"));
    contract.add(format_args!("header {LOG_NEXT_HEADER}"), "number");
    contract.add("header upgrade", PROTOCOL);
    for kind in [Invalid, NotFound, Conflict, Unavailable, Unknown, Unauthorized, Forbidden, Internal] {
        let name = serde_json::json!(kind);
        contract.add(format_args!("error {name}"), format_args!("status {}", kind.status()));
        contract.add(format_args!("error {name}"), format_args!("exit code {}", CliExit::from(kind).code()));
    }
    contract
}

/// The router's methods and paths, which only its `Debug` output exposes.
fn served_routes() -> Vec<String> {
    let dump = table();
    let (dump, _) = dump.split_once("fallback_router").expect("the table ends there");
    let mut methods = BTreeMap::new();
    let mut paths = BTreeMap::new();
    for entry in dump.split("RouteId(").skip(1) {
        let (id, entry) = entry.split_once("): ").expect("a number and what it stands for");
        let quoted_after = |before: &str| entry.split_once(before)?.1.split_once('"').map(|(text, _)| text.to_owned());
        if let Some(allowed) = quoted_after("allow_header: Bytes(b\"") {
            methods.insert(id, allowed);
        } else {
            paths.insert(id, quoted_after("\"").expect("a path"));
        }
    }
    assert!(!paths.is_empty() && paths.keys().eq(methods.keys()), "the router's Debug format has changed: {dump}");
    let routes = paths.iter().flat_map(|(id, path)| {
        // HEAD comes with GET.
        methods[id].split(',').filter(|method| *method != "HEAD").map(move |method| format!("{method} {path}"))
    });
    routes.collect()
}
