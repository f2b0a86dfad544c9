//! The small volumes of a VM, for the variables of its UEFI firmware and for the state of its TPM: created with the VM, unless a
//! user names them.

use pollux_api::{ApiError, ErrorCode};
use pollux_state::{
    ClusterState, Command, Outcome,
    id::{PoolId, ReplicaId, VolumeId},
    spec::check_name,
    vm::{Disk, DiskRole, VmSpec},
    volume::Volume,
};

use super::forget;
use crate::api::{Api, Down, try_out};

/// Size of such a volume, in bytes: the smallest that a volume can have, and twice the size of the variables.
const SMALL_VOLUME_BYTES: u64 = 1 << 20;

/// The purpose of a small volume, and the words for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Kind {
    pub(crate) role: DiskRole,
    /// The end of its usual name.
    suffix: &'static str,
    /// Its content, for people.
    content: &'static str,
    /// The option by which a user names one.
    option: &'static str,
}

pub(crate) const FIRMWARE: Kind = Kind {
    role: DiskRole::Firmware,
    suffix: "firmware",
    content: "the firmware's variables",
    option: "--firmware-vars",
};
pub(crate) const TPM: Kind =
    Kind { role: DiskRole::Tpm, suffix: "tpm", content: "the TPM's state", option: "--tpm-state" };

/// A small volume that has to be created.
#[derive(Debug, Clone)]
pub(crate) struct SmallVolume {
    pub(crate) kind: Kind,
    pub(crate) name: String,
    pools: Vec<PoolId>,
}

impl SmallVolume {
    /// The first one of a VM, under the usual name.
    pub(crate) fn new(kind: Kind, state: &ClusterState, vm: &VmSpec, down: &Down) -> Result<Self, ApiError> {
        let Kind { suffix, content, option, .. } = kind;
        let name = format!("{}-{suffix}", vm.name);
        if state.volumes.values().any(|volume| volume.name == name) {
            let why =
                format!("there is a volume {name} already, and the new volume for {content} would have the same name");
            return Err(ApiError::new(ErrorCode::AlreadyExists, why).volume(&name).todo(format!(
                "if it has {content} of an earlier VM of this name, use it: {option} {name}; or give another volume, such as an \
                 empty one of 1 MiB; to begin anew delete it: `pollux volume delete {name}`"
            )));
        }
        Self::named(kind, name, state, vm, down)
    }

    /// One in place of another, which may still have the usual name.
    pub(crate) fn instead(kind: Kind, state: &ClusterState, vm: &VmSpec, down: &Down) -> Result<Self, ApiError> {
        let usual = format!("{}-{}", vm.name, kind.suffix);
        let others = (2_u64..).map(|number| format!("{usual}-{number}"));
        let free = |name: &String| state.volumes.values().all(|volume| volume.name != *name);
        let name = std::iter::once(usual.clone()).chain(others).find(free).unwrap_or_default();
        Self::named(kind, name, state, vm, down)
    }

    fn named(kind: Kind, name: String, state: &ClusterState, vm: &VmSpec, down: &Down) -> Result<Self, ApiError> {
        let Kind { content, option, .. } = kind;
        let todo =
            format!("give VM {} a volume for {content}: {option} VOLUME (an empty one of 1 MiB is enough)", vm.name);
        let first = vm.data_disks().next().and_then(|disk| state.volumes.get(&disk.volume));
        if kind == FIRMWARE && (first.is_none() || !vm.kernel.is_empty()) {
            return Err(ApiError::invalid("UEFI boots from a volume, and the VM has a kernel, or no volume")
                .vm(&vm.name)
                .todo("give --volume and no --kernel, or go without UEFI, Secure Boot and --windows"));
        }
        let Some(first) = first else {
            let why = format!("{content} is kept in the pools of a VM's first volume, and VM {} has none", vm.name);
            return Err(ApiError::invalid(why).vm(&vm.name).todo(todo));
        };
        check_name(&format!("the volume for {content}"), &name)
            .map_err(|refusal| ApiError::invalid(refusal.to_string()).vm(&vm.name).todo(todo))?;
        Ok(Self { kind, name, pools: beside(state, first, down) })
    }

    /// The volume as a VM's, in a state in which it exists.
    pub(crate) fn disk_in(&self, state: &ClusterState) -> Option<Disk> {
        let volume = state.volumes.values().find(|volume| volume.name == self.name)?;
        Some(Disk { volume: volume.id, role: self.kind.role })
    }

    /// The command that creates it.
    pub(crate) fn create(&self) -> Command {
        Command::CreateVolume { name: self.name.clone(), size: SMALL_VOLUME_BYTES, pools: self.pools.clone() }
    }
}

