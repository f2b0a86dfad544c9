//! Throttles a guest: its vCPU threads run for only a share of every 100 ms.
//!
//! The kernel enforces a CPU quota on one control group per vCPU thread, below QEMU's own group: `cpu.max` of a
//! threaded group if the `cpu` controller is on the unified hierarchy, or `cpu.cfs_quota_us` under cgroup v1. QEMU's
//! other threads are unaffected. A [`VcpuThrottle`] belongs to its machine; dropping it restores full speed and removes
//! its groups. [`sweep`] removes those that a killed daemon left.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use pollux_cgroup::find_mount;

use crate::uncancellable_blocking::in_place;

/// Length of a period, in microseconds. At the strongest throttle a vCPU runs for one millisecond of it, the minimum
/// that the kernel accepts.
const PERIOD_US: u64 = 100_000;
const QUOTA_US_MIN: u64 = 1_000;
/// Prefix of the names of these groups.
const PREFIX: &str = "pollux-vcpu-";

/// The guest was not slowed down and runs at full speed.
#[derive(Debug, thiserror::Error)]
pub enum CgroupThrottleError {
    /// The `cpu` controller is not available to the daemon.
    #[error(
        "the guest cannot be throttled: this host has no cpu controller for control groups; mount one, or delegate it \
         to the daemon (systemd: Delegate=cpu)"
    )]
    NoController,
    /// A group could not be made or changed.
    #[error("the guest cannot be throttled: {}: {source}", path.display())]
    Group {
        /// The file.
        path: PathBuf,
        source: io::Error,
    },
}

/// The hierarchy with the `cpu` controller: unified or cgroup v1.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CpuCgroupHierarchy {
    Unified(PathBuf),
    Legacy(PathBuf),
}

/// The groups of a guest's vCPU threads.
#[derive(Debug)]
pub(crate) struct VcpuThrottle {
    base: CpuCgroupHierarchy,
    groups: Vec<PathBuf>,
    threads: Vec<i32>,
}

impl VcpuThrottle {
    /// Makes a group for each of `threads` of the process `pid`, without a limit yet.
    ///
    /// # Errors
    /// [`CgroupThrottleError`]; then no group remains.
    pub(crate) fn new(pid: i32, threads: &[i32]) -> Result<Self, CgroupThrottleError> {
        let base = hierarchy(pid)?;
        if let CpuCgroupHierarchy::Unified(parent) = &base {
            write(&parent.join("cgroup.subtree_control"), "+cpu")?;
        }

        // After an error, dropping it removes the groups made so far.
        let mut throttle = Self { base, groups: Vec::new(), threads: threads.to_vec() };
        for thread in threads {
            let group = throttle.parent().join(format!("{PREFIX}{pid}-{thread}"));
            in_place(|| fs::create_dir(&group))
                .map_err(|source| CgroupThrottleError::Group { path: group.clone(), source })?;
            throttle.groups.push(group.clone());
            match &throttle.base {
                CpuCgroupHierarchy::Unified(_) => {
                    write(&group.join("cgroup.type"), "threaded")?;
                    write(&group.join("cgroup.threads"), &thread.to_string())?;
                }
                CpuCgroupHierarchy::Legacy(_) => write(&group.join("tasks"), &thread.to_string())?,
            }
        }
        Ok(throttle)
    }

    /// Slows every vCPU down by `percent`, at most 99; 0 restores the full speed.
    ///
    /// # Errors
    /// [`CgroupThrottleError::Group`].
    pub(crate) fn set(&self, percent: u8) -> Result<(), CgroupThrottleError> {
        let left = u64::from(100 - percent.min(99));
        let quota = (PERIOD_US * left / 100).max(QUOTA_US_MIN);
        for group in &self.groups {
            match &self.base {
                CpuCgroupHierarchy::Unified(_) if percent == 0 => write(&group.join("cpu.max"), "max")?,
                CpuCgroupHierarchy::Unified(_) => write(&group.join("cpu.max"), &format!("{quota} {PERIOD_US}"))?,
                CpuCgroupHierarchy::Legacy(_) if percent == 0 => write(&group.join("cpu.cfs_quota_us"), "-1")?,
                CpuCgroupHierarchy::Legacy(_) => {
                    write(&group.join("cpu.cfs_period_us"), &PERIOD_US.to_string())?;
                    write(&group.join("cpu.cfs_quota_us"), &quota.to_string())?;
                }
            }
        }
        Ok(())
    }

    fn parent(&self) -> &Path {
        let (CpuCgroupHierarchy::Unified(parent) | CpuCgroupHierarchy::Legacy(parent)) = &self.base;
        parent
    }
}

