//! The page that tells what the evidence says: `docs/proof.md`. Pure.
//!
//! It is for readers who doubt it. Each line says how it can be repeated, and what nobody has tried is said, too.

use std::fmt::Write as _;

use pollux_chaos::{figures::grouped, verdict::Verdict};
use pollux_sim::Hits;

use crate::{
    evidence::{Entry, Machine, Slice, Work},
    sums::{Commit, Sums},
};

/// Longest description of a broken rule, in characters.
const WHAT_MAX: usize = 300;

/// The beginning, whatever there is.
const HEAD: &str = "# The proof

*`deploy/prove` writes this page from [the evidence](../tests/proof/evidence.jsonl), which has a line for each finished slice of work.*

The [safety rules](safety.md) say why no VM runs twice and no acknowledged write is lost, whatever fails. This page says how often that was tried,
on what, and with which result.

    deploy/prove --for 1h   # adds an hour of evidence; Ctrl-C keeps what is finished

";

/// The negative controls of labs.
const NOTICED: &str = "
## Would a run notice?

`pollux chaos run --lab --for 10m --seed 1` ends with PASS. The same faults end with FAIL if one protection is switched off, which only the program that
`deploy/test` builds can do:

    POLLUX_LATE_WORDS=1 POLLUX_WITHOUT=fence target/debug/pollux chaos run chaos-1/run.toml --lab

| `POLLUX_WITHOUT` | First found after | As |
|---|---|---|
| `fence` | fault 4, a host stands still for 13 s | a VM is heard from two nodes |
| `leases` | fault 4 | an earlier boot answers after the next one has the right to run |
| `held-output` | fault 5, the owner of a VM in lockstep is cut off | acknowledged answers are forgotten |
| `undoing` | fault 5 | the guest's disk holds a block that it has not written |
| `generations` | fault 24, half a minute after a VM's process was killed | the VM boots anew without a reason |

Each was run once, on 2 cores without KVM; on another machine a later fault may be the first. `POLLUX_LATE_WORDS` has daemons repeat their proposals
later: without that no fault of a lab needs the comparison of generations. `deploy/mutants` does the same for the simulations.
";

/// Limits of all that, whatever the evidence says.
const UNSEEN: &str = "
## Not looked at

- **Several machines.** The nodes of a lab share one kernel, one clock, one disk and one memory, and so does whoever watches them. Networks, disks and
  power supplies that fail by themselves are only simulated.
- **Other guests.** Those of a lab are small, and write little. Whole Debian guests have their own tests (`deploy/test --all`), without random faults.
- **The fault `reset`**, which would take all nodes of a lab along. A test does it to a host with a kernel of its own (`tests/system/tests/real_host.rs`).
- **Nodes of two versions** in one lab. Simulated nodes have two levels, and an upgrade host by host has its own tests.
- **Malice.** Each node does what its program says.
- **Every order of things.** A seed repeats the faults of a lab, but not what happens at the same moment. Simulations repeat that, too; those of whole
  nodes in most cases.
";

/// The whole page, for a program whose log is of this level.
#[must_use]
pub fn page(evidence: &[Entry], level: u32) -> String {
    let (mut text, sums) = (HEAD.to_owned(), Sums::of(evidence));
    if sums.works.is_empty() {
        return text + "**Nothing has run yet.**\n" + UNSEEN;
    }
    summary(&mut text, &sums, level);
    works(&mut text, &sums);
    broken(&mut text, &sums);
    faults(&mut text, &sums);
    milestones(&mut text, &sums);
    commits(&mut text, &sums);
    text + NOTICED + UNSEEN
}

/// Adds a line. Writing to a string cannot fail.
macro_rules! row {
    ($text:expr, $($told:tt)*) => {{ let _ = writeln!($text, $($told)*); }};
}

fn summary(text: &mut String, sums: &Sums<'_>, level: u32) {
    row!(text, "| Faults | all | of this release series (level {level}) | broken rules that are open |");
    row!(text, "|---|---|---|---|");
    for (name, are_real) in [("simulated", false), ("in labs, with real QEMU", true)] {
        let (all, current) = sums.faults(are_real, level);
        let open = sums.open.iter().filter(|(slice, _)| slice.work.is_real() == are_real).count();
        row!(text, "| {name} | {} | {} | {open} |", grouped(all), grouped(current));
    }
    if sums.works.contains_key(&Work::Chaos) {
        row!(
            text,
            "\nThese totals leave out the simulation **chaos**: it tests the permission logic of fault injection, and touches no VM."
        );
    }
}

