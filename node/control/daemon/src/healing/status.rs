//! Explains what the cluster is doing by itself, what keeps it from healing, and whether it survives the loss of a
//! rack.

use std::collections::{BTreeMap, BTreeSet};

use pollux_api::{HealingTaskState, HealingTaskView, Problem, ProblemCode, RackView};
use pollux_healing::{
    Observations, evacuation,
    rebuild::{self, RebuildBlocker, RebuildWait},
};
use pollux_state::{
    ClusterState,
    feature_level::HEALING_SINCE,
    id::{VmId, VolumeId},
    operation::{Operation, OperationKind},
    placement::{Obstacle, ObstacleKind, RackRisk, Rehearsal},
    vm::Vm,
    volume::Volume,
    volume_copies::Copies,
};

use crate::name_list_format::format_names;

/// The healing in progress, and its obstacles.
#[derive(Debug, Default)]
pub(crate) struct HealingStatus {
    pub(crate) tasks: Vec<HealingTaskView>,
    pub(crate) problems: Vec<Problem>,
}

/// Computes the plans that the leader computes. Empty if the health of the nodes is unknown.
pub(crate) fn healing_status(state: &ClusterState, seen: &Observations) -> HealingStatus {
    // Below this level, some nodes do not support self-healing, so there are no plans.
    if state.level < HEALING_SINCE || seen.nodes.is_empty() {
        return HealingStatus::default();
    }

    let waiting = rebuild::plan(state, seen).waiting;
    let mut running: Vec<HealingTaskView> =
        state.active_operations().filter_map(|operation| running_task(state, operation)).collect();
    let mut pending = Vec::new();
    // `waiting` has the reason why each volume's rebuild does not proceed. With rebuilds turned off, none is pending.
    for (volume, wait) in waiting.iter().filter(|(_, wait)| !matches!(wait, RebuildWait::Off { .. })) {
        let how =
            if matches!(wait, RebuildWait::Blocked(_)) { HealingTaskState::Blocked } else { HealingTaskState::Waiting };
        let mut task = volume_task(state, *volume, "replace", how, wait.to_string());
        // A rebuild that has started may be blocked, too. It is listed once, with its operation.
        if let Some(index) = running.iter().position(|started| started.volume == task.volume) {
            task.operation = running.remove(index).operation;
        }
        pending.push(task);
    }

    let mut tasks: Vec<HealingTaskView> =
        running.into_iter().chain(pending).chain(evacuation_tasks(state, seen)).collect();
    tasks.sort_by_key(|task| task.state);
    HealingStatus { tasks, problems: blocked_rebuilds(state, &waiting) }
}

/// The VMs that the cluster wants to migrate off a failing host, such as one that cannot write its log.
fn evacuation_tasks(state: &ClusterState, seen: &Observations) -> Vec<HealingTaskView> {
    let failed_logs =
        seen.nodes.values().filter(|health| health.log.failure().is_some()).map(|health| health.node).collect();

    let mut tasks = Vec::new();
    for evacuation in evacuation::plan(state, seen, &failed_logs) {
        let (how, why) = if evacuation.targets.is_empty() {
            (HealingTaskState::Blocked, format!("{}, but no other host would be better", evacuation.why))
        } else {
            (HealingTaskState::Waiting, evacuation.why)
        };
        let direction = format!("off {}", state.node_name(evacuation.from));
        tasks.push(vm_task(state, evacuation.vm, &direction, how, why));
    }
    tasks
}

