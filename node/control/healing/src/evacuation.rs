//! Finds the protected VMs whose host is up but cannot serve them, and the hosts to which they can migrate.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use core::cell::LazyCell;

use pollux_state::{
    ClusterState,
    id::{NodeId, VmId},
    node::Node,
    operation::{Operation, OperationKind, OperationResult},
    placement::{VmScheduler, by_priority},
    settings::REBUILD_AFTER_MS_DEFAULT,
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase},
    volume::Volume,
};

use crate::{CANCELLED_HOLD_MS, Observations};

/// The delay after a failed migration, in milliseconds.
const RETRY_MS: u64 = 30_000;

/// A VM that should leave its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evacuation {
    pub vm: VmId,
    /// Its host.
    pub from: NodeId,
    /// What the host lacks.
    pub cause: EvacuationCause,
    /// The same as a sentence.
    pub why: String,
    /// Suitable hosts, the best first.
    pub targets: Vec<NodeId>,
}

/// What a host lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EvacuationCause {
    /// The uplink of this bridge.
    Uplink(String),
    /// A disk for its log. The VM would not survive a restart of the daemon.
    Log,
    /// The pool that had the VM's data.
    Pool,
}

/// The VMs that should migrate now, in order of priority. `failed_logs` are the nodes whose log has been failing for
/// too long.
#[must_use]
pub fn plan(state: &ClusterState, seen: &Observations, failed_logs: &BTreeSet<NodeId>) -> Vec<Evacuation> {
    let down = seen.down();
    if state.healing_suspension(&down, seen.now).is_some() {
        return Vec::new();
    }

    // The scheduler is built only if a VM has to leave.
    let mut scheduler = LazyCell::new(|| VmScheduler::new(state, down.clone()));
    let mut planned = Vec::new();
    let vms = suspect_hosts(state, failed_logs).into_iter().flat_map(|host| state.vms_involving(host));
    let vms: BTreeMap<VmId, &Vm> = vms.map(|vm| (vm.id, vm)).collect();
    for vm in by_priority(vms.into_values().filter(|vm| vm.protection != Protection::None)) {
        let Some(host) = settled_host(state, vm).filter(|host| !down.contains(&host.id)) else { continue };
        let Some((cause, why)) = cause(state, seen, failed_logs, vm, host) else { continue };
        if state.queued_migration(vm.id).is_some() || is_backing_off(state, seen, vm) {
            continue;
        }

        let mut targets = scheduler.ranked_live(vm, host.id);
        targets.retain(|to| seen.is_healthy(*to) && is_improvement(state, vm, host, *to, &cause));
        // The sort is stable, so hosts with equally many failures keep their rank.
        targets.sort_by_cached_key(|to| failed_migrations(state, vm, *to));
        if let Some(best) = targets.first() {
            LazyCell::force_mut(&mut scheduler).assign(vm, *best);
        }
        planned.push(Evacuation { vm: vm.id, from: host.id, cause, why, targets });
    }
    planned
}

/// The hosts on which [`cause`] can find anything.
fn suspect_hosts(state: &ClusterState, failed_logs: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut hosts = failed_logs.clone();
    hosts.extend(state.nodes.values().filter(|node| !node.lost_uplinks.is_empty()).map(|node| node.id));
    for operation in state.operations.values() {
        if let OperationKind::Rebuild { from_node, .. } = operation.kind {
            hosts.extend(from_node);
        }
    }
    for volume in state.degraded_volumes() {
        let failed = volume.replicas.iter().filter(|(_, replica)| replica.failure.is_some());
        hosts.extend(failed.filter_map(|(id, _)| state.node_of_replica(volume, *id)));
    }
    hosts
}

/// The host of a VM that is running, and neither stopping nor changing hosts.
fn settled_host<'a>(state: &'a ClusterState, vm: &Vm) -> Option<&'a Node> {
    let VmOwnershipPhase::Running { owner } = vm.display_phase() else { return None };
    let is_settled = vm.effective_desired() == DesiredVmState::Running
        && vm.takeover.is_none()
        && state.is_current_incarnation(owner);
    if is_settled { state.nodes.get(&owner.node) } else { None }
}

