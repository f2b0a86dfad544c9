//! The run as text for people: a line for each fault, and a summary. Pure.

use std::{fmt::Write as _, time::Duration};

use pollux_state::chaos::FaultKind;

use crate::{
    figures::span,
    guests::Protection,
    journal::clock,
    outcome::Outcome,
    record::{Again, Effect, Limits, Record, Round},
    tally::Tally,
    verdict::judge,
};

/// Silence that is told of, in milliseconds: a move takes less.
const SILENCE_MS: u64 = 1_000;
/// Findings that a summary names.
const FINDINGS_SHOWN: usize = 10;

/// `0:41  12  kill leader 12s (n2, runs c-lockstep)  c-lockstep silent 1.3 s of 2.0 s; protected again after 9 s`
#[must_use]
pub fn line(round: &Round, limits: &Limits) -> String {
    let at = clock(Duration::from_millis(round.at_ms));
    let fault = format!("{}{}", round.fault, victims(round));
    let mut effects: Vec<String> = round.missed.iter().map(|why| format!("did not take hold: {why}")).collect();
    effects.extend(round.effects.iter().filter_map(|effect| noticed(effect, limits)));
    effects.extend(match &round.again {
        Again::After(ms) => Some(format!("protected again after {}", span(*ms))),
        Again::Never(why) => Some(format!("not protected again: {why}")),
        Again::Unseen => None,
    });
    format!("{at:>7}  {:>3}  {fault:<50}  {}", round.number, effects.join("; "))
}

/// The victims, as far as the fault does not name them itself, and their VMs.
fn victims(round: &Round) -> String {
    let nodes = round.victims.iter().filter(|node| !round.fault.contains(node.as_str())).cloned();
    let leads = round.leader.as_ref().is_some_and(|leader| round.victims.contains(leader));
    let leads = (leads && !round.fault.contains("leader")).then(|| "leader".to_owned());
    let runs: Vec<&str> = round.effects.iter().filter(|effect| effect.hit).map(|effect| effect.vm.as_str()).collect();
    let runs = (!runs.is_empty()).then(|| format!("runs {}", runs.join(" ")));
    let all: Vec<String> = nodes.chain(leads).chain(runs).collect();
    if all.is_empty() { String::new() } else { format!(" ({})", all.join(", ")) }
}

/// Effects that somebody would notice.
fn noticed(effect: &Effect, limits: &Limits) -> Option<String> {
    let silent_ms = effect.silence.as_ref().map_or(0, |silence| silence.ms);
    let limit = limits.silence_ms(effect.protection).map(|ms| format!(" of {}", span(ms))).unwrap_or_default();
    let excuse = effect.excuse.as_ref().map(|why| format!(", as {why}")).unwrap_or_default();
    let boot = if effect.boots > 0 { ", new boot" } else { "" };
    let is_noticed = effect.boots > 0 || silent_ms >= SILENCE_MS;
    is_noticed.then(|| format!("{} silent {}{limit}{boot}{excuse}", effect.vm, span(silent_ms)))
}

/// The whole run; its last line is the verdict.
#[must_use]
pub fn summary(record: &Record, tally: &Tally) -> String {
    let at = clock(Duration::from_millis(record.took_ms));
    let mut text = format!("\n{} rounds in {} labs, {at}\n\n", record.rounds.len(), tally.labs);
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{:<16}{:>8}{:>8}", "fault", "held", "missed");
    for (kind, [held, missed]) in &tally.faults {
        let _ = writeln!(text, "{kind:<16}{held:>8}{missed:>8}");
    }
    if !tally.jobs.is_empty() {
        text.push_str(&jobs(tally));
    }
    let _ = writeln!(text, "\n{:<16}{:>16}", "protection", "longest silence");
    for protection in [Protection::Lockstep, Protection::Restart, Protection::None] {
        let effects = record.rounds.iter().flat_map(|round| &round.effects);
        let of_it = effects.filter(|effect| effect.protection == protection && effect.excuse.is_none());
        let longest_ms = of_it.filter_map(|effect| Some(effect.silence.as_ref()?.ms)).max();
        let _ = writeln!(text, "{:<16}{:>16}", protection.word(), longest_ms.map_or_else(|| "-".to_owned(), span));
    }
    text.extend(deaths(record));
    let judgement = judge(record);
    for finding in judgement.findings.iter().take(FINDINGS_SHOWN) {
        let _ = write!(text, "\n- {}\n  to do: {}", finding.what, finding.todo);
    }
    let _ = write!(text, "\n{}  {}", judgement.verdict.word(), judgement.reason(record));
    text
}

