//! `pollux vm create NAME --iso FILE`: a VM with an empty disk, a screen, and an installer in its drive.

use pollux_api::{CreateVm, InstallVm, VmView};

use super::{
    super::{Context, afar::for_daemon, choosing, output::note},
    disc,
    first::{created, wrong_name},
};
use crate::exit::Failure;

/// The discs of a new VM, and its disk.
pub(super) struct Installer {
    pub(super) discs: Vec<String>,
    pub(super) disk_bytes: Option<u64>,
    pub(super) pools: Vec<String>,
}

impl Installer {
    /// Has the daemon make the volumes and the VM, and follows that to its end.
    pub(super) async fn carry_out(self, context: &Context, vm: CreateVm) -> Result<VmView, Failure> {
        let client = &context.client;
        let pools = if self.pools.is_empty() { Vec::new() } else { choosing::places(client, &self.pools).await? };
        let mut discs = Vec::new();
        for disc in &self.discs {
            let disc = disc::source(disc)?;
            discs.push(if disc.starts_with('/') { for_daemon(client, disc).await? } else { disc });
        }
        let request = InstallVm { vm, discs, disk_bytes: self.disk_bytes, pools };
        let vm = match client.install_vm(&request).await {
            Ok(begun) => created(client, &request.vm.name, begun).await?,
            Err(error) => return Err(wrong_name(client, &request.vm, &request.pools, error).await),
        };
        if vm.nics.is_empty() {
            note(&format!(
                "VM {0} has no network card; if its installer needs one: `pollux vm nic add {0} BRIDGE`",
                vm.name
            ));
        }
        Ok(vm)
    }
}
