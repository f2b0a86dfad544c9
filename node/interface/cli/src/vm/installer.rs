//! `pollux vm create NAME --iso FILE`: a VM with an empty disk, a screen, and an installer in its drive.

use pollux_api::{CreateVm, InstallVm, VmView};

use super::{
    cdrom,
    from_image::{suggest_name, wait_for_creation},
};
use crate::{CliContext, exit::CliError, output::note, remote::upload_if_remote};

/// The ISOs and the disk of a new VM.
pub(super) struct IsoInstallPlan {
    pub(super) isos: Vec<String>,
    pub(super) disk_bytes: Option<u64>,
    pub(super) pools: Vec<String>,
}

impl IsoInstallPlan {
    /// Asks the daemon to create the volumes and the VM, and waits for the result.
    pub(super) async fn execute(self, context: &CliContext, vm: CreateVm) -> Result<VmView, CliError> {
        let client = &context.client;
        let pools = self.pools.clone();
        let mut discs = Vec::new();
        for iso in &self.isos {
            let iso = cdrom::iso_source(iso)?;
            discs.push(if iso.starts_with('/') { upload_if_remote(client, iso).await? } else { iso });
        }
        let request = InstallVm { vm, discs, disk_bytes: self.disk_bytes, pools };
        let vm = match client.install_vm(&request).await {
            Ok(transfer) => wait_for_creation(client, &request.vm.name, transfer).await?,
            Err(error) => return Err(suggest_name(client, &request.vm, &request.pools, error).await),
        };
        if vm.nics.is_empty() {
            note(&format!("VM {0} has no NIC; if its installer needs one: `pollux vm nic add {0} BRIDGE`", vm.name));
        }
        Ok(vm)
    }
}