fn works(text: &mut String, sums: &Sums<'_>) {
    row!(text, "\n## What is run\n");
    row!(text, "| | Runs | Faults | Time | Held | Proved too little | Broke a rule | The last slice, at its commit |");
    row!(text, "|---|---|---|---|---|---|---|---|");
    for (work, sum) in &sums.works {
        let [pass, open, fail] = [Verdict::Pass, Verdict::Inconclusive, Verdict::Fail]
            .map(|verdict| sum.verdicts.get(&verdict).copied().unwrap_or_default());
        let (what, faults, time) = (about(*work), grouped(sum.total()), duration(sum.seconds));
        let (repeat, at) = (sum.last.repeat(), short(&sum.last.commit));
        row!(
            text,
            "| {what} | {} | {faults} | {time} | {pass} | {open} | {fail} | `{repeat}` ({at}) |",
            grouped(sum.seeds)
        );
    }
    row!(
        text,
        "\nA run is a seed, which decides everything, or a lab. The last columns count slices: many runs of a simulation, or one lab."
    );
    let machines: Vec<String> = sums.machines.iter().map(machine).collect();
    row!(text, "Machines: {}.", machines.join("; "));
}

fn broken(text: &mut String, sums: &Sums<'_>) {
    row!(text, "\n## Broken rules\n");
    if sums.open.is_empty() {
        row!(text, "None is open.");
    } else {
        row!(text, "These are open:\n\n| | Found | What | Replay, at its commit |\n|---|---|---|---|");
        for (slice, broken) in &sums.open {
            let (name, what) = (slice.name_of(broken), cell(&broken.what));
            row!(text, "| {name} | {} | {what} | `{}` ({}) |", day(slice), broken.replay, short(&slice.commit));
        }
    }
    if !sums.mended.is_empty() {
        row!(text, "\nThese are mended. A test keeps the scenario of each:\n\n| | Test |\n|---|---|");
        sums.mended.iter().for_each(|mended| row!(text, "| {} | `{}` |", mended.rule, mended.test));
    }
}

fn faults(text: &mut String, sums: &Sums<'_>) {
    row!(text, "\n## Faults and protections\n");
    row!(
        text,
        "| | Fault | Times | hit a VM in lockstep | hit one that restarts elsewhere | hit one without protection |"
    );
    row!(text, "|---|---|---|---|---|---|");
    for (work, sum) in &sums.works {
        for (kind, hits) in &sum.faults {
            let Hits { faults, lockstep, restart, none } = *hits;
            let [faults, lockstep, restart, none] = [faults, lockstep, restart, none].map(grouped);
            row!(text, "| {work} | {kind} | {faults} | {lockstep} | {restart} | {none} |");
        }
    }
    row!(
        text,
        "\nA VM is hit if it runs on a node of the fault, or is its victim. The simulated volume belongs to no VM with a protection."
    );
}

fn milestones(text: &mut String, sums: &Sums<'_>) {
    if sums.works.values().all(|sum| sum.milestones.is_empty()) {
        return;
    }
    row!(text, "\n## Milestones\n\nThese are the rare moments for which the simulations are made.\n");
    row!(text, "| Simulation | Milestone | Reached |\n|---|---|---|");
    for (work, sum) in &sums.works {
        for (name, times) in &sum.milestones {
            let reached = if *times == 0 { "**never**".to_owned() } else { format!("{} times", grouped(*times)) };
            row!(text, "| {work} | {name} | {reached} |");
        }
    }
}

fn commits(text: &mut String, sums: &Sums<'_>) {
    row!(
        text,
        "\n## Commits\n\n| Commit | Level | Last evidence | Simulated faults | Faults in labs |\n|---|---|---|---|---|"
    );
    for Commit { commit, level, date, simulated, real } in sums.commits.iter().rev() {
        let (commit, day) = (short(commit), date.get(..10).unwrap_or(date));
        row!(text, "| {commit} | {level} | {day} | {} | {} |", grouped(*simulated), grouped(*real));
    }
}

/// The work, with what of it is real.
fn about(work: Work) -> String {
    let what = match work {
        Work::Protocol => "moves, lockstep, restarts: real state machine and VM cores; modelled log, links and guests",
        Work::Volume => "a mirrored volume: real mirror and marks; modelled disks, links and guest",
        Work::Cluster => {
            "whole nodes: real consensus, QUIC and VM actors; modelled network, disks, replicas and machines"
        }
        Work::Chaos => "permissions for fault injection: real state machine; nodes whose clocks differ; no VMs",
        Work::Lab(_) => "real daemons, QEMU and guests on one machine, while an operator works",
    };
    format!("**{work}**: {what}")
}