/// The resource that the VM's host lacks, and a sentence about it. `None`: the VM can stay.
fn cause(
    state: &ClusterState,
    seen: &Observations,
    failed_logs: &BTreeSet<NodeId>,
    vm: &Vm,
    host: &Node,
) -> Option<(EvacuationCause, String)> {
    let name = &host.name;
    if let Some(bridge) = host.lost_uplink_of(&vm.spec) {
        let why = format!("{name} has lost the uplink of bridge {bridge}");
        return Some((EvacuationCause::Uplink(bridge.into()), why));
    }
    if failed_logs.contains(&host.id) {
        return Some((EvacuationCause::Log, format!("{name} cannot write its log")));
    }

    let volume = state.unsynced_volume_on(&vm.spec, host.id)?;
    // A user may have chosen remote storage, so there has to be evidence of a failure.
    if was_rebuilt_elsewhere(state, vm, volume, host.id) || has_failed_without_rebuild(state, seen, volume, host.id) {
        return Some((EvacuationCause::Pool, format!("{name} has lost its replica of volume {}", volume.name)));
    }
    None
}

/// True if a rebuild has replaced the volume's replica on `host` while the VM was running there.
fn was_rebuilt_elsewhere(state: &ClusterState, vm: &Vm, volume: &Volume, host: NodeId) -> bool {
    state.operations.values().any(|operation| {
        let OperationKind::Rebuild { volume: rebuilt, from_node, .. } = operation.kind else { return false };
        let Some((ended_at, result)) = &operation.ended else { return false };
        rebuilt == volume.id && from_node == Some(host) && result.is_success() && *ended_at >= vm.phase_changed_at
    })
}

/// True if the volume's replica on `host` failed twice the rebuild delay ago, and no rebuild is replacing it.
fn has_failed_without_rebuild(state: &ClusterState, seen: &Observations, volume: &Volume, host: NodeId) -> bool {
    let delay_ms = state.settings.rebuild_after_ms().unwrap_or(REBUILD_AFTER_MS_DEFAULT);
    let has_failed = volume.replicas.iter().any(|(id, replica)| {
        replica.failure.is_some()
            && state.node_of_replica(volume, *id) == Some(host)
            && replica.degraded_since.is_some_and(|since| seen.now.saturating_sub(since) >= 2 * delay_ms)
    });
    has_failed && state.rebuild_of(volume.id).is_none()
}

/// True if the VM would be better off on `to`. Only a VM that nobody can reach gives up its secondary for that.
fn is_improvement(state: &ClusterState, vm: &Vm, host: &Node, to: NodeId, cause: &EvacuationCause) -> bool {
    let Some(target) = state.nodes.get(&to) else { return false };
    let is_cut_off = |node: &Node, bridge: &String| node.lost_uplinks.contains(bridge);
    let keeps_uplinks =
        vm.spec.connected_nics().all(|nic| !is_cut_off(target, &nic.bridge) || is_cut_off(host, &nic.bridge));
    if !keeps_uplinks {
        return false;
    }

    let keeps_protection = !vm.has_synced_secondary() || state.can_migrate_protected(vm, to);
    match cause {
        EvacuationCause::Uplink(bridge) => !is_cut_off(target, bridge),
        EvacuationCause::Log => keeps_protection,
        EvacuationCause::Pool => keeps_protection && state.unsynced_volume_on(&vm.spec, to).is_none(),
    }
}

/// The number of failed attempts to migrate the VM from its host to `node`. The cause may be that node.
fn failed_migrations(state: &ClusterState, vm: &Vm, node: NodeId) -> usize {
    let has_failed = |operation: &&Operation| {
        operation.kind.vm_migration() == Some((vm.id, node))
            && matches!(operation.kind, OperationKind::Migrate { from, .. } if from == vm.location())
            && matches!(operation.ended, Some((_, OperationResult::Failed { .. })))
    };
    state.operations.values().filter(has_failed).count()
}

