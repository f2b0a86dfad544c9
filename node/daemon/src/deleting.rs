//! Deletes VMs, alone or with their volumes.

use std::{collections::BTreeSet, sync::Arc};

use pollux_api::{ApiError, DeleteVm, ErrorCode, VmView};
use pollux_http::caller::carry;
use pollux_state::{Command, VmCommand, VolumeCommand, id::VolumeId, volume::Volume};

use super::storage;
use crate::{
    api::{Api, try_out},
    lookup::vm_named,
};

impl Api {
    pub(super) async fn delete(&self, name: &str, request: DeleteVm) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?;
        let view = self.named_vm(name).await?;
        let delete = Command::Vm(VmCommand::DeleteVm { vm: vm.id });
        let Some(named) = request.volumes else {
            self.propose(delete).await?;
            return Ok(view);
        };

        let volumes: Vec<&Volume> = vm.spec.disks.iter().filter_map(|disk| state.volumes.get(&disk.volume)).collect();
        is_meant(name, &volumes, &named)?;
        // The VM lets go of its volumes first, which raises their generations.
        let last = volumes.iter().map(|it| VolumeCommand::DeleteVolume { volume: it.id, expect: it.generation.next() });
        let steps: Vec<Command> = [delete.clone()].into_iter().chain(last.map(Command::Volume)).collect();
        // A refusal of the last step comes before the first.
        try_out(&self.0, &state, &steps).map_err(|error| error.todo("nothing was deleted"))?;

        let volumes: Vec<VolumeId> = volumes.into_iter().map(|it| it.id).collect();
        let api = Self(Arc::clone(&self.0));
        let deleting = Box::pin(async move { api.delete_each(delete, volumes).await });
        let deleted = self.worker()?.finish(carry(deleting)).await;
        let unheard = || {
            ApiError::unknown(format!("the daemon is stopping; it is unknown what is deleted of VM {name}"))
                .vm(name)
                .todo("check with `pollux vm list` and `pollux volume list`")
        };
        deleted.ok_or_else(unheard)??;
        Ok(view)
    }

    async fn delete_each(&self, vm: Command, volumes: Vec<VolumeId>) -> Result<(), ApiError> {
        self.propose(vm).await?;
        let (left, state) = (storage::forget(&self.0, &volumes).await, self.applied());
        let left: Vec<&str> = left.iter().filter_map(|id| Some(state.volumes.get(id)?.name.as_str())).collect();
        if left.is_empty() {
            return Ok(());
        }
        let why = format!("the VM is deleted, but these volumes are not: {}", left.join(", "));
        Err(left
            .into_iter()
            .fold(ApiError::new(ErrorCode::InvalidVolumeState, why), ApiError::volume)
            .todo("`pollux volume delete` says why, volume by volume"))
    }
}

/// Checks that a VM has exactly the volumes that a user has `named`. Another one may have come since the user looked.
fn is_meant(vm: &str, volumes: &[&Volume], named: &str) -> Result<(), ApiError> {
    let named: BTreeSet<&str> = named.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    let has: BTreeSet<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    if named == has {
        return Ok(());
    }
    let list = |names: &BTreeSet<&str>| match names.len() {
        0 => "none".to_owned(),
        _ => names.iter().copied().collect::<Vec<_>>().join(", "),
    };
    let why = format!("VM {vm} has other volumes than you named: {}, not {}", list(&has), list(&named));
    Err(ApiError::new(ErrorCode::DataLossRisk, why)
        .vm(vm)
        .todo(format!("nothing was deleted; check them with `pollux vm show {vm}`")))
}
