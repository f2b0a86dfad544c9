//! Renders the evidence as two pages. Pure.
//!
//! `docs/proof.md` tells an operator what was tested, with what result, and what was not. `tests/proof/DETAILS.md` is for
//! sceptical developers: it says how to repeat each kind of test, and counts the faults by kind and by commit.

use std::fmt::Write as _;

use pollux_chaos::{judge::verdict::ChaosVerdict, output::formatting::format_count};
use pollux_sim::FaultHits;

use crate::{
    evidence::{EvidenceEntry, FinishedSoakSlice, SoakTestHostInfo, SoakTestKind},
    evidence_totals::{EvidenceTotals, EvidenceTotalsPerCommit},
};

/// Longest description of a broken rule, in characters.
const DESCRIPTION_MAX: usize = 300;

/// The fixed introduction of the operator's page.
const HEAD: &str = "# Test evidence

Pollux promises that no VM runs twice and no acknowledged write is lost, whatever fails; the [safety rules](safety.md)
explain why. This page shows how often we have tried to break those rules with random faults, such as crashes, network
partitions and disk errors. We do that in two ways:

- A **simulation** runs Pollux's decision logic against modelled networks, disks and guests. It is fast, so it reaches
  rare combinations of faults.
- A **lab** runs real daemons, QEMU and guests on one machine. A client checks every reply and every written block.

";

/// The fixed end of the operator's page.
const FURTHER_READING: &str = "
## Testing your own cluster

[`pollux chaos run`](fault-injection.md) runs the labs' checks on your hosts. For developers,
`tests/proof/DETAILS.md` in the source has the counts for each fault and commit, and the commands that repeat the runs.
`deploy/prove` generates both pages from its records.
";

/// The fixed introduction of the developer's page.
const DETAILS_HEAD: &str = "# Details of the test evidence

`deploy/prove` generates this page and [the summary](../../docs/proof.md) from [evidence.jsonl](evidence.jsonl). That
file has one line per slice: many runs of a simulation, or one lab.

    deploy/prove --for 1h   # adds an hour of evidence; Ctrl-C keeps the finished slices
";

/// The negative controls of labs.
const NEGATIVE_CONTROLS: &str = "
## Negative controls

`pollux chaos run --lab --for 10m --seed 1` ends with PASS. The same faults end with FAIL if one safeguard is disabled,
which is possible only in the binary that `deploy/test` builds:

    POLLUX_LATE_WORDS=1 POLLUX_WITHOUT=fence target/debug/pollux chaos run chaos-1/run.toml --lab

| `POLLUX_WITHOUT` | First found after | As |
|---|---|---|
| `fence` | fault 4, a host is paused for 13 s | two nodes emit a VM's frames |
| `leases` | fault 4 | an earlier boot responds after ownership passed to the next |
| `held-output` | fault 5, the owner of a lockstep VM is cut off | acknowledged requests are lost |
| `undoing` | fault 5 | the guest's disk holds a block that it has not written |
| `generations` | fault 24, half a minute after a VM's process was killed | the VM reboots unexpectedly |

Each was run once, on 2 cores without KVM; on another machine a later fault may be the first. `POLLUX_LATE_WORDS` makes
daemons replay their proposals later, since no lab fault needs the generation check otherwise. `deploy/mutants` does the
same for the simulations.
";

/// The fixed list of what the evidence does not cover.
const NOT_COVERED: &str = "
## Not covered

- **Several machines.** A lab's nodes and monitors share one kernel, clock, disk and memory. Independent failures of
  networks, disks and power supplies are only simulated.
- **Hardware virtualisation.** The labs with KVM ran on an emulated AMD host (`deploy/kvm-host`). Their time is that
  host's, whose clocks run six times slower.
- **Other guests.** Lab guests are small and write little. Full Debian guests have their own tests
  (`deploy/test --all`), without random faults.
- **The fault `reset`**, which would take down all nodes of a lab. One test applies it to a host with its own kernel
  (`tests/system/tests/real_host.rs`).
- **Mixed versions** in one lab. Simulated nodes have two levels, and rolling upgrades have their own tests.
- **Malicious nodes.** Each node follows its program.
- **Every interleaving.** A seed repeats the faults of a lab, but not the timing of concurrent events. Simulations
  repeat that too, though those of whole nodes only in most cases.
";

