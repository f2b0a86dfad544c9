//! Goes on without the data that only a lost host has, on an operator's word.
//!
//! A volume continues with its most recent older copy. One that has none is deleted, with its snapshots on that host. A VM
//! that boots from it is deleted as well; any other just loses the disk. Where it had the variables of a VM's firmware, an empty one takes its
//! place. A copy that another host has and that cannot be used now is given up by nobody but the operator, by name.

use pollux_api::{ApiError, ErrorCode};
use pollux_state::{
    ClusterState, Command, VmCommand, VolumeCommand,
    id::{NodeId, ReplicaId, VmId, VolumeId},
    vm::{Change, Desired, Disk, Vm},
    volume::Volume,
};

use super::{
    small::{FIRMWARE, Kind, SmallVolume, TPM},
    views,
};
use crate::{
    api::{Down, try_out},
    daemon::Daemon,
};

/// The steps that give up the data of a node, and what they lead to.
#[derive(Debug, Default)]
pub(crate) struct GivenUp {
    /// In order.
    pub(crate) steps: Vec<GiveUp>,
    /// The state after them.
    pub(crate) then: ClusterState,
    /// VMs that were to run, and are stopped.
    pub(crate) stopped: Vec<String>,
    /// Volumes that continue with an older copy, each with its place.
    pub(crate) older: Vec<String>,
    /// Volumes that are deleted.
    pub(crate) volumes: Vec<String>,
    /// VMs that are deleted.
    pub(crate) vms: Vec<String>,
    /// VMs whose firmware makes its variables anew.
    pub(crate) new_firmware: Vec<String>,
    /// VMs that get a new TPM.
    pub(crate) new_tpm: Vec<String>,
}

/// One step.
#[derive(Debug)]
pub(crate) enum GiveUp {
    /// An entry for the log.
    Put(Box<Command>),
    /// A VM gets an empty volume for its firmware or its TPM. The old one stays until a later step.
    Renew(Renewal),
}

/// See [`GiveUp::Renew`].
#[derive(Debug)]
pub(crate) struct Renewal {
    /// The volume that has to be created.
    pub(crate) volume: SmallVolume,
    vm: VmId,
    /// Its other volumes.
    disks: Vec<Disk>,
}

impl Renewal {
    /// Gives the VM the volume that was `made`.
    pub(crate) fn command(&self, made: Vec<Disk>) -> Command {
        let disks = Some(self.disks.iter().cloned().chain(made).collect());
        VmCommand::ChangeVm { vm: self.vm, change: Change { disks, ..Change::default() } }.into()
    }
}

/// Volumes, snapshots included, of which only this node has everything.
pub(crate) fn only_on(state: &ClusterState, node: NodeId) -> impl Iterator<Item = &Volume> {
    let there = move |volume: &Volume, replica| state.node_of_replica(volume, replica) == Some(node);
    state.volumes.values().filter(move |volume| !volume.can_spare(|replica| there(volume, replica)))
}

/// Plans to go on without the data that only `node` has, from a `state` in which it runs no VM.
///
/// # Errors
/// The log's refusal of a step, or another copy that can still be had.
pub(crate) fn plan(
    daemon: &Daemon,
    state: ClusterState,
    node: NodeId,
    operator: &str,
    down: &Down,
) -> Result<GivenUp, ApiError> {
    let small = |volume: &Volume| {
        let user = volume.user.and_then(|vm| state.vms.get(&vm));
        user.is_some_and(|vm| [vm.spec.firmware(), vm.spec.tpm()].contains(&Some(volume.id)))
    };
    // A volume is deleted after its snapshots, and a snapshot after the clones that are being made of it. Those of firmware and TPM come last: a VM that is
    // deleted needs no other.
    let order =
        |volume: &Volume| (small(volume), volume.unmade().next().is_none(), volume.snapshot.is_none(), volume.id);
    let mut lost: Vec<(bool, bool, bool, VolumeId)> = only_on(&state, node).map(order).collect();
    lost.sort_unstable();
    let mut trial = Trial { daemon, node, operator, down, state, given_up: GivenUp::default() };
    for (.., id) in lost {
        trial.give_up(id)?;
    }
    Ok(GivenUp { then: trial.state, ..trial.given_up })
}

/// The steps so far.
struct Trial<'a> {
    daemon: &'a Daemon,
    /// The lost node.
    node: NodeId,
    operator: &'a str,
    down: &'a Down,
    /// The state after these steps.
    state: ClusterState,
    given_up: GivenUp,
}

