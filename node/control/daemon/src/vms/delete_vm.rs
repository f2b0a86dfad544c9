//! Deletes VMs, alone or with their volumes.

use std::collections::BTreeSet;

use pollux_api::{ApiError, DeleteVm, ErrorCode, VmView};
use pollux_state::{Command, id::VolumeId, volume::Volume};

use crate::{deletion::Deletion, name_lookup::find_vm, services::VmService, storage};

impl VmService {
    /// Deletes a VM, and its volumes too if the request lists them all. Returns the VM as it was.
    pub(crate) async fn delete_vm(&self, name: &str, request: DeleteVm) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let view = self.vm_view_by_name(name).await?;
        // This decides whether the VM and its volumes go to the recycle bin or are deleted at once.
        let deletion = Deletion::new(&state, request.now);
        let delete = deletion.of_vm(vm.id);
        let Some(named) = request.volumes else {
            self.cluster.propose(delete).await?;
            return Ok(view);
        };

        let volumes: Vec<&Volume> = state.volumes_of(&vm.spec).collect();
        check_volume_list(name, &volumes, &named)?;
        // Deleting the VM detaches its volumes, which raises their generations.
        let delete_volumes = volumes.iter().map(|volume| deletion.of_volume(volume.id, volume.generation.next()));
        let steps: Vec<Command> = [delete.clone()].into_iter().chain(delete_volumes).collect();
        // Dry-run all steps, so that none runs if the last would be rejected.
        self.cluster.dry_run(&state, &steps).map_err(|error| error.hint("nothing was deleted"))?;

        let volumes: Vec<VolumeId> = volumes.into_iter().map(|volume| volume.id).collect();
        let service = self.clone();
        let deleting = Box::pin(async move { service.delete_vm_and_volumes(delete, volumes, deletion).await });
        let interrupted =
            ApiError::unknown(format!("the daemon is stopping; it is unknown which parts of VM {name} were deleted"))
                .vm(name)
                .hint("check with `pollux vm list` and `pollux volume list`");
        // A job, so that a caller who goes away does not leave the volumes behind.
        self.local.run_job(deleting, interrupted).await?;
        Ok(view)
    }

    /// Commits the deletion of the VM, which detaches its volumes, and then deletes those. Reports any that remain.
    async fn delete_vm_and_volumes(
        &self,
        vm: Command,
        volumes: Vec<VolumeId>,
        deletion: Deletion,
    ) -> Result<(), ApiError> {
        self.cluster.propose(vm).await?;
        let left = storage::delete_volumes(&self.cluster, &volumes, deletion).await;
        let state = self.cluster.applied();
        let left: Vec<&str> = left.iter().filter_map(|id| Some(state.volumes.get(id)?.name.as_str())).collect();
        if left.is_empty() {
            return Ok(());
        }

        let message = format!("the VM is deleted, but these volumes are not: {}", left.join(", "));
        let error = left.into_iter().fold(ApiError::new(ErrorCode::InvalidVolumeState, message), ApiError::volume);
        Err(error.hint("run `pollux volume delete` on each to see why"))
    }
}

/// Checks that a VM has exactly the `named` volumes: another may have been attached since the user checked.
fn check_volume_list(vm: &str, volumes: &[&Volume], named: &str) -> Result<(), ApiError> {
    let named: BTreeSet<&str> = named.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    let has: BTreeSet<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    if named == has {
        return Ok(());
    }

    let list = |names: &BTreeSet<&str>| match names.len() {
        0 => "none".to_owned(),
        _ => names.iter().copied().collect::<Vec<_>>().join(", "),
    };
    let message = format!("VM {vm} has other volumes than you named: {}, not {}", list(&has), list(&named));
    Err(ApiError::new(ErrorCode::DataLossRisk, message)
        .vm(vm)
        .hint(format!("nothing was deleted; check them with `pollux vm show {vm}`")))
}