/// Renders the operator's page for a program at this level.
#[must_use]
pub fn page(evidence: &[EvidenceEntry], level: u32) -> String {
    let mut text = HEAD.to_owned();
    let totals = EvidenceTotals::from_entries(evidence);
    if totals.by_kind.is_empty() {
        return text + "**Nothing has run yet.**\n" + NOT_COVERED;
    }
    summary(&mut text, &totals, level);
    open_violations(&mut text, &totals);
    runs(&mut text, &totals);
    text + NOT_COVERED + FURTHER_READING
}

/// Renders the developer's page.
#[must_use]
pub fn details(evidence: &[EvidenceEntry]) -> String {
    let mut text = DETAILS_HEAD.to_owned();
    let totals = EvidenceTotals::from_entries(evidence);
    replay_commands(&mut text, &totals);
    fixed_violations(&mut text, &totals);
    faults(&mut text, &totals);
    milestones(&mut text, &totals);
    commits(&mut text, &totals);
    text + NEGATIVE_CONTROLS
}

/// Adds a line. Writing to a string cannot fail.
macro_rules! row {
    ($text:expr, $($told:tt)*) => {{ let _ = writeln!($text, $($told)*); }};
}

fn summary(text: &mut String, totals: &EvidenceTotals<'_>, level: u32) {
    row!(
        text,
        "| Faults injected | In all versions | In this version ([level {level}](upgrades.md#versions)) | Unfixed violations |"
    );
    row!(text, "|---|---|---|---|");
    for (name, in_labs) in [("simulated", false), ("in labs, with real QEMU", true)] {
        let (all, current) = totals.faults(in_labs, level);
        let open = totals.open.iter().filter(|(slice, _)| slice.work.is_lab() == in_labs).count();
        row!(text, "| {name} | {} | {} | {open} |", format_count(all), format_count(current));
    }
    if totals.by_kind.contains_key(&SoakTestKind::Chaos) {
        row!(text, "\nThese totals leave out the simulation **chaos**, which touches no VM.");
    }
    let outdated = totals.by_kind.iter().filter(|(_, sum)| sum.last.level < level);
    let names: Vec<String> = outdated.map(|(work, _)| format!("**{work}**")).collect();
    if !names.is_empty() {
        row!(text, "\nThese tests have results only for earlier versions: {}.", names.join(", "));
    }
}

fn open_violations(text: &mut String, totals: &EvidenceTotals<'_>) {
    row!(text, "\n## Violations\n");
    row!(
        text,
        "A violation is a run in which a check failed. Fixed, each with a regression test: {}.",
        totals.fixed.len()
    );
    if totals.open.is_empty() {
        row!(text, "None is open.");
        return;
    }
    row!(text, "These are open:\n");
    for (slice, broken) in &totals.open {
        row!(text, "- **{}**, found on {}: {}", slice.violation_name(broken), day(slice), escape(&broken.what));
        row!(text, "  - Replay: `{}` at commit {}", broken.replay, short(&slice.commit));
    }
}

fn runs(text: &mut String, totals: &EvidenceTotals<'_>) {
    row!(text, "\n## What was tested\n");
    for work in totals.by_kind.keys() {
        row!(text, "- **{work}**: {}", describe(*work));
    }

    row!(text, "\n| Test | Runs | Faults | Time | Batches passed | Inconclusive | Failed |");
    row!(text, "|---|---|---|---|---|---|---|");
    for (work, sum) in &totals.by_kind {
        let slices = |verdict| sum.verdicts.get(&verdict).copied().unwrap_or_default();
        let passed = slices(ChaosVerdict::Pass);
        let inconclusive = slices(ChaosVerdict::Inconclusive);
        let failed = slices(ChaosVerdict::Fail);
        let runs = format_count(sum.seeds);
        let faults = format_count(sum.total());
        let time = duration(sum.seconds);
        row!(text, "| {work} | {runs} | {faults} | {time} | {passed} | {inconclusive} | {failed} |");
    }
    row!(text, "\nThe last three columns count batches: many runs of a simulation, or one lab. An inconclusive batch");
    row!(text, "broke no rule, but did not complete all of its checks. The failed batches found the violations above.");

    row!(text, "\nThe tests ran on these machines:\n");
    for used in &totals.machines {
        row!(text, "- {}", machine(used));
    }
}

