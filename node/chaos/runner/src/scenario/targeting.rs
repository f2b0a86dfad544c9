//! Resolves a scenario's targets, named by cluster role, to lab nodes at the time of the fault. Pure.

use std::time::Duration;

use pollux_lab::{LabLinkSelector, LabPort};
use pollux_state::chaos::FaultKind;

use crate::{
    cluster_status::inventory::ClusterInventory,
    lab::guest_definitions::{GUESTS, LabGuestProtection, LabVmDefinition},
    scenario::{
        fault::Fault,
        generator::PlannedFaultRound,
        operator_job::{ChaosOperatorJobKind, ChaosScenarioOperatorJob},
        scenario_file::{FaultTarget, ScenarioFaultEntry},
        site_fault::SiteFault,
        victims::{FaultTargetError, FaultVictim, VictimResolver},
    },
};

/// In a lab with more nodes most of them run nothing.
const SMALL_LAB_NODES: usize = 9;
/// One in this many random rounds kills the host of the lockstep VM.
const KILL_PRIMARY_EVERY: u32 = 4;
/// Minimum and maximum downtime of that host: it returns during or just after the sync of a new secondary.
const KILL_DURATION: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// Commands that a scenario may have an operator carry out, by their first words.
const COMMANDS: [(&str, ChaosOperatorJobKind); 13] = [
    ("vm migrate", ChaosOperatorJobKind::Migrate),
    ("vm restart", ChaosOperatorJobKind::Restart),
    ("vm protect", ChaosOperatorJobKind::Protect),
    ("vm nic add", ChaosOperatorJobKind::Nic),
    ("vm nic remove", ChaosOperatorJobKind::Nic),
    ("snapshot create", ChaosOperatorJobKind::Snapshot),
    ("volume attach", ChaosOperatorJobKind::Attach),
    ("volume detach", ChaosOperatorJobKind::Attach),
    ("volume grow", ChaosOperatorJobKind::Grow),
    ("volume move", ChaosOperatorJobKind::MoveVolume),
    ("volume replica add", ChaosOperatorJobKind::AddReplica),
    ("volume replica remove", ChaosOperatorJobKind::RemoveReplica),
    ("node drain", ChaosOperatorJobKind::Drain),
];

/// Resolves the fully specified entry `number` (from 1) to a fault in this cluster.
///
/// # Errors
/// The target does not currently exist.
pub fn fault(number: u32, entry: &ScenarioFaultEntry, inventory: &ClusterInventory) -> Result<Fault, FaultTargetError> {
    let target = entry.on.as_ref().ok_or(FaultTargetError::NoTarget)?;
    let duration = entry.duration.unwrap_or_default();
    let cluster = inventory.clusters.first().ok_or(FaultTargetError::NoAnswer)?;
    let victim = VictimResolver { cluster, vms: &inventory.vms }.find(target, number)?;
    if let Some(site) = entry.site {
        return site_fault(site, number, node(&victim)?, duration, inventory);
    }
    Ok(match entry.fault {
        FaultKind::Kill => Fault::Kill { node: node(&victim)?, duration },
        FaultKind::Pause => Fault::Pause { node: node(&victim)?, with_guests: entry.with_vms, duration },
        FaultKind::Cut => Fault::Cut { cable: cable(&victim)?, duration },
        FaultKind::Restart => Fault::Restart { node: node(&victim)? },
        FaultKind::Crash => Fault::Crash { node: node(&victim)? },
        FaultKind::KillVm => {
            let vm = target.vm().ok_or(FaultTargetError::NotAVm)?;
            let guest = inventory.guests.iter().position(|guest| vm == guest.name);
            let copy = matches!(target, FaultTarget::Secondary(_));
            Fault::KillVm { guest: guest.ok_or_else(|| unknown_vm(inventory))?, copy }
        }
        kind @ (FaultKind::Slow
        | FaultKind::Lose
        | FaultKind::Full
        | FaultKind::IoError
        | FaultKind::IoSlow
        | FaultKind::Clock) => Fault::Internal { node: node(&victim)?, kind, of_log: entry.of_log, duration },
        FaultKind::Reset => return Err(FaultTargetError::ResetInLab),
    })
}

