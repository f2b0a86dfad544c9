//! Validates a VM together with its new volumes, and creates it after them.

use pollux_api::{ApiError, CreateVm, ErrorCode, VmLimits, VmPlacementPriority, VmView};
use pollux_state::{ClusterState, smbios_uuid::SmbiosUuid};

use super::{CreationJob, NewVolume, close_files};
use crate::{
    job_boundary::contain_job,
    services::CreationService,
    storage::{nvram::FIRMWARE, vm_creation_journal::VmCreationJournal},
    vms::create_vm::ValidatedNewVm,
};

/// The refusals of a start for lack of memory: for the VM itself, for the restart of a protected VM, or of another
/// team's.
const MEMORY_REFUSALS: [ErrorCode; 3] =
    [ErrorCode::InsufficientMemory, ErrorCode::ProtectionAtRisk, ErrorCode::PermissionDenied];

/// A VM to create.
pub(crate) struct NewVm {
    /// It names the new volumes as if they existed.
    pub(crate) request: CreateVm,
    /// In the order of their creation.
    pub(crate) volumes: Vec<NewVolume>,
    /// The limits and the priority that the user has asked for. A quota may lower those of a template, but not these.
    pub(crate) asked_limits: VmLimits,
    pub(crate) asked_priority: VmPlacementPriority,
    /// The UUID that an imported VM keeps.
    pub(crate) uuid: Option<SmbiosUuid>,
    /// True if its new UEFI variables get entries for the usual boot loaders.
    pub(crate) needs_boot_entries: bool,
}

/// A VM that the cluster would accept.
pub(crate) struct PlannedVm {
    pub(crate) new: NewVm,
    pub(crate) validated: ValidatedNewVm,
}

struct CreatedVm {
    view: VmView,
    /// Why it is stopped, although it was to start.
    start_refusal: Option<ApiError>,
}

impl NewVm {
    pub(crate) fn new(request: CreateVm, volumes: Vec<NewVolume>) -> Self {
        Self {
            asked_limits: request.limits,
            asked_priority: request.priority,
            request,
            volumes,
            uuid: None,
            needs_boot_entries: false,
        }
    }
}

impl CreationService {
    /// Validates a VM as if its volumes existed. Nothing is created yet.
    pub(crate) async fn plan_vm(&self, state: &ClusterState, new: NewVm) -> Result<PlannedVm, ApiError> {
        let with_volumes = Box::pin(self.plan_volumes(state, &new.volumes)).await?;
        let validated = Box::pin(self.vms.validate_new_vm(&with_volumes, new.request.clone())).await?;
        // A quota would silently lower the limits and the priority. If the user asked for more, that is an error.
        validated.check_caps(new.asked_limits, new.asked_priority)?;
        Ok(PlannedVm { new, validated })
    }

    /// Creates the volumes of a VM, and the VM. If that fails, the volumes are deleted.
    pub(crate) async fn create_vm(&self, plan: PlannedVm, mut job: CreationJob) -> Result<VmView, ApiError> {
        let mut journal = self.journal(&plan.new.request.name);
        let creating = async {
            self.fill_volumes(&plan.new.volumes, &mut job, &mut journal).await?;
            job.set_phase("creating");
            let request = self.create_nvram(&plan, &mut journal).await?;
            // Last, because it cannot be undone.
            Box::pin(self.adopt_images(&plan.new.volumes)).await?;
            self.commit_vm(request, &plan.new, &journal).await
        };
        let result = contain_job(creating).await.map_err(|error| self.note_adopted(error, &plan.new.volumes));
        close_files(plan.new.volumes).await;
        let CreatedVm { view, start_refusal } = Box::pin(journal.close(&self.cluster, result)).await?;

        // Reported only now, because a VM that could not be started keeps its volumes.
        let Some(refusal) = start_refusal else { return Ok(view) };
        let name = &view.name;
        let message = format!("VM {name} was created, but not started: {}", refusal.message);
        Err(ApiError::new(refusal.code, message).vm(name).hint(format!("start it with `pollux vm start {name}`")))
    }

    /// Creates the firmware and TPM volumes of a VM whose disks exist. Returns its request with them.
    async fn create_nvram(&self, plan: &PlannedVm, journal: &mut VmCreationJournal) -> Result<CreateVm, ApiError> {
        let mut request = plan.new.request.clone();
        for volume in &plan.validated.nvram {
            let id = self.volumes.new_volume(volume.create(), journal).await?;
            self.volumes.want_replicas(id, &volume.replicas).await?;
            if volume.kind != FIRMWARE {
                request.tpm_state = Some(volume.name.clone());
                continue;
            }

            // The boot entries must be there before the VM's first start. If this node has no such firmware to build
            // them for, the variables stay empty.
            if plan.new.needs_boot_entries
                && let Some(variables) = self.local.hypervisor.uefi_variables_for_import(request.has_secure_boot())
            {
                Box::pin(self.write_small_volume(id, variables)).await?;
            }
            request.firmware_vars = Some(volume.name.clone());
        }
        Ok(request)
    }

    /// Creates a VM all of whose volumes exist. It is validated again, because the copy may have taken hours.
    async fn commit_vm(
        &self,
        request: CreateVm,
        wanted: &NewVm,
        journal: &VmCreationJournal,
    ) -> Result<CreatedVm, ApiError> {
        // Whether its node can start it is not asked again. That was checked before the copy; anything missing since
        // then may return, and the start waits for it.
        let state = self.cluster.current_state().await;
        // The new volumes name the same managing tool as their VM.
        for volume in journal.volumes(&state) {
            self.volumes.set_managed_by(volume, &request.managed_by).await?;
        }

        let _turn = self.vms.healing.take_turn_if(request.start).await;
        let state = self.cluster.applied();
        let (mut new, start_refusal) = match Box::pin(self.vms.validate_new_vm(&state, request.clone())).await {
            // Other VMs have taken the memory during the copy, which is not thrown away for that.
            Err(error) if MEMORY_REFUSALS.contains(&error.code) => {
                let stopped = Box::pin(self.vms.validate_new_vm(&state, CreateVm { start: false, ..request })).await?;
                (stopped, Some(error))
            }
            validated => (validated?, None),
        };
        new.spec.uuid = wanted.uuid;
        // The reply tells the user what keeps the VM from starting.
        let waits_for = new.shutdown_blocker().map(|blocker| vec![blocker]);
        let created = Box::pin(self.vms.commit_new_vm(new)).await?;
        Ok(CreatedVm { view: VmView { waits_for, ..created }, start_refusal })
    }
}