fn replay_commands(text: &mut String, totals: &EvidenceTotals<'_>) {
    row!(text, "\n## The latest slices\n\n| Test | Command | Commit |\n|---|---|---|");
    for (work, sum) in &totals.by_kind {
        row!(text, "| {work} | `{}` | {} |", sum.last.replay_command(), short(&sum.last.commit));
    }
}

fn fixed_violations(text: &mut String, totals: &EvidenceTotals<'_>) {
    row!(text, "\n## Fixed violations\n\n| Test and seed | Regression test |\n|---|---|");
    for fixed in &totals.fixed {
        row!(text, "| {} | `{}` |", fixed.rule, fixed.test);
    }
}

fn faults(text: &mut String, totals: &EvidenceTotals<'_>) {
    row!(text, "\n## Faults and protections\n");
    row!(
        text,
        "| | Fault | Times | hit a VM in lockstep | hit one that restarts elsewhere | hit one without protection |"
    );
    row!(text, "|---|---|---|---|---|---|");
    for (work, sum) in &totals.by_kind {
        for (kind, hits) in &sum.faults {
            let FaultHits { faults, lockstep, restart, none } = *hits;
            let [faults, lockstep, restart, none] = [faults, lockstep, restart, none].map(format_count);
            row!(text, "| {work} | {kind} | {faults} | {lockstep} | {restart} | {none} |");
        }
    }
    row!(
        text,
        "\nA VM is hit if the fault targets it or its node. The simulated volume does not belong to a protected VM."
    );
    row!(text, "The fault `ups` shuts down all hosts, so no protection applies, and every VM is in the last column.");
}

fn milestones(text: &mut String, totals: &EvidenceTotals<'_>) {
    if totals.by_kind.values().all(|sum| sum.milestones.is_empty()) {
        return;
    }
    row!(text, "\n## Milestones\n\nThese are the rare states that the simulations are designed to reach.\n");
    row!(text, "| Simulation | Milestone | Reached |\n|---|---|---|");
    for (work, sum) in &totals.by_kind {
        for (name, times) in &sum.milestones {
            let reached = if *times == 0 { "**never**".to_owned() } else { format!("{} times", format_count(*times)) };
            row!(text, "| {work} | {name} | {reached} |");
        }
    }
}

fn commits(text: &mut String, totals: &EvidenceTotals<'_>) {
    row!(text, "\n## Commits\n");
    row!(text, "| Commit | Level | Last evidence | Simulated faults | Faults in labs |\n|---|---|---|---|---|");
    for EvidenceTotalsPerCommit { commit, level, date, simulated, real } in totals.commits.iter().rev() {
        let commit = short(commit);
        let day = date.get(..10).unwrap_or(date);
        row!(text, "| {commit} | {level} | {day} | {} | {} |", format_count(*simulated), format_count(*real));
    }
}

/// Describes a kind of work, and which parts of it are real.
fn describe(work: SoakTestKind) -> &'static str {
    match work {
        SoakTestKind::Protocol => "simulates migrations, lockstep and restarts; the log, links and guests are models",
        SoakTestKind::Volume => "simulates a mirrored volume; the disks, links and guest are models",
        SoakTestKind::Cluster => {
            "simulates whole nodes with real Raft and QUIC; the network, disks and QEMU are models"
        }
        SoakTestKind::Chaos => "simulates the permissions for fault injection, on nodes whose clocks differ",
        SoakTestKind::Lab(_) => "real daemons, QEMU and guests, while random admin commands run",
        SoakTestKind::Healing => "simulates rebuilds and lost uplinks; the hosts, pools and writers are models",
        SoakTestKind::Health => "simulates a careless operator, and loses a host whenever the status says healthy",
        SoakTestKind::HealingLab => "six real nodes whose uplinks, pools and power fail, without admin commands",
    }
}

fn machine((machine, seconds): (&SoakTestHostInfo, &u64)) -> String {
    let SoakTestHostInfo { cores, memory_gib, kvm } = machine;
    let (what, guests) = match kvm {
        None => ("simulations", ""),
        Some(true) => ("labs", ", with KVM"),
        Some(false) => ("labs", ", without KVM, so guests were emulated"),
    };
    let plural = if *cores == 1 { "" } else { "s" };
    format!("{} of {what} on {cores} core{plural} and {memory_gib} GiB{guests}", duration(*seconds))
}

