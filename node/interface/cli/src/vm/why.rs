//! `pollux vm why`: explains the placement of a VM, and what slows it down.

use pollux_api::{OperationResult, OperationView, PlacementCandidateView, PlacementExplanationView};

use super::view;
use crate::{
    CliContext,
    exit::CliError,
    operation_progress::short,
    output::{age, format_time, list, now_ms, table},
};

pub(crate) const AFTER_HELP: &str = "\
`slowed by` and `worst in 24 h` name what the guest waited for most, if that took 5 % of its time: a core, its host's \
disk, a replica, or the link to one. The table lists every node, with everything that currently blocks the VM from running there. Nothing is started. \
`pollux vm migrate VM --to NODE --dry-run` shows the cost of a migration.";

pub(crate) async fn run(context: &CliContext, name: &str) -> Result<(), CliError> {
    let why = context.or_suggest_vm(name, context.client.why_vm(name).await).await?;
    context.show_read(&why, |why| text(why, now_ms()))
}

fn text(why: &PlacementExplanationView, now: u64) -> String {
    let mut text = list(summary_rows(why, now)) + "\n";
    text.push_str(&table(["NODE", "HERE", "FITS", "WHY NOT"], &[], why.nodes.iter().flat_map(node_rows)));
    text.push_str(&crate::healing_table::healing_text(&why.healing));
    for trouble in &why.troubles {
        text.push_str(&format!("\nproblem: {}\n  to do: {}\n", trouble.what, trouble.todo));
    }
    if !why.lately.is_empty() {
        text.push_str("\nrecent events\n");
        for event in &why.lately {
            text.push_str(&format!("  {:>6}  {}  {}\n", event.number, format_time(event.at), event.text));
        }
    }
    text
}

fn summary_rows(why: &PlacementExplanationView, now: u64) -> Vec<(&'static str, String)> {
    let vm = &why.vm;
    let mut rows = vec![("vm", view::state_and_age(vm, now))];
    rows.push(("node", view::location(vm)));
    rows.push(("home", format!("{}, where it starts", vm.home)));
    if let Some(priority) = view::priority_text(vm) {
        rows.push(("priority", priority.to_owned()));
    }
    let because = match &why.because {
        Some(event) => format!("{} ({} ago, event {})", event.text, age(now, event.at), event.number),
        None => "unknown: the event is older than the cluster's record".to_owned(),
    };
    rows.push(("because", because));

    if let Some(cause) = &vm.stop_cause {
        rows.push(("stopped", cause.clone()));
    }
    if let Some(trouble) = &vm.trouble {
        rows.push(("paused", trouble.clone()));
    }
    if vm.failed_starts > 0 {
        rows.push(("starts", format!("{} failed in a row; the next attempt follows automatically", vm.failed_starts)));
    }
    if let Some(wait) = &why.recent_wait {
        rows.push(("slowed by", format!("in the last 5 minutes it {}", wait.text)));
    }
    if let Some(wait) = &why.worst_wait {
        let when = format!("{}, {} ago", format_time(wait.at), age(now, wait.at));
        rows.push(("worst in 24 h", format!("in the minute before {when}, it {}", wait.text)));
    }
    if let Some(last) = &why.last_move {
        rows.push(("last migration", migration_text(last, now)));
    }
    if let Some(held) = &why.held {
        rows.push(("not migratable", held.clone()));
    }
    rows
}

/// The rows of a node, one per blocker.
fn node_rows(candidate: &PlacementCandidateView) -> Vec<[String; 4]> {
    let here = match (candidate.here, candidate.home) {
        (true, _) => "here",
        (false, true) => "home",
        (false, false) => "",
    };
    view::blocker_rows([candidate.node.as_str(), here, view::yes_no(candidate.fits), ""], &candidate.obstacles)
}

fn migration_text(operation: &OperationView, now: u64) -> String {
    let ended = operation.ended.map(|ended| format!(", {} ago", age(now, ended))).unwrap_or_default();
    let result = match operation.result {
        Some(OperationResult::Succeeded) => "succeeded".to_owned(),
        Some(OperationResult::Cancelled) => "was cancelled".to_owned(),
        Some(OperationResult::Failed) => {
            format!("failed: {}", operation.reason.as_deref().unwrap_or("no reason given"))
        }
        None => "is in progress".to_owned(),
    };
    let trigger = operation.trigger.as_ref().map(|why| format!("; automatic, because {why}")).unwrap_or_default();
    format!("{} -> {} {result}{ended} (operation {}){trigger}", operation.from, operation.to, short(&operation.id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::{Blocker, Bottleneck, EventView, VmView, WaitCause};

    const NOW: u64 = 1_700_000_090_000;

    fn place(node: &str, here: bool, reasons: &[&str]) -> PlacementCandidateView {
        let obstacles: Vec<Blocker> = reasons.iter().map(|what| Blocker::new("x", *what)).collect();
        PlacementCandidateView { node: node.into(), here, home: here, fits: obstacles.is_empty(), obstacles }
    }

    #[test]
    fn every_node_has_a_line_and_every_reason_another() {
        let event = |number, text: &str| EventView {
            user: None,
            number,
            at: 1_700_000_000_000,
            node: Some("n1".into()),
            vm: Some("web".into()),
            operation: None,
            text: text.into(),
        };
        let vm = VmView { failed_starts: 2, ..view::tests::web() };
        let why = PlacementExplanationView {
            vm,
            because: Some(event(7, "VM web starts on n1")),
            last_move: None,
            held: Some("operation 0123 is moving it already".into()),
            nodes: vec![
                place("n1", true, &[]),
                place("n2", false, &["n2 has no QEMU", "it needs 256 MiB of memory, 12 MiB are free there"]),
                place("n3", false, &[]),
            ],
            troubles: Vec::new(),
            healing: Vec::new(),
            recent_wait: Some(Bottleneck::new(NOW, WaitCause::Cpu, 12, None)),
            worst_wait: Some(Bottleneck::new(NOW - 30_000_000, WaitCause::Link, 63, Some(12_340))),
            lately: vec![event(6, "VM web was created on n1"), event(7, "VM web starts on n1")],
        };
        insta::assert_snapshot!(text(&why, NOW));
    }
}
