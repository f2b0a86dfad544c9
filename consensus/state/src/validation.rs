//! Validation of names, addresses and VM specifications. It runs when the log is applied, where every node reaches the
//! same result; callers also use it to refuse bad input early.

use alloc::{
    format,
    string::{String, ToString as _},
};
use core::net::SocketAddr;

use crate::{
    hot_add::HOT_ADD_MIB_MAX,
    limits::{
        BRIDGE_MAX, CDROM_DRIVES, CPU_MAX, DATA_DISKS_MAX, DISKS_MAX, DISKS_PER_PORT_GROUP, GUARD_ADDRESSES_MAX,
        KERNEL_CMDLINE_MAX, MACHINE_MAX, MEMORY_MIB, NAME_MAX, NIC_MTU, NICS_MAX, PATH_MAX, SECTOR_BYTES, VCPUS,
        VOLUME_BYTES,
    },
    nic_guard::check_ip,
    refusal::Refusal,
    text_sanitizing::clip,
    vlan,
    vm::{DiskRole, Nic, VmSpec},
    vm_limits::{BYTES_PER_S, CPU_WEIGHT, IOPS},
};

impl VmSpec {
    /// Checks that such a VM could exist.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] for the first invalid field, with the accepted values.
    pub fn validate(&self) -> Result<(), Refusal> {
        check_name("name", &self.name)?;
        self.check_memory_and_vcpus()?;
        self.check_resource_limits()?;
        self.annotations().validate()?;
        self.check_hot_add_maximums()?;

        self.check_boot()?;
        if self.append.len() > KERNEL_CMDLINE_MAX || self.append.chars().any(char::is_control) {
            return Err(invalid("append", format!("give one line of at most {KERNEL_CMDLINE_MAX} bytes")));
        }
        check_qemu_word("machine", &self.machine, MACHINE_MAX, "-._")?;
        check_qemu_word("cpu", &self.cpu, CPU_MAX, "-._+,=")?;
        self.check_nics()?;
        self.check_volumes()?;
        self.check_secure_boot()?;
        self.check_screen_and_isos()?;
        self.check_hotplug_ports()
    }

    fn check_memory_and_vcpus(&self) -> Result<(), Refusal> {
        if !MEMORY_MIB.contains(&self.memory_mib) {
            let min = MEMORY_MIB.start();
            let max = MEMORY_MIB.end();
            return Err(invalid("memory", format!("{} MiB; give {min} to {max} MiB", self.memory_mib)));
        }
        if !VCPUS.contains(&self.vcpus) {
            return Err(invalid("vcpus", format!("{}; give {} to {}", self.vcpus, VCPUS.start(), VCPUS.end())));
        }
        Ok(())
    }

    fn check_nics(&self) -> Result<(), Refusal> {
        if self.nics.len() > NICS_MAX {
            return Err(invalid("nics", format!("{} of them; a VM has at most {NICS_MAX}", self.nics.len())));
        }
        self.check_guards()?;
        for (index, nic) in self.nics.iter().enumerate() {
            nic.validate()?;
            if self.nics.iter().take(index).any(|other| other.mac == nic.mac) {
                let why = format!("{} is listed twice; each NIC needs its own MAC address", nic.mac);
                return Err(invalid("nics", why));
            }
        }
        Ok(())
    }

    /// Checks the VM's list of volumes: its disks, ISOs, UEFI variables and TPM state.
    fn check_volumes(&self) -> Result<(), Refusal> {
        if self.disks.len() > DISKS_MAX {
            let why = format!(
                "{} of them; a VM has at most {DISKS_MAX}, including ISOs, firmware variables and TPM state",
                self.disks.len()
            );
            return Err(invalid("disks", why));
        }
        self.check_data_disk_count()?;
        // `sata_disks` is the number of leading disks that are on the SATA bus.
        if usize::from(self.sata_disks) > self.data_disks().count() {
            return Err(invalid("sata-disks", format!("{}; the VM has fewer disks", self.sata_disks)));
        }
        self.check_disk_layout()?;

        for (index, disk) in self.disks.iter().enumerate() {
            if self.disks.iter().take(index).any(|other| other.volume == disk.volume) {
                return Err(invalid("disks", format!("{} is listed twice; give it once", disk.volume)));
            }
        }
        if self.disks.iter().filter(|disk| disk.role == DiskRole::Firmware).count() > 1 {
            return Err(invalid("firmware", "only one volume can hold its variables".into()));
        }
        if self.disks.iter().filter(|disk| disk.role == DiskRole::Tpm).count() > 1 {
            return Err(invalid("tpm", "only one volume can hold its state".into()));
        }
        Ok(())
    }

