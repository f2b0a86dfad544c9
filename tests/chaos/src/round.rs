//! One round: the operator begins, the fault comes, the cluster becomes well again, and all of it is recorded.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::{
    deeds::{Deed, Meanwhile},
    effects::Case,
    facts::{EXTRA, Facts, words},
    figures::whole_ms,
    gate,
    interrupt::Interrupt,
    job::Kind,
    journal::Journal,
    nodes::Nodes,
    operator::{self, OperatorError, Worked},
    outcome::Outcome,
    record::{self, Again},
    scenario::Round,
    stage::Stage,
    strike::{Strike, Struck, strike},
    threads::{each, joined},
    watching::Seen,
};

/// Tries to compare all of a volume's replicas: on a busy host a digest may be late.
const COMPARISONS: usize = 3;
/// Pause between two of them.
const COMPARE_AGAIN: Duration = Duration::from_secs(2);
/// A node refuses to compare more volumes at a time.
const COMPARED_AT_ONCE: usize = 4;

/// The outcome of a round.
#[derive(Clone, Debug)]
pub struct Played {
    /// The round as the record has it.
    pub recorded: record::Round,
    /// The outcomes of an operator's commands.
    pub outcomes: Vec<(Kind, Outcome)>,
    /// The cluster as it was in the end, if it was well.
    pub after: Option<Facts>,
}

/// Plays one round in a cluster that is well, and was seen so before. The run began at `began_ms`, in milliseconds since 1970. When somebody
/// wants an end, less is waited for and looked at.
pub fn play(
    stage: &mut Stage,
    round: &Round,
    before: &Facts,
    began_ms: u64,
    journal: &Journal,
    interrupt: &Interrupt,
) -> Played {
    let (strike, worked) = everything_at_once(stage, round, before, journal, interrupt);
    let mut recorded = begun(round, before, &strike);
    recorded.broken.extend(worked.iter().flat_map(|worked| worked.broken.iter().cloned()));
    if let Struck::Stays(why) = &strike.struck
        && !interrupt.is_set()
    {
        recorded.broken.push(format!("after `{}`: {why}", round.text));
    }
    for (guest, size) in worked.iter().filter_map(|worked| Some((worked.job.guest, worked.grown?))) {
        stage.sizes[guest] = size;
    }

    let since = Instant::now();
    let after = match gate::well(stage, journal, interrupt) {
        Ok(Some(facts)) => {
            recorded.again = Again::After(whole_ms(since.elapsed()));
            Some(facts)
        }
        Ok(None) => None,
        Err(why) => {
            recorded.again = Again::Never(why.to_string());
            None
        }
    };
    // In a cluster that is not well, guests and volumes need not answer, and its state is worth more the sooner it is kept.
    if let Some(facts) = &after {
        recorded.broken.extend(examine(stage, interrupt));
        compare(stage, facts, journal, interrupt, &mut recorded);
    }

    let deeds: Vec<Deed> = worked.iter().flat_map(|worked| worked.deeds.iter().copied()).collect();
    if let Some((job, command)) = &round.command {
        let in_vain = deeds.iter().filter(|deed| deed.kind == job.kind && deed.outcome != Outcome::Done);
        recorded.open.extend(in_vain.map(|deed| format!("`pollux {command}` was {}", deed.outcome.name())));
    }
    // The guests have answered since, so their new owners have recorded the outages.
    let failovers = after.as_ref().map(|_| stage.nodes.failovers()).unwrap_or_default();
    for (guest, was) in strike.was.into_iter().enumerate() {
        let seen = stage.watchers[guest].mark(round.number, &stage.listener).unwrap_or_else(|error| {
            recorded.broken.push(format!("the clients' network is gone: {error}"));
            Seen::default()
        });
        if seen.heard.is_empty() {
            recorded.open.push(format!("nobody saw from which nodes {} was heard", stage.guests[guest].name));
        }
        let since = after.as_ref().and_then(|facts| facts.vm(&stage.guests[guest])).map(|vm| vm.since);
        let meanwhile = Meanwhile::of(guest, &deeds, strike.within);
        let case = Case { was, meanwhile, since, seen, failovers: failovers.clone() };
        recorded.effects.push(case.effect(&round.fault, guest, began_ms));
    }
    recorded.labels = stage.users.look();
    Played { recorded, outcomes: deeds.iter().map(|deed| (deed.kind, deed.outcome)).collect(), after }
}

