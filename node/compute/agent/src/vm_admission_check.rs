//! Checks whether this host could run a VM now, before it is sent here. Reports all blockers together.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pollux_api::Blocker;
use pollux_memory::HostMemory;
use pollux_net::{BRIDGE_PORTS_MAX, BridgeMtu, UplinkProblem, UplinkStatus, VlanConfig, rtnl_lock_offload};
use pollux_qemu::{MissingQemuCapability, QemuProbeError, missing_capabilities, qemu_version};
use pollux_state::{
    id::MacAddr,
    placement::HostRequirement,
    vm::{Nic, VmSpec},
};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::qemu::{QemuGuestLauncher, tpm};

/// Memory that a VM needs besides its guest's, in MiB: for QEMU, and for the daemon's own data.
const OVERHEAD_MIB: u64 = 128;
/// Blocker keyword: missing or full bridge.
pub const NETWORK: &str = "network";
/// Blocker keyword: bridge MTU too small.
pub const MTU: &str = "mtu";
/// Blocker keyword: missing UEFI firmware.
pub const FIRMWARE: &str = "firmware";
/// Blocker keyword: the bridge cannot carry a NIC's VLANs.
pub const VLAN: &str = "vlan";
/// Blocker keyword: missing swtpm.
pub const TPM: &str = "tpm";

impl QemuGuestLauncher {
    /// The blockers that prevent a VM with this specification from running here.
    pub(super) async fn find_blockers(&self, spec: &VmSpec) -> Vec<Blocker> {
        let mut found = Vec::new();
        // The NICs are checked together, because each takes a port of its bridge.
        let is_network = |requirement: &&HostRequirement| matches!(requirement, HostRequirement::Network { .. });
        for requirement in spec.host_requirements().iter().filter(|requirement| !is_network(requirement)) {
            found.extend(self.check_requirement(requirement).await);
        }
        let nics: Vec<Nic> = spec.connected_nics().cloned().collect();
        found.extend(rtnl_lock_offload::run(move || network_blockers(&nics)).await);
        found.extend(memory_blocker(spec, self.reclaimable_mib()));
        found
    }

    /// The blockers for every VM with this requirement.
    pub(super) async fn check_requirement(&self, requirement: &HostRequirement) -> Vec<Blocker> {
        let blocker = match requirement {
            HostRequirement::File(file) => {
                let error = tokio::fs::File::open(file).await.err();
                error.map(|error| Blocker::new("files", format!("{file} cannot be read there: {error}")))
            }
            HostRequirement::Firmware { secure_boot } => {
                self.uefi(*secure_boot).err().map(|why| Blocker::new(FIRMWARE, why.to_string()))
            }
            HostRequirement::Tpm => tpm::swtpm_path().err().map(|why| Blocker::new(TPM, why.to_string())),
            HostRequirement::MemoryHotAdd => self.hot_add_blocker().await,
            HostRequirement::Network { bridge, mtu, vlan, trunk } => {
                let nic = Nic { vlan: *vlan, trunk: trunk.clone(), ..Nic::new(MacAddr([0; 6]), bridge.clone(), *mtu) };
                let mut blockers = rtnl_lock_offload::run(move || network_blockers(&[nic])).await;
                // A guest would start behind such a firewall, but nobody could reach it.
                blockers.extend(check_firewall(bridge).await.map(|why| Blocker::new(NETWORK, why.to_string())));
                return blockers;
            }
            HostRequirement::Machine { machine, cpu } => match self.qemu_blockers(machine, cpu).await {
                Ok(missing) => return missing,
                Err(error) => Some(Blocker::new("qemu", error.to_string())),
            },
        };
        Vec::from_iter(blocker)
    }

    /// A blocker if this QEMU cannot map a part of a file, which slots for more memory need (ADR 0049).
    async fn hot_add_blocker(&self) -> Option<Blocker> {
        let version = qemu_version(self.binary()).await.ok()?;
        if (version.major, version.minor) >= (8, 1) {
            return None;
        }

        let text = format!(
            "memory hot-add needs QEMU 8.1, and it has {version}; `pollux vm set NAME --max-memory 0` turns it off"
        );
        Some(Blocker::new("qemu", text))
    }

