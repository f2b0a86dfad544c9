//! The claims of the page about made-up clusters. The stories in `tests/system/tests/page.rs` use it in a browser.

use pollux_api::{
    ClusterView, FailoversView, Health, NodeView, Problem, Protection, SecondaryView, Usage, UsageView, VmView,
};
use pollux_examples::views::{node, web};

use crate::{Overview, charts, files, health::sentence, parts::Tone};

/// Three nodes that are well, with `web` in lockstep on n1 and n2.
fn well() -> Overview {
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
        failovers: FailoversView::default(),
        unprotected: None,
    };
    let second = SecondaryView {
        node: "n2".into(),
        protects: true,
        since: 0,
        leaves: false,
        successor: None,
        cost: None,
        comparison: None,
    };
    Overview {
        now: 0,
        lasts_ms: 1_000,
        cluster,
        vms: vec![VmView { protection: Protection::Lockstep, secondary: Some(second), ..web() }],
        pools: Vec::new(),
        volumes: Vec::new(),
        snapshots: Vec::new(),
        operations: Vec::new(),
        events: Vec::new(),
        usage: UsageView::default(),
        ports: Vec::new(),
    }
}

fn but(change: impl FnOnce(&mut Overview)) -> Overview {
    let mut overview = well();
    change(&mut overview);
    overview
}

#[test]
fn the_sentence_promises_no_more_than_is_known() {
    let problem = Problem::new(pollux_api::ProblemCode::NodeDown, "", "");
    for (overview, tone, words) in [
        (well(), Tone::Good, "survives the loss of any one host"),
        (but(|it| it.vms[0].protection = Protection::None), Tone::Good, "but 1 VM would stop"),
        (but(|it| it.cluster.may_lose = Some(0)), Tone::Good, "takes three nodes"),
        (but(|it| it.cluster.may_lose = None), Tone::Warning, "has not told"),
        (but(|it| it.cluster.problems.push(problem)), Tone::Warning, "1 problem needs"),
        (but(|it| it.cluster.quorum = false), Tone::Bad, "No quorum"),
    ] {
        let said = sentence(&overview);
        assert!(said.0 == tone && said.1.contains(words), "{said:?}");
    }
}

#[test]
fn a_vm_counts_as_protected_only_while_another_host_could_take_it() {
    let is_protected = |overview: Overview| overview.is_protected(&overview.vms[0]);
    assert!(is_protected(well()) && is_protected(but(|it| it.vms[0].protection = Protection::Restart)));
    assert!(!is_protected(but(|it| it.cluster.nodes[1].health = Health::Down)), "its second node");
    assert!(!is_protected(but(|it| it.cluster.nodes[0].health = Health::Down)), "its own");
    assert!(!is_protected(but(|it| it.vms[0].at_risk = true)));
    assert!(!is_protected(but(
        |it| (it.vms[0].protection, it.cluster.cannot_restart) = (Protection::Restart, vec!["web".into()])
    )));
}

#[test]
fn a_chart_draws_no_line_where_it_has_no_figures() {
    let at = |at, cpu_percent| Usage { at, cpu_percent, ..Usage::default() };
    let drawn = charts::usage(&[at(0, 0.0), at(5_000, 50.0), at(55_000, 200.0), at(60_000, 100.0)], 1).into_string();
    assert!(
        drawn.contains(r#"<polyline points="0,100 50,75 "></polyline><polyline points="550,0 600,50 ">"#),
        "{drawn}"
    );
    assert_eq!(charts::usage(&[at(0, 0.0)], 1).into_string(), "");
}

#[test]
fn each_file_in_assets_is_served() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/assets")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(files::at(&files::url(&name)).is_some(), "{name} is not in files.rs");
    }
}
