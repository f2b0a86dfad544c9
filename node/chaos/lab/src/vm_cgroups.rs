//! The cgroups that a lab's daemons create for their VMs. A killed daemon leaves them behind.

use std::{fs, path::PathBuf};

use pollux_cgroup::{VmCgroup, VmCgroupTree};

use crate::resource_names::LabName;

/// The prefix of the groups of a lab's daemons; the node's name follows.
pub(crate) fn prefix(lab: &LabName) -> String {
    format!("plx-{lab}-")
}

/// The lab's existing cgroups.
pub(crate) fn list(lab: &LabName) -> Vec<PathBuf> {
    let prefix = prefix(lab);
    let entries = pollux_cgroup::mount().and_then(|mount| fs::read_dir(mount).ok());
    let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix))).collect()
}

/// Kills the guests' machines of a node, and their rescuers.
pub(crate) fn kill_machines(lab: &LabName, node: &str) {
    if let Some(mount) = pollux_cgroup::mount() {
        VmCgroupTree::at(mount.join(format!("{}{node}", prefix(lab)))).kill_machines();
    }
}

/// Removes them, once no process of the lab is left.
pub(crate) fn remove(lab: &LabName) {
    for group in list(lab) {
        let parts = fs::read_dir(&group).into_iter().flatten().flatten().map(|part| part.path());
        for part in parts.filter(|part| part.is_dir()) {
            // A just-killed process may still be in it. If it does not exit, the group is reported as a leftover.
            let _ = VmCgroup::at(part).destroy();
        }
        let _ = fs::remove_dir(group);
    }
}