    /// The capabilities that this QEMU lacks. It is asked once for each build and each kind of machine.
    async fn qemu_blockers(&self, machine: &str, cpu: &str) -> Result<Vec<Blocker>, QemuProbeError> {
        let modified = tokio::fs::metadata(self.binary()).await.and_then(|file| file.modified()).ok();
        let key = (modified, machine.to_owned(), cpu.to_owned());
        let (binary, accelerator) = (self.binary().to_owned(), self.accelerator());
        let (machine, cpu) = (machine.to_owned(), cpu.to_owned());
        let probe = async move {
            let blocker = |lack| match lack {
                MissingQemuCapability::Machine(text) => Blocker::new("machine", text),
                MissingQemuCapability::Cpu(text) => Blocker::new("cpu", text),
            };
            Ok(missing_capabilities(&binary, accelerator, &machine, &cpu).await?.into_iter().map(blocker).collect())
        };
        self.probe_cache.get_or_probe(key, probe).await
    }
}

/// Network problems that do not prevent a VM's start, but block or delay its frames.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmNetworkWarnings {
    /// Reasons why frames do not leave the host, by bridge.
    #[serde(rename = "cut_off")]
    pub uplink_problems: BTreeMap<String, String>,
    /// Initial forwarding delay of the VM's bridges, in milliseconds.
    #[serde(rename = "held_back_ms")]
    pub forward_delay_ms: u64,
}

impl VmNetworkWarnings {
    /// Checks the connectivity that such a VM would have on this host, as far as the kernel can tell.
    pub async fn check(spec: &VmSpec) -> Self {
        let mut warnings = Self::default();
        for nic in spec.connected_nics() {
            let bridge = &nic.bridge;
            let name = bridge.clone();
            let vlans = vlans(nic);
            match rtnl_lock_offload::run(move || pollux_net::check_uplink(&name, &vlans)).await {
                Ok(UplinkStatus { problem, forward_delay_ms }) => {
                    if let Some(why) = problem {
                        warnings.uplink_problems.insert(bridge.clone(), why.to_string());
                    }
                    warnings.forward_delay_ms = warnings.forward_delay_ms.max(forward_delay_ms);
                }
                Err(error) => tracing::debug!(bridge, %error, "cannot determine the uplinks of a bridge"),
            }

            if let Some(why) = check_firewall(bridge).await {
                warnings.uplink_problems.insert(bridge.clone(), why.to_string());
            }
        }
        warnings
    }
}

/// Tests whether the host's firewall drops the traffic of guests on `bridge`.
pub async fn check_firewall(bridge: &str) -> Option<UplinkProblem> {
    /// The VMs of a failed host all ask at once, and share one test.
    const CACHE_TTL: Duration = Duration::from_secs(1);
    static RESULTS: Mutex<BTreeMap<String, (Instant, bool)>> = Mutex::const_new(BTreeMap::new());

    let mut results = RESULTS.lock().await;
    results.retain(|_, (at, _)| at.elapsed() < CACHE_TTL);
    if !results.contains_key(bridge) {
        let blocked = pollux_net::firewall_blocks(bridge).await.unwrap_or_else(|error| {
            tracing::debug!(bridge, %error, "cannot test the firewall on a bridge");
            false
        });
        results.insert(bridge.to_owned(), (Instant::now(), blocked));
    }

    let (_, blocked) = *results.get(bridge)?;
    if blocked { Some(UplinkProblem::Firewall { bridge: bridge.to_owned() }) } else { None }
}

fn network_blockers(nics: &[Nic]) -> Vec<Blocker> {
    let mut blockers = match pollux_net::free_bridge_ports() {
        Ok(mut free_ports) => nics.iter().filter_map(|nic| bridge_blocker(nic, &mut free_ports)).collect(),
        Err(error) => vec![Blocker::new(NETWORK, format!("its bridges cannot be listed: {error}"))],
    };
    blockers.extend(nics.iter().filter_map(vlan_blocker));
    blockers
}

