//! The protected guest, with a disk replica on every node.

use anyhow::Result;
use pollux_lab::LabNamespaceHost;

use crate::{
    testbed::BenchTestbed,
    vm_with_volume::{self, DISK, NAME, pool_on},
};

/// A guest on the testbed.
pub(crate) struct LockstepBenchVm<'a> {
    testbed: &'a BenchTestbed,
}

impl<'a> LockstepBenchVm<'a> {
    /// Boots it on the first node.
    pub(crate) fn start(testbed: &'a BenchTestbed) -> Result<Self> {
        Self::with_memory(testbed, vm_with_volume::MEMORY_MIB)
    }

    /// The same with this much memory.
    pub(crate) fn with_memory(testbed: &'a BenchTestbed, memory_mib: u32) -> Result<Self> {
        vm_with_volume::create_pools(testbed, testbed.nodes())?;
        Self::in_pools(testbed, memory_mib, &testbed.nodes().map(|node| pool_on(node.name())))
    }

    /// The same with its volume in these pools, which exist.
    pub(crate) fn in_pools(testbed: &'a BenchTestbed, memory_mib: u32, pools: &[String]) -> Result<Self> {
        let mut args = vec!["volume", "create", DISK, "--size", "64M"];
        args.extend(pools.iter().flat_map(|pool| ["--pool", pool]));
        testbed.pollux(&args)?;
        vm_with_volume::start(testbed, memory_mib)?;
        testbed.wait_booted()?;
        Ok(Self { testbed })
    }

    /// Enables lockstep and waits for a secondary, or disables it.
    pub(crate) fn protect(&self, lockstep: bool) -> Result<()> {
        let kind = if lockstep { "lockstep" } else { "none" };
        self.testbed.pollux(&["vm", "protect", NAME, kind]).map(drop)
    }

    /// Enables lockstep through node `via`. Returns the primary and the secondary.
    pub(crate) fn protect_via(&self, via: &LabNamespaceHost) -> Result<(String, String)> {
        let vm = self.testbed.pollux_on(via, &["vm", "protect", NAME, "lockstep"])?;
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        Ok((text(&vm["node"]), text(&vm["secondary"]["node"])))
    }

    /// Deletes the VM and its volume.
    pub(crate) fn destroy(self) -> Result<()> {
        vm_with_volume::destroy(self.testbed)
    }
}