    /// Checks the PCIe ports into which disks and NICs are hotplugged. A VM without `ports` has hotplug turned off.
    fn check_hotplug_ports(&self) -> Result<(), Refusal> {
        if self.ports.is_some() && !self.supports_hotplug() {
            let why =
                format!("machine type {} does not support it; choose a pc-q35 type, or --hotplug no", self.machine);
            return Err(invalid("hotplug", why));
        }
        if !self.has_valid_ports() {
            return Err(invalid("hotplug", "each disk and each NIC needs its own port".into()));
        }
        Ok(())
    }

    /// Checks the sizes up to which the VM can grow while it runs.
    fn check_hot_add_maximums(&self) -> Result<(), Refusal> {
        if let Some(max) = self.max_vcpus.filter(|max| !(self.vcpus..=*VCPUS.end()).contains(max)) {
            return Err(invalid("max-vcpus", format!("{max}; give {} to {}, or none", self.vcpus, VCPUS.end())));
        }

        let Some(max) = self.max_memory_mib else { return Ok(()) };
        let why = if max < self.memory_mib {
            format!("{max} MiB is less than the memory; give at least {} MiB, or none", self.memory_mib)
        } else if max > HOT_ADD_MIB_MAX {
            format!("{max} MiB; give at most {HOT_ADD_MIB_MAX} MiB, or none")
        } else if !self.memory_mib.is_multiple_of(2) {
            // DIMMs follow it in the memory file, and must begin at a huge page.
            format!("it needs an even number of MiB as the memory, and not {}", self.memory_mib)
        } else if machine_version(&self.machine).is_some_and(|version| version < (8, 1)) {
            // Added memory lies at an offset of the memory file, which QEMU supports only from 8.1 on.
            format!("it needs QEMU and a machine type of 8.1 or newer, and not {}", self.machine)
        } else {
            return Ok(());
        };
        Err(invalid("max-memory", why))
    }

    fn check_resource_limits(&self) -> Result<(), Refusal> {
        let limits = self.limits();
        let all = [
            ("iops", limits.iops, IOPS, ""),
            ("disk-bandwidth", limits.disk_bytes_per_s, BYTES_PER_S, " bytes per second"),
            ("net-bandwidth", limits.net_bytes_per_s, BYTES_PER_S, " bytes per second"),
            ("cpu-weight", limits.cpu_weight, CPU_WEIGHT, ""),
        ];
        for (field, limit, range, unit) in all {
            if let Some(limit) = limit.filter(|limit| !range.contains(limit)) {
                return Err(invalid(field, format!("{limit}{unit}; give {} to {}", range.start(), range.end())));
            }
        }
        Ok(())
    }

    /// Checks the number of disks that the guest sees.
    pub(crate) fn check_data_disk_count(&self) -> Result<(), Refusal> {
        let why = match self.data_disks().count() {
            count if count > DATA_DISKS_MAX => format!("{count} of them; a VM has at most {DATA_DISKS_MAX}"),
            // Room for more disks comes only from further groups of hotplug ports.
            count if count > DISKS_PER_PORT_GROUP && self.ports.is_none() => {
                format!("{count} of them; more than {DISKS_PER_PORT_GROUP} need a pc-q35 machine with hotplug enabled")
            }
            _ => return Ok(()),
        };
        Err(invalid("disks", why))
    }

    /// True if its machine type supports hotplug ports.
    #[must_use]
    pub fn supports_hotplug(&self) -> bool {
        self.machine.contains("q35")
    }

