//! Parses the description of a VM, as other hypervisors write it. Pure.
//!
//! The format is recognised by the content. Names have no letter case. Whatever is neither carried over nor known to be
//! harmless is [reported](setting_rules).

mod disk_places;
mod libvirt;
mod ovf;
mod proxmox;
mod setting_rules;
pub(crate) mod storage;
#[cfg(test)]
mod tests;
mod text;
mod vmx;

use std::collections::BTreeSet;

use pollux_image::xml;

pub(crate) use self::setting_rules::HIBERNATED_MEMORY;

/// Maximum size of a description. OVF descriptors with licences in many languages reach a megabyte.
pub const DESCRIPTION_BYTES_MAX: usize = 4 << 20;
/// Maximum number of disks and of NICs. The cluster has lower limits, and names them.
const DEVICES_MAX: usize = 256;

/// A VM as its description has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceVm {
    /// Its name, in any alphabet.
    pub name: String,
    /// Number of vCPUs.
    pub vcpus: Option<u32>,
    /// Memory, in MiB.
    pub memory_mib: Option<u64>,
    /// It boots by UEFI.
    pub uefi: bool,
    /// With Secure Boot.
    pub secure_boot: bool,
    /// It has a TPM.
    pub tpm: bool,
    /// Its guest is Windows.
    pub windows: bool,
    /// Its SMBIOS UUID, as the guest displays it.
    pub uuid: Option<String>,
    /// Its disks, the boot disk first.
    pub disks: Vec<SourceDisk>,
    pub nics: Vec<SourceNic>,
    pub tags: Vec<String>,
    pub notes: String,
    /// The devices and settings that Pollux does not have.
    pub unsupported: Vec<String>,
    /// Other things that its user should know before the import.
    pub warnings: Vec<String>,
    /// Those of both lists that mean lost data, a wrong copy or a wrong network.
    pub risks: BTreeSet<String>,
    /// The keys of the settings that Pollux does not know.
    pub unknown_settings: BTreeSet<String>,
    /// A file that exists while it runs, relative to the description. `{file}` is the description's name, and `{stem}`
    /// the same without the extension. Empty: none.
    pub(crate) running_marker: String,
    /// A file on its host that exists while it is hibernated. Empty: none.
    pub(crate) hibernation_marker: String,
}

/// A disk of a source VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceDisk {
    /// Its name in the description, such as `scsi0:1`.
    pub slot: String,
    /// The location of its data.
    pub content: DiskContent,
    /// Its size according to the description, in bytes.
    pub size: Option<u64>,
    /// The description says that it is raw.
    pub is_raw: bool,
    /// The description says that other VMs may use it too: it is shareable, or read-only.
    pub is_shared: bool,
    /// Its controller.
    pub bus: DiskBus,
    pub serial: Option<String>,
    pub(crate) backing_chain: BackingChain,
}

/// The backing files that a description gives a disk. libvirt uses them instead of those that the image names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BackingChain {
    /// The newest first. Empty for one that is not named by a path.
    pub(crate) paths: Vec<String>,
    /// Otherwise the last image may name more.
    pub(crate) is_complete: bool,
}

/// A property of a disk that its volume does not have.
#[derive(Debug, Clone, Copy)]
enum DiskTrait {
    Shared,
    ReadOnly,
    Nonpersistent,
    LargeSectors,
    Unplugged,
}

/// The controller of a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DiskBus {
    /// IDE, SATA, NVMe, or SCSI other than virtio.
    #[default]
    Emulated,
    VirtioScsi,
    /// virtio-blk.
    Virtio,
}

impl DiskBus {
    /// True if a guest that has booted from this bus boots from virtio-blk. The initramfs of a Linux with virtio-scsi
    /// has both drivers, but Windows boots only with the one that it has used.
    #[must_use]
    pub fn implies_virtio_blk(self, windows: bool) -> bool {
        self == Self::Virtio || (self == Self::VirtioScsi && !windows)
    }
}

/// The location of a disk's data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum DiskContent {
    /// It has none.
    #[default]
    Blank,
    /// A file or a device.
    File(String),
    /// A volume of the hypervisor's storage.
    Volume(StorageVolume),
    /// An image in Ceph. Its pool includes the namespace, as `POOL/NAMESPACE`.
    Rbd { pool: String, image: String },
    /// It cannot be read, for this reason.
    Unavailable(String),
}

/// A volume of a libvirt pool or of a Proxmox storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageVolume {
    pub(crate) is_proxmox: bool,
    pub(crate) storage: String,
    pub(crate) name: String,
}

/// A NIC of a source VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceNic {
    /// The name of its port group, network or bridge.
    pub network: String,
    pub mac: Option<String>,
    /// Its untagged VLAN.
    pub vlan: Option<u16>,
    /// The VLANs that its guest tags, such as `10-30,40`.
    pub trunk: Option<String>,
    /// Its MTU, in bytes.
    pub mtu: Option<u32>,
    /// It is in a port group of its network, whose VLAN is set outside the description.
    pub is_port_group: bool,
    /// It is a virtio device.
    pub virtio: bool,
}

