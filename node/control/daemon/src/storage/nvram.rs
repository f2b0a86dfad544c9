//! A VM's NVRAM volumes, for UEFI variables and TPM state. They are created with the VM unless the user names existing
//! ones.

use pollux_api::{ApiError, CreateVm, ErrorCode, Firmware};
use pollux_state::{
    ApplyOutcome, ClusterState, Command,
    id::VolumeId,
    validation::check_name,
    vm::{AttachedDisk, DiskRole, VmSpec},
};

use super::{NewReplicas, discard_volumes, volume_names::check_volume_name_length};
use crate::{cluster_handle::DownNodes, services::VolumeService};

/// Size of such a volume, in bytes: the smallest that a volume can have, and twice the size of the variables.
const NVRAM_VOLUME_BYTES: u64 = 1 << 20;

/// The role of an NVRAM volume, and its texts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NvramKind {
    pub(crate) role: DiskRole,
    /// The suffix of its default name.
    suffix: &'static str,
    /// Description of its content.
    content: &'static str,
    /// The option by which a user names one.
    option: &'static str,
}

pub(crate) const FIRMWARE: NvramKind = NvramKind {
    role: DiskRole::Firmware,
    suffix: "firmware",
    content: "the firmware variables",
    option: "--firmware-vars",
};
pub(crate) const TPM: NvramKind =
    NvramKind { role: DiskRole::Tpm, suffix: "tpm", content: "the TPM state", option: "--tpm-state" };

/// An NVRAM volume to be created.
#[derive(Debug, Clone)]
pub(crate) struct PlannedNvramVolume {
    pub(crate) kind: NvramKind,
    pub(crate) name: String,
    pub(crate) replicas: NewReplicas,
}

impl PlannedNvramVolume {
    /// A VM's first such volume, with the default name.
    pub(crate) fn new(kind: NvramKind, state: &ClusterState, vm: &VmSpec, down: &DownNodes) -> Result<Self, ApiError> {
        let NvramKind { suffix, content, option, .. } = kind;
        let name = format!("{}-{suffix}", vm.name);
        if state.volume_named(&name).is_some() {
            let message =
                format!("volume {name} already exists, and the new volume for {content} would have the same name");
            return Err(ApiError::new(ErrorCode::AlreadyExists, message).volume(&name).hint(format!(
                "if it holds {content} of an earlier VM of this name, use it: {option} {name}; or give another \
                 volume, such as an empty one of 1 MiB; to start over, delete it: `pollux volume delete {name}`"
            )));
        }
        Self::with_name(kind, name, state, vm, down)
    }

    /// A replacement for a volume that may still have the default name.
    pub(crate) fn replacement(
        kind: NvramKind,
        state: &ClusterState,
        vm: &VmSpec,
        down: &DownNodes,
    ) -> Result<Self, ApiError> {
        let default_name = format!("{}-{}", vm.name, kind.suffix);
        let numbered = (2_u64..).map(|number| format!("{default_name}-{number}"));
        let mut names = std::iter::once(default_name.clone()).chain(numbered);
        let name = names.find(|name| state.volume_named(name).is_none()).unwrap_or_default();
        Self::with_name(kind, name, state, vm, down)
    }

    /// Plans a volume for a VM's UEFI variables or TPM state. It goes into the pools of the first data disk, so that it
    /// is available wherever that disk is.
    fn with_name(
        kind: NvramKind,
        name: String,
        state: &ClusterState,
        vm: &VmSpec,
        down: &DownNodes,
    ) -> Result<Self, ApiError> {
        let NvramKind { content, option, .. } = kind;
        let todo =
            format!("give VM {} a volume for {content}: {option} VOLUME (an empty one of 1 MiB is enough)", vm.name);

        let first = vm.data_disks().next().and_then(|disk| state.volumes.get(&disk.volume));
        // A VM with its own kernel boots that directly, not through UEFI.
        if kind == FIRMWARE && (first.is_none() || !vm.kernel.is_empty()) {
            return Err(ApiError::invalid("UEFI boots from a volume, and the VM has a kernel, or no volume")
                .vm(&vm.name)
                .hint("give --volume and no --kernel, or go without UEFI, Secure Boot and --windows"));
        }
        let Some(first) = first else {
            let message = format!("{content} is kept in the pools of a VM's first volume, and VM {} has none", vm.name);
            return Err(ApiError::invalid(message).vm(&vm.name).hint(todo));
        };

        if let Err(error) = check_volume_name_length(&vm.name, &name) {
            return Err(ApiError { todo: format!("{}, or {todo}", error.todo), ..error });
        }
        check_name(&format!("the volume for {content}"), &name)
            .map_err(|refusal| ApiError::invalid(refusal.to_string()).vm(&vm.name).hint(todo))?;
        Ok(Self { kind, name, replicas: NewReplicas::beside(state, first, down) })
    }

    /// The volume as a VM's disk, if it exists in `state`.
    pub(crate) fn disk_in(&self, state: &ClusterState) -> Option<AttachedDisk> {
        let volume = state.volume_named(&self.name)?;
        Some(AttachedDisk { volume: volume.id, role: self.kind.role })
    }

