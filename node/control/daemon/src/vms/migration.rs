//! Requests to migrate a VM, their dry runs, and the override for a dead target.

use pollux_api::{ApiError, Blocker, MigrateVm, OperationView, Preflight, PreflightView, TakeBack, VmView};
use pollux_state::{Command, VmCommand, node::Node, operation::MigrationOptions, vm::Vm};

use crate::{
    name_lookup::{find_host, find_vm},
    services::VmService,
    storage,
    views::ApiViewBuilder,
    vms::migration_preflight::MigrationPreflightChecker,
};

impl VmService {
    /// Checks that a VM can migrate to the requested host, and commits the operation. Does not wait for its end.
    pub(crate) async fn migrate_vm(&self, name: &str, request: MigrateVm) -> Result<OperationView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let MigrateVm { to, blackout_ms_max, bandwidth, allow_throttle: may_throttle, warm, storage, pool } = request;
        let to = find_host(&state, &to)?;
        let storage_options = storage::StorageMigrationOptions { storage, pool, is_automatic: false };
        let options = MigrationOptions { blackout_ms_max, bandwidth, may_throttle, pause_throughout: warm };
        let health = self.cluster.health().await;
        let command = begin_command(self.preflight_checker(&state, &health), vm, to, &storage_options, options).await?;
        let id = self.healing.propose_if_safe(command).await?;

        let state = self.cluster.applied();
        let operation = state.operations.get(&id).ok_or_else(|| {
            ApiError::unknown(format!("operation {id} was accepted, but is not known on this node yet"))
                .vm(name)
                .hint(format!("see its state with `pollux op show {id}`"))
        })?;
        Ok(self.operations.operation_view(&state, operation).await)
    }

    /// Reports what would prevent a migration to the requested host, or to each other host. Changes nothing.
    pub(crate) async fn preflight_vm(&self, name: &str, request: Preflight) -> Result<PreflightView, ApiError> {
        let state = self.cluster.current_state().await;
        let health = self.cluster.health().await;
        let vm = find_vm(&state, name)?;
        let checker = self.preflight_checker(&state, &health);
        let source = vm.location();
        let Preflight { to, blackout_ms_max, bandwidth, allow_throttle: may_throttle, warm, storage, pool } = request;
        let options = MigrationOptions { blackout_ms_max, bandwidth, may_throttle, pause_throughout: warm };
        let storage_options = storage::StorageMigrationOptions { storage, pool, is_automatic: false };

        let targets = match &to {
            Some(to) => {
                let to = find_host(&state, to)?;
                let mut target = checker.check_target(vm, to, &storage_options, Some(&options)).await;
                if target.fits
                    && let Ok(command) = begin_command(checker, vm, to, &storage_options, options).await
                    && let Ok(after) = self.cluster.dry_run(&state, [&command])
                    && let Err(error) = self.healing.check_safe(&state, &after).await
                {
                    target.fits = false;
                    target.obstacles.push(Blocker::new("protection", error.message));
                }
                vec![target]
            }
            None => {
                let others = state.hosts().filter(|node| node.id != source);
                // Without the options there is no forecast of the migration, which only a named target gets.
                let checks = others.map(|node| checker.check_target(vm, node, &storage_options, None));
                let mut targets = futures::future::join_all(checks).await;
                targets.sort_by(|left, right| left.node.cmp(&right.node));
                targets
            }
        };

        let status = self.cluster.consensus.status();
        let builder = ApiViewBuilder { state: &state, consensus: &status, health: health.as_ref() };
        Ok(PreflightView { vm: vm.spec.name.clone(), from: Some(builder.node_name(source)), targets })
    }

    /// Returns a VM to the source of its migration after the switchover, on an operator's word that the target is dead.
    pub(crate) async fn take_back_vm(&self, name: &str, request: TakeBack) -> Result<VmView, ApiError> {
        let vm = find_vm(&*self.cluster.current_state().await, name)?.id;
        let expect = pollux_state::id::Generation(request.generation);
        self.cluster.propose(Command::Vm(VmCommand::TakeBack { vm, expect, operator: request.operator })).await?;
        self.vm_view_by_name(name).await
    }
}

/// The command that begins a migration, unless something blocks it.
async fn begin_command(
    checker: MigrationPreflightChecker<'_>,
    vm: &Vm,
    to: &Node,
    storage_options: &storage::StorageMigrationOptions,
    options: MigrationOptions,
) -> Result<Command, ApiError> {
    let migrating_volumes = checker.check_migration(vm, to, storage_options).await?;
    // With `expect`, the log refuses the migration if the VM's owner has changed since these checks.
    Ok(VmCommand::BeginMigration { vm: vm.id, expect: vm.generation, to: to.id, options, migrating_volumes }.into())
}
