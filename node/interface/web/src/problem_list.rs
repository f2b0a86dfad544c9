//! A list of problems, with outages first and one entry for many of a kind.

use maud::{Markup, html};
use pollux_api::{Problem, ProblemCode};

use crate::{
    paging::{COLLAPSED_FROM, excerpt},
    widgets::{StatusSeverity, prose},
};

/// True if a host, a VM or a disk is out of service. Other problems are risks, or things left to do.
pub(crate) const fn is_outage(problem: &Problem) -> bool {
    use ProblemCode as Code;
    matches!(
        problem.code,
        Code::NoQuorum
            | Code::LogFailed
            | Code::NodeDown
            | Code::DaemonStuck
            | Code::PoolFailed
            | Code::PoolFull
            | Code::VmHostDown
            | Code::VmStalled
            | Code::VmStartFailed
            | Code::VmDiskError
            | Code::VmNetworkLost
            | Code::VolumeUnavailable
    )
}

/// The problems by their code, otherwise in the daemon's order.
fn by_kind(problems: &[Problem]) -> Vec<Vec<&Problem>> {
    let mut kinds: Vec<Vec<&Problem>> = Vec::new();
    for problem in problems {
        match kinds.iter_mut().find(|kind| kind[0].code == problem.code) {
            Some(kind) => kind.push(problem),
            None => kinds.push(vec![problem]),
        }
    }
    kinds.sort_by_key(|kind| !is_outage(kind[0]));
    kinds
}

fn entry(problem: &Problem) -> Markup {
    let severity = if is_outage(problem) { StatusSeverity::Bad } else { StatusSeverity::Warning };
    html! { li.(severity.class()) { strong { (prose(&problem.what)) } p { "To do: " (prose(&problem.todo)) } } }
}

/// Problems of one kind.
fn entries(kind: &[&Problem]) -> Markup {
    let (shown, others) = kind.split_at(if kind.len() < COLLAPSED_FROM { kind.len() } else { 1 });
    let (listed, more) = excerpt(others, "pollux cluster status");
    html! {
        @for problem in shown { (entry(problem)) }
        @if let Some(other) = others.first() {
            li {
                details id=(format!("problems-{:?}", other.code)) {
                    summary { (others.len()) " more of this kind" }
                    ul.problems { @for problem in listed { (entry(problem)) } }
                    (more)
                }
            }
        }
    }
}

pub(crate) fn problem_list(problems: &[Problem]) -> Markup {
    html! { ul.problems { @for kind in by_kind(problems) { (entries(&kind)) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_host_comes_before_its_many_volumes() {
        let degraded = |number| Problem::new(ProblemCode::VolumeDegraded, format!("volume {number} is degraded"), "");
        let mut problems: Vec<Problem> = (0..300).map(degraded).collect();
        problems.push(Problem::new(ProblemCode::RecoveryKeyUnconfirmed, "the key is unconfirmed", ""));
        problems.push(Problem::new(ProblemCode::NodeDown, "n2 is down", ""));

        let html = problem_list(&problems).into_string();

        assert!(html.starts_with(r#"<ul class="problems"><li class="bad"><strong>n2 is down"#), "{html}");
        assert!(html.contains(r#"<li class="warning"><strong>the key is unconfirmed"#), "{html}");
        assert!(html.contains("299 more of this kind") && !html.contains("volume 299"), "{html}");
    }
}
