//! Aiming a scenario at a lab: victims that are named by their part in the cluster become nodes, at the moment of the fault. Pure.

use std::time::Duration;

use pollux_lab::Cable;
use pollux_state::chaos::FaultKind;

use crate::{
    facts::Facts,
    fault::Fault,
    file::{Entry, Target},
    guests::{GUESTS, Guest, Protection},
    job::{Job, Kind},
    scenario::Round,
    victims::{AimError, Parts, Victim},
};

/// In a lab with more nodes most of them run nothing.
const SMALL: usize = 9;
/// One in so many rounds that were left to chance is the death of the host of the VM in lockstep.
const DEATH_EVERY: u32 = 4;
/// Least and most time for which that host stays dead: it returns while another copy is being made, or just after that.
const DEAD: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// Commands that a scenario may have an operator carry out, by their first words.
const COMMANDS: [(&str, Kind); 13] = [
    ("vm migrate", Kind::Migrate),
    ("vm restart", Kind::Restart),
    ("vm protect", Kind::Protect),
    ("vm nic add", Kind::Nic),
    ("vm nic remove", Kind::Nic),
    ("snapshot create", Kind::Snapshot),
    ("volume attach", Kind::Attach),
    ("volume detach", Kind::Attach),
    ("volume grow", Kind::Grow),
    ("volume move", Kind::MoveVolume),
    ("volume replica add", Kind::AddReplica),
    ("volume replica remove", Kind::RemoveReplica),
    ("node drain", Kind::Drain),
];

/// The fault that entry number `number`, from 1, is in this cluster. What it leaves open has been decided.
///
/// # Errors
/// There is no such victim now.
pub fn fault(number: u32, entry: &Entry, facts: &Facts) -> Result<Fault, AimError> {
    let target = entry.on.as_ref().ok_or(AimError::NoTarget)?;
    let away = entry.lasts.unwrap_or_default();
    let cluster = facts.clusters.first().ok_or(AimError::NoAnswer)?;
    let victim = Parts { cluster, vms: &facts.vms }.find(target, number)?;
    Ok(match entry.fault {
        FaultKind::Kill => Fault::Kill { node: node(&victim)?, away },
        FaultKind::Pause => Fault::Pause { node: node(&victim)?, with_guests: entry.with_vms, away },
        FaultKind::Cut => Fault::Cut { cable: cable(&victim)?, away },
        FaultKind::Restart => Fault::Restart { node: node(&victim)? },
        FaultKind::KillVm => {
            let guest = |vm: &String| facts.guests.iter().position(|guest| *vm == guest.name);
            match target {
                Target::Owner(vm) => Fault::KillVm { guest: guest(vm).ok_or_else(|| no_vm(facts))?, copy: false },
                Target::Second(vm) => Fault::KillVm { guest: guest(vm).ok_or_else(|| no_vm(facts))?, copy: true },
                Target::Leader | Target::Node(_) | Target::Label(_) | Target::Between(..) | Target::Towards { .. } => {
                    return Err(AimError::NotAVm);
                }
            }
        }
        kind @ (FaultKind::Slow
        | FaultKind::Lose
        | FaultKind::Full
        | FaultKind::IoError
        | FaultKind::IoSlow
        | FaultKind::Clock) => Fault::Itself { node: node(&victim)?, kind, of_log: entry.of_log, away },
        FaultKind::Reset => return Err(AimError::ResetInLab),
    })
}

/// A round that was left to chance. By chance alone, the host of the VM in lockstep would die once in forty rounds, so some are made for that. In
/// a large lab every other fault is for a node that runs a guest, each guest in turn.
#[must_use]
pub fn seek(round: Round, facts: &Facts) -> Round {
    let home = |guest: &Guest| facts.vm(guest).and_then(|vm| number(vm.node.as_deref()?).ok());
    let fault = if round.number % DEATH_EVERY == DEATH_EVERY - 1 {
        let in_lockstep = GUESTS.iter().find(|guest| guest.protection == Protection::Lockstep);
        in_lockstep.and_then(home).map(|node| Fault::Kill { node, away: round.fault.lasts().clamp(DEAD.0, DEAD.1) })
    } else if facts.nodes().len() > SMALL && round.number.is_multiple_of(2) {
        let turn = usize::try_from(round.number / 2).unwrap_or_default() % facts.guests.len();
        home(&facts.guests[turn]).map(|node| round.fault.at(node))
    } else {
        None
    };
    match fault {
        Some(fault) => Round { text: fault.text(), fault, ..round },
        None => round,
    }
}

/// The kind of an operator's command.
///
/// # Errors
/// It is none that a scenario may have: the error lists those.
pub fn kind_of(command: &str) -> Result<Kind, AimError> {
    let words = command.split_whitespace().collect::<Vec<_>>().join(" ");
    let known = COMMANDS.into_iter().find(|(known, _)| words.starts_with(&format!("{known} ")));
    known.map(|(_, kind)| kind).ok_or_else(|| AimError::UnknownCommand {
        command: command.to_owned(),
        known: COMMANDS.map(|(known, _)| known).to_vec(),
    })
}

