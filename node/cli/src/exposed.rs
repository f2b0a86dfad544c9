//! Tells whoever has just taken the second node from a VM in lockstep, by a command that is about something else.

use std::collections::BTreeSet;

use pollux_api::VmView;

use super::{
    Context,
    output::{Format, note},
};

/// The VMs that had a second node before a command.
#[derive(Debug)]
pub(crate) struct Paired(BTreeSet<String>);

fn is_paired(vm: &VmView) -> bool {
    vm.secondary.as_ref().is_some_and(|second| second.protects)
}

/// All VMs, for people. The command does not depend on them, so a failure gives none.
async fn vms(context: &Context) -> Vec<VmView> {
    match context.format {
        Format::Table => context.client.vms().await.unwrap_or_default(),
        Format::Json | Format::Yaml => Vec::new(),
    }
}

impl Paired {
    pub(crate) async fn now(context: &Context) -> Self {
        Self(vms(context).await.into_iter().filter(is_paired).map(|vm| vm.name).collect())
    }

    /// Names those that have none now.
    pub(crate) async fn tell_of_losses(self, context: &Context) {
        if self.0.is_empty() {
            return;
        }
        for VmView { name, .. } in vms(context).await.iter().filter(|vm| self.0.contains(&vm.name) && !is_paired(vm)) {
            note(&format!(
                "note: VM {name} has no second node now; `pollux vm why {name}` says whether it gets another"
            ));
        }
    }
}
