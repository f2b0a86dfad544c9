//! The VM of the benchmarks that need a disk: a guest that Pollux runs on the source, with one volume.

use std::fs;

use anyhow::Result;
use pollux_lab::LabNamespaceHost;

use crate::{
    compared_migrators::{CPU, MACHINE, VCPUS},
    testbed::{BenchTestbed, MAC},
};

pub(crate) const NAME: &str = "bench";
pub(crate) const DISK: &str = "data";
const POOL: &str = "bench";
/// The memory of a guest that does little, in MiB.
pub(crate) const MEMORY_MIB: u32 = 256;

/// Creates a pool on each of these nodes that has none.
pub(crate) fn create_pools<'a>(
    testbed: &BenchTestbed,
    nodes: impl IntoIterator<Item = &'a LabNamespaceHost>,
) -> Result<()> {
    for node in nodes {
        let directory = testbed.files.join(format!("pool-{}", node.name()));
        if directory.exists() {
            continue;
        }
        fs::create_dir(&directory)?;
        testbed.pollux_on(node, &["pool", "add", POOL, &directory.to_string_lossy(), "--allow-unsafe-storage"])?;
    }
    Ok(())
}

/// The pool of a node.
pub(crate) fn pool_on(node: &str) -> String {
    format!("{node}:{POOL}")
}

/// Starts the VM, whose volume exists.
pub(crate) fn start(testbed: &BenchTestbed, memory_mib: u32) -> Result<()> {
    create_vm(testbed, memory_mib, &["--volume", DISK])
}

/// Creates and starts the VM with the small guest, and further `options` of `vm create`.
pub(crate) fn create_vm(testbed: &BenchTestbed, memory_mib: u32, options: &[&str]) -> Result<()> {
    let kernel = testbed.programs.kernel.to_string_lossy();
    let initrd = testbed.programs.initrd.to_string_lossy();
    let agent = if testbed.with_agent { "" } else { " pollux.agent=off" };
    let append = BenchTestbed::kernel_cmdline() + agent;
    let guest = ["--kernel", &kernel, "--initrd", &initrd, "--append", &append];
    create_without_kernel(testbed, memory_mib, &[&guest, options].concat())
}

/// Creates and starts the VM. The `options` say what it boots.
pub(crate) fn create_without_kernel(testbed: &BenchTestbed, memory_mib: u32, options: &[&str]) -> Result<()> {
    let memory = memory_mib.to_string();
    let nic = format!("br0,mac={MAC}");
    let mut args = vec!["vm", "create", NAME, "--node", testbed.source.name(), "--memory", &memory, "--nic", &nic];
    args.extend(options);
    args.extend(["--protect", "none", "--machine", MACHINE, "--cpu", CPU, "--vcpus", VCPUS]);
    testbed.pollux(&args).map(drop)
}

pub(crate) fn delete_vm(testbed: &BenchTestbed) -> Result<()> {
    testbed.pollux(&["vm", "stop", NAME, "--force"])?;
    testbed.pollux(&["vm", "delete", NAME]).map(drop)
}

/// Deletes the VM and its volume.
pub(crate) fn destroy(testbed: &BenchTestbed) -> Result<()> {
    delete_vm(testbed)?;
    testbed.pollux(&["volume", "delete", DISK, "--yes", "--now"]).map(drop)
}
