//! Users whose role is limited to tags or networks (safety rule 34).

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::{
    harness::{TestCluster, shell},
    users::{DENIED, TestRemoteApiUser, assert_closed, read_head},
};

/// The names of the other team's objects begin with this.
const HIDDEN: &str = "payroll";

/// An XFS on a loop device, for snapshots.
struct ReflinkMount(PathBuf);

impl Drop for ReflinkMount {
    fn drop(&mut self) {
        shell(&self.0, "umount --lazy xfs");
    }
}

/// The IDs of the other team's objects.
struct HiddenIds {
    backup: String,
    task: String,
    operation: String,
}

fn two_teams() -> (ReflinkMount, TestCluster, HiddenIds) {
    let cluster = TestCluster::new(2);
    shell(cluster.dir(), "truncate --size=300M xfs.img; mkfs.xfs -q xfs.img; mkdir xfs; mount -o loop xfs.img xfs");
    let mount = ReflinkMount(cluster.dir().to_owned());
    cluster.retry(&format!("pool add n1:fast {}/xfs", cluster.dir().display()));
    cluster.add_vault("");
    cluster.vm_with_disk("payroll", "--tag hr --nic br0,mac=52:54:00:00:00:07");
    cluster.vm_with_disk("web", "--tag shop --nic br0");
    let backup = cluster.json("backup create payroll");
    for command in [
        "snapshot create payroll payroll-snapshot",
        "volume create payroll-spare --size 1M --pool n1:fast",
        "backup job create nightly --vms payroll,web --at 02:00",
        "vm create payroll-old --kernel /boot/vmlinuz --no-start",
        "vm delete payroll-old --yes",
        "vm create payroll-app --kernel /boot/vmlinuz --node n1 --wait",
        "vm migrate payroll-app --to n2",
    ] {
        cluster.run(command).success();
    }
    let operation = cluster.json("op list")[0]["id"].as_str().unwrap().to_owned();
    let ids =
        HiddenIds { backup: backup["backup"].as_str().unwrap().to_owned(), task: backup["id"].to_string(), operation };
    (mount, cluster, ids)
}

/// The smallest value that an OpenAPI schema accepts.
fn example(schema: &Value) -> Value {
    if let Some(name) = schema["$ref"].as_str().and_then(|path| path.strip_prefix('#')) {
        return example(pollux_http::openapi_document().pointer(name).unwrap());
    }
    if let Some(first) = ["allOf", "oneOf", "anyOf"].iter().find_map(|key| schema[key].get(0)) {
        return example(first);
    }
    let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    match schema["type"].as_str() {
        _ if schema["enum"].is_array() => schema["enum"][0].clone(),
        Some("object") => required.map(|name| (name.to_owned(), example(&schema["properties"][name]))).collect(),
        Some("array") => json!([]),
        Some("integer") => json!(1 << 20),
        Some("boolean") => json!(false),
        _ => json!("web"),
    }
}

/// Every route, with the other team's objects in its path. True if it names one.
fn all_requests(ids: &HiddenIds) -> Vec<(String, Value, bool)> {
    let request = |(method, route, _): (&str, &str, _)| {
        let id = match route.split('/').nth(2) {
            Some("operations") => &ids.operation,
            Some("backup-tasks") => &ids.task,
            Some("repositories") => &ids.backup,
            _ => "1",
        };
        let path = route.replace("repositories/{name}", "repositories/vault").replace("nodes/{name}", "nodes/n2");
        let names_one = path.contains("{name}") || path.contains("{id}");
        let path = path.replace("{id}", id).replace("{mac}", "52:54:00:00:00:07").replace("{number}", "1");
        let path = path.replace("{range}", "hour");
        let path = ["{name}", "{vm}", "{disk}", "{place}", "{node}"]
            .iter()
            .fold(path, |path, part| path.replace(part, HIDDEN));
        let body = &pollux_http::openapi_document()["paths"][route][method.to_lowercase()]["requestBody"]["content"]["application/json"];
        let query = if (method, route) == ("DELETE", "/v1/volumes/{name}") { "?generation=1" } else { "" };
        (
            format!("{method} {path}{query}"),
            if body.is_null() { Value::Null } else { example(&body["schema"]) },
            names_one,
        )
    };
    pollux_http::required_roles().into_iter().map(request).collect()
}