impl Trial<'_> {
    fn step(&mut self, command: impl Into<Command>) -> Result<(), ApiError> {
        let command = command.into();
        self.state = try_out(self.daemon, &self.state, [&command])?;
        self.given_up.steps.push(GiveUp::Put(Box::new(command)));
        Ok(())
    }

    /// Gives the VM an empty volume in place of `lost`.
    fn renew(&mut self, vm: &Vm, kind: Kind, lost: VolumeId) -> Result<(), ApiError> {
        let volume = SmallVolume::instead(kind, &self.state, &vm.spec, self.down)?;
        let tried = try_out(self.daemon, &self.state, [&volume.create()])?;
        let made = volume.disk_in(&tried).into_iter().collect();
        let disks = vm.spec.disks.iter().filter(|disk| disk.volume != lost).cloned().collect();
        let renewal = Renewal { volume, vm: vm.id, disks };
        self.state = try_out(self.daemon, &tried, [&renewal.command(made)])?;
        self.given_up.steps.push(GiveUp::Renew(renewal));
        let renewed = if kind == FIRMWARE { &mut self.given_up.new_firmware } else { &mut self.given_up.new_tpm };
        renewed.push(vm.spec.name.clone());
        Ok(())
    }

    fn give_up(&mut self, id: VolumeId) -> Result<(), ApiError> {
        let Some(volume) = self.state.volumes.get(&id).cloned() else { return Ok(()) };
        let user = volume.user.and_then(|vm| self.state.vms.get(&vm)).cloned();
        if let Some(vm) = user.as_ref().filter(|vm| vm.phase.owner().is_none() && vm.desired == Desired::Running) {
            self.step(VmCommand::SetDesired { vm: vm.id, desired: Desired::Stopped { force: false }, home: None })?;
            self.given_up.stopped.push(vm.spec.name.clone());
        }
        let (expect, version) = (volume.generation, volume.version);
        if let Some(replica) = older(&self.state, &volume, self.node, self.down)? {
            let place = self.state.place_of_replica(&volume, replica);
            let operator = self.operator.to_owned();
            self.step(VolumeCommand::AcceptReplica { volume: id, replica, expect, version, operator })?;
            self.given_up.older.push(format!("{} ({place})", volume.name));
            return Ok(());
        }
        if let Some(snapshot) = self.snapshot_of(id) {
            let why = format!("only the lost host has volume {}, but not its snapshot {}", volume.name, snapshot.name);
            return Err(ApiError::new(ErrorCode::DataLossRisk, why).volume(&volume.name).todo(
                "nothing was done; return to that snapshot (`pollux snapshot rollback --help`), or delete it if you do not need it",
            ));
        }
        if let Some(vm) = user {
            if boots_from(&vm, id) {
                self.step(VmCommand::DeleteVm { vm: vm.id })?;
                self.given_up.vms.push(vm.spec.name);
            } else if vm.spec.firmware() == Some(id) {
                self.renew(&vm, FIRMWARE, id)?;
            } else if vm.spec.tpm() == Some(id) && vm.spec.data_disks().next().is_none() {
                // No pool is left for a new one.
                let disks = Some(vm.spec.disks.iter().filter(|disk| disk.volume != id).cloned().collect());
                self.step(VmCommand::ChangeVm { vm: vm.id, change: Change { disks, ..Change::default() } })?;
            } else if vm.spec.tpm() == Some(id) {
                self.renew(&vm, TPM, id)?;
            } else {
                self.step(VolumeCommand::DetachVolume { vm: vm.id, volume: id, expect })?;
            }
        }
        let expect = self.state.volumes.get(&id).map_or(expect, |volume| volume.generation);
        self.step(VolumeCommand::DeleteVolume { volume: id, expect })?;
        self.given_up.volumes.push(volume.name);
        Ok(())
    }

    /// A snapshot of the volume that is not given up.
    fn snapshot_of(&self, id: VolumeId) -> Option<&Volume> {
        self.state.volumes.values().find(|it| it.snapshot.as_ref().is_some_and(|snapshot| snapshot.of == id))
    }
}

/// True if the VM cannot start without this volume.
fn boots_from(vm: &Vm, volume: VolumeId) -> bool {
    vm.spec.kernel.is_empty() && vm.spec.data_disks().next().is_some_and(|disk| disk.volume == volume)
}

