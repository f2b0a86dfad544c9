//! Adds the outcome of the cluster's rehearsal to VMs, so that no text calls one protected that `cluster status` does
//! not. JSON and YAML stay as the API returns them.

use std::slice;

use pollux_api::{ClusterView, ListQuery, Protection, VmView};

use super::view;
use crate::{
    CliContext,
    exit::CliError,
    output::{OutputFormat, note, now_ms, show},
    suggest,
};

pub(super) async fn list(context: &CliContext, query: ListQuery) -> Result<Vec<VmView>, CliError> {
    // Side by side, since each takes a while in a large cluster.
    let (vms, status) = tokio::join!(context.client.list_vms(&query), status(context));
    let mut vms = vms?;
    if let Some(status) = status {
        status.mark_exposed(&mut vms);
    }
    Ok(vms)
}

pub(super) async fn find(context: &CliContext, name: &str) -> Result<VmView, CliError> {
    Ok(rehearsed(context, suggest::find_vm(&context.client, name).await?).await)
}

/// Prints the protection that a command has left `vm` with.
pub(super) async fn show_protection(context: &CliContext, vm: VmView) -> Result<(), CliError> {
    let vm = rehearsed(context, vm).await;
    show(context.format, &vm, |vm| format!("VM {}: {}\n", vm.name, view::protection(vm, now_ms())))
}

async fn rehearsed(context: &CliContext, mut vm: VmView) -> VmView {
    if vm.protection != Protection::None
        && let Some(status) = status(context).await
    {
        status.mark_exposed(slice::from_mut(&mut vm));
    }
    vm
}

/// `None` if the output is no text. A failure is only noted: the command itself has succeeded.
async fn status(context: &CliContext) -> Option<ClusterView> {
    if context.format != OutputFormat::Table {
        return None;
    }
    // It must not wait for a quorum, nor replace the age of a stale read.
    let status = context.client.clone().stale().cluster().await;
    status.inspect_err(|error| note(&format!("the protection has not been checked: {error}"))).ok()
}