/// A blocker if the NIC's bridge is missing or full, or cannot carry frames of its MTU.
/// The NIC takes one of the `free_ports`.
fn bridge_blocker(nic: &Nic, free_ports: &mut BTreeMap<String, usize>) -> Option<Blocker> {
    let Some(free) = free_ports.get_mut(&nic.bridge) else {
        return Some(Blocker::new(NETWORK, format!("it has no bridge {}", nic.bridge)));
    };
    if *free == 0 {
        let text = format!("its bridge {} has no port for another NIC: Linux allows {BRIDGE_PORTS_MAX}", nic.bridge);
        return Some(Blocker::new(NETWORK, text));
    }
    *free -= 1;

    match pollux_net::bridge_mtu(&nic.bridge) {
        Ok(Some(carried)) if carried.mtu < nic.mtu => Some(mtu_blocker(nic, &carried)),
        Ok(_) => None,
        Err(error) => {
            let text = format!("the ports of its bridge {} cannot be listed: {error}", nic.bridge);
            Some(Blocker::new(NETWORK, text))
        }
    }
}

/// The VLANs of a NIC's port.
pub(crate) fn vlans(nic: &Nic) -> VlanConfig {
    VlanConfig { untagged: nic.vlan, tagged: nic.trunk.ranges().collect() }
}

/// The NICs whose bridge does not carry their VLANs out of this host, each with the reason.
pub async fn find_missing_vlans(mut nics: Vec<Nic>) -> BTreeMap<MacAddr, String> {
    nics.retain(|nic| !vlans(nic).is_empty());
    if nics.is_empty() {
        return BTreeMap::new();
    }

    // Hundreds of NICs share a few settings, and each check lists all interfaces.
    nics.sort_by(|one, other| (&one.bridge, one.vlan).cmp(&(&other.bridge, other.vlan)));
    let mut missing = BTreeMap::new();
    for alike in nics.chunk_by(|one, other| one.bridge == other.bridge && vlans(one) == vlans(other)) {
        let first = alike[0].clone();
        match rtnl_lock_offload::run(move || pollux_net::check_vlans(&first.bridge, &vlans(&first))).await {
            Ok(None) => {}
            Ok(Some(problem)) => missing.extend(alike.iter().map(|nic| (nic.mac, problem.to_string()))),
            Err(error) => tracing::debug!(%error, "cannot determine the VLANs of a bridge"),
        }
    }
    missing
}

fn vlan_blocker(nic: &Nic) -> Option<Blocker> {
    match pollux_net::check_vlans(&nic.bridge, &vlans(nic)) {
        Ok(lack) => lack.map(|why| Blocker::new(VLAN, why.to_string())),
        Err(error) => {
            Some(Blocker::new(NETWORK, format!("the VLANs of its bridge {} cannot be listed: {error}", nic.bridge)))
        }
    }
}

fn mtu_blocker(nic: &Nic, carried: &BridgeMtu) -> Blocker {
    let Nic { bridge, mtu, .. } = nic;
    let BridgeMtu { mtu: has, limited_by } = carried;
    let port = if limited_by == bridge { String::new() } else { format!(" (its port {limited_by})") };
    Blocker::new(MTU, format!("its bridge {bridge}{port} has an MTU of {has} bytes, but a NIC of the VM needs {mtu}"))
}

/// The host's available memory plus `spare_mib`.
pub(super) fn available_mib(spare_mib: u64) -> Option<u64> {
    Some((HostMemory::read().ok()?.available_bytes >> 20) + spare_mib)
}

/// A blocker if the VM needs more than the available memory plus `spare_mib`.
pub(super) fn memory_blocker(spec: &VmSpec, spare_mib: u64) -> Option<Blocker> {
    let has = available_mib(spare_mib)?;
    let needs = spec.memory_mib.saturating_add(OVERHEAD_MIB);
    if needs <= has {
        return None;
    }

    let text = format!(
        "it has {has} MiB of memory available, but the VM needs {needs} MiB (including {OVERHEAD_MIB} for QEMU)"
    );
    Some(Blocker::new("memory", text))
}
