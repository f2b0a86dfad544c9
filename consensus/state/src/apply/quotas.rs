//! Sets quotas, and enforces them by comparing the state before and after an entry.

use alloc::{format, string::String, vec::Vec};

use super::LogEntryApplier;
use crate::{
    ClusterState, Refusal,
    limits::QUOTAS_MAX,
    quota::{Quota, QuotaUsage},
    vm::{Vm, VmPlacementPriority, VmSpec},
    vm_limits::{CPU_WEIGHT_DEFAULT, VmLimits},
    volume::Volume,
};

impl LogEntryApplier<'_> {
    /// Sets the quota of a tag, or removes it with `None`. Returns the text of the event.
    pub(super) fn set_quota(&mut self, tag: &str, quota: Option<&Quota>) -> Result<String, Refusal> {
        quota.copied().unwrap_or_default().validate(tag)?;
        let quotas = &mut self.state.access.quotas;
        let Some(quota) = quota else {
            quotas.remove(tag);
            return Ok(format!("the tag {tag} no longer has a quota"));
        };
        if quotas.len() >= QUOTAS_MAX && !quotas.contains_key(tag) {
            return Err(Refusal::limit_reached("quotas", QUOTAS_MAX));
        }
        quotas.insert(tag.into(), *quota);
        Ok(format!("the tag {tag} has a new quota"))
    }
}

impl ClusterState {
    /// The use of a tag's quota. This visits all VMs and volumes.
    #[must_use]
    pub fn quota_usage(&self, tag: &str) -> QuotaUsage {
        self.usage_of(tag, self.vms.values(), self.volumes.values())
    }

    fn usage_of<'a>(
        &self,
        tag: &str,
        vms: impl Iterator<Item = &'a Vm>,
        volumes: impl Iterator<Item = &'a Volume>,
    ) -> QuotaUsage {
        let mut usage = QuotaUsage::default();
        for vm in vms.filter(|vm| vm.spec.annotations().tags.contains(tag)) {
            usage.add_vm(vm);
        }

        let has_tag = |volume: &&Volume| {
            // A shared volume keeps the tags of other teams while it is attached.
            let original = volume.snapshot.as_ref().and_then(|snapshot| self.volumes.get(&snapshot.source_volume));
            self.tags_of(volume).contains(tag) || original.unwrap_or(volume).annotations().tags.contains(tag)
        };
        usage.storage_bytes = volumes.filter(has_tag).map(|volume| volume.size).sum();
        usage
    }
}

/// Refuses an entry that raises a tag's usage above its quota, and caps the VMs that it creates or changes.
pub(super) fn enforce_quotas(before: &ClusterState, after: &mut ClusterState) -> Result<(), Refusal> {
    if before.access.quotas.is_empty() {
        return Ok(());
    }
    // Copied, because capping a VM changes `after`.
    let (old_vms, new_vms) = copy_versions(after.vms.changed_since(&before.vms));
    let (old_volumes, new_volumes) = copy_versions(after.volumes.changed_since(&before.volumes));

    for (tag, quota) in &before.access.quotas {
        // The total takes a scan of the whole state, so it is computed only if the changed objects use more.
        let old = before.usage_of(tag, old_vms.iter().flatten(), old_volumes.iter().flatten());
        let new = after.usage_of(tag, new_vms.iter().flatten(), new_volumes.iter().flatten());
        if new.exceeds(&old) {
            check_totals(tag, quota, after.quota_usage(tag), old, new)?;
        }

        for (old, new) in old_vms.iter().zip(&new_vms) {
            let Some(new) = new.as_ref().filter(|vm| vm.spec.annotations().tags.contains(tag)) else { continue };
            let Some(vm) = after.vms.get_mut(&new.id) else { continue };
            cap_vm(tag, quota, old.as_ref().map(|old| &old.spec), &mut vm.spec)?;
            // Limits and priority take effect at once, so the settings for the next start must have the capped values,
            // too.
            if let Some(next) = &mut vm.next_spec {
                next.limits.clone_from(&vm.spec.limits);
                next.priority = vm.spec.priority;
            }
        }
    }
    Ok(())
}

