//! Finds a node's QEMU processes from outside, since its daemon may be dead.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use pollux_lab::LabNamespaceHost;

/// The network namespace of a node, as a path.
#[must_use]
pub fn netns(host: &LabNamespaceHost) -> PathBuf {
    Path::new("/run/netns").join(host.namespace())
}

/// The QEMU processes on a node.
///
/// # Errors
/// The namespace or `/proc` cannot be read.
pub fn qemu_pids(host: &LabNamespaceHost) -> io::Result<Vec<i32>> {
    find_pids(host, "qemu-system")
}

/// The processes on a node whose program has this in its path.
///
/// # Errors
/// The node's namespace or the list of processes cannot be read.
pub fn find_pids(host: &LabNamespaceHost, name: &str) -> io::Result<Vec<i32>> {
    let wanted = fs::metadata(netns(host))?;
    let numbers = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    // A process that exits during the scan is skipped.
    let matches = |process: &i32| {
        let same = fs::metadata(format!("/proc/{process}/ns/net"))
            .is_ok_and(|found| (found.dev(), found.ino()) == (wanted.dev(), wanted.ino()));
        let program = fs::read_link(format!("/proc/{process}/exe")).unwrap_or_default();
        same && program.to_string_lossy().contains(name)
    };
    Ok(numbers.filter(matches).collect())
}
