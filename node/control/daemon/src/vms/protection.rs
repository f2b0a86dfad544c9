//! Sets a VM's protection, and acts on its lockstep pair.

use pollux_api::{ApiError, ErrorCode, FailoverDrillRequest, MigrateVm, SetVmProtectionRequest, VmView};
use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_state::{
    VmCommand,
    id::Owner,
    operation::MigrationOptions,
    vm::{LockstepPolicy, Protection, Vm},
};

use crate::{
    api_errors::refusal_error,
    name_lookup::{find_host, find_vm},
    peers::rpc::ask,
    services::VmService,
    vms::spec_conversions,
};

impl VmService {
    /// Sets a VM's protection mode and its lockstep settings.
    pub(crate) async fn protect_vm(&self, name: &str, request: SetVmProtectionRequest) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        // The leader would try forever, and the client wait until its timeout.
        if request.protection == pollux_api::Protection::Lockstep && vm.phase.owner().is_some() && vm.pair.is_none() {
            state.check_any_pair_fits(vm).map_err(|refusal| refusal_error(&refusal))?;
        }

        let vm = vm.id;
        let preferred_secondary =
            request.preferred_secondary.as_deref().map(|name| find_host(&state, name).map(|node| node.id));
        let preferred_secondary = preferred_secondary.transpose()?;
        let protection = spec_conversions::protection_from_api(request.protection);
        let SetVmProtectionRequest { max_latency_ms, max_held_back_percent, .. } = request;
        let policy =
            LockstepPolicy { max_latency_ms, max_throttle_percent: max_held_back_percent, preferred_secondary };
        self.healing.propose_if_safe(VmCommand::SetProtection { vm, protection, policy }.into()).await?;
        // The owner ends an existing pair after this entry. The wait keeps the user's next request from racing with
        // that.
        if protection != Protection::Lockstep {
            self.wait_unpaired(vm).await;
        }
        self.vm_view_by_name(name).await
    }

    /// A failover drill: makes the secondary of a lockstep VM its primary, although nothing has failed.
    pub(crate) async fn fail_over_vm(&self, name: &str, request: FailoverDrillRequest) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let owner = lockstep_primary(vm)?;

        // An orderly drill is a migration to the secondary, if the two can swap roles.
        // A `hard` drill kills the guest's process, so it needs a takeover. The failpoint lets a test force one too.
        let needs_takeover = request.hard || failpoints::once(Failpoint::Offer);
        let (_, secondary) = vm.owner_and_secondary();
        if let Some(secondary) = secondary
            && !needs_takeover
            && state.migration_swaps_roles(vm, secondary.node)
        {
            // Skips the checks of a user's migration: the secondary may take the VM regardless of affinity rules.
            // `MigrateVm::to("")` only supplies the default options. `migrating_volumes` is empty: the
            // secondary has replicas.
            let MigrateVm { blackout_ms_max, bandwidth, allow_throttle: may_throttle, warm, .. } = MigrateVm::to("");
            let options = MigrationOptions { blackout_ms_max, bandwidth, may_throttle, pause_throughout: warm };
            let migrating_volumes = Vec::new();
            let swap = VmCommand::BeginMigration {
                vm: vm.id,
                expect: vm.generation,
                to: secondary.node,
                options,
                migrating_volumes,
            };
            self.cluster.propose(swap.into()).await?;
            return self.vm_view_by_name(name).await;
        }

        // Otherwise the primary gives up the guest, and the secondary takes over.
        self.peers
            .lockstep_command(owner.node, ask::FailOver(vm.id, request.hard), "hand the VM over")
            .await
            .map_err(|error| error.vm(name))?;
        self.vm_view_by_name(name).await
    }

    pub(crate) async fn replace_secondary(&self, name: &str) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        lockstep_primary(vm)?;
        self.begin_successor(&state, vm).await?;
        self.vm_view_by_name(name).await
    }

    /// Has the primary start comparing the secondary's copy with the guest.
    pub(crate) async fn verify_vm(&self, name: &str) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let owner = lockstep_primary(vm)?;
        self.peers
            .lockstep_command(owner.node, ask::VerifySecondary(vm.id), "compare the copy of the VM")
            .await
            .map_err(|error| error.vm(name))?;
        self.vm_view_by_name(name).await
    }
}

/// The owner of a VM whose secondary can take over. Refuses any other VM.
fn lockstep_primary(vm: &Vm) -> Result<Owner, ApiError> {
    // `is_protecting` is false while the secondary still receives its first copy of the guest.
    let is_protected = vm.pair.as_ref().is_some_and(|pair| pair.is_protecting);
    if let Some(owner) = vm.phase.owner()
        && is_protected
    {
        return Ok(owner);
    }

    let name = &vm.spec.name;
    Err(ApiError::new(ErrorCode::VmUnprotected, format!("VM {name} has no secondary that could take over"))
        .vm(name)
        .hint(format!("nothing was done; `pollux vm protect {name} lockstep` gives it a secondary")))
}
