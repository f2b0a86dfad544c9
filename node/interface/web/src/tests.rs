//! Rendering tests with fixture clusters. The system tests drive the web UI in a browser.

use pollux_api::{
    ClusterView, LastFailoversView, NodeHealthView, NodeView, Problem, ProblemCode, Protection, ResourceUsageSample,
    SecondaryView, UsageView, VmView,
};
use pollux_fixtures::api_views::{node, web};

use crate::{ClusterOverview, assets, health_summary::summary, usage_charts, widgets::StatusSeverity};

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
        overview.cluster.cannot_restart = vec!["web".into()];
    })));
}

#[test]
fn chart_breaks_the_line_at_gaps() {
    let at = |at, cpu_percent| ResourceUsageSample { at, cpu_percent, ..ResourceUsageSample::default() };
    let drawn =
        usage_charts::usage(&[at(0, 0.0), at(5_000, 50.0), at(55_000, 200.0), at(60_000, 100.0)], 1).into_string();
    assert!(
        drawn.contains(r#"<polyline points="0,100 50,75 "></polyline><polyline points="550,0 600,50 ">"#),
        "{drawn}"
    );
    assert_eq!(usage_charts::usage(&[at(0, 0.0)], 1).into_string(), "");
}

#[test]
fn each_file_in_assets_is_served() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/assets")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(assets::lookup(&assets::url(&name)).is_some(), "{name} is not in assets.rs");
    }
}
