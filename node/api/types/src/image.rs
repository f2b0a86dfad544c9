//! Images, and the VMs and volumes that are made from them.

use serde::{Deserialize, Serialize};

use crate::{CreateVm, Firmware};

/// The kind of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ImageKind {
    /// One disk, such as a cloud image.
    Disk,
    /// An installer or another ISO.
    Iso,
    /// The disks and settings of a former VM.
    Template,
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ImageView {
    /// Its name.
    pub name: String,
    /// Its kind.
    pub kind: ImageKind,
    /// Size of its first disk, in bytes.
    pub size_bytes: u64,
    /// Its read-only volumes.
    pub volumes: Vec<String>,
    /// The pools in which a VM is created without copying the image first.
    pub pools: Vec<String>,
    /// The settings of a template.
    pub template: Option<CreateVm>,
    /// The VMs from this disk or ISO boot by UEFI, unless they ask for `seabios`.
    #[serde(default)]
    pub uefi: bool,
    /// They also get Secure Boot by default.
    #[serde(default)]
    pub secure_boot: bool,
    /// Free text.
    pub notes: String,
    /// The site whose files define it; empty: none.
    pub managed_by: String,
    /// Time at which it was added.
    pub created: u64,
}

/// Turn a volume or a VM into an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddImage {
    /// Unique: 1 to 40 of `a-z 0-9 -`, starting with a letter.
    pub name: String,
    /// An unattached volume, which becomes read-only.
    #[serde(default)]
    pub volume: Option<String>,
    /// The volume holds an ISO.
    #[serde(default)]
    pub iso: bool,
    /// A stopped VM, which becomes a template and no longer exists. Its ISOs, TPM state and cloud-init disk stay as volumes.
    #[serde(default)]
    pub vm: Option<String>,
    /// The VMs from this disk or ISO boot by UEFI.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uefi: bool,
    /// They also get Secure Boot. Implies `uefi`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secure_boot: bool,
    /// Free text.
    #[serde(default)]
    pub notes: String,
    /// The site whose files define it.
    #[serde(default)]
    pub managed_by: String,
}

/// Create a VM from an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmFromImage {
    /// The VM. Settings that it omits come from the template. `volumes` lists additional, existing volumes.
    pub vm: CreateVm,
    /// Size of its first disk, in bytes; by default that of the image, or for an ISO 32 GiB.
    #[serde(default)]
    pub disk_bytes: Option<u64>,
    /// One replica of each disk in each of these pools (`NODE:POOL`); by default in those with the most room on two nodes.
    #[serde(default)]
    pub pools: Vec<String>,
    /// Give it a cloud-init disk, `NAME-seed`.
    #[serde(default)]
    pub cloud_init: Option<CloudInit>,
}

/// The settings for cloud-init.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CloudInit {
    /// Host name of the guest; by default the VM's name.
    pub hostname: Option<String>,
    /// Public keys of the image's default user.
    pub ssh_keys: Vec<String>,
    /// Text that begins with `#cloud-config`, or a script.
    pub user_data: String,
    /// For each NIC in order, `dhcp` or a list such as `192.0.2.20/24,gw=192.0.2.1,dns=192.0.2.53`. By default the first
    /// NIC uses DHCP.
    pub addresses: Vec<String>,
}

/// Create a volume from an image that has one disk, or from an ISO.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeFromImage {
    /// Name of the new volume.
    pub name: String,
    /// Its size, in bytes; by default that of the image.
    #[serde(default)]
    pub size_bytes: Option<u64>,
    /// One replica in each of these pools (`NODE:POOL`); by default in those of the image.
    #[serde(default)]
    pub pools: Vec<String>,
}

impl ImageView {
    /// True if a VM from it gets a cloud-init disk unless the user declines: cloud-init then gives it its own identity.
    #[must_use]
    pub fn expects_cloud_init(&self) -> bool {
        self.kind != ImageKind::Iso && self.template.as_ref().is_none_or(|template| !template.windows)
    }
}

impl CreateVm {
    /// Fills in what this definition leaves open from an image: its firmware, a template's settings, or the defaults
    /// for an installer.
    #[must_use]
    pub fn with_image(mut self, image: &ImageView) -> Self {
        if image.kind == ImageKind::Iso {
            self.apply_installer_defaults();
        }
        if image.uefi && self.firmware != Firmware::SeaBios && self.kernel.is_empty() {
            self.firmware = Firmware::Uefi;
            if image.secure_boot {
                self.secure_boot.get_or_insert(true);
            }
        }
        match &image.template {
            Some(template) => self.with_template(template.clone()),
            None => self,
        }
    }

    fn with_template(self, template: Self) -> Self {
        let is_all_sata = usize::from(template.sata_disks) == template.volumes.len();
        // The template's initrd and command line belong to its kernel.
        let has_kernel = !self.kernel.is_empty();
        let nics = if self.nics.is_empty() {
            template.nics
        } else {
            let template_model = template.nics.first().and_then(|nic| nic.model);
            self.nics.into_iter().map(|nic| crate::CreateNic { model: nic.model.or(template_model), ..nic }).collect()
        };

        Self {
            memory_mib: self.memory_mib.or(template.memory_mib),
            vcpus: self.vcpus.or(template.vcpus),
            kernel: if has_kernel { self.kernel } else { template.kernel },
            initrd: if has_kernel { self.initrd } else { template.initrd },
            append: if has_kernel || !self.append.is_empty() { self.append } else { template.append },
            nics,
            screen: self.screen || template.screen,
            firmware: if self.firmware == Firmware::Bios { template.firmware } else { self.firmware },
            secure_boot: self.secure_boot.or(template.secure_boot),
            tpm: self.tpm.or(template.tpm),
            windows: self.windows || template.windows,
            hotplug: self.hotplug.or(template.hotplug),
            cpu: if self.cpu.is_empty() { template.cpu } else { self.cpu },
            max_vcpus: self.max_vcpus.or(template.max_vcpus),
            max_memory_mib: self.max_memory_mib.or(template.max_memory_mib),
            rng: self.rng.or(template.rng),
            vmgenid: self.vmgenid.or(template.vmgenid),
            // Its guest may have no virtio driver for the cloud-init disk either.
            sata_disks: if is_all_sata { u8::MAX } else { self.sata_disks.max(template.sata_disks) },
            buses: if self.buses.is_empty() && self.sata_disks == 0 { template.buses } else { self.buses },
            boot_order: if self.boot_order.is_empty() { template.boot_order } else { self.boot_order },
            ..self
        }
    }
}