/// `None` for an operation that the cluster did not start by itself, and for a drain.
fn running_task(state: &ClusterState, operation: &Operation) -> Option<HealingTaskView> {
    let how = HealingTaskState::Running;
    // Only an operation that the cluster started by itself has a trigger, which is its reason.
    let why = operation.automatic_reason.clone()?;
    let in_pool =
        |task: HealingTaskView, place: &str| HealingTaskView { what: format!("{} {place}", task.what), ..task };
    let task = match &operation.kind {
        OperationKind::Migrate { vm, to, .. } => vm_task(state, *vm, &format!("to {}", state.node_name(*to)), how, why),
        OperationKind::MigrateVolume { volume, to_location, .. } => {
            in_pool(volume_task(state, *volume, "migrate", how, why), &format!("to {to_location}"))
        }
        OperationKind::Rebuild { volume, to_location, .. } => {
            in_pool(volume_task(state, *volume, "rebuild", how, why), &format!("in {to_location}"))
        }
        OperationKind::Balance => HealingTaskView {
            state: how,
            what: "balance the hosts".into(),
            why,
            vm: None,
            volume: None,
            operation: None,
        },
        OperationKind::Drain { .. } => return None,
    };
    Some(HealingTaskView { operation: Some(operation.id.to_string()), ..task })
}

fn vm_task(state: &ClusterState, vm: VmId, direction: &str, how: HealingTaskState, why: String) -> HealingTaskView {
    let name = crate::vms::spec_conversions::vm_name(state, vm);
    HealingTaskView {
        state: how,
        what: format!("migrate VM {name} {direction}"),
        why,
        vm: Some(name),
        volume: None,
        operation: None,
    }
}

fn volume_task(state: &ClusterState, id: VolumeId, verb: &str, how: HealingTaskState, why: String) -> HealingTaskView {
    let volume = state.volumes.get(&id);
    let name = volume.map_or_else(|| id.to_string(), |volume| volume.name.clone());
    let vm = volume.and_then(|volume| state.vms.get(&volume.attached_vm?)).map(|vm| vm.spec.name.clone());
    HealingTaskView {
        state: how,
        what: format!("{verb} a replica of volume {name}"),
        why,
        vm,
        volume: Some(name),
        operation: None,
    }
}

/// Rebuilds that need an operator, those with the same reason in one problem. The other blockers are problems already.
fn blocked_rebuilds(state: &ClusterState, waiting: &BTreeMap<VolumeId, RebuildWait>) -> Vec<Problem> {
    let mut by_reason = BTreeMap::<(String, &str), Vec<&str>>::new();
    for (volume, wait) in waiting.iter().filter_map(|(id, wait)| Some((state.volumes.get(id)?, wait))) {
        let RebuildWait::Blocked(blocker) = wait else { continue };
        let hint = match blocker {
            RebuildBlocker::NoPool(_) => {
                "add a pool or a host, or free space, and the rebuild starts automatically; or accept fewer replicas \
                 with `pollux volume replica remove` or `pollux volume set --replicas`"
            }
            RebuildBlocker::Mismatch => {
                "run `pollux volume verify VOLUME`, which shows the differences and how to repair them"
            }
            RebuildBlocker::TooManyReplicas => {
                "remove the lost replica: `pollux volume replica remove VOLUME NODE:POOL`"
            }
            RebuildBlocker::NoSource
            | RebuildBlocker::NotCreated
            | RebuildBlocker::WriterDown(_)
            | RebuildBlocker::VmStarting => continue,
        };
        by_reason.entry((blocker.to_string(), hint)).or_default().push(&volume.name);
    }
    let problems = by_reason.into_iter().map(|((why, hint), names)| {
        let what = format!("{} cannot get a new replica: {why}", format_names("volume", names.iter().copied()));
        Problem::new(ProblemCode::RebuildBlocked, what, hint).volumes(names)
    });
    problems.collect()
}

/// The racks, each with the effects of its loss.
pub(crate) fn racks(state: &ClusterState, rehearsal: &Rehearsal) -> Vec<RackView> {
    let describe = |risk: &RackRisk| match risk {
        RackRisk::Quorum => "the cluster loses its quorum".to_owned(),
        RackRisk::Storm => "more than a third of the nodes fail together, which suspends healing".to_owned(),
        RackRisk::Volumes(ids) => {
            let names = ids.iter().filter_map(|id| state.volumes.get(id)).map(|volume| volume.name.as_str());
            format!("all replicas of {} are lost", format_names("volume", names))
        }
        RackRisk::Vms(vms) => {
            let names = vms.iter().filter_map(|(id, _)| state.vms.get(id)).map(|vm| vm.spec.name.as_str());
            format!("{} cannot run ({})", format_names("VM", names), vms.first().map_or("", |(_, why)| &why.message))
        }
    };
    let views = state.racks().into_iter().map(|(name, nodes)| RackView {
        name: name.into(),
        risks: rehearsal.racks.get(name).into_iter().flatten().map(describe).collect(),
        nodes: nodes.into_iter().map(|node| state.node_name(node)).collect(),
    });
    views.collect()
}

