//! A control group for each VM's QEMU: one write kills every process of the VM, including those that it forked and that
//! others adopted.
//!
//! ```text
//!   CGROUP2 MOUNT / NODE / vm-12 / cgroup.procs     joined by the new process before anything of QEMU runs
//! ```
//! [`Groups`] belongs to a daemon, [`Group`] to a machine. Making a group kills the processes that an earlier run left
//! in it and waits until it is empty (safety rule 18); ending a group does the same and removes it. The caller names
//! the node's own group. Two daemons on one host must not share that name, because each kills the processes it finds
//! there. A [`Holder`] keeps a guest's memory in a group of its own while no daemon runs, and [`Precedence`] lets a
//! machine run before others.
//!
//! Limits need the controllers `memory` and `pids` in this hierarchy. If the host has them in another one (the hybrid
//! layout) the groups have no limits, and [`Groups::unlimited`] gives the reason.
//!
//! It must never depend on what runs in the groups, such as QEMU: the lab, which only clears them, uses it, too.

mod holder;
mod precedence;

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    time::Timespec,
};

pub use holder::{Holder, Watcher};
pub use precedence::Precedence;

/// The controllers that limits need.
const CONTROLLERS: [&str; 2] = ["memory", "pids"];
/// Prefix of the groups that keep a guest's memory for the next daemon ([`Holder`]).
const HOLDERS: &str = "kept-";
/// Time that killed processes may take to disappear.
const EMPTY_MAX: Duration = Duration::from_secs(10);
/// Threads that QEMU needs beyond its vCPUs: a few of its own, and up to 64 that wait for files.
pub const THREADS_BEYOND_VCPUS: u32 = 128;
/// Memory that QEMU needs beyond the guest's, in bytes: its own, and under TCG up to 1 GiB of translated code.
const MEMORY_BEYOND_GUEST: u64 = 1536 << 20;

/// The group could not be made or emptied.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The host has no cgroup2 mount.
    #[error("no cgroup2 hierarchy is mounted on this host; `mount -t cgroup2 none /sys/fs/cgroup`")]
    NotMounted,
    /// The kernel is older than 5.14, or this is no control group.
    #[error("the kernel cannot kill the control group {} as a whole (Linux 5.14 or newer can)", path.display())]
    NoKill {
        /// The group.
        path: PathBuf,
    },
    /// Processes in it survive the kill.
    #[error("processes in the control group {} were killed but still exist: {processes}", path.display())]
    Stubborn {
        /// The group.
        path: PathBuf,
        /// Their process numbers, separated by spaces.
        processes: String,
    },
    /// The kernel refused another operation.
    #[error("cannot {what} the control group {}", path.display())]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The group.
        path: PathBuf,
        /// The kernel's answer.
        #[source]
        source: io::Error,
    },
}

/// The controllers for limits could not be enabled.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ControllerError {
    #[error(
        "VMs have no limits of their own: the controllers {} are not in the cgroup2 hierarchy at {}; boot with \
         systemd.unified_cgroup_hierarchy=1",
        .0.join(" and "),
        .1.display()
    )]
    Missing(Vec<&'static str>, PathBuf),
    #[error("VMs have no limits of their own: {} does not pass its controllers on: {source}", parent.display())]
    NotDelegated { parent: PathBuf, source: io::Error },
}

/// The groups of one daemon's VMs.
#[derive(Debug, Clone)]
pub struct Groups {
    node: PathBuf,
    unlimited: Option<Arc<ControllerError>>,
}

/// The group of one machine. Dropping it leaves the group in place until [`end`](Group::end) or the next
/// [`make`](Groups::make).
#[derive(Debug)]
pub struct Group {
    path: PathBuf,
}

/// The mount point of this host's cgroup2 hierarchy.
#[must_use]
pub fn mount() -> Option<PathBuf> {
    find_mount(&fs::read_to_string("/proc/self/mountinfo").ok()?, |kind, _| kind == "cgroup2")
}

/// Finds in `/proc/self/mountinfo` a mount point whose type and options are `wanted`.
///
/// One under `/sys/fs/cgroup` is preferred. Others may belong to a chroot or a container, and can be unmounted at any time.
#[must_use]
pub fn find_mount(mountinfo: &str, wanted: impl Fn(&str, &str) -> bool) -> Option<PathBuf> {
    let mounts = mountinfo.lines().filter_map(|line| {
        // ID PARENT DEVICE ROOT MOUNTPOINT OPTIONS [MORE...] - TYPE SOURCE OPTIONS
        let (place, kind) = line.split_once(" - ")?;
        let path = place.split(' ').nth(4)?;
        let mut kind = kind.split(' ');
        let (kind, options) = (kind.next()?, kind.nth(1).unwrap_or_default());
        wanted(kind, options).then(|| PathBuf::from(path.replace("\\040", " ")))
    });
    mounts.min_by_key(|path| !path.starts_with("/sys/fs/cgroup"))
}

