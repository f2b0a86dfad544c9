//! Abandons the data that only a lost host has, at an operator's request.
//!
//! A volume continues with its most recent stale replica. Without one it is deleted, along with its snapshots on that
//! host. A VM that boots from it is deleted too; any other just loses the disk. A firmware variable volume is replaced
//! by an empty one. A currently unusable replica on another host is abandoned only if the operator names it.

use pollux_api::{ApiError, ErrorCode};
use pollux_state::{
    ClusterState, Command, VmCommand, VolumeCommand,
    id::{NodeId, ReplicaId, VmId, VolumeId},
    vm::{AttachedDisk, DesiredVmState, Vm, VmSpecChange},
    volume::Volume,
};

use super::{
    nvram::{FIRMWARE, NvramKind, PlannedNvramVolume, TPM},
    views,
};
use crate::cluster_handle::{ClusterHandle, DownNodes};

/// The steps that abandon a node's data, and their effects.
#[derive(Debug, Default)]
pub(crate) struct DataLossPlan {
    /// In order.
    pub(crate) steps: Vec<DataLossStep>,
    /// The state after them.
    pub(crate) final_state: ClusterState,
    /// VMs that were to run, and are stopped.
    pub(crate) stopped: Vec<String>,
    /// Volumes that continue with a stale replica, each with its location.
    pub(crate) stale_copy: Vec<String>,
    /// Volumes that are deleted.
    pub(crate) volumes: Vec<String>,
    /// VMs that are deleted.
    pub(crate) vms: Vec<String>,
    /// VMs whose firmware variables are reset.
    pub(crate) new_firmware: Vec<String>,
    /// VMs that get a new TPM.
    pub(crate) new_tpm: Vec<String>,
}

#[derive(Debug)]
pub(crate) enum DataLossStep {
    /// An entry for the log.
    Propose(Box<Command>),
    /// A VM gets an empty volume for its firmware or its TPM. The old one stays until a later step.
    ReplaceNvram(LostNvramReplacement),
}

#[derive(Debug)]
pub(crate) struct LostNvramReplacement {
    /// The volume that has to be created.
    pub(crate) volume: PlannedNvramVolume,
    vm: VmId,
    /// Its other volumes.
    disks: Vec<AttachedDisk>,
}

impl LostNvramReplacement {
    /// Attaches the `created` volume to the VM.
    pub(crate) fn command(&self, created: Vec<AttachedDisk>) -> Command {
        let disks = Some(self.disks.iter().cloned().chain(created).collect());
        VmCommand::ChangeVm { vm: self.vm, change: VmSpecChange { disks, ..VmSpecChange::default() } }.into()
    }
}

/// Volumes and snapshots whose only complete replica is on this node.
pub(crate) fn only_on(state: &ClusterState, node: NodeId) -> impl Iterator<Item = &Volume> {
    let there = move |volume: &Volume, replica| state.node_of_replica(volume, replica) == Some(node);
    state.volumes_on(node).filter(move |volume| !volume.can_spare(|replica| there(volume, replica)))
}

/// Plans to continue without the data that only `node` has, from a `state` in which it runs no VM.
///
/// # Errors
/// A step would be rejected, or another replica may be recoverable.
pub(crate) fn plan_data_loss(
    cluster: &ClusterHandle,
    state: ClusterState,
    node: NodeId,
    operator: &str,
    down: &DownNodes,
) -> Result<DataLossPlan, ApiError> {
    let is_nvram = |volume: &Volume| {
        let user = volume.attached_vm.and_then(|vm| state.vms.get(&vm));
        user.is_some_and(|vm| [vm.spec.firmware(), vm.spec.tpm()].contains(&Some(volume.id)))
    };

    // A volume is deleted after its snapshots, and a snapshot after its pending clones. Firmware and TPM volumes come
    // last: a deleted VM needs no replacement.
    // The tuples sort with `false` first.
    let order = |volume: &Volume| {
        let is_created = volume.pending_replicas().next().is_none();
        let is_original = volume.snapshot.is_none();
        (is_nvram(volume), is_created, is_original, volume.id)
    };
    let mut lost: Vec<(bool, bool, bool, VolumeId)> = only_on(&state, node).map(order).collect();
    lost.sort_unstable();

    let mut planner = AbandonLostDataPlanner { cluster, node, operator, down, state, plan: DataLossPlan::default() };
    for (.., id) in lost {
        planner.abandon_volume(id)?;
    }
    Ok(DataLossPlan { final_state: planner.state, ..planner.plan })
}