fn duration(seconds: u64) -> String {
    let minutes = seconds.div_ceil(60);
    if minutes < 120 { format!("{minutes} min") } else { format!("{} h", format_count(minutes / 60)) }
}

fn day(slice: &FinishedSoakSlice) -> &str {
    slice.date.get(..10).unwrap_or(&slice.date)
}

fn short(commit: &str) -> &str {
    commit.get(..9).unwrap_or(commit)
}

/// Escapes and truncates text for one line of Markdown.
fn escape(text: &str) -> String {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut escaped = String::with_capacity(words.len());
    for letter in words.chars().take(DESCRIPTION_MAX) {
        if "\\|`*_<>[]&".contains(letter) {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    if words.chars().nth(DESCRIPTION_MAX).is_some() {
        escaped.push('…');
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::{SoakTestKind::*, *};
    use crate::{
        evidence::FixedViolationEvidence,
        evidence_totals::tests::{broken, slice},
    };

    #[track_caller]
    fn assert_contains(text: &str, wanted: &[&str]) {
        wanted.iter().for_each(|wanted| assert!(text.contains(wanted), "{wanted:?} is not in\n{text}"));
    }

    #[test]
    fn without_evidence_the_page_says_so() {
        let text = page(&[], 5);
        assert_contains(&text, &["**Nothing has run yet.**", "## Not covered"]);
        assert!(!text.contains("None is open"), "nothing was checked");
    }

    #[test]
    fn page_lists_runs_and_replay_commands() {
        let old = FinishedSoakSlice { commit: "beef".into(), level: 4, ..slice(Protocol, 200) };
        let evidence = [slice(Protocol, 0), old, slice(Lab(30), 3)].map(EvidenceEntry::Slice);
        assert_contains(
            &page(&evidence, 5),
            &[
                "| simulated | 80 | 40 | 0 |",
                "| in labs, with real QEMU | 40 | 40 | 0 |",
                "| protocol | 200 | 80 | 4 min | 2 | 0 | 0 |",
                "**lab of 30 nodes**: real daemons",
                "None is open.",
                "- 4 min of simulations on 2 cores and 24 GiB\n- 2 min of labs on 2 cores and 24 GiB, without KVM",
            ],
        );
        assert_contains(
            &details(&evidence),
            &[
                "| protocol | `deploy/sim protocol --from 200 --seeds 100` | beef |",
                "`deploy/chaos --seed 3 --for 2m --nodes 30` | c0ffee000 |",
                "| lab of 30 nodes | crash | 40 | 7 | 0 | 3 |",
                "| protocol | cut | 0 | 0 | 0 | 0 |",
                "| protocol | rare-moment | 4 times |",
                "| beef | 4 | 2026-12-24 | 40 | 0 |",
            ],
        );
    }

    #[test]
    fn faults_that_touch_no_vm_are_listed_but_not_in_the_totals() {
        let evidence = [slice(Protocol, 0), slice(Chaos, 0)].map(EvidenceEntry::Slice);
        assert_contains(&page(&evidence, 5), &["| simulated | 40 | 40 | 0 |", "leave out the simulation"]);
        assert_contains(&details(&evidence), &["| chaos | crash | 40 |"]);
    }

    #[test]
    fn violation_is_listed_until_fixed() {
        let mut evidence = vec![EvidenceEntry::Slice(broken(Protocol, 7))];
        let finding = "**protocol-7**, found on 2026-12-24: the guest \\| ran twice at once";
        let replay = "`deploy/sim protocol` at commit c0ffee000";
        assert_contains(&page(&evidence, 5), &["| simulated | 40 | 40 | 1 |", finding, replay]);
        let fixed = FixedViolationEvidence { rule: "protocol-7".into(), test: "a_guest_runs_once".into() };
        evidence.push(EvidenceEntry::Fixed(fixed));
        assert_contains(&page(&evidence, 5), &["| simulated | 40 | 40 | 0 |", "test: 1.\nNone is open."]);
        assert_contains(&details(&evidence), &["| protocol-7 | `a_guest_runs_once` |"]);
    }

    #[test]
    fn a_milestone_that_was_never_reached_stands_out() {
        let slice = FinishedSoakSlice { milestones: [("rare-moment".to_owned(), 0)].into(), ..slice(Volume, 0) };
        assert_contains(&details(&[EvidenceEntry::Slice(slice)]), &["| volume | rare-moment | **never** |"]);
    }
}
