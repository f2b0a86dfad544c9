//! Keeps users with limits from lifting the resource limits that others have put on their VMs.

use alloc::{boxed::Box, format, vec::Vec};

use super::LogEntryApplier;
use crate::{
    ClusterState, Refusal,
    access_scope::AccessScope,
    feature_level::TEAM_SAFEGUARDS_SINCE,
    id::VmId,
    vm::Vm,
    vm_limits::{CPU_WEIGHT_DEFAULT, VmLimits},
};

impl LogEntryApplier<'_> {
    /// Records a change of a VM's limits as imposed, unless it comes from a user with limits.
    pub(super) fn impose_limits(&mut self, id: VmId, change: VmLimits) -> Result<(), Refusal> {
        if self.scope_to_enforce().is_none_or(|scope| scope.is_unlimited())
            && let Some(imposed) = &mut self.vm_mut(id)?.imposed_limits
        {
            **imposed = imposed.with_change(change);
        }
        Ok(())
    }
}

/// Refuses an entry of a user with limits that raises or removes an imposed limit. The limits that it sets below those
/// are the team's own, which it may lift again.
pub(super) fn enforce_imposed_limits(
    before: &ClusterState,
    after: &mut ClusterState,
    scope: &AccessScope,
) -> Result<(), Refusal> {
    // Older daemons accept such entries, and every node must reach the same outcome.
    if scope.is_unlimited() || before.level < TEAM_SAFEGUARDS_SINCE {
        return Ok(());
    }

    let mut changed = Vec::new();
    for (_, [old, new]) in after.vms.changed_since(&before.vms) {
        let Some(new) = new else { continue };
        if new.spec.limits() == old.map(|old| old.spec.limits()).unwrap_or_default() {
            continue;
        }
        let imposed = old.map(imposed_limits).unwrap_or_default();
        check_within(new, imposed)?;
        changed.push((new.id, imposed));
    }
    for (id, imposed) in changed {
        if let Some(vm) = after.vms.get_mut(&id) {
            vm.imposed_limits = Some(Box::new(imposed));
        }
    }
    Ok(())
}

fn imposed_limits(vm: &Vm) -> VmLimits {
    vm.imposed_limits.as_deref().copied().unwrap_or_else(|| vm.spec.limits())
}

fn check_within(vm: &Vm, imposed: VmLimits) -> Result<(), Refusal> {
    let VmLimits { iops, disk_bytes_per_s, net_bytes_per_s, cpu_weight } = vm.spec.limits();
    for (unit, value, limit) in [
        ("IOPS", iops, imposed.iops),
        ("bytes per second on its disks", disk_bytes_per_s, imposed.disk_bytes_per_s),
        ("bytes per second on its NICs", net_bytes_per_s, imposed.net_bytes_per_s),
        ("as its CPU weight", cpu_weight.or(Some(CPU_WEIGHT_DEFAULT)), imposed.cpu_weight),
    ] {
        if let Some(limit) = limit
            && value.is_none_or(|value| value > limit)
        {
            return Err(Refusal::Forbidden(format!(
                "a user without limits has restricted VM {} to {limit} {unit}, and only such a user can lift that",
                vm.spec.name
            )));
        }
    }
    Ok(())
}