/// The old and the new versions of changed rows, in the same order. `None`: the row did not exist then.
fn copy_versions<'a, Id, Row: Clone + 'a>(
    changes: impl Iterator<Item = (Id, [Option<&'a Row>; 2])>,
) -> (Vec<Option<Row>>, Vec<Option<Row>>) {
    changes.map(|(_, [old, new])| (old.cloned(), new.cloned())).unzip()
}

/// Refuses a total above the quota, but only for a resource of which the changed objects use more (`new`) than before
/// (`old`). So a tag that is over its quota may still get less, and more of something else.
fn check_totals(tag: &str, quota: &Quota, total: QuotaUsage, old: QuotaUsage, new: QuotaUsage) -> Result<(), Refusal> {
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    // Storage is compared in bytes first, so that rounding to MiB refuses nothing that fits.
    let storage_mib = quota.storage_bytes.filter(|limit| total.storage_bytes > *limit).map(|limit| limit >> 20);
    for (unit, limit, total, has_grown) in [
        ("vCPUs", quota.vcpus, total.vcpus, new.vcpus > old.vcpus),
        ("MiB of memory", quota.memory_mib, total.memory_mib, new.memory_mib > old.memory_mib),
        ("MiB of storage", storage_mib, mib(total.storage_bytes), new.storage_bytes > old.storage_bytes),
    ] {
        if let Some(limit) = limit
            && has_grown
            && total > limit
        {
            let text = format!("the tag {tag} would have {total} {unit}, but its quota is {limit}");
            return Err(Refusal::QuotaExceeded(text));
        }
    }
    Ok(())
}

/// Applies the quota's caps to the limits and priority of a VM, where they differ from `old`. A value above its cap is
/// refused, but one that is left at its default takes the cap. So do those of a new VM, since a clone or a restore
/// cannot choose them.
fn cap_vm(tag: &str, quota: &Quota, old: Option<&VmSpec>, spec: &mut VmSpec) -> Result<(), Refusal> {
    let exceeded =
        |what: String| Refusal::QuotaExceeded(format!("the quota of the tag {tag} allows a VM at most {what}"));
    let cap = |unit: &str, default: u64, field: fn(VmLimits) -> Option<u64>| {
        let value = field(spec.limits());
        let is_unchanged = old.is_some_and(|old| field(old.limits()) == value);
        let Some(cap) = field(quota.vm_limits) else { return Ok(value) };
        if is_unchanged {
            return Ok(value);
        }
        match value {
            Some(value) if value > cap && old.is_none() => Ok(Some(cap)),
            Some(value) if value > cap => Err(exceeded(format!("{cap} {unit}"))),
            None if cap < default => Ok(Some(cap)),
            Some(_) | None => Ok(value),
        }
    };
    let limits = VmLimits {
        iops: cap("IOPS", u64::MAX, |limits| limits.iops)?,
        disk_bytes_per_s: cap("bytes per second on its disks", u64::MAX, |limits| limits.disk_bytes_per_s)?,
        net_bytes_per_s: cap("bytes per second on its NICs", u64::MAX, |limits| limits.net_bytes_per_s)?,
        cpu_weight: cap("as its CPU weight", CPU_WEIGHT_DEFAULT, |limits| limits.cpu_weight)?,
    };
    spec.limits = limits.boxed();

    // Higher priorities sort first.
    let is_new_priority = old.is_none_or(|old| old.priority != spec.priority);
    if let Some(highest) = quota.priority
        && is_new_priority
        && spec.priority < highest
    {
        if old.is_some() && spec.priority != VmPlacementPriority::Normal {
            let name = if highest.is_normal() { "normal" } else { "low" };
            return Err(exceeded(format!("the priority {name}")));
        }
        spec.priority = highest;
    }
    Ok(())
}
