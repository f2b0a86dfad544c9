//! The VM of the benchmarks that need a disk: a guest that Pollux runs on the source, with one volume.

use std::fs;

use anyhow::Result;
use pollux_lab::Host;

use crate::{
    mover::{CPU, MACHINE, VCPUS},
    stage::{MAC, Stage},
};

pub(crate) const NAME: &str = "bench";
pub(crate) const DISK: &str = "data";
const POOL: &str = "bench";
/// The memory of a guest that does little, in MiB.
pub(crate) const MEMORY_MIB: u32 = 256;

/// Makes a pool on each of these nodes.
pub(crate) fn make_pools<'a>(stage: &Stage, nodes: impl IntoIterator<Item = &'a Host>) -> Result<()> {
    for node in nodes {
        let directory = stage.files.join(format!("pool-{}", node.name()));
        fs::create_dir(&directory)?;
        let program = stage.programs.pollux.to_string_lossy();
        Stage::on(node, &[&*program, "pool", "add", POOL, &directory.to_string_lossy()])?;
    }
    Ok(())
}

/// The pool of a node.
pub(crate) fn place(node: &str) -> String {
    format!("{node}:{POOL}")
}

/// Starts the VM, whose volume exists.
pub(crate) fn start(stage: &Stage, memory_mib: u32) -> Result<()> {
    let memory = memory_mib.to_string();
    let (kernel, initrd) = (stage.programs.kernel.to_string_lossy(), stage.programs.initrd.to_string_lossy());
    let agent = if stage.with_agent { "" } else { " pollux.agent=off" };
    let (append, nic) = (Stage::append() + agent, format!("br0,mac={MAC}"));
    let mut words = vec!["vm", "create", NAME, "--node", stage.source.name(), "--memory", &memory, "--nic", &nic];
    words.extend(["--kernel", &kernel, "--initrd", &initrd, "--append", &append, "--volume", DISK]);
    words.extend(["--machine", MACHINE, "--cpu", CPU, "--vcpus", VCPUS]);
    stage.pollux(&words).map(drop)
}

/// Ends it, and deletes its volume.
pub(crate) fn end(stage: &Stage) -> Result<()> {
    stage.pollux(&["vm", "stop", NAME, "--force"])?;
    stage.pollux(&["vm", "delete", NAME])?;
    stage.pollux(&["volume", "delete", DISK, "--yes"]).map(drop)
}