    /// Checks that a VM with Secure Boot boots by UEFI, on q35: only that machine can protect the firmware's variables
    /// from the guest.
    fn check_secure_boot(&self) -> Result<(), Refusal> {
        if !self.secure_boot {
            return Ok(());
        }
        let why = if !self.kernel.is_empty() {
            "it verifies the boot loader on a volume, but a kernel is given; remove one of them".into()
        } else if self.firmware().is_none() {
            "a BIOS does not support it; choose --firmware uefi, or disable Secure Boot".into()
        } else if !self.machine.contains("q35") {
            format!("machine type {} does not support it; choose a pc-q35 type", self.machine)
        } else {
            return Ok(());
        };
        Err(invalid("secure-boot", why))
    }

    /// Checks the screen and the ISOs. The CD-ROM drives come with the screen, and are on a controller that only q35
    /// has.
    fn check_screen_and_isos(&self) -> Result<(), Refusal> {
        if self.screen && !self.machine.contains("q35") {
            let why = format!("machine type {} does not support it; choose a pc-q35 type", self.machine);
            return Err(invalid("screen", why));
        }
        for (index, (_, drive)) in self.isos().enumerate() {
            if !self.screen {
                let why = "the CD-ROM drives require it; eject the VM's ISOs first, or keep the screen";
                return Err(invalid("screen", why.into()));
            }
            if drive >= CDROM_DRIVES || self.isos().take(index).any(|(_, other)| other == drive) {
                return Err(invalid("discs", format!("a VM has {CDROM_DRIVES} CD-ROM drives, and each takes one ISO")));
            }
        }
        Ok(())
    }

    /// Checks that the VM boots in exactly one way: from a kernel on its host, or from a disk. `firmware()` is its
    /// volume of UEFI variables, if it has one.
    fn check_boot(&self) -> Result<(), Refusal> {
        if !self.kernel.is_empty() {
            if self.firmware().is_some() {
                let why = "UEFI boots from a volume, but a kernel is given; remove one of them";
                return Err(invalid("firmware", why.into()));
            }
            check_path("kernel", &self.kernel, PATH_MAX)?;
            if !self.initrd.is_empty() {
                check_path("initrd", &self.initrd, PATH_MAX)?;
            }
            return Ok(());
        }

        if self.data_disks().next().is_none() {
            let why = format!("give an absolute path of at most {PATH_MAX} bytes, or a volume to boot from");
            return Err(invalid("kernel", why));
        }
        if !self.initrd.is_empty() || !self.append.is_empty() {
            let what = if self.initrd.is_empty() { "append" } else { "initrd" };
            let why = "it requires a kernel, and none is given; a VM that boots from a volume has its own".into();
            return Err(invalid(what, why));
        }
        Ok(())
    }
}

impl Nic {
    fn validate(&self) -> Result<(), Refusal> {
        let [first_byte, ..] = self.mac.0;
        let is_multicast = first_byte & 1 == 1;
        if is_multicast || self.mac.0 == [0; 6] {
            let why = format!("{} is not a unicast MAC address; give one whose first byte is even", self.mac);
            return Err(invalid("nics", why));
        }

        check_bridge("nics", &self.bridge)?;

        if !NIC_MTU.contains(&self.mtu) {
            let min = NIC_MTU.start();
            let max = NIC_MTU.end();
            return Err(invalid("mtu", format!("{} bytes; give {min} to {max}", self.mtu)));
        }

        self.trunk.check().map_err(|why| invalid("trunk", why.to_string()))?;
        if let Some(number) = self.vlan {
            vlan::check(number).map_err(|why| invalid("vlan", why.to_string()))?;
            if self.trunk.ranges().any(|range| range.contains(&number)) {
                let why =
                    format!("VLAN {number} is also in the trunk; it is either tagged or untagged, so give it once");
                return Err(invalid("vlan", why));
            }
        }
        Ok(())
    }
}

