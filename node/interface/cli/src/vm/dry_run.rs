//! `--dry-run` and `--if-revision` for the commands that change a VM's definition.

use std::fmt::Write as _;

use clap::Args;
use pollux_api::{ApplyVm, SetVm, VmPlan, VmView};

use crate::{CliContext, exit::CliError, output::show, suggest};

/// How a change is applied.
#[derive(Debug, Default, Args)]
pub(crate) struct VmChangeApplyOptions {
    /// Validate the change and show its effect, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Fail unless the VM still has this revision, which --dry-run prints.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<String>,
}

impl VmChangeApplyOptions {
    /// Returns the changed VM, or prints the plan of a dry run. Without options it awaits `unconditional`, a request
    /// that older daemons understand, too.
    pub(super) async fn apply(
        self,
        context: &CliContext,
        name: &str,
        settings: &SetVm,
        unconditional: impl Future<Output = Result<VmView, pollux_api::ApiError>>,
    ) -> Result<Option<VmView>, CliError> {
        let (client, Self { dry_run, if_revision: revision }) = (&context.client, self);
        let changed = if dry_run || revision.is_some() {
            match client.apply_vm(name, &ApplyVm { spec: None, set: Some(settings.clone()), revision, dry_run }).await {
                Ok(plan) if dry_run => return show(context.format, &plan, describe).map(|()| None),
                Ok(plan) => client.vm(&plan.spec.name).await,
                Err(error) => Err(error),
            }
        } else {
            unconditional.await
        };
        match changed {
            Ok(vm) => Ok(Some(vm)),
            Err(error) => Err(suggest::for_vm(client, name, error).await),
        }
    }
}

pub(super) fn describe(plan: &VmPlan) -> String {
    let VmPlan { spec, node, .. } = plan;
    let mut text = match &plan.revision {
        Some(revision) if plan.changes.is_empty() => {
            format!("VM {} (revision {revision}) would not change\n", spec.name)
        }
        Some(revision) => format!("VM {} (revision {revision}) would change:\n", spec.name),
        None => format!("VM {} would be created on {node}:\n", spec.name),
    };
    for change in &plan.changes {
        let [from, to] = [&change.from, &change.to].map(|value| value.as_deref().unwrap_or("(default)"));
        let from = if plan.revision.is_some() { format!("{from} -> ") } else { String::new() };
        let _ = writeln!(text, "  {}: {from}{to}", change.setting);
    }
    if !plan.new_volumes.is_empty() {
        let _ = writeln!(text, "New volumes: {}", plan.new_volumes.join(", "));
    }
    for blocker in &plan.waits_for {
        let _ = writeln!(text, "It could not start on {node} yet: {}", blocker.what);
    }
    if plan.restart_required {
        text += "Some settings would take effect only at its next start.\n";
    }
    text + "Dry run: nothing was changed.\n"
}
