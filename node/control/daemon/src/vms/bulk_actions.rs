//! One action on many VMs. Each VM gets the same checks as a request for it alone.

use futures::{StreamExt as _, stream};
use pollux_api::{ApiError, BULK_VMS_MAX, BulkAction, BulkResult, ErrorCode, VmAction};
use pollux_state::vm::DesiredVmState;

use crate::{
    name_lookup::{find_node, find_vm},
    services::VmService,
    vms::spec_conversions::tags_from_api,
};

/// VMs that are handled at once, so that their proposals share log entries.
const CONCURRENCY: usize = 8;

impl VmService {
    /// Applies one action to the named VMs, or to those with all the tags. A failure affects only that VM's result.
    pub(crate) async fn act_on_each_vm(&self, request: BulkAction) -> Result<Vec<BulkResult>, ApiError> {
        let state = self.cluster.current_state().await;
        let tags = tags_from_api(&request.tags);
        let mut names = request.vms;
        if tags.is_empty() == names.is_empty() {
            return Err(ApiError::invalid("give either `tags` or `vms`"));
        }

        if !tags.is_empty() {
            // Tags never select the temporary VM of a restore test, or a VM that the caller may not see.
            let tagged =
                state.vms.values().filter(|vm| vm.spec.annotations().tags.is_superset(&tags) && !state.is_test_vm(vm));
            names.extend(tagged.filter(|vm| crate::visibility::vm(vm)).map(|vm| vm.spec.name.clone()));
        }
        names.sort();
        names.dedup();

        if names.is_empty() {
            let tags = Vec::from_iter(tags).join(" and ");
            return Err(ApiError::new(ErrorCode::VmNotFound, format!("no VM has the tag {tags:.200}"))
                .hint("see `pollux vm list`"));
        }
        if names.len() > BULK_VMS_MAX {
            let message = format!("{} VMs match, and one request acts on at most {BULK_VMS_MAX}", names.len());
            return Err(ApiError::new(ErrorCode::LimitExceeded, message).hint("add a tag to narrow it down"));
        }

        let results = stream::iter(names).map(|name| async {
            let mut result = BulkResult { name, vm: None, operation: None, error: None };
            result.error = Box::pin(self.act_on_vm(request.action.clone(), &mut result)).await.err();
            result
        });
        Ok(results.buffered(CONCURRENCY).collect().await)
    }

    async fn act_on_vm(&self, action: VmAction, result: &mut BulkResult) -> Result<(), ApiError> {
        let state = self.cluster.applied();
        let name = result.name.as_str();
        let vm = find_vm(&state, name)?;
        match action {
            VmAction::Start(request) => result.vm = Some(self.start_vm(name, request).await?),
            VmAction::Stop(request) => result.vm = Some(self.stop_vm(name, request).await?),
            // A VM that needs no action is skipped without an error.
            VmAction::Restart(_) if vm.desired != DesiredVmState::Running => {}
            VmAction::Restart(request) => result.vm = Some(self.restart_vm(name, request).await?),
            VmAction::Set(request) => result.vm = Some(self.set_vm(name, *request).await?),
            VmAction::Migrate(request) if find_node(&state, &request.to)?.id == vm.location() => {}
            VmAction::Migrate(request) => result.operation = Some(self.migrate_vm(name, request).await?),
        }
        Ok(())
    }
}