impl Drop for VcpuThrottle {
    fn drop(&mut self) {
        // A thread that has ended is in no group; the others return to the group that they came from.
        let home = self.parent().join(match self.base {
            CpuCgroupHierarchy::Unified(_) => "cgroup.threads",
            CpuCgroupHierarchy::Legacy(_) => "tasks",
        });
        for thread in &self.threads {
            let _ = in_place(|| fs::write(&home, thread.to_string()));
        }
        for group in &self.groups {
            if let Err(error) = in_place(|| fs::remove_dir(group)) {
                tracing::warn!(group = %group.display(), %error, "cannot remove a control group; the next start will remove it");
            }
        }
    }
}

/// Removes the groups that an earlier run of this daemon left, except those of processes that still run.
pub fn sweep() {
    let Ok(pid) = i32::try_from(std::process::id()) else { return };
    let Ok(CpuCgroupHierarchy::Unified(parent) | CpuCgroupHierarchy::Legacy(parent)) = hierarchy(pid) else { return };
    let Ok(entries) = fs::read_dir(&parent) else { return };
    for entry in entries.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX)) {
        // The kernel refuses to remove a group that still has threads.
        if fs::remove_dir(entry.path()).is_ok() {
            tracing::info!(group = %entry.path().display(), "removed a control group that an earlier run left");
        }
    }
}

/// Finds the group below which the groups for the threads of `pid` are made.
fn hierarchy(pid: i32) -> Result<CpuCgroupHierarchy, CgroupThrottleError> {
    let read = |path: String| {
        fs::read_to_string(&path).map_err(|source| CgroupThrottleError::Group { path: PathBuf::from(path), source })
    };
    let mounts = read("/proc/self/mountinfo".into())?;
    let groups = read(format!("/proc/{pid}/cgroup"))?;
    let found = find(&mounts, &groups).ok_or(CgroupThrottleError::NoController)?;
    if let CpuCgroupHierarchy::Unified(parent) = &found {
        let controllers = fs::read_to_string(parent.join("cgroup.controllers")).unwrap_or_default();
        if !controllers.split_whitespace().any(|name| name == "cpu") {
            return Err(CgroupThrottleError::NoController);
        }
    }
    Ok(found)
}

/// Finds the hierarchy with the `cpu` controller, or else the unified one, from `/proc/self/mountinfo` and
/// `/proc/PID/cgroup`.
fn find(mounts: &str, groups: &str) -> Option<CpuCgroupHierarchy> {
    let has_cpu = |list: &str| list.split(',').any(|name| name == "cpu");
    if let Some(mount) = find_mount(mounts, |kind, options| kind == "cgroup" && has_cpu(options))
        && let Some(path) = group_path(groups, has_cpu)
    {
        return Some(CpuCgroupHierarchy::Legacy(mount.join(path)));
    }

    // The line of the unified hierarchy lists no controllers.
    let mount = find_mount(mounts, |kind, _| kind == "cgroup2")?;
    let path = group_path(groups, str::is_empty)?;
    Some(CpuCgroupHierarchy::Unified(mount.join(path)))
}

/// Finds in `/proc/PID/cgroup` the group whose list of controllers is `wanted`. Returns its path below the mount point.
fn group_path(groups: &str, wanted: impl Fn(&str) -> bool) -> Option<&str> {
    groups.lines().find_map(|line| {
        // ID:CONTROLLERS:PATH
        let (_id, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        if wanted(controllers) { Some(path.trim_start_matches('/')) } else { None }
    })
}

fn write(path: &Path, what: &str) -> Result<(), CgroupThrottleError> {
    in_place(|| fs::write(path, what)).map_err(|source| CgroupThrottleError::Group { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIFIED: &str = "30 20 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";
    const LEGACY: &str = "31 20 0:27 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                       32 20 0:28 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";

    #[test]
    fn the_controller_is_found_on_the_unified_hierarchy() {
        let found = find(UNIFIED, "0::/system.slice/pollux.service\n");
        assert_eq!(found, Some(CpuCgroupHierarchy::Unified("/sys/fs/cgroup/system.slice/pollux.service".into())));
    }

    #[test]
    fn legacy_cpu_hierarchy_is_preferred() {
        let found = find(LEGACY, "4:cpuset:/\n3:cpu,cpuacct:/pollux\n0::/elsewhere\n");
        assert_eq!(found, Some(CpuCgroupHierarchy::Legacy("/sys/fs/cgroup/cpu,cpuacct/pollux".into())));
    }

    #[test]
    fn no_hierarchy_without_cgroup_mounts() {
        assert_eq!(find("25 1 8:1 / / rw - ext4 /dev/sda1 rw\n", "0::/\n"), None);
    }
}
