//! Rendering tests with fixture clusters. The system tests drive the web UI in a browser.

use pollux_api::{
    ClusterView, LastFailoversView, NodeHealthView, NodeView, PoolView, Problem, ProblemCode, Protection, ReplicaView,
    SecondaryView, UsageView, UserView, VmView, VolumeView,
};
use pollux_fixtures::api_views::{node, pool, web};

use crate::{
    ClusterOverview, PageRenderContext, actions, assets, health_summary::summary, paging::PageQuery, search,
    widgets::StatusSeverity,
};

/// Three healthy nodes, with `web` in lockstep on n1 and n2.
fn healthy() -> ClusterOverview {
    let nodes = ["n1", "n2", "n3"].map(|name| NodeView { name: name.into(), ..node() });
    let cluster = ClusterView {
        id: String::new(),
        healthy: true,
        answered_by: "n1".into(),
        leader: Some("n1".into()),
        term: 1,
        quorum: true,
        voters: nodes.iter().map(|node| node.name.clone()).collect(),
        may_lose: Some(1),
        touched_ms: Some(0),
        level: 6,
        applied: 1,
        nodes: nodes.into(),
        vms: 1,
        vms_running: 1,
        problems: Vec::new(),
        cannot_restart: Vec::new(),
        failovers: LastFailoversView::default(),
        unprotected: None,
        healing: Vec::new(),
        racks: Vec::new(),
        notes: Vec::new(),
        transfers: Vec::new(),
    };
    let secondary = SecondaryView {
        node: "n2".into(),
        protects: true,
        since: 0,
        leaves: false,
        successor: None,
        cost: None,
        comparison: None,
    };
    ClusterOverview {
        backup_jobs: Vec::new(),
        now: 0,
        ttl_ms: 1_000,
        cluster,
        vms: vec![VmView { protection: Protection::Lockstep, secondary: Some(secondary), ..web() }],
        pools: Vec::new(),
        volumes: Vec::new(),
        snapshots: Vec::new(),
        operations: Vec::new(),
        usage: UsageView::default(),
        ports: Vec::new(),
        images: Vec::new(),
        repositories: Vec::new(),
        backup_tasks: Vec::new(),
    }
}

fn modified(change: impl FnOnce(&mut ClusterOverview)) -> ClusterOverview {
    let mut overview = healthy();
    change(&mut overview);
    overview
}

#[test]
fn health_summary_does_not_overstate() {
    let problem = |code| modified(|overview| overview.cluster.problems.push(Problem::new(code, "", "")));
    for (overview, tone, expected) in [
        (healthy(), StatusSeverity::Good, "survives the loss of any one host"),
        (
            modified(|overview| overview.vms[0].protection = Protection::None),
            StatusSeverity::Good,
            "but 1 VM would stop",
        ),
        (modified(|overview| overview.cluster.may_lose = Some(0)), StatusSeverity::Good, "takes three nodes"),
        (modified(|overview| overview.cluster.may_lose = None), StatusSeverity::Warning, "has not reported"),
        (problem(ProblemCode::RecoveryKeyUnconfirmed), StatusSeverity::Warning, "1 problem needs"),
        (problem(ProblemCode::NodeDown), StatusSeverity::Bad, "1 problem needs"),
        (modified(|overview| overview.cluster.quorum = false), StatusSeverity::Bad, "No quorum"),
    ] {
        let actual = summary(&overview);
        assert!(actual.0 == tone && actual.1.contains(expected), "{actual:?}");
    }
}

#[test]
fn a_vm_counts_as_protected_only_while_another_host_could_take_it() {
    let is_protected = |overview: ClusterOverview| overview.is_protected(&overview.vms[0]);
    assert!(
        is_protected(healthy()) && is_protected(modified(|overview| overview.vms[0].protection = Protection::Restart))
    );
    assert!(
        !is_protected(modified(|overview| overview.cluster.nodes[1].health = NodeHealthView::Down)),
        "its secondary"
    );
    assert!(!is_protected(modified(|overview| overview.cluster.nodes[0].health = NodeHealthView::Down)), "its own");
    assert!(!is_protected(modified(|overview| overview.vms[0].at_risk = true)));
    assert!(!is_protected(modified(|overview| {
        overview.vms[0].protection = Protection::Restart;
        overview.vms[0].at_risk = true;
    })));
}

/// The links that the search finds, the best first.
fn found(overview: &ClusterOverview, text: &str) -> Vec<String> {
    let query = PageQuery { q: text.to_owned(), ..PageQuery::default() };
    let html =
        search::results(PageRenderContext { overview, user: &admin(), query: &query, events: &[] }).into_string();
    html.split("href=\"").skip(1).filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())).collect()
}

