//! Images, and the VMs and volumes that are made from them.

use serde::{Deserialize, Serialize};

use crate::{CreateVm, Firmware, PartialVm, VmSettings};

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

/// A disk, an ISO or a VM template, kept in read-only volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ImageView {
    pub name: String,
    pub kind: ImageKind,
    /// Size of its first disk, in bytes.
    pub size_bytes: u64,
    /// Its read-only volumes.
    pub volumes: Vec<String>,
    /// The pools in which a VM is created without copying the image first.
    pub pools: Vec<String>,
    /// The settings of a template.
    pub template: Option<CreateVm>,
    /// The VMs from it boot by UEFI, unless they ask for a BIOS.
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
    /// A stopped VM, which becomes a template and no longer exists. Its ISOs, TPM state and cloud-init disk stay as
    /// volumes.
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
    #[schemars(with = "CreateVm")]
    pub vm: PartialVm,
    /// Size of its first disk, in bytes; by default that of the image, or for an ISO 32 GiB.
    #[serde(default)]
    pub disk_bytes: Option<u64>,
    /// One replica of each disk in each of these pools (`NODE:POOL`); by default in those with the most room on two
    /// nodes.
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
    /// For each NIC in order, `dhcp` or a list such as `192.0.2.20/24,gw=192.0.2.1,dns=192.0.2.53`. By default the
    /// first NIC uses DHCP.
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

    /// The defaults that it gives to its VMs.
    fn settings(&self) -> VmSettings {
        if let Some(template) = &self.template {
            return template.inherited_settings();
        }
        let mut settings = VmSettings::default();
        if self.uefi {
            settings.firmware = Some(Firmware::Uefi);
            settings.secure_boot = self.secure_boot.then_some(true);
        }
        settings
    }
}

impl PartialVm {
    /// Rewrites a request for a VM from `image` so that a daemon up to 0.4.0 understands it too.
    pub fn adapt_to_older_daemons(&mut self, image: &ImageView) {
        self.insist_on_bios();
        if self.settings.firmware == Some(Firmware::SeaBios) {
            // Such a daemon would inherit Secure Boot, and then refuse the BIOS.
            self.settings.secure_boot.get_or_insert(false);
        }

        // It rejects these fields even if they are empty, and an empty list only serves to override a template's.
        let inherited = image.settings();
        if inherited.boot_order.unwrap_or_default().is_empty() {
            self.settings.boot_order.take_if(|devices| devices.is_empty());
        }
        if inherited.buses.unwrap_or_default().is_empty() {
            self.settings.buses.take_if(|buses| buses.is_empty());
        }
    }

    /// Spells a BIOS as `seabios`. Neither the `windows` of a template nor a daemon up to 0.4.0, which takes `bios` for
    /// an omitted setting, turns that into UEFI.
    fn insist_on_bios(&mut self) {
        if self.settings.firmware != Some(Firmware::Bios) {
            return;
        }
        // Beside `windows`, `bios` only means the default.
        let is_windows = self.settings.windows == Some(true);
        self.settings.firmware = if is_windows { None } else { Some(Firmware::SeaBios) };
    }