/// Builds a plan by trying each step on a copy of the state.
struct AbandonLostDataPlanner<'a> {
    cluster: &'a ClusterHandle,
    node: NodeId,
    operator: &'a str,
    down: &'a DownNodes,
    /// The state after the steps planned so far.
    state: ClusterState,
    plan: DataLossPlan,
}

impl AbandonLostDataPlanner<'_> {
    fn step(&mut self, command: impl Into<Command>) -> Result<(), ApiError> {
        let command = command.into();
        self.state = self.cluster.dry_run(&self.state, [&command])?;
        self.plan.steps.push(DataLossStep::Propose(Box::new(command)));
        Ok(())
    }

    /// Gives the VM an empty volume in place of `lost`.
    fn replace_nvram(&mut self, vm: &Vm, kind: NvramKind, lost: VolumeId) -> Result<(), ApiError> {
        let volume = PlannedNvramVolume::replacement(kind, &self.state, &vm.spec, self.down)?;
        // Both steps run on a copy of the state. The real volume's ID is known only once the plan is carried out.
        let tried = self.cluster.dry_run(&self.state, [&volume.create()])?;
        let created = volume.disk_in(&tried).into_iter().collect();

        let disks = vm.spec.disks.iter().filter(|disk| disk.volume != lost).cloned().collect();
        let replacement = LostNvramReplacement { volume, vm: vm.id, disks };
        self.state = self.cluster.dry_run(&tried, [&replacement.command(created)])?;
        self.plan.steps.push(DataLossStep::ReplaceNvram(replacement));

        let renewed = if kind == FIRMWARE { &mut self.plan.new_firmware } else { &mut self.plan.new_tpm };
        renewed.push(vm.spec.name.clone());
        Ok(())
    }

    /// Plans the fate of a volume whose current data only the lost host has. It continues with a stale replica if there
    /// is one, and is deleted otherwise.
    fn abandon_volume(&mut self, id: VolumeId) -> Result<(), ApiError> {
        let Some(volume) = self.state.volumes.get(&id).cloned() else { return Ok(()) };
        let user = volume.attached_vm.and_then(|vm| self.state.vms.get(&vm)).cloned();
        if let Some(vm) = &user {
            self.cancel_pending_start(vm)?;
        }

        // This fails, rather than let the volume be deleted, if its most recent other copy is unusable now or unknown.
        if let Some(replica) = stale_copy(&self.state, &volume, self.node, self.down)? {
            return self.accept_stale_replica(&volume, replica);
        }

        // A snapshot that survives on another host may still be wanted for a rollback, so the operator must decide.
        self.check_no_snapshot_left(&volume)?;
        if let Some(vm) = user {
            // This deletes the VM too if it boots from the volume.
            self.take_from_vm(&volume, vm)?;
        }

        // The steps above may have raised the volume's generation.
        let expect = self.state.volumes.get(&id).map_or(volume.generation, |current| current.generation);
        self.step(VolumeCommand::DeleteVolume { volume: id, expect })?;
        self.plan.volumes.push(volume.name);
        Ok(())
    }

    /// Stops a VM that is waiting to start. It would otherwise boot as soon as its volumes are usable again.
    fn cancel_pending_start(&mut self, vm: &Vm) -> Result<(), ApiError> {
        if vm.phase.owner().is_none() && vm.desired == DesiredVmState::Running {
            let desired = DesiredVmState::Stopped { force: false };
            self.step(VmCommand::SetDesired { vm: vm.id, desired, home: None })?;
            self.plan.stopped.push(vm.spec.name.clone());
        }
        Ok(())
    }

    fn accept_stale_replica(&mut self, volume: &Volume, replica: ReplicaId) -> Result<(), ApiError> {
        let place = self.state.replica_location(volume, replica);
        self.step(VolumeCommand::ForceStaleReplica {
            volume: volume.id,
            replica,
            expect: volume.generation,
            version: volume.set_version,
            operator: self.operator.to_owned(),
        })?;
        self.plan.stale_copy.push(format!("{} ({place})", volume.name));
        Ok(())
    }

    /// Refuses to delete a volume that still has a snapshot. Lost snapshots are deleted before their volume, so one
    /// that is left has a copy on another host.
    fn check_no_snapshot_left(&self, volume: &Volume) -> Result<(), ApiError> {
        let Some(snapshot) = self.state.snapshots_of(volume.id).next() else { return Ok(()) };
        let reason = format!("only the lost host has volume {}, but not its snapshot {}", volume.name, snapshot.name);
        Err(ApiError::new(ErrorCode::DataLossRisk, reason).volume(&volume.name).hint(
            "nothing was done; roll back to that snapshot (`pollux snapshot rollback --help`), or delete it if \
             you do not need it",
        ))
    }

    /// Frees a lost volume from its VM, so that it can be deleted. A VM that boots from it is deleted too.
    fn take_from_vm(&mut self, volume: &Volume, vm: Vm) -> Result<(), ApiError> {
        let id = volume.id;
        if boots_from(&vm, id) {
            self.step(VmCommand::DeleteVm { vm: vm.id })?;
            self.plan.vms.push(vm.spec.name);
        } else if vm.spec.firmware() == Some(id) {
            self.replace_nvram(&vm, FIRMWARE, id)?;
        } else if vm.spec.tpm() == Some(id) && vm.spec.data_disks().next().is_none() {
            // A new TPM volume would go to the pools of the first data disk, and there is none.
            let disks = Some(vm.spec.disks.iter().filter(|disk| disk.volume != id).cloned().collect());
            let change = VmSpecChange { disks, ..VmSpecChange::default() };
            self.step(VmCommand::ChangeVm { vm: vm.id, change })?;
        } else if vm.spec.tpm() == Some(id) {
            self.replace_nvram(&vm, TPM, id)?;
        } else {
            // The VM can boot without a further data disk or an ISO.
            self.step(VolumeCommand::DetachVolume { vm: vm.id, volume: id, expect: volume.generation })?;
        }
        Ok(())
    }
}

