//! Adds the outcome of the cluster's rehearsal to VMs, so that no text calls one protected that `cluster status` does
//! not. JSON and YAML stay as the API returns them.

use std::slice;

use pollux_api::{ApiError, ClusterView, ListQuery, VmView};

use super::view;
use crate::{
    CliContext,
    exit::CliError,
    output::{OutputFormat, now_ms, show},
    suggest,
};

pub(super) async fn list(context: &CliContext, query: ListQuery) -> Result<Vec<VmView>, CliError> {
    let (vms, status) = tokio::join!(context.client.list_vms(&query), status(context));
    let mut vms = vms?;
    if let Some(status) = status? {
        status.mark_exposed(&mut vms);
    }
    Ok(vms)
}

pub(super) async fn find(context: &CliContext, name: &str) -> Result<VmView, CliError> {
    mark(context, suggest::find_vm(&context.client, name).await?).await
}

/// Prints the protection that a command has left `vm` with.
pub(super) async fn show_protection(context: &CliContext, vm: VmView) -> Result<(), CliError> {
    let vm = mark(context, vm).await?;
    show(context.format, &vm, |vm| format!("VM {}: {}\n", vm.name, view::protection(vm, now_ms())))
}

async fn mark(context: &CliContext, mut vm: VmView) -> Result<VmView, CliError> {
    if let Some(status) = status(context).await? {
        status.mark_exposed(slice::from_mut(&mut vm));
    }
    Ok(vm)
}

async fn status(context: &CliContext) -> Result<Option<ClusterView>, ApiError> {
    if context.format != OutputFormat::Table {
        return Ok(None);
    }
    context.client.cluster().await.map(Some)
}
