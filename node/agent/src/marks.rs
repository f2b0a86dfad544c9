//! Marks by which a later incarnation of the daemon knows whether a guest certainly never ran here: then it can give back
//! a move that an earlier one had won, or a takeover.
//!
//! The mark of a move is a file named after the VM, with the operation and the host's boot id. It is made when the daemon
//! admits a move as its target, and removed *before* the guest may act. If it is found after the daemon's death, the
//! standby never ran. A missing mark, another boot id, or anything unreadable proves nothing, and the copy then counts as
//! one that has acted. It needs no sync: the page cache outlives a process, and after a crash of the host the boot id
//! differs.
//!
//! The mark of a takeover, a file named after the VM and the operation, says the opposite: the guest may have acted here.
//! It is on stable storage before the guest runs, because a host often fails together with the one whose guests it takes
//! over. Only the absence of the mark proves something. If it cannot be made, the log records the same first.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use pollux_qemu::in_place;
use pollux_state::id::{OpId, VmId};

/// The marks of one node.
#[derive(Debug, Clone)]
pub struct Marks {
    dir: PathBuf,
    boot: String,
}

impl Marks {
    /// Marks in `dir` (made if missing), on a host with the current boot id `boot`.
    ///
    /// # Errors
    /// If the directory cannot be made.
    pub fn open(dir: PathBuf, boot: String) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        // Otherwise a crash of the host could remove the directory with its marks. An earlier daemon may have made it, and
        // ended before this.
        dir.parent().map_or(Ok(()), sync)?;
        Ok(Self { dir, boot })
    }

    /// Records that a standby for `op` exists and has not acted.
    ///
    /// # Errors
    /// If the mark cannot be written. After a restart the daemon must then assume that the standby ran, which is safe.
    pub fn make(&self, vm: VmId, op: OpId) -> io::Result<()> {
        in_place(|| fs::write(self.path(vm), format!("{op} {}\n", self.boot)))
    }

    /// Removes the mark: the guest may act from now on.
    ///
    /// # Errors
    /// If the mark cannot be removed: then the guest must *not* act.
    pub fn clear(&self, vm: VmId) -> io::Result<()> {
        match in_place(|| fs::remove_file(self.path(vm))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The move whose standby an earlier incarnation certainly never resumed.
    #[must_use]
    pub fn untouched(&self, vm: VmId) -> Option<OpId> {
        let text = in_place(|| fs::read_to_string(self.path(vm))).ok()?;
        let (op, boot) = text.trim_end().split_once(' ')?;
        if boot == self.boot { op.parse().ok() } else { None }
    }

    /// Records on stable storage that the guest which this node took over by `op` may act here from now on. Blocks.
    ///
    /// # Errors
    /// If that is not certain: then the log has to record it before the guest acts.
    pub fn take_over(&self, vm: VmId, op: OpId) -> io::Result<()> {
        File::create(self.taken_over(vm, op))?.sync_all()?;
        sync(&self.dir)
    }

    /// True if the guest certainly never acted here after the takeover `op`.
    #[must_use]
    pub fn took_in_vain(&self, vm: VmId, op: OpId) -> bool {
        matches!(in_place(|| fs::metadata(self.taken_over(vm, op))), Err(error) if error.kind() == io::ErrorKind::NotFound)
    }

    /// Removes all marks of a VM that does not concern this node any more.
    ///
    /// # Errors
    /// If one is left, which does no harm: it names an operation that is over.
    pub fn forget(&self, vm: VmId) -> io::Result<()> {
        self.clear(vm)?;
        let its = format!("{vm}.");
        in_place(|| {
            for mark in fs::read_dir(&self.dir)? {
                let mark = mark?;
                if mark.file_name().to_string_lossy().starts_with(&its) {
                    fs::remove_file(mark.path())?;
                }
            }
            Ok(())
        })
    }

    fn path(&self, vm: VmId) -> PathBuf {
        self.dir.join(vm.to_string())
    }

    fn taken_over(&self, vm: VmId, op: OpId) -> PathBuf {
        self.dir.join(format!("{vm}.{op}"))
    }
}

/// Puts the entries of a directory on stable storage.
fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mark_of_this_boot_that_was_not_cleared_proves_anything() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let marks = Marks::open(dir.path().join("marks"), "boot-1".into()).expect("marks");
        let (vm, op) = (VmId(7), OpId([3; 16]));

        assert_eq!(marks.untouched(vm), None);
        marks.make(vm, op).expect("made");
        assert_eq!(marks.untouched(vm), Some(op));

        let after_reboot = Marks::open(dir.path().join("marks"), "boot-2".into()).expect("marks");
        assert_eq!(after_reboot.untouched(vm), None);

        marks.clear(vm).expect("cleared");
        marks.clear(vm).expect("clearing twice is nothing");
        assert_eq!(marks.untouched(vm), None);
    }

    #[test]
    fn a_takeover_was_in_vain_unless_a_mark_says_that_the_guest_ran() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let open = |boot: &str| Marks::open(dir.path().join("marks"), boot.into()).expect("marks");
        let (vm, op, next) = (VmId(7), OpId([3; 16]), OpId([4; 16]));

        let marks = open("boot-1");
        assert!(marks.took_in_vain(vm, op));
        marks.take_over(vm, op).expect("recorded");
        let after_reboot = open("boot-2");
        assert!(!after_reboot.took_in_vain(vm, op), "also if the host failed");
        assert!(after_reboot.took_in_vain(vm, next), "that is another one");

        marks.take_over(vm, next).expect("recorded");
        assert!(!marks.took_in_vain(vm, op), "both are known, in whatever order a slow disk takes them");
        marks.forget(VmId(70)).expect("another one's");
        assert!(!marks.took_in_vain(vm, next));
        marks.forget(vm).expect("forgotten");
        assert!(marks.took_in_vain(vm, op) && marks.took_in_vain(vm, next));
    }
}