/// The losses of racks that the cluster could survive, and that protected VMs would not. A rack with the quorum or with
/// too many hosts is only a note: no change to a VM helps there.
pub(crate) fn rack_problems(state: &ClusterState, rehearsal: &Rehearsal) -> Vec<Problem> {
    let reported = rehearsal.exposed_vms();
    let is_survivable = |risks: &[RackRisk]| !risks.contains(&RackRisk::Quorum) && !risks.contains(&RackRisk::Storm);
    let mut groups = BTreeMap::<(&str, &str), (String, Vec<&str>)>::new();
    for (rack, risks) in rehearsal.racks.iter().filter(|(_, risks)| is_survivable(risks)) {
        for risk in risks {
            let RackRisk::Vms(vms) = risk else { continue };
            for (id, obstacle) in vms.iter().filter(|(id, _)| !reported.contains(id)) {
                let Some(vm) = state.vms.get(id).filter(|vm| crate::visibility::vm(vm)) else { continue };
                let todo = || rack_remedy(state, vm, obstacle);
                groups.entry((rack, &obstacle.message)).or_insert_with(|| (todo(), Vec::new())).1.push(&vm.spec.name);
            }
        }
    }

    let problems = groups.into_iter().map(|((rack, reason), (todo, vms))| {
        let what = format!("if rack {rack} is lost, {} cannot run: {reason}", format_names("VM", vms.iter().copied()));
        Problem::new(ProblemCode::NoRestartTarget, what, todo).vms(vms)
    });
    problems.collect()
}

fn rack_remedy(state: &ClusterState, vm: &Vm, obstacle: &Obstacle) -> String {
    if let ObstacleKind::Volume(id) = obstacle.kind
        && let Some(Volume { name, .. }) = state.volumes.get(&id)
    {
        return format!("move a replica to another rack: `pollux volume move {name} --from NODE:POOL --to NODE:POOL`");
    }
    if obstacle.kind == ObstacleKind::SecondaryLost {
        return format!(
            "choose a secondary in another rack: `pollux vm protect {} lockstep --secondary NODE`",
            vm.spec.name
        );
    }
    super::rehearsal::remedy(state, obstacle)
}

/// Risks that the cluster does not remove by itself.
pub(crate) fn notes(state: &ClusterState) -> Vec<String> {
    let mut volumes = BTreeSet::new();
    let mut with_snapshots = BTreeSet::new();
    // With one host, everything has one copy, and the status says so anyway.
    for volume in
        state.volumes.values().filter(|volume| state.hosts().count() > 1 && state.copies(volume) == Copies::One)
    {
        match volume.snapshot.as_ref().and_then(|snapshot| state.volumes.get(&snapshot.source_volume)) {
            Some(original) if state.copies(original) == Copies::Redundant => {
                with_snapshots.insert(original.name.as_str())
            }
            None if state.is_on_one_host(volume) => volumes.insert(volume.name.as_str()),
            // The note or the problem of its original covers a snapshot, and a degraded volume is a problem.
            Some(_) | None => continue,
        };
    }

    let mut notes = Vec::new();
    if !volumes.is_empty() {
        notes.push(format!(
            "{} would be lost with one host; `pollux volume set NAME --replicas 2` adds a copy",
            format_names("volume", volumes)
        ));
    }
    if !with_snapshots.is_empty() {
        notes.push(format!(
            "snapshots of {} have only one copy, because snapshots are not rebuilt. Export those that matter \
             (`pollux volume export`), or take new ones",
            format_names("volume", with_snapshots)
        ));
    }
    notes
}
