//! QEMU processes on a node, counted from outside: its daemon may be dead.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use pollux_lab::Host;

/// The network namespace of a node, as a path.
#[must_use]
pub fn netns(host: &Host) -> PathBuf {
    Path::new("/run/netns").join(host.namespace())
}

/// The QEMU processes on a node.
///
/// # Errors
/// The namespace or `/proc` cannot be read.
pub fn qemus(host: &Host) -> io::Result<Vec<i32>> {
    processes(host, "qemu-system")
}

/// The processes on a node whose program has this in its path.
///
/// # Errors
/// The node's namespace or the list of processes cannot be read.
pub fn processes(host: &Host, name: &str) -> io::Result<Vec<i32>> {
    let wanted = fs::metadata(netns(host))?;
    let numbers = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    // One that ends while it is looked at is gone.
    let there = |process: &i32| {
        let same = fs::metadata(format!("/proc/{process}/ns/net"))
            .is_ok_and(|found| (found.dev(), found.ino()) == (wanted.dev(), wanted.ino()));
        let program = fs::read_link(format!("/proc/{process}/exe")).unwrap_or_default();
        same && program.to_string_lossy().contains(name)
    };
    Ok(numbers.filter(there).collect())
}