fn status(response: &str) -> u16 {
    response[9..12].parse().unwrap()
}

/// The reads and pages that tell the user of the other team's objects.
fn leaks(user: &TestRemoteApiUser, ids: &HiddenIds) -> Vec<String> {
    let reads =
        all_requests(ids).into_iter().filter(|(request, _, names_one)| request.starts_with("GET") && !names_one);
    let pages = [
        "/",
        "/events",
        "/storage",
        "/backups",
        "/users",
        "/hosts/n1",
        "/hosts/n2",
        "/vms/web",
        "/v1/vms/web/why",
        "/v1/vms/payrol",
    ];
    let all = reads.map(|(request, ..)| request).chain(pages.map(|page| format!("GET {page}")));
    all.filter(|request| user.call(request, &Value::Null).contains(HIDDEN)).collect()
}

#[test]
fn no_route_shows_or_changes_what_lacks_the_tag() {
    // Unmounted before the cluster's directory is removed.
    let (mount, cluster, ids) = two_teams();
    let _mount = mount;
    let root = cluster.add_user("root", "admin");
    let ann = cluster.add_user("ann", "admin --tag shop --all-networks");
    let hidden_state = || {
        let lists = ["vm list", "volume list", "snapshot list", "backup list"].map(|list| cluster.json(list));
        let is_hidden = |object: &&Value| object.to_string().contains(HIDDEN);
        lists.iter().flat_map(|list| list.as_array().unwrap().iter().filter(is_hidden).cloned()).collect::<Vec<_>>()
    };
    let before = hidden_state();

    // The control comes first, so that the web UI has cached everything.
    assert!(leaks(&root, &ids).len() > 15, "{:?}", leaks(&root, &ids));
    assert_eq!(leaks(&ann, &ids), [""; 0]);
    for (request, body, names_one) in all_requests(&ids) {
        let response = ann.call(&request, &body);
        let is_stream = ["/console", "/screen", "/disks/payroll"].iter().any(|end| request.ends_with(end));
        let response = if is_stream { open_stream(&ann, &request) } else { response };
        let creates = request.ends_with("/volumes/payroll/import");
        assert!(!names_one || creates || [403, 404].contains(&status(&response)), "{request} {body}: {response}");
        assert!(status(&response) >= 400 || !response.contains(HIDDEN), "{request}: {response}");
    }

    // The other team's objects in the bodies.
    let snapshot = json!({ "vm": "payroll", "name": "payroll-snapshot" });
    let new_vm = |more: Value| {
        json!({ "name": "thief" })
            .as_object()
            .into_iter()
            .chain(more.as_object())
            .flatten()
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    };
    for (request, body) in [
        ("POST /v1/vms", new_vm(json!({ "volumes": ["payroll-spare"] }))),
        ("POST /v1/vms", new_vm(json!({ "volumes": ["payroll@payroll-snapshot"] }))),
        ("POST /v1/vms", new_vm(json!({ "volumes": ["web"], "discs": ["payroll-spare"], "screen": true }))),
        ("POST /v1/vms/web/set", json!({ "volumes": ["web", "payroll-spare"] })),
        ("POST /v1/vms/web/set", json!({ "firmware": "uefi", "firmware_vars": "payroll-spare" })),
        ("POST /v1/vms/web/set", json!({ "tpm": true, "tpm_state": "payroll-spare" })),
        ("POST /v1/vms/web/insert", json!({ "volume": "payroll-spare" })),
        ("POST /v1/vms/web/device-plans", json!({ "attach": "payroll-spare" })),
        ("POST /v1/vms/web/place", json!({ "apart_from": ["payroll"] })),
        ("POST /v1/volumes/web/attach", json!({ "vm": "payroll" })),
        ("POST /v1/snapshots", json!({ "volume": "payroll", "name": "mine" })),
        ("POST /v1/snapshots/clone", json!({ "of": snapshot, "to": "thief" })),
        ("POST /v1/snapshots/rollback", snapshot.clone()),
        ("POST /v1/snapshots/delete", snapshot.clone()),
        ("POST /v1/backups", json!({ "vm": "payroll" })),
        ("POST /v1/vm-actions", json!({ "tags": ["hr"], "action": { "start": {} } })),
        ("GET /v1/events?vm=payroll", Value::Null),
        ("GET /vms/payroll", Value::Null),
    ] {
        let response = ann.call(request, &body);
        assert_eq!(status(&response), 404, "{request} {body}: {response}");
    }
    let by_name = ann.call("POST /v1/vm-actions", &json!({ "vms": ["payroll"], "action": { "start": {} } }));
    assert!(by_name.contains("vm_not_found"), "{by_name}");
    ann.run("vm nic add web br0,mac=00:00:5e:00:01:01").failed(DENIED, &["does not begin with 52:54"]);
    assert!(!ann.run("vm nic add web br0,mac=52:54:00:00:00:07").failed(2, &["another VM"]).err.contains(HIDDEN));
    let echo = ann.call("POST /v1/volumes/web/rename", &json!({ "name": "X vm-1 volume-1" }));
    assert!(echo.contains("vm-1 volume-1"), "IDs in a refusal stay IDs: {echo}");
    ann.run("vm create thief --kernel /boot/vmlinuz").failed(DENIED, &["path on a host"]);
    assert_eq!(hidden_state(), before);
}