impl Groups {
    /// Makes the group of the daemon called `node`, and kills the VMs that an earlier run left there.
    ///
    /// # Errors
    /// See [`GroupError`].
    pub fn open(node: &str) -> Result<Self, GroupError> {
        Self::open_in(&mount().ok_or(GroupError::NotMounted)?, node)
    }

    fn open_in(mount: &Path, node: &str) -> Result<Self, GroupError> {
        let path = mount.join(node);
        make(&path)?;
        if !path.join("cgroup.kill").exists() {
            return Err(GroupError::NoKill { path });
        }
        let groups = Self { unlimited: enable(mount, &path).err().map(Arc::new), node: path };
        for group in children(&groups.node).into_iter().filter(|group| !group.is_holders()) {
            // A process that the kernel cannot kill prevents only its own VM from starting ([`Groups::make`]).
            if let Err(error) = group.end() {
                tracing::error!(%error, "cannot kill the processes that an earlier run of this daemon left");
            }
        }
        Ok(groups)
    }

    /// The reason why VMs on this host have no limits; `None` if they have.
    #[must_use]
    pub fn unlimited(&self) -> Option<&ControllerError> {
        self.unlimited.as_deref()
    }

    /// Makes an empty group for the VM called `vm`, with limits for its size. Blocks.
    ///
    /// # Errors
    /// Processes of an earlier machine survive the kill, or the kernel refuses.
    pub fn make(&self, vm: &str, vcpus: u32, memory_bytes: u64) -> Result<Group, GroupError> {
        let group = Group { path: self.node.join(vm) };
        make(&group.path)?;
        group.empty()?;
        group.remove_parts();
        // Its last machine may have been frozen, and its group not removed.
        group.write("cgroup.freeze", 0)?;
        if self.unlimited.is_none() {
            group.write("memory.max", memory_bytes.saturating_add(MEMORY_BEYOND_GUEST))?;
            group.write("pids.max", u64::from(vcpus.saturating_add(THREADS_BEYOND_VCPUS)))?;
        }
        Ok(group)
    }

    /// The group of the [`Holder`] with that name.
    pub(crate) fn holders(&self, name: &str) -> Group {
        Group { path: self.node.join(format!("{HOLDERS}{name}")) }
    }

    /// The names under which a holder keeps a file open, or did.
    #[must_use]
    pub fn all_held(&self) -> Vec<String> {
        let name = |group: Group| Some(group.path.file_name()?.to_str()?.strip_prefix(HOLDERS)?.to_owned());
        children(&self.node).into_iter().filter_map(name).collect()
    }

    /// Removes the daemon's own group when the daemon ends and no VM is left.
    pub fn close(&self) {
        // A group that is not empty stays; the next run clears it.
        let _ = fs::remove_dir(&self.node);
    }
}

impl Group {
    /// The group in that directory, whoever made it.
    #[must_use]
    pub fn at(path: PathBuf) -> Self {
        Self { path }
    }

    pub(crate) fn make(&self) -> Result<(), GroupError> {
        make(&self.path)
    }

