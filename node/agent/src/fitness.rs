//! Checks whether this host could run a VM now, before one is sent here. Returns all obstacles at once.

use std::{
    collections::{BTreeMap, HashMap},
    time::{Duration, Instant, SystemTime},
};

use pollux_api::Obstacle;
use pollux_net::{Carried, CutOff, Outlook, Vlans, rtnl};
use pollux_qemu::{AskError, Lack, what_is_missing};
use pollux_state::vm::{Nic, VmSpec};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::qemu::{QemuHost, tpm};

/// Memory that a VM needs besides its guest's, in MiB: for QEMU, and for the daemon's own data.
const OVERHEAD_MIB: u64 = 128;
/// The keyword of obstacles about a bridge that is missing.
pub const NETWORK: &str = "network";
/// The keyword of obstacles about a bridge with a small MTU.
pub const MTU: &str = "mtu";
/// The keyword of obstacles about missing UEFI firmware.
pub const FIRMWARE: &str = "firmware";
/// The keyword of obstacles about a bridge that cannot carry the VLANs of a card.
pub const VLAN: &str = "vlan";
/// The keyword of obstacles about a missing swtpm.
pub const TPM: &str = "tpm";
/// Maximum number of cached answers of QEMU.
const ANSWERS_MAX: usize = 64;

impl QemuHost {
    /// The obstacles to running a VM with this specification here now.
    pub(super) async fn fitness(&self, spec: &VmSpec) -> Vec<Obstacle> {
        let mut found = Vec::new();
        for file in [&spec.kernel, &spec.initrd].into_iter().filter(|file| !file.is_empty()) {
            if let Err(error) = tokio::fs::File::open(file).await {
                found.push(Obstacle::new("files", format!("{file} cannot be read there: {error}")));
            }
        }
        if let (Some(_), Err(why)) = (spec.firmware(), self.uefi(spec.secure_boot)) {
            found.push(Obstacle::new(FIRMWARE, why.to_string()));
        }
        found.extend(spec.tpm().and_then(|_| tpm::program().err()).map(|why| Obstacle::new(TPM, why.to_string())));
        let nics = spec.nics.clone();
        found.extend(
            rtnl::run(move || [bridges(&nics), nics.iter().filter_map(lacking_vlans).collect()].concat()).await,
        );
        found.extend(memory(spec, self.spare_mib()));
        match self.of_qemu(spec).await {
            Ok(missing) => found.extend(missing),
            Err(error) => found.push(Obstacle::new("qemu", error.to_string())),
        }
        found
    }

    /// The capabilities that this QEMU lacks. It is asked once for each build and each kind of machine.
    async fn of_qemu(&self, spec: &VmSpec) -> Result<Vec<Obstacle>, AskError> {
        let changed = tokio::fs::metadata(self.binary()).await.and_then(|file| file.modified()).ok();
        let key = (changed, spec.machine.clone(), spec.cpu.clone());
        let mut answers = self.answers.lock().await;
        if let Some(known) = answers.get(&key) {
            return Ok(known.clone());
        }
        let missing = what_is_missing(self.binary(), self.accelerator(), &spec.machine, &spec.cpu).await?;
        let missing: Vec<Obstacle> = missing
            .into_iter()
            .map(|lack| match lack {
                Lack::Machine(text) => Obstacle::new("machine", text),
                Lack::Cpu(text) => Obstacle::new("cpu", text),
            })
            .collect();
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(key, missing.clone());
        Ok(missing)
    }
}

/// Network effects on a host that do not prevent a VM's start: its frames may not leave the host, or only later.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// Reasons why frames do not leave the host, by bridge.
    pub cut_off: BTreeMap<String, String>,
    /// Time for which its bridges pass no frames of the VM at first, in milliseconds.
    pub held_back_ms: u64,
}

impl Reach {
    /// The reach of a VM with this specification on this host, as far as the kernel can tell.
    pub async fn of(spec: &VmSpec) -> Self {
        let mut reach = Self::default();
        for nic @ Nic { bridge, .. } in &spec.nics {
            let (name, vlans) = (bridge.clone(), vlans(nic));
            match rtnl::run(move || pollux_net::outlook(&name, &vlans)).await {
                Ok(Outlook { cut_off, held_back_ms }) => {
                    reach.cut_off.extend(cut_off.map(|why| (bridge.clone(), why.to_string())));
                    reach.held_back_ms = reach.held_back_ms.max(held_back_ms);
                }
                Err(error) => tracing::debug!(bridge, %error, "cannot determine where the ports of a bridge lead"),
            }
            reach.cut_off.extend(firewall(bridge).await.map(|why| (bridge.clone(), why.to_string())));
        }
        reach
    }
}