/// True if an automatic migration of the VM failed just now, or a user has cancelled one.
pub(crate) fn is_backing_off(state: &ClusterState, seen: &Observations, vm: &Vm) -> bool {
    let Some(last) = state.last_migration(vm.id).filter(|migration| migration.automatic_reason.is_some()) else {
        return false;
    };
    match &last.ended {
        Some((at, OperationResult::Cancelled)) => seen.now.abs_diff(*at) < CANCELLED_HOLD_MS,
        Some((at, OperationResult::Failed { .. })) => seen.now.abs_diff(*at) < RETRY_MS,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use pollux_state::{Command, VolumeCommand};

    use super::*;
    use crate::test_cluster::{TestCluster, node};

    fn targets(cluster: &TestCluster) -> Vec<(EvacuationCause, Vec<u64>)> {
        let planned = plan(&cluster.state, &cluster.seen, &BTreeSet::new()).into_iter();
        planned.map(|evacuation| (evacuation.cause, evacuation.targets.iter().map(|node| node.0).collect())).collect()
    }

    fn lose_uplink(cluster: &mut TestCluster, id: u64) {
        cluster.apply_by(node(id), Command::ReportUplinks { lost: ["br0".into()].into(), present: [].into() });
    }

    #[test]
    fn vm_leaves_for_a_host_that_has_the_uplink() {
        let mut cluster = TestCluster::new(3);
        let data = cluster.add_volume(&[1, 3]);
        cluster.run_vm(1, &[data], Protection::Restart);
        cluster.run_vm(1, &[], Protection::None);
        assert_eq!(targets(&cluster), []);

        let cause = EvacuationCause::Uplink("br0".into());
        lose_uplink(&mut cluster, 1);
        assert_eq!(targets(&cluster), [(cause.clone(), [3, 2].into())], "the host with its data comes first");
        lose_uplink(&mut cluster, 2);
        lose_uplink(&mut cluster, 3);
        assert_eq!(targets(&cluster), [(cause, [].into())]);

        cluster.state.ha_overrides.paused_until = cluster.seen.now + 1;
        assert_eq!(targets(&cluster), []);
    }

    #[test]
    fn next_attempt_goes_to_another_host() {
        let mut cluster = TestCluster::new(3);
        let vm = cluster.run_vm(1, &[], Protection::Restart);
        lose_uplink(&mut cluster, 1);
        assert_eq!(targets(&cluster)[0].1, [2, 3]);

        cluster.record_migration(vm, 2, Some("a test"), OperationResult::Failed { reason: "QEMU crashed".into() });
        cluster.seen.now += RETRY_MS;
        assert_eq!(targets(&cluster)[0].1, [3, 2]);
    }

    #[test]
    fn vm_follows_its_data_after_the_rebuild() {
        let mut cluster = TestCluster::new(4);
        let data = cluster.add_volume(&[1, 2]);
        cluster.run_vm(1, &[data], Protection::Restart);
        let remote = cluster.add_volume(&[2, 3]);
        cluster.run_vm(4, &[remote], Protection::Restart);

        let replica = cluster.replica(data, 1);
        cluster.apply_by(node(1), VolumeCommand::ReplicaFailed { volume: data, replica, reason: "I/O error".into() });
        cluster.evict(data, 1);
        assert_eq!(targets(&cluster), []);
        cluster.seen.now += REBUILD_AFTER_MS_DEFAULT;
        assert_eq!(cluster.start_rebuilds(), [(data, 4)]);
        assert_eq!(targets(&cluster), []);
        cluster.finish_rebuilds();
        assert_eq!(targets(&cluster), [(EvacuationCause::Pool, [2, 4].into())]);
    }
}
