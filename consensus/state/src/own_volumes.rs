//! Tells the volumes that were created with a VM from those that somebody attached to it.
//!
//! The cluster names such volumes after their VM. A rename records that, since the names no longer show it.

use crate::{vm::Vm, volume::Volume};

/// True if the cluster gives such a name to a volume that it creates with this VM: `web`, `web-disk2`, `web-seed-2`.
#[must_use]
pub fn is_named_after(volume: &str, vm: &str) -> bool {
    let Some(suffix) = volume.strip_prefix(vm) else { return false };
    let kind = suffix.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let is_numbered = kind.len() < suffix.len();
    if is_numbered {
        matches!(kind, "-disk" | "-seed-" | "-iso" | "-firmware-" | "-tpm-")
    } else {
        matches!(kind, "" | "-seed" | "-iso" | "-firmware" | "-tpm")
    }
}

impl Volume {
    /// True if it is, or was, named like a volume that is created with `vm`.
    #[must_use]
    pub fn was_created_with(&self, vm: &Vm) -> bool {
        self.named_after == Some(vm.id) || is_named_after(&self.name, &vm.spec.name)
    }
}
