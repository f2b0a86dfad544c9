//! Keeps the VMs of a host from getting more memory than it has (safety rule 41).
//!
//! A guest takes its memory as it touches it, so a host that is overcommitted looks well until its kernel kills some
//! guest. The check runs in log order, so two starts cannot count on the same memory.

use super::{ApplyResult, LogEntryApplier};
use crate::{
    ClusterState,
    command::{BackupCommand, Command, VmCommand},
    feature_level::MEMORY_ADMISSION_SINCE,
    id::VmId,
};

impl LogEntryApplier<'_> {
    /// Applies the command, and undoes it if a host lacks the memory that it gives to a VM.
    pub(super) fn apply_within_memory(&mut self) -> ApplyResult {
        let is_enforced = self.state.level >= MEMORY_ADMISSION_SINCE && self.safety_checks.enforce_memory_admission;
        let Some(vm) = vm_that_may_grow(self.state, &self.proposal.command).filter(|_| is_enforced) else {
            return self.apply_command();
        };
        let before = self.state.clone();
        let outcome = self.apply_command()?;

        if let Some(vm) = self.state.vms.get(&vm)
            && let Err(refusal) = self.state.check_memory_added(&before, vm)
        {
            *self.state = before;
            return Err(refusal);
        }
        Ok(outcome)
    }
}

/// The VM to which a command may give memory on a host. A secondary is checked with its memory budget.
fn vm_that_may_grow(state: &ClusterState, command: &Command) -> Option<VmId> {
    if let Command::CreateVm { .. } | Command::Backup(BackupCommand::RestoreVm { .. }) = command {
        return Some(VmId(state.last_vm_id.0.saturating_add(1)));
    }
    let Command::Vm(
        VmCommand::SetDesired { vm, .. }
        | VmCommand::BeginMigration { vm, .. }
        | VmCommand::RestartElsewhere { vm, .. }
        | VmCommand::ChangeVm { vm, .. }
        | VmCommand::Plug { vm, .. },
    ) = command
    else {
        return None;
    };
    Some(*vm)
}