/// Refuses volumes that a user names for a firmware or a TPM that the VM is not to have.
pub(crate) fn check_named(
    vm: &str,
    (uefi, vars): (bool, Option<&str>),
    (tpm, state): (bool, Option<&str>),
) -> Result<(), ApiError> {
    if let (false, Some(vars)) = (uefi, vars) {
        let why = format!("VM {vm} boots by a BIOS, which has no variables to keep in volume {vars}");
        return Err(ApiError::invalid(why).vm(vm).volume(vars).todo("add --firmware uefi, or remove --firmware-vars"));
    }
    if let (false, Some(state)) = (tpm, state) {
        let why = format!("VM {vm} is to have no TPM, and so no state to keep in volume {state}");
        return Err(ApiError::invalid(why).vm(vm).volume(state).todo("give it a TPM, or remove --tpm-state"));
    }
    Ok(())
}

impl Api {
    /// Creates the volumes, then proposes the `command` that gives them to the VM. If a step is refused, they are deleted again.
    pub(crate) async fn propose_with(
        &self,
        small: &[SmallVolume],
        command: impl FnOnce(Vec<Disk>) -> Command + Send,
    ) -> Result<(), ApiError> {
        let mut made = Vec::new();
        let proposed = async {
            for volume in small {
                made.push(self.create_small(volume).await?);
            }
            self.propose(command(made.clone())).await
        };
        let Err(refused) = proposed.await else { return Ok(()) };
        // It may be unknown if the command was refused. If it was not, the volumes have a user, and stay.
        let ids: Vec<VolumeId> = made.iter().map(|disk| disk.volume).collect();
        if ids.is_empty() || forget(&self.0, &ids).await.is_empty() {
            return Err(refused);
        }
        let deletes = small.iter().take(ids.len()).map(|volume| format!("`pollux volume delete {}`", volume.name));
        let todo = format!("delete the volumes that were created for it: {}", deletes.collect::<Vec<_>>().join(", "));
        Err(ApiError { todo: [&*refused.todo, &*todo].join("; "), ..refused })
    }

    /// Returns the state that [`Self::propose_with`] would produce, without proposing anything.
    pub(crate) fn simulate_with(
        &self,
        state: &ClusterState,
        small: &[SmallVolume],
        command: impl FnOnce(Vec<Disk>) -> Command,
    ) -> Result<ClusterState, ApiError> {
        let state = try_out(&self.0, state, &small.iter().map(SmallVolume::create).collect::<Vec<_>>())?;
        try_out(&self.0, &state, [&command(small.iter().filter_map(|volume| volume.disk_in(&state)).collect())])
    }

    async fn create_small(&self, small: &SmallVolume) -> Result<Disk, ApiError> {
        let (name, Kind { role, option, .. }) = (&small.name, small.kind);
        let made = self.propose(small.create()).await.map_err(|error| {
            // It may be unknown if the volume was created.
            let and = format!(
                "check with `pollux volume show {name}` whether that volume exists; if so, use it with {option} {name}"
            );
            let todo = if error.todo.is_empty() { and } else { format!("{}; {and}", error.todo) };
            error.todo(todo)
        })?;
        let (_, Outcome::VolumeCreated(volume)) = made else {
            return Err(ApiError::internal("unexpected answer to the creation of a volume"));
        };
        Ok(Disk { volume, role })
    }
}

/// The specification of a VM with these volumes, for checks of its needs before they exist.
pub(crate) fn with_small(spec: &VmSpec, small: &[SmallVolume]) -> VmSpec {
    let mut spec = spec.clone();
    // The checks do not depend on the ids.
    let ids = (0..=u64::MAX).rev().map(VolumeId);
    spec.disks.extend(small.iter().zip(ids).map(|(small, volume)| Disk { volume, role: small.kind.role }));
    spec
}

/// Chooses the pools for a volume that belongs next to the in-sync replicas of `volume`. A replica that is behind, or
/// whose host is down, would make the VM wait.
fn beside(state: &ClusterState, volume: &Volume, down: &Down) -> Vec<PoolId> {
    let of = |id: &ReplicaId| volume.replicas.get(id).map(|replica| replica.pool);
    let there = |pool: &PoolId| state.pools.get(pool).is_some_and(|pool| !down.contains(&pool.node));
    let all: Vec<PoolId> = volume.set.iter().filter_map(of).collect();
    let there: Vec<PoolId> = all.iter().copied().filter(there).collect();
    let mut pools = if there.is_empty() { all } else { there };
    // One of the replicas may be about to replace another.
    pools.truncate(pollux_state::limits::REPLICAS_MAX - 1);
    pools
}