/// The cost of what lockstep is for, if that happened: the death of a VM's host or process while it had a second node.
fn deaths(record: &Record) -> Option<String> {
    let is_death = |round: &&Round| [FaultKind::Kill.name(), FaultKind::KillVm.name()].contains(&round.kind.as_str());
    let rounds = record.rounds.iter().filter(|round| round.missed.is_none()).filter(is_death);
    let is_paired = |effect: &&Effect| effect.hit && effect.protection == Protection::Lockstep;
    let paired: Vec<&Effect> = rounds.flat_map(|round| &round.effects).filter(is_paired).collect();
    let mut silent_ms: Vec<u64> = paired.iter().filter_map(|effect| Some(effect.silence.as_ref()?.ms)).collect();
    silent_ms.sort_unstable();
    let (median, most) = (span(*silent_ms.get(silent_ms.len() / 2)?), span(*silent_ms.last()?));
    let (deaths, boots) = (paired.len(), paired.iter().filter(|effect| effect.boots > 0).count());
    Some(format!(
        "\ndeaths under a VM with a second node: {deaths}; new boots: {boots}; silence: median {median}, at most {most}\n"
    ))
}

/// The commands of an operator.
fn jobs(tally: &Tally) -> String {
    let mut text = format!("\n{:<16}", "job, commands");
    for outcome in Outcome::ALL {
        let _ = write!(text, "{:>8}", outcome.name());
    }
    text.push('\n');
    for (kind, outcomes) in &tally.jobs {
        let _ = write!(text, "{:<16}", kind.name());
        for outcome in Outcome::ALL {
            let _ = write!(text, "{:>8}", outcomes.get(&outcome).copied().unwrap_or_default());
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Kind;

    fn example() -> Record {
        serde_json::from_str(include_str!("../examples/fail.json")).unwrap()
    }

    #[test]
    fn a_fault_is_one_line() {
        let record = example();
        let lines: Vec<String> = record.rounds.iter().map(|round| line(round, &record.limits)).collect();
        assert_eq!(
            lines[0],
            "   0:41    1  kill leader 12s (n2, runs web)                      web silent 1.3 s of 2.0 s; protected again after 9.0 s"
        );
        assert!(lines[1].contains("cut n1>n3 4s (leader, runs web db cron)"), "{lines:?}");
        assert!(lines[2].contains("db silent 94 s of 60 s, new boot; protected again after 91 s"), "{lines:?}");
        assert!(lines[3].contains("did not take hold: its daemon had"), "{lines:?}");
    }

    #[test]
    fn a_new_boot_of_a_guest_in_lockstep_is_explained() {
        let mut record = example();
        let web = &mut record.rounds[0].effects[0];
        (web.boots, web.protection, web.excuse) = (1, Protection::Restart, Some("it was moving".into()));
        let told = line(&record.rounds[0], &record.limits);
        assert!(told.contains("web silent 1.3 s of 60 s, new boot, as it was moving;"), "{told}");
    }

    #[test]
    fn a_summary_ends_with_the_verdict() {
        let mut tally = Tally { labs: 1, ..Tally::default() };
        tally.faults.insert("kill", [8, 0]);
        tally.jobs.entry(Kind::Migrate).or_default().insert(Outcome::Refused, 1);
        let text = summary(&example(), &tally);
        assert!(text.contains("kill                   8       0\n"), "{text}");
        assert!(text.contains("migrate                0       1       0       0\n"), "{text}");
        assert!(text.contains("restart                     94 s\n"), "{text}");
        assert!(text.contains("with a second node: 1; new boots: 0; silence: median 1.3 s, at most 1.3 s\n"), "{text}");
        assert!(text.lines().last().is_some_and(|last| last.starts_with("FAIL  db was silent for 94 s")), "{text}");
    }
}