fn site_fault(
    site: SiteFault,
    round: u32,
    node: u8,
    duration: Duration,
    inventory: &ClusterInventory,
) -> Result<Fault, FaultTargetError> {
    Ok(match site {
        SiteFault::Uplink => Fault::Unplug { node, port: LabPort::Uplink, duration },
        // The two links take turns.
        SiteFault::Link => Fault::Unplug {
            node,
            port: if round.is_multiple_of(2) { LabPort::Link0 } else { LabPort::Link1 },
            duration,
        },
        SiteFault::UplinkBlip => Fault::UplinkBlip { node },
        SiteFault::PoolBroken(defect) => Fault::PoolBroken { node, defect, duration },
        SiteFault::PoolLost => Fault::PoolLost { node },
        SiteFault::Dead => Fault::Dead { node },
        SiteFault::Ups => Fault::Ups { first: node, duration },
        SiteFault::Rack => {
            let (victims, others): (Vec<_>, Vec<_>) =
                inventory.nodes().iter().partition(|host| number(&host.name) == Ok(node));
            let victim = victims.first().ok_or(FaultTargetError::NoAnswer)?;
            let neighbour = others.iter().find(|other| other.rack == victim.rack);
            let neighbour = neighbour.ok_or(FaultTargetError::NoAnswer)?;
            Fault::Rack { nodes: [node, number(&neighbour.name)?], duration }
        }
    })
}

/// Retargets a random round. By chance alone the lockstep VM's host would die once in forty rounds, so some rounds
/// force that. In a large lab every other fault targets a node that runs a guest, each guest in turn.
#[must_use]
pub fn retarget(round: PlannedFaultRound, inventory: &ClusterInventory) -> PlannedFaultRound {
    let home = |guest: &LabVmDefinition| inventory.vm(guest).and_then(|vm| number(vm.node.as_deref()?).ok());
    let fault = if round.number % KILL_PRIMARY_EVERY == KILL_PRIMARY_EVERY - 1 {
        let in_lockstep = GUESTS.iter().find(|guest| guest.protection == LabGuestProtection::Lockstep);
        let (shortest, longest) = KILL_DURATION;
        let duration = round.fault.duration().clamp(shortest, longest);
        in_lockstep.and_then(home).map(|node| Fault::Kill { node, duration })
    } else if inventory.nodes().len() > SMALL_LAB_NODES && round.number.is_multiple_of(2) {
        let turn = usize::try_from(round.number / 2).unwrap_or_default() % inventory.guests.len();
        home(&inventory.guests[turn]).map(|node| round.fault.with_node(node))
    } else {
        None
    };
    match fault {
        Some(fault) => PlannedFaultRound { text: fault.text(), fault, ..round },
        None => round,
    }
}

/// Classifies an operator command.
///
/// # Errors
/// The command is not allowed in a scenario. The error lists those that are.
pub fn kind_of(command: &str) -> Result<ChaosOperatorJobKind, FaultTargetError> {
    let words = command.split_whitespace().collect::<Vec<_>>().join(" ");
    let known = COMMANDS.into_iter().find(|(known, _)| words.starts_with(&format!("{known} ")));
    known.map(|(_, kind)| kind).ok_or_else(|| FaultTargetError::UnknownCommand {
        command: command.to_owned(),
        known: COMMANDS.map(|(known, _)| known).to_vec(),
    })
}

/// Converts an operator command to a job, which determines its allowed effects on a guest. It runs on node `via` (from
/// 0).
///
/// # Errors
/// The command is not allowed in a scenario, or names a VM that the lab lacks.
pub fn job(command: &str, inventory: &ClusterInventory, via: u8) -> Result<ChaosScenarioOperatorJob, FaultTargetError> {
    let kind = kind_of(command)?;
    let is_named = |name: &str| command.split_whitespace().any(|word| word == name);
    let guest = if kind == ChaosOperatorJobKind::Drain {
        // A drain names no VM, and its impact applies to every guest, whichever the job has.
        0
    } else {
        let named = inventory.guests.iter().position(|guest| is_named(guest.name) || is_named(&guest.volume()));
        named.ok_or_else(|| unknown_vm(inventory))?
    };
    Ok(ChaosScenarioOperatorJob { kind, guest, after: Duration::ZERO, seed: ChaosScenarioOperatorJob::seed_for(via) })
}

fn node(victim: &FaultVictim) -> Result<u8, FaultTargetError> {
    match victim {
        FaultVictim::Node(name) => number(name),
        FaultVictim::Between(..) | FaultVictim::Towards { .. } => Err(FaultTargetError::NotANode),
    }
}

fn cable(victim: &FaultVictim) -> Result<LabLinkSelector, FaultTargetError> {
    Ok(match victim {
        FaultVictim::Node(name) => LabLinkSelector::All(number(name)?),
        FaultVictim::Between(one, other) => LabLinkSelector::Between(number(one)?, number(other)?),
        FaultVictim::Towards { from, to } => LabLinkSelector::OneWay { from: number(from)?, to: number(to)? },
    })
}

