//! What a VM needs from a host, and what only the hosts know about that.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};

use serde::{Deserialize, Serialize};

use crate::{
    id::{NodeId, PoolId},
    node::Node,
    vlan::VlanTrunk,
    vm::VmSpec,
};

/// One thing that a host must have to start a VM. Thousands of VMs share a few, so hosts are asked about these.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HostRequirement {
    /// A kernel or an initial RAM disk, by its path.
    File(String),
    /// UEFI firmware.
    Firmware { secure_boot: bool },
    /// An emulator for a TPM.
    Tpm,
    /// A bridge that carries the frames of such a NIC.
    Network { bridge: String, mtu: u32, vlan: Option<u16>, trunk: VlanTrunk },
    /// A QEMU that can add memory to a running guest.
    MemoryHotAdd,
    /// A QEMU with this machine type, and CPUs that provide this model.
    Machine { machine: String, cpu: String },
}

impl VmSpec {
    /// All that a host must have to start such a VM, apart from room for it.
    #[must_use]
    pub fn host_requirements(&self) -> Vec<HostRequirement> {
        let files = [&self.kernel, &self.initrd].into_iter().filter(|file| !file.is_empty());
        let mut required: Vec<_> = files.cloned().map(HostRequirement::File).collect();
        required.extend(self.firmware().map(|_| HostRequirement::Firmware { secure_boot: self.secure_boot }));
        required.extend(self.tpm().map(|_| HostRequirement::Tpm));
        required.extend(self.network_requirements());
        required.extend(self.max_memory_mib.map(|_| HostRequirement::MemoryHotAdd));
        required.push(HostRequirement::Machine { machine: self.machine.clone(), cpu: self.cpu.clone() });
        required
    }

    /// The part of those that a guest still needs once its QEMU runs.
    pub(super) fn network_requirements(&self) -> impl Iterator<Item = HostRequirement> {
        self.connected_nics().map(|nic| HostRequirement::Network {
            bridge: nic.bridge.clone(),
            mtu: nic.mtu,
            vlan: nic.vlan,
            trunk: nic.trunk.clone(),
        })
    }
}

/// The hosts' reports at one moment. By default, all hosts have everything.
#[derive(Debug, Clone, Default)]
pub struct HostFacts {
    /// The requirements that each host does not meet, with its reasons.
    pub unmet: BTreeMap<NodeId, BTreeMap<HostRequirement, String>>,
    /// The hosts that were asked, and did not answer. Nothing restarts on such a host.
    pub silent: BTreeSet<NodeId>,
    /// The memory that each host could give to a new guest, in MiB. Other processes may use what no VM is allocated.
    pub available_mib: BTreeMap<NodeId, u64>,
    /// The pools that cannot be used.
    pub failed_pools: BTreeSet<PoolId>,
}

impl HostFacts {
    /// The default, as a constant.
    pub const NONE: &Self = &Self {
        unmet: BTreeMap::new(),
        available_mib: BTreeMap::new(),
        silent: BTreeSet::new(),
        failed_pools: BTreeSet::new(),
    };

    /// The reason why `node` could not start such a VM.
    pub(super) fn start_blocker(&self, node: &Node, spec: &VmSpec) -> Option<String> {
        if self.silent.contains(&node.id) {
            return Some(format!("{} is not responding", node.name));
        }
        // Most hosts lack nothing, so the requirements are rarely listed.
        self.unmet.get(&node.id).filter(|unmet| !unmet.is_empty())?;
        self.first_unmet(node, spec.host_requirements())
    }

    pub(super) fn first_unmet(
        &self,
        node: &Node,
        required: impl IntoIterator<Item = HostRequirement>,
    ) -> Option<String> {
        let unmet = self.unmet.get(&node.id)?;
        let reason = required.into_iter().find_map(|requirement| unmet.get(&requirement))?;
        Some(format!("{} is unsuitable: {reason}", node.name))
    }
}