    fn is_holders(&self) -> bool {
        self.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(HOLDERS))
    }

    /// The file that the new process writes itself into.
    #[must_use]
    pub fn procs(&self) -> PathBuf {
        self.path.join("cgroup.procs")
    }

    /// Kills all its processes, waits until they are gone, and removes the group. May be called twice.
    ///
    /// # Errors
    /// A process survives, or the kernel refuses.
    pub fn end(&self) -> Result<(), GroupError> {
        if !self.path.exists() {
            return Ok(());
        }
        self.empty()?;
        self.remove_parts();
        match fs::remove_dir(&self.path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(self.failed("remove", source)),
            _ => Ok(()),
        }
    }

    /// Stops all its threads for good; they can still be killed. Blocks for at most `most`.
    ///
    /// # Errors
    /// One has not stopped by then, or the kernel refuses.
    pub fn freeze(&self, most: Duration) -> Result<(), GroupError> {
        let (events, deadline) = (self.events()?, Instant::now() + most);
        self.write("cgroup.freeze", 1)?;
        while !self.says(&events, "frozen 1")? {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(self.failed("freeze", io::ErrorKind::TimedOut.into()));
            }
            self.next_event(&events, left)?;
        }
        Ok(())
    }

    /// True if it has threads, and all are [frozen](Self::freeze). One that was killed is not, from before it loses its memory.
    ///
    /// # Errors
    /// The kernel does not tell.
    pub fn is_frozen(&self) -> Result<bool, GroupError> {
        // In this order: a group is frozen again once it is empty.
        let events = self.events()?;
        Ok(self.says(&events, "frozen 1")? && self.says(&events, "populated 1")?)
    }

    /// Removes the threaded groups below it, which a killed daemon's throttle left. They are empty.
    fn remove_parts(&self) {
        for part in children(&self.path) {
            if let Err(error) = fs::remove_dir(&part.path) {
                tracing::warn!(path = %part.path.display(), %error, "cannot remove a threaded group of a VM");
            }
        }
    }

    /// Kills everything in it and waits until nothing is left.
    fn empty(&self) -> Result<(), GroupError> {
        let events = self.events()?;
        let deadline = Instant::now() + EMPTY_MAX;
        // A process that is still joining is not in the group yet, so the kill is repeated until the group is empty.
        while !self.says(&events, "populated 0")? {
            self.write("cgroup.kill", 1)?;
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let processes = fs::read_to_string(self.procs()).unwrap_or_default();
                return Err(GroupError::Stubborn {
                    path: self.path.clone(),
                    processes: processes.split_whitespace().collect::<Vec<_>>().join(", "),
                });
            }
            self.next_event(&events, Duration::from_secs(1))?;
        }
        Ok(())
    }

    fn events(&self) -> Result<File, GroupError> {
        File::open(self.path.join("cgroup.events")).map_err(|source| self.failed("watch", source))
    }

    /// True if `events` has this line now.
    fn says(&self, events: &File, line: &str) -> Result<bool, GroupError> {
        let mut text = [0; 256];
        let length = events.read_at(&mut text, 0).map_err(|source| self.failed("look into", source))?;
        Ok(String::from_utf8_lossy(&text[..length]).lines().any(|it| it == line))
    }

    /// Waits until `events` differs from what was read last, at most for this long.
    fn next_event(&self, events: &File, most: Duration) -> Result<(), GroupError> {
        let wait = Timespec::try_from(most).unwrap_or_default();
        match poll(&mut [PollFd::new(events, PollFlags::PRI)], Some(&wait)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(errno) => Err(self.failed("watch", errno.into())),
        }
    }

    pub(crate) fn write(&self, file: &'static str, value: u64) -> Result<(), GroupError> {
        fs::write(self.path.join(file), value.to_string())
            .map_err(|source| self.failed("write to", io::Error::new(source.kind(), format!("{file}: {source}"))))
    }

    pub(crate) fn failed(&self, what: &'static str, source: io::Error) -> GroupError {
        GroupError::Io { what, path: self.path.clone(), source }
    }
}

fn make(path: &Path) -> Result<(), GroupError> {
    match fs::create_dir(path) {
        Err(source) if source.kind() != io::ErrorKind::AlreadyExists => {
            Err(GroupError::Io { what: "make", path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}

fn children(path: &Path) -> Vec<Group> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.map(|entry| Group { path: entry.path() }).collect()
}

/// Enables the controllers for the groups below `node`; the error is the reason for [`Groups::unlimited`].
fn enable(mount: &Path, node: &Path) -> Result<(), ControllerError> {
    for parent in [mount, node] {
        // For the throttle. Without it the throttle uses the older hierarchy, or refuses.
        if let Err(error) = fs::write(parent.join("cgroup.subtree_control"), "+cpu") {
            tracing::debug!(parent = %parent.display(), %error, "the cpu controller is not passed on");
        }
        let there = fs::read_to_string(parent.join("cgroup.controllers")).unwrap_or_default();
        let missing: Vec<&str> =
            CONTROLLERS.into_iter().filter(|wanted| !there.split_whitespace().any(|name| name == *wanted)).collect();
        if !missing.is_empty() {
            return Err(ControllerError::Missing(missing, mount.to_owned()));
        }
        let wish = CONTROLLERS.map(|name| format!("+{name}")).join(" ");
        fs::write(parent.join("cgroup.subtree_control"), wish)
            .map_err(|source| ControllerError::NotDelegated { parent: parent.to_owned(), source })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hierarchy_is_found_wherever_it_is_mounted() {
        let hybrid = "31 23 0:28 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n\
                      36 31 0:33 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      41 31 0:38 / /sys/fs/cgroup/unified rw shared:7 - cgroup2 cgroup2 rw\n";
        let find_mount = |mountinfo| super::find_mount(mountinfo, |kind, _| kind == "cgroup2");
        assert_eq!(find_mount(hybrid), Some("/sys/fs/cgroup/unified".into()));
        let odd = "41 31 0:38 / /mnt/c\\040g rw - cgroup2 none rw\n";
        assert_eq!(find_mount(odd), Some("/mnt/c g".into()));
        let both = format!("{odd}{hybrid}");
        assert_eq!(find_mount(&both), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(find_mount("36 31 0:33 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n"), None);
    }

    #[test]
    fn a_hierarchy_without_the_controllers_is_said_by_name() {
        let place = tempfile::tempdir().unwrap();
        fs::write(place.path().join("cgroup.controllers"), "cpu pids").unwrap();

        let why = enable(place.path(), place.path()).unwrap_err().to_string();

        assert!(why.contains("memory") && !why.contains("pids"), "{why}");
    }
}