/// True if the VM cannot start without this volume.
fn boots_from(vm: &Vm, volume: VolumeId) -> bool {
    vm.spec.boot_disk() == Some(volume)
}

/// The most recent replica outside `node`, if any.
///
/// # Errors
/// It is unusable now, or the most recent one is unknown: continuing would delete recoverable data.
fn stale_copy(
    state: &ClusterState,
    volume: &Volume,
    node: NodeId,
    down: &DownNodes,
) -> Result<Option<ReplicaId>, ApiError> {
    let other_node = |replica: ReplicaId| state.node_of_replica(volume, replica).filter(|host| *host != node);

    // An in-sync replica is complete; another has the writes until it left the set. One that was never in sync does not
    // count.
    let mut copies = Vec::new();
    for (&id, replica) in &volume.replicas {
        let in_sync = volume.in_sync.contains(&id);
        let was_in_sync = replica.is_created && !replica.is_filling;
        if state.node_of_replica(volume, id) != Some(node) && (in_sync || was_in_sync) {
            let recency = (in_sync, views::left_sync_at(state, volume, id));
            copies.push((recency, id, replica));
        }
    }
    copies.sort_by_key(|(recency, id, _)| (*recency, *id));
    let Some((recency, id, replica)) = copies.pop() else { return Ok(None) };
    // With two equally recent copies, a guess could discard the one that has more writes.
    let is_tied = copies.last().is_some_and(|(runner_up, ..)| *runner_up == recency);

    let name = &volume.name;
    let place = state.pool_location(replica.pool);
    let down_host = other_node(id).filter(|host| down.contains(host)).map(|host| state.node_name(host));
    let reason = match (&replica.failure, down_host) {
        (Some(reason), _) => format!("cannot be used ({})", state.resolve_ids(reason)),
        (None, Some(host)) => format!("cannot be reached, because {host} is down"),
        (None, None) if !replica.is_created => "is still being created".to_owned(),
        (None, None) if is_tied => {
            let reason =
                format!("volume {name} has several older copies, and it is unknown which one is the most recent");
            return Err(ApiError::new(ErrorCode::DataLossRisk, reason).volume(name).hint(format!(
                "nothing was done; choose one yourself: `pollux volume accept {name} --from NODE:POOL --operator YOU`"
            )));
        }
        (None, None) => return Ok(Some(id)),
    };
    let message = format!("there is another copy of volume {name}: the one in {place} {reason}");
    Err(ApiError::new(ErrorCode::DataLossRisk, message).volume(name).pool(&place).hint(format!(
        "nothing was done; fix that first, or give up that copy as well: `pollux volume replica remove {name} {place}`"
    )))
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;
    use pollux_state::id::PoolId;

    use super::*;
    use crate::test_states::mirrored_volume;

    #[test]
    fn the_last_complete_copy_and_the_older_one_are_found() {
        let (mut state, healthy) = mirrored_volume();
        assert_eq!(only_on(&state, NodeId(1)).count(), 0, "n2 has everything, too");
        let last = Volume { in_sync: [ReplicaId(1)].into(), ..healthy };
        state.volumes.insert(last.id, last.clone());
        let only = |node| only_on(&state, NodeId(node)).map(|volume| volume.name.as_str()).collect::<Vec<_>>();
        assert_eq!((only(1), only(2)), (vec!["data"], Vec::new()));

        let found = stale_copy(&state, &last, NodeId(1), &DownNodes::from([NodeId(1)])).expect("n2 is up");
        assert_eq!(found, Some(ReplicaId(2)));
        let mut with_shared_pool = state.clone();
        with_shared_pool.pools.get_mut(&PoolId(2)).expect("it").node = None;
        assert_eq!(stale_copy(&with_shared_pool, &last, NodeId(1), &DownNodes::new()), Ok(Some(ReplicaId(2))));
        let mut filling = last;
        filling.replicas.get_mut(&ReplicaId(2)).expect("it").is_filling = true;
        assert_eq!(stale_copy(&state, &filling, NodeId(1), &DownNodes::new()), Ok(None), "half of it");
    }

    #[test]
    fn recoverable_replica_is_not_abandoned_silently() {
        let (state, healthy) = mirrored_volume();
        let refused = |volume: &Volume, down: &DownNodes| {
            stale_copy(&state, volume, NodeId(1), down).expect_err("it may come back")
        };
        let last = Volume { in_sync: [ReplicaId(1)].into(), ..healthy.clone() };
        let away = refused(&last, &DownNodes::from([NodeId(1), NodeId(2)]));
        let command = format!("`pollux volume replica remove data {}`", state.pool_location(PoolId(2)));
        assert!(away.todo.contains(&command), "{away:?}");
        for mut volume in [last, healthy] {
            volume.replicas.get_mut(&ReplicaId(2)).expect("it").failure = Some("it is not mounted".into());
            let failed = refused(&volume, &DownNodes::from([NodeId(1)]));
            assert!(failed.message.contains("it is not mounted"), "{failed:?}");
        }

        let three = volume(&[1, 2, 3], &[1]);
        let either = stale_copy(&state, &three, NodeId(1), &DownNodes::new()).expect_err("nobody knows which");
        assert!(either.todo.contains("pollux volume accept data"), "{either:?}");
    }
}