fn open_stream(user: &TestRemoteApiUser, request: &str) -> String {
    let protocol =
        [("/console", "pollux-console"), ("/screen", "rfb")].into_iter().find(|(end, _)| request.ends_with(end));
    let upgrade = format!("upgrade: {}", protocol.map_or("nbd", |(_, protocol)| protocol));
    read_head(&mut user.send(request, &[&user.bearer(), "connection: upgrade", &upgrade]))
}

#[test]
fn a_team_runs_its_own_vms_on_its_own_networks() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    cluster.vm_with_disk("prepared", "");
    cluster.run("image add base --vm prepared --yes").success();
    let ops = cluster.add_user("ops", "operator");
    let ann = cluster.add_user("ann", "admin --tag shop --net br0,vlan=20-29");
    let create =
        |nic: &str| ann.run(&format!("vm create web --from base --no-cloud-init --no-start --tag eu --nic {nic}"));
    for nic in ["br0", "br0,vlan=30", "br1,vlan=20", "br0,vlan=20,trunk=21-30"] {
        create(nic).failed(DENIED, &["br0,vlan=20-29"]);
    }
    create("br0,vlan=20").success();
    assert_eq!(cluster.json("vm show web")["tags"], json!(["eu", "shop"]));

    for own in [
        "volume create data --size 1M --pool n1:fast",
        "volume attach data --vm web",
        "backup create web",
        "backup restore web --as copy --new-identity",
        "vm set web --remove-tag eu --memory 96M",
        "vm start web --wait",
        "cluster status",
    ] {
        ann.run(own).success();
    }
    ann.run("vm nic add web br0").failed(DENIED, &["br0,vlan=20-29"]);
    ann.run("user set ann --all-vms").failed(DENIED, &["limited"]);
    for user in [&ann, &ops] {
        user.run("vm set web --remove-tag shop").failed(DENIED, &["only an admin"]);
    }

    let mut console =
        ann.send("GET /v1/vms/web/console", &[&ann.bearer(), "connection: upgrade", "upgrade: pollux-console"]);
    assert!(read_head(&mut console).starts_with("HTTP/1.1 101"));
    cluster.run("vm set web --remove-tag shop").success();
    assert_closed(console, "the tag");
    ann.run("volume show data").failed(3, &[]);
}