/// The record of a fault, before anything is known of its effects.
fn begun(round: &Round, before: &Facts, strike: &Strike) -> record::Round {
    let victims = before.nodes().iter().map(|node| &node.name).filter(|name| round.fault.touches(name));
    let missed = match &strike.struck {
        Struck::Missed(why) => Some(why.clone()),
        Struck::Over | Struck::Stays(_) => None,
    };
    record::Round {
        number: round.number,
        fault: round.text.clone(),
        kind: round.fault.kind().to_owned(),
        victims: victims.cloned().collect(),
        leader: before.leader().map(str::to_owned),
        at_ms: whole_ms(strike.within.0),
        lasted_ms: if missed.is_some() { 0 } else { whole_ms(round.fault.lasts()) },
        missed,
        ..record::Round::default()
    }
}

/// The operator's jobs, each on a thread of its own, and the fault.
fn everything_at_once(
    stage: &Stage,
    round: &Round,
    before: &Facts,
    journal: &Journal,
    interrupt: &Interrupt,
) -> (Strike, Vec<Worked>) {
    let nodes = &stage.nodes;
    let chosen = round.jobs.iter().map(|job| (*job, job.commands(before)));
    let told =
        round.command.iter().map(|(job, command)| (*job, vec![words(&command.split_whitespace().collect::<Vec<_>>())]));
    let jobs: Vec<_> = chosen.chain(told).collect();
    thread::scope(|scope| {
        let work = |(job, commands)| scope.spawn(move || operator::work(job, commands, nodes, journal, interrupt));
        let jobs: Vec<_> = jobs.into_iter().map(work).collect();
        interrupt.sleep(round.after);
        let strike = strike(stage, &round.fault, before, journal, interrupt);
        (strike, jobs.into_iter().map(joined).collect())
    })
}

/// Each guest reads its disk and its memory.
fn examine(stage: &Stage, interrupt: &Interrupt) -> Vec<String> {
    let guests = stage.guests.iter().zip(&stage.watchers).zip(stage.sizes);
    let wrong = each(guests, |((guest, watcher), size)| {
        let found = watcher.examine(size, interrupt).into_iter();
        // After an interrupt it need not have had the time to answer.
        found.filter(|_| !interrupt.is_set()).map(|what| format!("{}: {what}", guest.name)).collect::<Vec<_>>()
    });
    wrong.concat()
}

/// All replicas of each volume are equal.
fn compare(stage: &Stage, facts: &Facts, journal: &Journal, interrupt: &Interrupt, recorded: &mut record::Round) {
    let is_ours = |name: &&str| *name == EXTRA || stage.guests.iter().any(|guest| name.starts_with(guest.name));
    let (nodes, volumes) = (&stage.nodes, facts.volumes.iter().map(|volume| volume.name.as_str()).filter(is_ours));
    let volumes: Vec<&str> = volumes.collect();
    let compared = |volume| (volume, verify(nodes, volume, journal, interrupt));
    for (volume, verified) in volumes.chunks(COMPARED_AT_ONCE).flat_map(|some| each(some.iter().copied(), compared)) {
        match verified {
            Ok(None) => {}
            Ok(Some(outcome)) => {
                recorded.open.push(format!("the replicas of volume {volume} were not compared: {}", outcome.name()));
            }
            Err(why) => recorded.broken.push(why.to_string()),
        }
    }
}

/// Compares the replicas of a volume. Returns the outcome of the last try if none was done.
///
/// # Errors
/// They differ, or the command broke another promise.
fn verify(
    nodes: &Nodes,
    volume: &str,
    journal: &Journal,
    interrupt: &Interrupt,
) -> Result<Option<Outcome>, OperatorError> {
    let mut tries = 1..COMPARISONS;
    while !interrupt.is_set() {
        match operator::command(nodes, 0, &words(&["volume", "verify", volume]), journal)? {
            (Outcome::Done, _) => break,
            (outcome, _) if tries.next().is_none() => return Ok(Some(outcome)),
            _ => interrupt.sleep(COMPARE_AGAIN),
        }
    }
    Ok(None)
}