fn machine(machine: &Machine) -> String {
    let Machine { cores, memory_gib, kvm } = machine;
    let (what, guests) = match kvm {
        None => ("simulations", ""),
        Some(true) => ("labs", ", with KVM"),
        Some(false) => ("labs", ", without KVM, so guests were emulated"),
    };
    format!("{what} on {cores} cores and {memory_gib} GiB{guests}")
}

fn duration(seconds: u64) -> String {
    let minutes = seconds.div_ceil(60);
    if minutes < 120 { format!("{minutes} min") } else { format!("{} h", grouped(minutes / 60)) }
}

fn day(slice: &Slice) -> &str {
    slice.date.get(..10).unwrap_or(&slice.date)
}

fn short(commit: &str) -> &str {
    commit.get(..9).unwrap_or(commit)
}

/// Text that others have written, as a cell of a table: it stays text.
fn cell(text: &str) -> String {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut cell = String::with_capacity(words.len());
    for letter in words.chars().take(WHAT_MAX) {
        if "\\|`*_<>[]&".contains(letter) {
            cell.push('\\');
        }
        cell.push(letter);
    }
    if words.chars().nth(WHAT_MAX).is_some() {
        cell.push('…');
    }
    cell
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        evidence::Mended,
        sums::tests::{broken, slice},
    };

    #[track_caller]
    fn has(text: &str, wanted: &[&str]) {
        wanted.iter().for_each(|wanted| assert!(text.contains(wanted), "{wanted:?} is not in\n{text}"));
    }

    #[test]
    fn without_evidence_the_page_says_so() {
        let text = page(&[], 5);
        has(&text, &["**Nothing has run yet.**", "## Not looked at"]);
        assert!(!text.contains("None is open"), "nobody has looked");
    }

    #[test]
    fn the_page_tells_what_was_run_and_how_to_repeat_it() {
        let old = Slice { commit: "beef".into(), level: 4, ..slice(Work::Protocol, 200) };
        let evidence = [slice(Work::Protocol, 0), old, slice(Work::Lab(30), 3)].map(Entry::Slice);
        has(
            &page(&evidence, 5),
            &[
                "| simulated | 80 | 40 | 0 |",
                "| in labs, with real QEMU | 40 | 40 | 0 |",
                "| 200 | 80 | 4 min | 2 | 0 | 0 | `deploy/sim protocol --from 200 --seeds 100` (beef) |",
                "**lab of 30 nodes**: real daemons",
                "`deploy/chaos --seed 3 --for 2m --nodes 30` (c0ffee000)",
                "None is open.",
                "| lab of 30 nodes | crash | 40 | 7 | 0 | 3 |",
                "| protocol | cut | 0 | 0 | 0 | 0 |",
                "| protocol | rare-moment | 4 times |",
                "| beef | 4 | 2026-12-24 | 40 | 0 |",
                "simulations on 2 cores and 24 GiB; labs on 2 cores and 24 GiB, without KVM",
            ],
        );
    }

    #[test]
    fn faults_that_touch_no_vm_are_listed_but_not_in_the_totals() {
        let evidence = [slice(Work::Protocol, 0), slice(Work::Chaos, 0)].map(Entry::Slice);
        has(
            &page(&evidence, 5),
            &["| simulated | 40 | 40 | 0 |", "| chaos | crash | 40 |", "leave out the simulation"],
        );
    }

    #[test]
    fn a_broken_rule_is_listed_until_a_test_keeps_its_scenario() {
        let mut evidence = vec![Entry::Slice(broken(Work::Protocol, 7))];
        let row = "| protocol-7 | 2026-12-24 | the guest \\| ran twice at once | `deploy/sim protocol` (c0ffee000) |";
        has(&page(&evidence, 5), &["| simulated | 40 | 40 | 1 |", row]);
        evidence.push(Entry::Mended(Mended { rule: "protocol-7".into(), test: "a_guest_runs_once".into() }));
        has(
            &page(&evidence, 5),
            &["| simulated | 40 | 40 | 0 |", "None is open.", "| protocol-7 | `a_guest_runs_once` |"],
        );
    }

    #[test]
    fn a_milestone_that_was_never_reached_stands_out() {
        let slice = Slice { milestones: [("rare-moment".to_owned(), 0)].into(), ..slice(Work::Volume, 0) };
        has(&page(&[Entry::Slice(slice)], 5), &["| volume | rare-moment | **never** |"]);
    }
}
