//! Counts a node's resources without asking its daemon, which is under test and may be dead.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub use pollux_chaos::observe::qemu_processes::{find_pids, netns, qemu_pids};
use pollux_lab::LabNamespaceHost;

/// Prefix of the names of the VMs' network interfaces.
pub const TAP_PREFIX: &str = "px";

/// The VMs' network interfaces on a node.
///
/// # Errors
/// The namespace cannot be entered or read.
pub fn taps(host: &LabNamespaceHost) -> io::Result<Vec<String>> {
    let table = host.in_netns(|| fs::read_to_string("/proc/thread-self/net/dev")).map_err(io::Error::other)??;
    let names = table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim()));
    Ok(names.filter(|name| name.starts_with(TAP_PREFIX)).map(str::to_owned).collect())
}

/// The number of threads of a process. A zombie has one.
#[must_use]
pub fn threads(process: i32) -> usize {
    fs::read_dir(format!("/proc/{process}/task")).map_or(0, Iterator::count)
}

/// The number of open files of a process; zero once it has exited.
#[must_use]
pub fn files(process: i32) -> usize {
    fs::read_dir(format!("/proc/{process}/fd")).map_or(0, Iterator::count)
}

/// The cgroups that throttle, or have throttled, this QEMU's vCPUs.
#[must_use]
pub fn throttle_cgroups(qemu: i32) -> Vec<String> {
    let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/cpu", "/sys/fs/cgroup/cpu,cpuacct", "/sys/fs/cgroup/unified"];
    let entries = roots.iter().filter_map(|place| fs::read_dir(place).ok()).flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| name.starts_with(&format!("pollux-vcpu-{qemu}-"))).collect()
}

/// A shared memory limit for a process and its children, lifted on drop.
#[derive(Debug)]
pub struct TestMemoryLimitGuard {
    group: PathBuf,
    home: PathBuf,
}

impl TestMemoryLimitGuard {
    /// Limits `process` to what it uses now and `bytes` more.
    ///
    /// # Errors
    /// There is no `memory` controller of control groups, or it refuses.
    pub fn apply(process: &i32, bytes: u64) -> io::Result<Self> {
        let own = Path::new("/sys/fs/cgroup/memory");
        let (home, limit) =
            if own.is_dir() { (own, "memory.limit_in_bytes") } else { (Path::new("/sys/fs/cgroup"), "memory.max") };
        let members = "cgroup.procs";
        let group = home.join(format!("pollux-test-{}", std::process::id()));
        fs::create_dir(&group)?;
        let limited = Self { group: group.clone(), home: home.join(members) };
        fs::write(group.join(limit), bytes.to_string())?;
        fs::write(group.join(members), process.to_string())?;
        Ok(limited)
    }
}

impl Drop for TestMemoryLimitGuard {
    fn drop(&mut self) {
        let members = fs::read_to_string(self.group.join("cgroup.procs")).unwrap_or_default();
        for member in members.lines() {
            // The process may have exited meanwhile.
            let _ = fs::write(&self.home, member);
        }
        if let Err(error) = fs::remove_dir(&self.group) {
            eprintln!("cannot remove cgroup {}: {error}", self.group.display());
        }
    }
}