/// A description is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DescriptionError {
    #[error("it is larger than 4 MiB")]
    TooLarge,
    #[error("it is not well-formed XML (line {0})")]
    Xml(usize),
    #[error("it is XML, but neither an OVF descriptor nor a libvirt domain")]
    UnknownXml,
    #[error("it is an archive, but neither an OVA nor just one disk; unpack it, and import the description or a disk")]
    NoDescriptor,
    #[error("it describes no VM")]
    NoVm,
    #[error("it has the VMs {}; choose one with --system NAME", .0.join(", "))]
    SeveralVms(Vec<String>),
    #[error("its {setting} is {value:?}, which is not valid")]
    Value { setting: &'static str, value: String },
    #[error("the disk {0:?} is not listed in its DiskSection or References")]
    DanglingReference(String),
    #[error("it has more than {DEVICES_MAX} disks or NICs")]
    TooManyDevices,
    #[error("it is {0}, and Pollux runs only x86 VMs")]
    NotX86(String),
    #[error("it is encrypted; decrypt the VM in VMware first")]
    Encrypted,
}

impl DescriptionError {
    fn value(setting: &'static str, value: &str) -> Self {
        Self::Value { setting, value: value.chars().take(64).collect() }
    }
}

impl SourceDisk {
    /// The name of its file or volume.
    pub(crate) fn file_name(&self) -> Option<String> {
        match &self.content {
            DiskContent::File(name) | DiskContent::Volume(StorageVolume { name, .. }) => Some(name.clone()),
            DiskContent::Blank | DiskContent::Rbd { .. } | DiskContent::Unavailable(_) => None,
        }
    }
}

impl SourceVm {
    pub(crate) fn of_disk(path: &std::path::Path) -> Self {
        let content = DiskContent::File(path.to_string_lossy().into_owned());
        let disk = SourceDisk { slot: "image".into(), content, ..SourceDisk::default() };
        Self { disks: vec![disk], ..Self::default() }
    }

    /// Records something that is not carried over, once.
    pub(crate) fn skip(&mut self, what: impl Into<String>) {
        let what = what.into();
        if [setting_rules::HIBERNATED_MEMORY, setting_rules::PERSISTENT_MEMORY].contains(&what.as_str()) {
            self.risks.insert(what.clone());
        }
        if !self.unsupported.contains(&what) && self.unsupported.len() < DEVICES_MAX {
            self.unsupported.push(what);
        }
    }

    fn skip_disk_trait(&mut self, slot: &str, disk_trait: DiskTrait) {
        let what = match disk_trait {
            DiskTrait::Shared => format!("the sharing of {slot} with other VMs"),
            DiskTrait::ReadOnly => format!("that {slot} is read-only; the guest can write to it"),
            DiskTrait::Nonpersistent => format!("that {slot} is nonpersistent; it keeps what the guest writes"),
            DiskTrait::LargeSectors => format!(
                "the sector size of {slot}; the guest will not find its partitions on a disk with 512-byte sectors"
            ),
            DiskTrait::Unplugged => format!("that {slot} is unplugged; to leave it out, use --disk NUMBER=skip"),
        };
        if !matches!(disk_trait, DiskTrait::Unplugged) && self.risks.len() < DEVICES_MAX {
            self.risks.insert(what.clone());
        }
        self.skip(what);
    }

    /// Warns if the boot order has changed the order of the disks, which had these `positions`.
    fn note_disk_order(&mut self, positions: impl Iterator<Item = impl PartialOrd>) {
        if !positions.is_sorted() {
            let warning = "its boot disk becomes the first disk, so names such as /dev/sdb may change in the guest";
            self.warnings.push(warning.to_owned());
        }
    }

    /// Pollux gives Windows a clock in local time, and other guests one in UTC.
    fn note_clock(&mut self, is_local_time: bool) {
        match (is_local_time, self.windows) {
            (true, false) => self.skip("its clock in local time; if the guest is Windows, add --windows"),
            (false, true) => self.skip("its clock in UTC; Windows gets one in local time"),
            _ => {}
        }
    }

    /// Adds the warning for a NIC whose link is down.
    fn note_disconnected(&mut self, is_disconnected: bool, network: &str) {
        if is_disconnected {
            self.skip(format!("that its NIC on {network:?} is disconnected; to leave it out, use --net NUMBER=none"));
        }
    }
}

/// Parses the first [`DESCRIPTION_BYTES_MAX`] + 1 bytes of a file. `None`: it is not a description. `system` selects
/// one VM of an OVF that has several.
///
/// # Errors
/// See [`DescriptionError`].
pub fn parse(bytes: &[u8], system: Option<&str>) -> Result<Option<SourceVm>, DescriptionError> {
    let Some(text) = text::decode(bytes) else { return Ok(None) };
    // A VDI image begins with `<<<`.
    let is_xml = text.trim_start().starts_with('<') && !text.starts_with("<<<");
    let is_description = is_xml || vmx::is_vmx(&text) || proxmox::is_proxmox(&text);
    if !is_description {
        return Ok(None);
    }
    // This check comes second, because a disk image may be of any size.
    if bytes.len() > DESCRIPTION_BYTES_MAX {
        return Err(DescriptionError::TooLarge);
    }

    let vm = if is_xml {
        let root = xml::parse(&text).map_err(|error| DescriptionError::Xml(error.line))?;
        match root.name.as_str() {
            "envelope" => ovf::parse(&root, system)?,
            "domain" => libvirt::parse(&root)?,
            _ => return Err(DescriptionError::UnknownXml),
        }
    } else if vmx::is_vmx(&text) {
        vmx::parse(&text)?
    } else {
        proxmox::parse(&text)?
    };
    if vm.disks.len() > DEVICES_MAX || vm.nics.len() > DEVICES_MAX {
        return Err(DescriptionError::TooManyDevices);
    }
    Ok(Some(vm))
}