#[test]
fn a_quota_binds_users_but_not_admins() {
    let (mount, cluster, _) = two_teams();
    let _mount = mount;
    let ann = cluster.add_user("ann", "admin --tag shop --all-networks");
    cluster.run("quota set hr --vcpus 1").success();
    cluster.run("quota set Shop --vcpus 3 --memory 1G --storage 8M").success();
    cluster.run("quota set shop --iops 500 --cpu-weight 100 --priority normal").success();
    cluster.run("vm set web --iops 100 --max-vcpus 4").success();
    let quotas: Value = ann.run("quota list -o json").success().json();
    assert!(quotas[0]["tag"] == "shop" && quotas[0]["used_vcpus"] == 1 && quotas[1].is_null(), "{quotas}");

    ann.run("volume create data --size 1M --pool n1:fast").success();
    ann.run("volume grow data --size 9M").failed(4, &["shop", "storage", "quota is 8"]);
    ann.run("vm create second --volume data --vcpus 3 --no-start").failed(4, &["4 vCPUs", "quota is 3"]);
    for flags in ["--iops 9000", "--priority high"] {
        ann.run(&format!("vm create second --volume data --no-start {flags}")).failed(4, &["quota", "at most"]);
    }
    ann.run("vm create second --volume data --no-start").success();
    assert_eq!(cluster.json("vm show second")["limits"]["iops"], 500);
    for flags in ["--memory 1G", "--iops 501", "--cpu-weight 10000", "--priority high"] {
        ann.run(&format!("vm set web {flags}")).failed(4, &["quota"]);
    }
    ann.run("vm set web --iops none").failed(DENIED, &["restricted VM web to 100 IOPS"]);
    ann.run("vm set second --iops 100").success();
    ann.run("vm set second --iops none").success();
    assert_eq!(cluster.json("vm show second")["limits"]["iops"], 500);

    // The VM's host proposes these.
    ann.run("vm start web --wait").success();
    ann.run("vm grow web --vcpus 4").failed(4, &["quota is 3"]);
    ann.run("vm stop web --force").success();
    cluster.run("quota set shop --storage 1M").success();
    ann.run("snapshot create web more").failed(4, &["quota is 1"]);

    cluster.run("vm set second --vcpus 8 --priority high").success();
    ann.run("vm set second --vcpus 7 --notes smaller").success();
    ann.run("quota remove shop").failed(DENIED, &["limited"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn clone_and_rollback_name_a_disk_that_was_detached_since() {
    let (mount, cluster, _) = two_teams();
    let _mount = mount;
    for command in [
        "volume create logs --size 1M --pool n1:fast",
        "volume attach logs --vm web",
        "snapshot create web monday",
        "volume detach logs",
    ] {
        cluster.run(command).success();
    }
    assert_eq!(cluster.json("snapshot clone web monday --to copy")["detached"], json!(["logs"]));
    let rolled_back = cluster.run("snapshot rollback web monday --yes").success().out;
    assert!(rolled_back.contains("detached since the snapshot: logs"), "{rolled_back}");
}

#[test]
fn a_job_protects_its_backups_from_a_teams_admin() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    cluster.vm_with_disk("web", "--tag shop");
    let ann = cluster.add_user("ann", "admin --tag shop --all-networks");
    cluster.run("backup job create nightly --vms all --at 02:00 --keep 9").success();
    for _ in 0..2 {
        cluster.run("backup job run nightly").success();
        cluster.wait_json("backup job list", |jobs| jobs[0]["pending"] == 0);
    }
    ann.run("backup create web").success();
    let backups = cluster.json("backup list");
    let delete =
        |number: usize| ann.run(&format!("backup delete web --id {} --yes", backups[number]["id"].as_str().unwrap()));

    delete(2).success();
    delete(0).failed(DENIED, &["nightly"]);
    cluster.run("backup job set nightly --protect-backups=no").success();
    assert!(cluster.run("backup job list").success().out.contains("(unprotected)"));
    delete(0).success();
    cluster.run("backup job delete nightly").success();
    delete(1).failed(DENIED, &["nightly"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_teams_admin_rolls_back_its_vm_but_not_onto_another_network() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    cluster.vm_with_disk("web", "--tag hr --nic br0,vlan=30");
    let on_other_network = cluster.json("backup create web")["backup"].as_str().unwrap().to_owned();
    cluster.run("vm set web --nic br0,vlan=20").success();
    cluster.run("backup create web").success();
    let ann = cluster.add_user("ann", "admin --tag shop --net br0,vlan=20");
    let ops = cluster.add_user("ops", "operator");
    cluster.run("vm set web --remove-tag hr --add-tag shop --iops 100").success();

    ops.run("backup rollback web --yes").failed(DENIED, &["needs admin"]);
    ann.run(&format!("backup rollback web --id {on_other_network} --yes")).failed(DENIED, &["br0,vlan=20"]);
    ann.run("backup rollback web --yes").success();

    let web = cluster.json("vm show web");
    assert_eq!((&web["tags"], &web["limits"]["iops"]), (&json!(["shop"]), &json!(100)));
}