/// Tests whether the host's firewall drops the traffic of guests on `bridge`.
pub async fn firewall(bridge: &str) -> Option<CutOff> {
    /// The VMs of a failed host all ask at once, and share one test.
    const CACHED: Duration = Duration::from_secs(1);
    static RESULTS: Mutex<BTreeMap<String, (Instant, bool)>> = Mutex::const_new(BTreeMap::new());
    let mut results = RESULTS.lock().await;
    results.retain(|_, (at, _)| at.elapsed() < CACHED);
    if !results.contains_key(bridge) {
        let blocked = pollux_net::firewall_blocks(bridge).await.unwrap_or_else(|error| {
            tracing::debug!(bridge, %error, "cannot test the firewall on a bridge");
            false
        });
        results.insert(bridge.to_owned(), (Instant::now(), blocked));
    }
    results.get(bridge)?.1.then(|| CutOff::Firewall { bridge: bridge.to_owned() })
}

/// Cached answers of QEMU, by the modification time of its file, machine type and CPU model.
pub(super) type Answers = Mutex<HashMap<(Option<SystemTime>, String, String), Vec<Obstacle>>>;

fn bridges(nics: &[Nic]) -> Vec<Obstacle> {
    let known = match pollux_net::bridges() {
        Ok(known) => known,
        Err(error) => return vec![Obstacle::new(NETWORK, format!("its bridges cannot be listed: {error}"))],
    };
    let obstacle = |nic: &Nic| {
        if !known.contains(&nic.bridge) {
            return Some(Obstacle::new(NETWORK, format!("it has no bridge {}", nic.bridge)));
        }
        match (nic.told_mtu()?, pollux_net::carried(&nic.bridge)) {
            (_, Err(error)) => {
                let text = format!("the ports of its bridge {} cannot be listed: {error}", nic.bridge);
                Some(Obstacle::new(NETWORK, text))
            }
            (told, Ok(Some(carried))) if carried.mtu < told => Some(narrow(nic, &carried)),
            (_, Ok(_)) => None,
        }
    };
    nics.iter().filter_map(obstacle).collect()
}

/// The VLANs of a card's port.
pub(crate) fn vlans(nic: &Nic) -> Vlans {
    Vlans { untagged: nic.vlan, tagged: nic.trunk.ranges().collect() }
}

fn lacking_vlans(nic: &Nic) -> Option<Obstacle> {
    match pollux_net::lacks_vlans(&nic.bridge, &vlans(nic)) {
        Ok(lack) => lack.map(|why| Obstacle::new(VLAN, why.to_string())),
        Err(error) => {
            Some(Obstacle::new(NETWORK, format!("the VLANs of its bridge {} cannot be listed: {error}", nic.bridge)))
        }
    }
}

fn narrow(nic: &Nic, carried: &Carried) -> Obstacle {
    let (Nic { bridge, mtu, .. }, Carried { mtu: has, by }) = (nic, carried);
    let place = if by == bridge { String::new() } else { format!(" (its port {by})") };
    Obstacle::new(
        MTU,
        format!("its bridge {bridge}{place} has an MTU of {has} bytes, and a network card of the VM {mtu}"),
    )
}

/// The obstacle, if such a VM needs more memory than is available, and `spare_mib` more.
pub(super) fn memory(spec: &VmSpec, spare_mib: u64) -> Option<Obstacle> {
    let has = std::fs::read_to_string("/proc/meminfo").ok().and_then(|text| available_mib(&text))? + spare_mib;
    let needs = spec.memory_mib.saturating_add(OVERHEAD_MIB);
    (needs > has).then(|| {
        let text =
            format!("it has {has} MiB of memory to spare, and the VM needs {needs} MiB ({OVERHEAD_MIB} of it QEMU's)");
        Obstacle::new("memory", text)
    })
}

/// `MemAvailable`: memory that is available without swapping.
fn available_mib(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib >> 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn available_memory_is_read_in_mib() {
        assert_eq!(available_mib("MemTotal: 8000000 kB\nMemAvailable:    2097152 kB\n"), Some(2048));
        assert_eq!(available_mib("MemTotal: 8000000 kB\n"), None);
    }
}
