//! The web UI's actions. Overrides such as `vm release` and `node remove --lost` are excluded: they require checking
//! the host first.

pub(crate) mod backup_jobs;
pub(crate) mod backups;
pub(crate) mod bulk;
pub(crate) mod devices;
pub(crate) mod host;
pub(crate) mod new_vm;
mod pool_fields;
pub(crate) mod recycle_bin;
pub(crate) mod repositories;
pub(crate) mod shared_pools;
pub(crate) mod snapshots;
pub(crate) mod storage;
pub(crate) mod users;
pub(crate) mod vm;
pub(crate) mod vm_settings;
pub(crate) mod volume;

use pollux_api::OperationView;

use crate::action_dialog::WebUiAction;

pub(crate) fn cancel(OperationView { id, vm, .. }: &OperationView) -> WebUiAction {
    let request = format!("POST /v1/operations/{id}/cancel");
    let command = format!("op cancel {id}");
    let subject = if vm.is_empty() { "the hosts" } else { vm };
    WebUiAction::new("Cancel it", format!("Cancel the operation on {subject}"), request, command)
        .about("An operation that is past its point of no return still succeeds.")
}
