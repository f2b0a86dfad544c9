//! The users that QEMUs run as.

use pollux_qemu::QemuProcessUser;
use pollux_state::id::VmId;

/// A range of users for QEMUs: one for each VM, each in a group of the same number. They need no names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QemuUidRange {
    /// The lowest user id.
    pub first: u32,
    /// The number of users: VMs whose ids differ by this much share one.
    pub count: u32,
}

impl Default for QemuUidRange {
    /// A range in which nobody else assigns ids: above those of containers, and below the half that programs with
    /// signed numbers cannot use.
    fn default() -> Self {
        Self { first: 0x7000_0000, count: 1 << 20 }
    }
}

impl QemuUidRange {
    /// The user for the QEMU of `vm`. `None`: the daemon is not root and cannot change users.
    pub(super) fn for_vm(self, vm: VmId) -> Option<QemuProcessUser> {
        let offset = u32::try_from(vm.0 % u64::from(self.count)).unwrap_or_default();
        let number = self.first + offset;
        rustix::process::geteuid().is_root().then_some(QemuProcessUser { uid: number, gid: number })
    }

    /// The user for `qemu-img`: the last one, which VMs reach last.
    #[must_use]
    pub fn for_image_tool(self) -> Option<pollux_image::QemuImgSandboxUser> {
        let number = self.first + (self.count - 1);
        rustix::process::geteuid().is_root().then_some(pollux_image::QemuImgSandboxUser { uid: number, gid: number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_vm_has_a_user_of_its_own() {
        let users = QemuUidRange::default();
        let last = users.first + (users.count - 1);
        assert!(i32::try_from(last).is_ok());
        assert_eq!((users.first, last), (1_879_048_192, 1_880_096_767), "as the help of `node run` has it");
        if rustix::process::geteuid().is_root() {
            let user = |vm| users.for_vm(VmId(vm)).map(|identity| identity.uid);
            assert_eq!(user(7), Some(users.first + 7));
            assert_ne!(user(7), user(8));
            assert_eq!(user(u64::from(users.count) + 7), user(7), "beyond the range they begin again");
        }
    }
}