/// A command of an operator in such a lab, as a job: that tells what it may do to a guest. It is given to node `via`, from 0.
///
/// # Errors
/// It is none that a scenario may have, or of a VM that the lab lacks.
pub fn job(command: &str, facts: &Facts, via: u8) -> Result<Job, AimError> {
    let kind = kind_of(command)?;
    let is_named = |name: &str| command.split_whitespace().any(|word| word == name);
    let guest = facts.guests.iter().position(|guest| is_named(guest.name) || is_named(&guest.volume()));
    let guest = if kind == Kind::Drain { Some(0) } else { guest };
    let guest = guest.ok_or_else(|| no_vm(facts))?;
    Ok(Job { kind, guest, after: Duration::ZERO, dice: Job::dice_for(via) })
}

fn node(victim: &Victim) -> Result<u8, AimError> {
    match victim {
        Victim::Node(name) => number(name),
        Victim::Between(..) | Victim::Towards { .. } => Err(AimError::NotANode),
    }
}

fn cable(victim: &Victim) -> Result<Cable, AimError> {
    Ok(match victim {
        Victim::Node(name) => Cable::Of(number(name)?),
        Victim::Between(one, other) => Cable::Between(number(one)?, number(other)?),
        Victim::Towards { from, to } => Cable::Towards { from: number(from)?, to: number(to)? },
    })
}

/// The number of a lab's node.
fn number(name: &str) -> Result<u8, AimError> {
    let number = name.strip_prefix('n').and_then(|number| number.parse().ok());
    number.ok_or_else(|| AimError::UnknownLabNode(name.to_owned()))
}

fn no_vm(facts: &Facts) -> AimError {
    AimError::UnknownLabVm { known: facts.guests.iter().map(|guest| guest.name).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{example::well, guests::guests};

    fn aimed(fault: FaultKind, on: &str) -> Result<String, AimError> {
        let entry = Entry { on: Some(on.parse().unwrap()), lasts: Some(Duration::from_secs(4)), ..Entry::new(fault) };
        super::fault(1, &entry, &well()).map(|fault| fault.text())
    }

    #[test]
    fn victims_are_found_by_their_part() {
        for (fault, on, text) in [
            (FaultKind::Kill, "leader", "kill n1 4s"),
            (FaultKind::Pause, "owner:c-restart1", "pause n2 4s"),
            (FaultKind::Cut, "second:c-lockstep", "cut n2 4s"),
            (FaultKind::Cut, "n1>n3", "cut n1>n3 4s"),
            (FaultKind::KillVm, "owner:c-lockstep", "kill-vm c-lockstep"),
            (FaultKind::KillVm, "second:c-lockstep", "kill-vm second:c-lockstep"),
            (FaultKind::Clock, "leader", "clock n1 4s"),
        ] {
            assert_eq!(aimed(fault, on).as_deref(), Ok(text));
        }
        for (on, why) in [
            ("n4", "no node n4; it has n1, n2, n3"),
            ("owner:web", "no such VM; it has c-lockstep"),
            ("second:c-restart1", "no second node"),
            ("label:rack1", "no node has the label rack1"),
        ] {
            assert!(aimed(FaultKind::Kill, on).is_err_and(|error| error.to_string().contains(why)), "{on}");
        }
        assert!(
            aimed(FaultKind::Reset, "n1").is_err_and(|error| error.to_string().contains("kernel")),
            "a lab resets nothing"
        );
    }

    #[test]
    fn faults_find_the_guests() {
        let away = Duration::from_secs(4);
        let sought = |nodes: u8, number| {
            let facts = Facts { vms: well().vms, ..Facts::expected(nodes, guests(GUESTS.len())) };
            let fault = Fault::Kill { node: 9, away };
            let (text, after) = (fault.text(), Duration::ZERO);
            seek(Round { number, fault, text, after, jobs: Vec::new(), command: None }, &facts).text
        };
        // c-lockstep is on n1, c-restart1 on n2, and c-restart2 on n3.
        assert_eq!(
            [1, 2, 3, 4].map(|number| sought(30, number)),
            ["kill n9 4s", "kill n2 4s", "kill n1 4s", "kill n3 4s"]
        );
        assert_eq!([2, 7].map(|number| sought(9, number)), ["kill n9 4s", "kill n1 4s"]);
    }

    #[test]
    fn an_operators_command_is_known_by_what_it_does() {
        let job = |command: &str| job(command, &well(), 1).map(|job| (job.kind, job.guest, job.via(3)));
        assert_eq!(job("vm migrate c-restart1 --to n3"), Ok((Kind::Migrate, 1, 1)));
        assert_eq!(job("volume grow c-lockstep-disk --size 1G"), Ok((Kind::Grow, 0, 1)));
        assert!(job("vm delete c-lockstep").is_err_and(|why| why.to_string().contains("vm migrate, vm restart")));
        assert!(job("vm migrate web --to n3").is_err_and(|why| why.to_string().contains("it has c-lockstep")));
    }
}