/// The most recent copy outside of `node`, if there is any.
///
/// # Errors
/// That copy cannot be used now, or it is unknown which one is the most recent: to go on would delete what can still be had.
fn older(state: &ClusterState, volume: &Volume, node: NodeId, down: &Down) -> Result<Option<ReplicaId>, ApiError> {
    let at = |replica: ReplicaId| state.node_of_replica(volume, replica).filter(|at| *at != node);
    // One in the set has everything, and any other what was written until it left the set. One that never was in it is no copy.
    let age = |id: ReplicaId| (volume.set.contains(&id), views::left_at(state, volume, at(id)));
    let copies = volume.replicas.iter().filter(|(id, it)| {
        let in_set = volume.set.contains(id);
        at(**id).is_some() && (in_set || (it.made && !it.filling))
    });
    let mut copies: Vec<_> = copies.map(|(id, it)| (age(*id), *id, it)).collect();
    copies.sort_by_key(|(age, id, _)| (*age, *id));
    let Some((newest, id, replica)) = copies.pop() else { return Ok(None) };
    let (name, place) = (&volume.name, state.place_of(replica.pool));
    let host = at(id).filter(|at| down.contains(at));
    let host = host.map(|at| state.node_name(at));
    let why = match (&replica.failed, host) {
        (Some(why), _) => format!("cannot be used ({})", state.in_names(why)),
        (None, Some(host)) => format!("cannot be reached, because {host} is down"),
        (None, None) if !replica.made => "is still being made".to_owned(),
        (None, None) if copies.last().is_some_and(|(next, ..)| *next == newest) => {
            let why = format!("volume {name} has several older copies, and it is unknown which one is the most recent");
            return Err(ApiError::new(ErrorCode::DataLossRisk, why).volume(name).todo(format!(
                "nothing was done; choose one yourself: `pollux volume accept {name} --from NODE:POOL --operator YOU`"
            )));
        }
        (None, None) => return Ok(Some(id)),
    };
    Err(ApiError::new(
        ErrorCode::DataLossRisk,
        format!("there is another copy of volume {name}: the one in {place} {why}"),
    )
    .volume(name)
    .pool(&place)
    .todo(format!(
        "nothing was done; mend that first, or give up that copy as well: `pollux volume replica remove {name} {place}`"
    )))
}

#[cfg(test)]
mod tests {
    use pollux_examples::state::volume;
    use pollux_state::{id::PoolId, volume::Pool};

    use super::{super::problems::tests::data, *};

    #[test]
    fn the_last_complete_copy_and_the_older_one_are_found() {
        let (mut state, whole) = data();
        state.volumes.insert(whole.id, whole.clone());
        assert_eq!(only_on(&state, NodeId(1)).count(), 0, "n2 has everything, too");
        let last = Volume { set: [ReplicaId(1)].into(), ..whole };
        state.volumes.insert(last.id, last.clone());
        let only = |node| only_on(&state, NodeId(node)).map(|volume| volume.name.as_str()).collect::<Vec<_>>();
        assert_eq!((only(1), only(2)), (vec!["data"], Vec::new()));

        let found = older(&state, &last, NodeId(1), &Down::from([NodeId(1)])).expect("n2 is up");
        assert_eq!(found, Some(ReplicaId(2)));
        let mut filling = last;
        filling.replicas.get_mut(&ReplicaId(2)).expect("it").filling = true;
        assert_eq!(older(&state, &filling, NodeId(1), &Down::new()).expect("nobody is asked"), None, "half of it");
    }

    #[test]
    fn a_copy_that_can_still_be_had_is_not_given_up_unseen() {
        let (state, whole) = data();
        let refused =
            |volume: &Volume, down: &Down| older(&state, volume, NodeId(1), down).expect_err("it may come back");
        let last = Volume { set: [ReplicaId(1)].into(), ..whole.clone() };
        let away = refused(&last, &Down::from([NodeId(1), NodeId(2)]));
        let command = format!("`pollux volume replica remove data {}`", state.place_of(PoolId(2)));
        assert!(away.todo.contains(&command), "{away:?}");
        for mut volume in [last, whole] {
            volume.replicas.get_mut(&ReplicaId(2)).expect("it").failed = Some("it is not mounted".into());
            let failed = refused(&volume, &Down::from([NodeId(1)]));
            assert!(failed.message.contains("it is not mounted"), "{failed:?}");
        }

        let three = volume(&[1, 2, 3], &[1]);
        let mut state = state.clone();
        let pool = Pool { id: PoolId(3), node: NodeId(3), name: "fast".into(), path: "/srv/fast".into(), since: 0 };
        state.pools.insert(pool.id, pool);
        let either = older(&state, &three, NodeId(1), &Down::new()).expect_err("nobody knows which");
        assert!(either.todo.contains("pollux volume accept data"), "{either:?}");
    }
}