fn admin() -> UserView {
    serde_json::from_value(serde_json::json!({ "name": "ann", "role": "admin", "created": 0, "key_since": 0 })).unwrap()
}

#[test]
fn search_ranks_names_and_knows_addresses_in_every_spelling() {
    let vm = |name: &str, address: &str| VmView {
        name: name.into(),
        addresses: Some(vec![address.into()]),
        nics: Vec::new(),
        ..web()
    };
    let mut overview = modified(|overview| {
        overview.vms.extend([
            vm("old-web", "198.51.100.10"),
            vm("web-10", "198.51.100.11"),
            vm("web-9", "198.51.100.1"),
        ]);
    });
    overview.vms[0].nics[0].mac = "52:54:00:ab:cd:ef".into();

    assert_eq!(found(&overview, " WEB"), ["/vms/web", "/vms/web-9", "/vms/web-10", "/vms/old-web"]);
    assert_eq!(found(&overview, "198.51.100.1")[0], "/vms/web-9");
    assert_eq!(found(&overview, "n2"), ["/hosts/n2"]);
    for mac in [
        "52:54:00:AB:CD:EF",
        "52-54-00-AB-CD-EF",
        "5254.00ab.cdef",
        "525400-abcdef",
        "525400abcdef",
        "52:54:0:ab:cd:ef",
        "cd:ef",
    ] {
        assert_eq!(found(&overview, mac), ["/vms/web"], "{mac}");
    }
}

#[test]
fn snapshots_are_not_offered_on_pools_that_cannot_take_them() {
    let blocker = |supports_snapshots| {
        let overview = modified(|overview| {
            let volume =
                VolumeView { vm: Some("web".into()), ..pollux_fixtures::api_views::volume("web", &["n1:fast"]) };
            let pool = |replica: &ReplicaView| PoolView {
                place: replica.place.clone(),
                supports_snapshots,
                ..pool("n1", "fast")
            };
            overview.pools = volume.replicas.iter().map(pool).collect();
            overview.vms[0].disks = vec![
                serde_json::from_value(
                    serde_json::json!({ "volume": volume.name, "size_bytes": 1, "boot": true, "serial": "" }),
                )
                .unwrap(),
            ];
            overview.volumes = vec![volume];
        });
        actions::snapshots::blocker(&overview, &overview.vms[0])
    };
    assert!(blocker(Some(false)).unwrap().contains("XFS or btrfs"));
    assert_eq!([blocker(Some(true)), blocker(None)], [None, None]);
}

/// The list of backups on the page of VM `web`. Each has its VM's name then, and today.
fn backups_of_web(user: &UserView, names: &[(&str, Option<&str>)]) -> String {
    let backup = |(vm, current_vm): &(&str, Option<&str>)| {
        let fields = serde_json::json!({
            "id": "1", "repository": "vault", "vm": vm, "current_vm": current_vm, "time": 0, "quiesced": false,
            "proven": false, "disk_bytes": 0, "added_bytes": 0,
        });
        serde_json::from_value(fields).unwrap()
    };
    let ctx = PageRenderContext { overview: &healthy(), user, query: &PageQuery::default(), events: &[] };
    crate::backup_lists::of_vm(ctx, "web", Ok(names.iter().map(backup).collect())).into_string()
}

#[test]
fn backups_follow_a_renamed_vm_and_those_of_a_namesake_are_marked() {
    let renamed = backups_of_web(&admin(), &[("www", Some("web"))]);
    assert!(renamed.contains("when its name was www") && renamed.contains("backup rollback web"), "{renamed}");
    let namesake = backups_of_web(&admin(), &[("web", Some("shop"))]);
    assert!(namesake.contains("that is now shop") && !namesake.contains("backup rollback web"), "{namesake}");
    assert!(backups_of_web(&admin(), &[("web", None)]).contains("of an earlier VM"));
    assert!(backups_of_web(&admin(), &[("shop", Some("shop"))]).contains("None."));
}

#[test]
fn only_admins_restore_over_a_vm() {
    let limited = UserView { tags: ["shop".to_owned()].into(), ..admin() };
    let operator = UserView { role: pollux_api::UserRole::Operator, ..admin() };
    let list = |user: &UserView| backups_of_web(user, &[("web", Some("web"))]);
    assert!(list(&limited).contains("backup rollback web"));
    assert!(!list(&operator).contains("backup rollback web") && list(&operator).contains("Restore as a copy"));
}

#[test]
fn each_file_in_assets_is_served() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/assets")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(assets::lookup(&assets::url(&name)).is_some(), "{name} is not in assets.rs");
    }
}