    /// The command that creates it.
    pub(crate) fn create(&self) -> Command {
        Command::CreateVolume { name: self.name.clone(), size: NVRAM_VOLUME_BYTES, pools: self.replicas.pools.clone() }
    }
}

/// Refuses volumes that a user names for a firmware or a TPM that the VM is not to have.
pub(crate) fn check_nvram_options(
    vm: &str,
    (uefi, vars): (bool, Option<&str>),
    (tpm, state): (bool, Option<&str>),
) -> Result<(), ApiError> {
    if !uefi && let Some(vars) = vars {
        let message = format!("VM {vm} uses a BIOS, which has no variables to keep in volume {vars}");
        let todo = "add --firmware uefi, or remove --firmware-vars";
        return Err(ApiError::invalid(message).vm(vm).volume(vars).hint(todo));
    }
    if !tpm && let Some(state) = state {
        let message = format!("VM {vm} would have no TPM, and so no state to keep in volume {state}");
        return Err(ApiError::invalid(message).vm(vm).volume(state).hint("give it a TPM, or remove --tpm-state"));
    }
    Ok(())
}

impl VolumeService {
    /// Creates the volumes, then proposes the `command` that gives them to the VM. If a step is refused, they are
    /// deleted again.
    pub(crate) async fn propose_with_nvram(
        &self,
        nvram: &[PlannedNvramVolume],
        command: impl FnOnce(Vec<AttachedDisk>) -> Command + Send,
    ) -> Result<(), ApiError> {
        let mut created = Vec::new();
        let proposed = async {
            for volume in nvram {
                let disk = self.create_nvram(volume).await?;
                let id = disk.volume;
                created.push(disk);
                self.want_replicas(id, &volume.replicas).await?;
            }
            self.cluster.propose(command(created.clone())).await
        };
        let Err(refused) = proposed.await else { return Ok(()) };

        // The outcome may be unknown. If the command did commit, the volumes have a user and are not deleted.
        let ids: Vec<VolumeId> = created.iter().map(|disk| disk.volume).collect();
        // `discard_volumes` returns those that it could not delete.
        if ids.is_empty() || discard_volumes(&self.cluster, &ids).await.is_empty() {
            return Err(refused);
        }

        let deletes = nvram.iter().take(ids.len()).map(|volume| format!("`pollux volume delete {}`", volume.name));
        let todo = format!("delete the volumes that were created for it: {}", deletes.collect::<Vec<_>>().join(", "));
        Err(ApiError { todo: [&*refused.todo, &*todo].join("; "), ..refused })
    }

    /// Returns the state that [`Self::propose_with_nvram`] would produce, without proposing anything.
    pub(crate) fn simulate_with_nvram(
        &self,
        state: &ClusterState,
        nvram: &[PlannedNvramVolume],
        command: impl FnOnce(Vec<AttachedDisk>) -> Command,
    ) -> Result<ClusterState, ApiError> {
        if nvram.is_empty() {
            return self.cluster.dry_run(state, [&command(Vec::new())]);
        }

        let creations: Vec<Command> = nvram.iter().map(PlannedNvramVolume::create).collect();
        let mut state = self.cluster.dry_run(state, &creations)?;
        for volume in nvram {
            state = self.simulate_wanted_replicas(&state, &volume.name, &volume.replicas)?;
        }
        let disks = nvram.iter().filter_map(|volume| volume.disk_in(&state)).collect();
        self.cluster.dry_run(&state, [&command(disks)])
    }

    async fn create_nvram(&self, nvram: &PlannedNvramVolume) -> Result<AttachedDisk, ApiError> {
        let name = &nvram.name;
        let NvramKind { role, option, .. } = nvram.kind;
        let created = self.cluster.propose(nvram.create()).await.map_err(|error| {
            // It may be unknown if the volume was created.
            let advice = format!(
                "check with `pollux volume show {name}` whether that volume exists; if so, use it with {option} {name}"
            );
            let todo = if error.todo.is_empty() { advice } else { format!("{}; {advice}", error.todo) };
            error.hint(todo)
        })?;
        let (_, ApplyOutcome::VolumeCreated(volume)) = created else {
            return Err(ApiError::internal("unexpected outcome of creating a volume"));
        };
        Ok(AttachedDisk { volume, role })
    }
}

/// The kinds of NVRAM that a new VM needs, and for which its request names no volume.
pub(crate) fn missing_nvram(request: &CreateVm) -> Vec<NvramKind> {
    let mut missing = Vec::new();
    if request.firmware() == Firmware::Uefi && request.firmware_vars.is_none() {
        missing.push(FIRMWARE);
    }
    if request.has_tpm() && request.tpm_state.is_none() {
        missing.push(TPM);
    }
    missing
}

/// The specification of a VM with volumes of these kinds, for checks of its needs before they exist.
pub(crate) fn with_nvram(spec: &VmSpec, kinds: impl IntoIterator<Item = NvramKind>) -> VmSpec {
    let mut spec = spec.clone();
    // The checks do not depend on the ids.
    let ids = (0..=u64::MAX).rev().map(VolumeId);
    spec.disks.extend(kinds.into_iter().zip(ids).map(|(kind, volume)| AttachedDisk { volume, role: kind.role }));
    spec
}
