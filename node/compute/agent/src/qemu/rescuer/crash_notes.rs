//! The notes from which the next daemon learns of a crash: one file per machine, beside those of the kept guests. It
//! has the reason why the guest was lost, or is empty.

use std::{collections::BTreeMap, fs, io, path::Path};

use pollux_state::id::VmId;

use super::super::kept_across_restart::parse_vm_name;

const PREFIX: &str = "crash-";
/// The reason for a machine that was still there when the next daemon started.
const NO_RESCUER: &str = "its rescuer was killed too, or did not finish";

/// Records the end of a rescue. `failure`: the reason why the guest is lost.
pub(super) fn write(dir: &Path, vm: VmId, failure: Option<String>) -> io::Result<()> {
    fs::write(dir.join(format!("{PREFIX}{vm}")), failure.unwrap_or_default())
}

/// The machines that the previous daemon had when it crashed, each with the reason if its guest is lost. Empty if it
/// did not crash. `orphans` names the control groups whose machines no rescuer has ended. Deletes the notes.
pub(in crate::qemu) fn collect_crash_report(dir: &Path, orphans: &[String]) -> BTreeMap<VmId, Option<String>> {
    let mut machines = BTreeMap::new();
    for vm in orphans.iter().filter_map(|name| parse_vm_name(name)) {
        machines.insert(vm, Some(NO_RESCUER.to_owned()));
    }

    for file in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let Some(vm) = name.strip_prefix(PREFIX).and_then(parse_vm_name) else { continue };
        let failure = fs::read_to_string(file.path()).ok().filter(|why| !why.is_empty());
        machines.insert(vm, failure);
        // If it stays, the crash is reported twice.
        let _ = fs::remove_file(file.path());
    }
    machines
}