    /// Fills in the omitted settings from an image: its firmware, a template's settings, or the defaults for an
    /// installer.
    #[must_use]
    pub fn with_image(mut self, image: &ImageView) -> CreateVm {
        self.insist_on_bios();
        let mut given = self.settings;
        // Clients that send a whole `CreateVm` send these four even if they are empty.
        given.kernel.take_if(|kernel| kernel.is_empty());
        given.initrd.take_if(|initrd| initrd.is_empty());
        given.append.take_if(|append| append.is_empty());
        given.nics.take_if(|nics| nics.is_empty());
        // An empty CPU model asks for the default, which for a clone is its template's.
        given.cpu.take_if(|cpu| cpu.is_empty());

        let mut inherited = image.settings();
        if let Some(template) = &image.template
            && inherited.sata_disks == Some(u8::MAX)
            && given.sata_disks.is_some_and(|count| usize::from(count) >= template.volumes.len())
        {
            // The count only repeats that all disks are SATA disks, so the cloud-init disk must be one too.
            given.sata_disks = Some(u8::MAX);
        }
        if given.kernel.is_some() {
            // The template's initrd and command line belong to its kernel, and UEFI boots no kernel.
            inherited.initrd = None;
            inherited.append = None;
            inherited.firmware.take_if(|firmware| *firmware == Firmware::Uefi);
        }
        let has_uefi = given.firmware.or(inherited.firmware) == Some(Firmware::Uefi);
        if !has_uefi {
            // Secure Boot needs UEFI.
            inherited.secure_boot.take_if(|is_on| *is_on);
        }

        // The template's guest may have a driver only for the model of its own NICs.
        let inherited_model = inherited.nics.iter().flatten().next().and_then(|nic| nic.model);
        for nic in given.nics.iter_mut().flatten() {
            nic.model = nic.model.or(inherited_model);
        }

        self.settings = given.over(inherited);
        let mut vm = CreateVm::from(self);
        if image.kind == ImageKind::Iso {
            vm.apply_installer_defaults();
        }
        vm
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::GuestWatchdogAction;

    fn windows_template() -> ImageView {
        let template = json!({
            "name": "golden", "volumes": ["root"], "nics": [{ "bridge": "br0" }], "sata_disks": 1, "max_vcpus": 8,
            "windows": true, "firmware": "uefi", "secure_boot": true, "screen": true, "watchdog": "restart",
            "boot_order": ["cdrom"], "machine": "pc-q35-7.2", "priority": "high", "autostart": false, "tags": ["old"],
            "cpu": "x86-64-v2",
        });
        let image = json!({
            "name": "golden", "kind": "template", "template": template, "size_bytes": 1, "volumes": [], "pools": [],
            "notes": "", "managed_by": "", "created": 0,
        });
        serde_json::from_value(image).unwrap()
    }

    /// The VM that the request `vm` makes from a Windows template.
    fn clone(vm: Value) -> CreateVm {
        let request: VmFromImage = serde_json::from_value(json!({ "vm": vm })).unwrap();
        request.vm.with_image(&windows_template())
    }

    /// The settings that a client sends for `vm`.
    fn sent(vm: Value, image: &ImageView) -> Value {
        let mut vm: PartialVm = serde_json::from_value(vm).unwrap();
        vm.adapt_to_older_daemons(image);
        json!(vm.settings)
    }

    #[test]
    fn a_clone_inherits_hardware_but_no_policy() {
        let vm = clone(json!({ "name": "web" }));

        let expected = json!({
            "name": "web", "nics": [{ "bridge": "br0" }], "sata_disks": 255, "max_vcpus": 8, "windows": true,
            "firmware": "uefi", "secure_boot": true, "screen": true, "watchdog": "restart", "boot_order": ["cdrom"],
            "cpu": "x86-64-v2",
        });
        assert_eq!(vm, serde_json::from_value::<CreateVm>(expected).unwrap());
    }

    #[test]
    fn the_empty_fields_of_a_whole_definition_override_nothing() {
        let whole: CreateVm = serde_json::from_value(json!({ "name": "web" })).unwrap();
        assert_eq!(clone(json!(whole)), clone(json!({ "name": "web" })));
    }

    #[test]
    fn a_given_default_overrides_the_template() {
        let vm = clone(json!({
            "name": "web", "windows": false, "screen": false, "watchdog": "none", "sata_disks": 0, "max_vcpus": 0,
            "boot_order": [],
        }));

        assert!(!vm.windows && !vm.screen && vm.boot_order.is_empty(), "{vm:?}");
        assert_eq!((vm.watchdog, vm.sata_disks, vm.max_vcpus), (GuestWatchdogAction::None, 0, None));
    }

    #[test]
    fn a_bios_overrides_uefi_and_its_secure_boot() {
        for firmware in ["bios", "seabios"] {
            let vm = clone(json!({ "name": "web", "firmware": firmware }));
            assert_eq!((vm.firmware(), vm.has_secure_boot(), vm.windows), (Firmware::Bios, false, true), "{firmware}");
        }
    }

    #[test]
    fn an_empty_cpu_model_is_inherited() {
        assert_eq!(clone(json!({ "name": "web", "cpu": "" })).cpu, "x86-64-v2");
    }

    #[test]
    fn a_count_that_covers_an_all_sata_template_also_covers_the_cloud_init_disk() {
        assert_eq!(clone(json!({ "name": "web", "sata_disks": 1 })).bus(1), crate::DiskBus::Sata);
    }

    #[test]
    fn an_empty_list_is_sent_only_to_override_the_template() {
        let vm = json!({ "name": "web", "boot_order": [], "buses": [] });
        let mut image = windows_template();
        assert_eq!(sent(vm.clone(), &image), json!({ "name": "web", "boot_order": [] }));

        image.template.as_mut().unwrap().boot_order.clear();
        assert_eq!(sent(vm, &image), json!({ "name": "web" }));
    }

    #[test]
    fn a_bios_is_requested_without_secure_boot() {
        for firmware in ["bios", "seabios"] {
            let settings = sent(json!({ "name": "web", "firmware": firmware }), &windows_template());
            assert_eq!(settings, json!({ "name": "web", "firmware": "seabios", "secure_boot": false }));
        }
    }
}