impl VmSpec {
    pub(crate) fn check_guards(&self) -> Result<(), Refusal> {
        let count: usize = self.nics.iter().map(|nic| nic.guard.address_count()).sum();
        if count > GUARD_ADDRESSES_MAX {
            let why = format!(
                "{count} IP and MAC addresses; a VM has at most {GUARD_ADDRESSES_MAX}, so use prefixes or any-mac"
            );
            return Err(invalid("guard", why));
        }
        Ok(self.nics.iter().flat_map(|nic| nic.guard.named_ips()).try_for_each(check_ip)?)
    }
}

/// Checks the name of a bridge, which is given as `what`.
pub(crate) fn check_bridge(what: &'static str, bridge: &str) -> Result<(), Refusal> {
    let fits = !bridge.is_empty() && bridge.len() <= BRIDGE_MAX;
    // Linux allows no white space, `/` or `:` in the name of an interface.
    if fits && bridge.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/' && byte != b':') {
        return Ok(());
    }
    Err(invalid(
        what,
        format!("{:?} is not a valid bridge name; give the name of an interface", clip(bridge, NAME_MAX)),
    ))
}

/// The major and minor version in a machine type such as `pc-q35-8.1`; `None` if it has none.
fn machine_version(machine: &str) -> Option<(u32, u32)> {
    let (major, minor) = machine.rsplit('-').next()?.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Checks the name of a node, a VM, a pool or a volume: 1 to [`NAME_MAX`] of `a-z 0-9 -`, starting with a letter.
///
/// # Errors
/// [`Refusal::Invalid`] for the field `what`.
pub fn check_name(what: &str, name: &str) -> Result<(), Refusal> {
    let starts_with_letter = name.starts_with(|letter: char| letter.is_ascii_lowercase());
    let has_valid_bytes = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    if starts_with_letter && has_valid_bytes && name.len() <= NAME_MAX {
        return Ok(());
    }
    let name = clip(name, NAME_MAX);
    Err(invalid(what, format!("{name:?}; give 1 to {NAME_MAX} of a-z 0-9 -, starting with a letter")))
}

/// Checks that other nodes can reach this address.
///
/// # Errors
/// [`Refusal::Invalid`] for a wildcard or multicast address, or port 0.
pub fn check_address(address: SocketAddr) -> Result<(), Refusal> {
    if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
        return Err(invalid("address", format!("{address}; give the address and port at which other nodes reach it")));
    }
    Ok(())
}

/// Checks that the path is absolute, free of control characters and at most `max` bytes long.
pub(crate) fn check_path(what: &str, path: &str, max: usize) -> Result<(), Refusal> {
    if !path.starts_with('/') || path.len() > max || path.chars().any(char::is_control) {
        return Err(invalid(what, format!("give an absolute path of at most {max} bytes")));
    }
    Ok(())
}

/// Checks the size of a volume, in bytes.
///
/// # Errors
/// [`Refusal::Invalid`] with the accepted sizes.
pub fn check_size(size: u64) -> Result<(), Refusal> {
    if VOLUME_BYTES.contains(&size) && size.is_multiple_of(SECTOR_BYTES) {
        return Ok(());
    }
    let min_mib = VOLUME_BYTES.start() >> 20;
    let max_tib = VOLUME_BYTES.end() >> 40;
    let why = format!("{size} bytes; give a multiple of {SECTOR_BYTES}, {min_mib} MiB to {max_tib} TiB");
    Err(invalid("size", why))
}

/// Checks a word that becomes part of QEMU's command line. Only characters that such words need are allowed, so that it
/// cannot introduce another option.
fn check_qemu_word(what: &str, word: &str, max: usize, punctuation: &str) -> Result<(), Refusal> {
    let has_valid_letters = word.chars().all(|letter| letter.is_ascii_alphanumeric() || punctuation.contains(letter));
    let has_valid_start = word.starts_with(|letter: char| letter.is_ascii_alphanumeric());
    if !has_valid_start || !has_valid_letters || word.len() > max {
        return Err(invalid(what, format!("give 1 to {max} of letters, digits and {punctuation}")));
    }
    Ok(())
}

fn invalid(what: &str, why: String) -> Refusal {
    Refusal::invalid(what, why)
}