/// The number of a lab's node.
fn number(name: &str) -> Result<u8, FaultTargetError> {
    let number = name.strip_prefix('n').and_then(|number| number.parse().ok());
    number.ok_or_else(|| FaultTargetError::UnknownLabNode(name.to_owned()))
}

fn unknown_vm(inventory: &ClusterInventory) -> FaultTargetError {
    FaultTargetError::UnknownLabVm { known: inventory.guests.iter().map(|guest| guest.name).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fixtures::{error_text, fault_entry, healthy_cluster},
        lab::guest_definitions::guests,
    };

    fn resolve(fault: FaultKind, on: &str) -> Result<String, FaultTargetError> {
        super::fault(1, &fault_entry(fault, on), &healthy_cluster()).map(|fault| fault.text())
    }

    #[test]
    fn victims_are_resolved_by_role() {
        for (fault, on, text) in [
            (FaultKind::Kill, "leader", "kill n1 4s"),
            (FaultKind::Pause, "owner:c-restart1", "pause n2 4s"),
            (FaultKind::Cut, "second:c-lockstep", "cut n2 4s"),
            (FaultKind::Cut, "n1>n3", "cut n1>n3 4s"),
            (FaultKind::KillVm, "owner:c-lockstep", "kill-vm c-lockstep"),
            (FaultKind::KillVm, "second:c-lockstep", "kill-vm second:c-lockstep"),
            (FaultKind::Clock, "leader", "clock n1 4s"),
        ] {
            assert_eq!(resolve(fault, on).as_deref(), Ok(text));
        }
        for (on, why) in [
            ("n4", "no node n4; it has n1, n2, n3"),
            ("owner:web", "no such VM; it has c-lockstep"),
            ("second:c-restart1", "no secondary"),
            ("label:rack1", "no node has the label rack1"),
        ] {
            assert!(error_text(resolve(FaultKind::Kill, on)).contains(why), "{on}");
        }
        assert!(error_text(resolve(FaultKind::Reset, "n1")).contains("kernel"), "a lab resets nothing");
    }

    #[test]
    fn rack_fault_hits_both_nodes_of_the_rack() {
        let mut inventory = ClusterInventory::expected(6, guests(2));
        for (node, rack) in inventory.clusters[0].nodes.iter_mut().zip(["a", "b", "c"].iter().cycle()) {
            node.rack = Some((*rack).to_owned());
        }
        let entry = ScenarioFaultEntry { site: Some(SiteFault::Rack), ..fault_entry(FaultKind::Kill, "n5") };
        assert_eq!(fault(1, &entry, &inventory).map(|fault| fault.text()).as_deref(), Ok("rack n5 n2 4s"));
    }

    #[test]
    fn random_faults_target_nodes_with_guests() {
        let duration = Duration::from_secs(4);
        let sought = |nodes: u8, number| {
            let mut inventory = ClusterInventory::expected(nodes, guests(GUESTS.len()));
            inventory.vms = healthy_cluster().vms;
            let fault = Fault::Kill { node: 9, duration };
            let text = fault.text();
            let after = Duration::ZERO;
            retarget(PlannedFaultRound { number, fault, text, after, jobs: Vec::new(), command: None }, &inventory).text
        };
        // c-lockstep is on n1, c-restart1 on n2, and c-restart2 on n3.
        let in_large_lab = [1, 2, 3, 4].map(|number| sought(30, number));
        assert_eq!(in_large_lab, ["kill n9 4s", "kill n2 4s", "kill n1 4s", "kill n3 4s"]);
        assert_eq!([2, 7].map(|number| sought(9, number)), ["kill n9 4s", "kill n1 4s"]);
    }

    #[test]
    fn operator_command_maps_to_job_kind() {
        let job = |command: &str| job(command, &healthy_cluster(), 1).map(|job| (job.kind, job.guest, job.via(3)));
        assert_eq!(job("vm migrate c-restart1 --to n3"), Ok((ChaosOperatorJobKind::Migrate, 1, 1)));
        assert_eq!(job("volume grow c-lockstep-disk --size 1G"), Ok((ChaosOperatorJobKind::Grow, 0, 1)));
        assert!(error_text(job("vm delete c-lockstep")).contains("vm migrate, vm restart"));
        assert!(error_text(job("vm migrate web --to n3")).contains("it has c-lockstep"));
    }
}
