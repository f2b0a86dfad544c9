//! Turns the declaration of a VM into the request that creates it, or into the definition that an existing VM should
//! have.

use std::collections::{BTreeMap, BTreeSet};

use pollux_api::{
    ApiError, CloudInit, CreateNic, CreateVm, DiskBus, Firmware, GuestWatchdogAction, ImageView, PartialVm,
    VmFromImage, VmSettings, VmView, unless_default, vm_file::VmSpecFile,
};
use pollux_state::{
    limits::NIC_MTU_DEFAULT,
    nic_guard::{Allowance, format_ip, parse_ip},
    own_volumes::is_named_after,
    vlan::VlanTrunk,
};
use serde_json::{Map, Value};

use crate::resources::{Site, VmResource};

impl VmResource {
    /// The request for a new VM, without the rules about VMs that do not exist yet.
    pub(crate) fn to_create(&self, site: &Site, name: &str, exists: impl Fn(&String) -> bool) -> PartialVm {
        let mut vm = self.declared(site, name);
        // A new NIC has no VLANs to remove, and a daemon that is not upgraded yet refuses these values.
        for nic in vm.settings.nics.iter_mut().flatten() {
            nic.vlan.take_if(|vlan| *vlan == 0);
            nic.trunk.take_if(|trunk| trunk.is_empty());
        }
        if let Some(placement) = &mut vm.settings.placement {
            let is_known = |other: &String| exists(other) || !site.vms.contains_key(other);
            placement.apart_from.retain(is_known);
            placement.together_with.retain(is_known);
        }
        vm
    }

    /// The settings in the file, with those that follow from them.
    fn declared(&self, site: &Site, name: &str) -> PartialVm {
        let mut vm = PartialVm::from(self.settings.clone());
        vm.settings.name = Some(name.to_owned());
        vm.settings.managed_by = Some(site.name.clone());
        if self.implies_uefi() {
            vm.settings.firmware = Some(Firmware::Uefi);
        }
        vm
    }

    /// Secure Boot needs UEFI, so a file need not say that.
    fn implies_uefi(&self) -> bool {
        self.settings.secure_boot == Some(true) && self.settings.firmware.is_none()
    }

    pub(crate) fn to_clone(&self, mut vm: PartialVm, image: &ImageView) -> VmFromImage {
        vm.adapt_to_older_daemons(image);
        let cloud_init = match &self.cloud_init {
            _ if self.no_cloud_init => None,
            Some(settings) => Some(settings.clone()),
            None if image.expects_cloud_init() => Some(CloudInit::default()),
            None => None,
        };
        VmFromImage { vm, disk_bytes: self.disk_bytes, pools: self.pools.clone(), cloud_init }
    }

    /// The complete definition that an existing VM should have, but for its disks.
    pub(crate) fn wanted(
        &self,
        site: &Site,
        images: &BTreeMap<String, ImageView>,
        current: &CreateVm,
    ) -> Result<CreateVm, ApiError> {
        let image = self.from.as_ref().and_then(|name| images.get(name));
        let is_image_deleted = self.from.is_some() && image.is_none();

        let wanted = if let Some(keys) = &self.only {
            self.merge_into(current, keys)?
        } else if is_image_deleted {
            // The defaults that came from a deleted template are unknown, so only the given keys are managed.
            let given_keys = fields(&self.settings).keys().cloned().collect();
            self.merge_into(current, &given_keys)?
        } else {
            let mut vm = self.declared(site, &current.name);
            keep_protections(&mut vm.settings, current);
            let template = image.and_then(|image| image.template.as_ref());
            if let Some(template) = template {
                spare_older_clone(&mut vm.settings, template, current);
            }
            let mut vm = match image {
                Some(image) => vm.with_image(image),
                None => vm.into(),
            };
            if let Some(template) = template {
                keep_buses_of_added_disks(&mut vm, self.settings.sata_disks, template, current);
            }
            vm
        };
        Ok(resolve(wanted, current))
    }

    /// The current definition, with these keys as they are declared. A key without a value returns to its default.
    fn merge_into(&self, current: &CreateVm, keys: &BTreeSet<String>) -> Result<CreateVm, ApiError> {
        let given = fields(&self.settings);
        let mut merged = fields(&current.clone().into());
        // The two keys are one setting.
        if keys.contains("buses") || keys.contains("sata-disks") {
            merged.retain(|key, _| key != "buses" && key != "sata-disks");
        }
        for key in keys {
            match (merged.get_mut(key), given.get(key).cloned()) {
                (Some(Value::Object(old)), Some(Value::Object(new))) => old.extend(new),
                (_, Some(new)) => {
                    merged.insert(key.clone(), new);
                }
                (_, None) => {
                    merged.remove(key);
                }
            }
        }

        let file: VmSpecFile =
            serde_json::from_value(merged.into()).map_err(|error| ApiError::internal(error.to_string()))?;
        let mut vm = CreateVm::from(file);
        vm.nics = CreateNic::changed_from(vm.nics, &current.nics);
        if self.implies_uefi() {
            vm.firmware = Firmware::Uefi;
        }
        // A `windows` that the file does not declare, such as a template's, must not turn a declared BIOS into UEFI.
        let declares_bios = self.settings.firmware == Some(Firmware::Bios) && self.settings.windows != Some(true);
        if declares_bios && vm.windows && current.firmware() == Firmware::Bios {
            vm.firmware = Firmware::SeaBios;
        }
        Ok(vm)
    }

    /// The disks that an existing VM should have: those from its image, and the declared ones in their order.
    pub(crate) fn wanted_disks(&self, site: &Site, view: &VmView, current: &CreateVm) -> Vec<String> {
        let declared = &self.settings.volumes;
        let is_managed = match &self.only {
            Some(keys) => keys.contains("volumes"),
            None => self.from.is_some() || !declared.is_empty() || !current.kernel.is_empty(),
        };
        if !is_managed {
            return current.volumes.clone();
        }

        let is_own = |volume: &&String| !declared.contains(volume) && self.came_with_vm(site, view, volume);
        let attached: Vec<_> = current.volumes.iter().filter(|volume| declared.contains(volume)).cloned().collect();
        match declared.strip_prefix(attached.as_slice()) {
            // The declaration reorders nothing, so the disks that stay keep their order, and new ones come last.
            Some(new) => {
                let kept = current.volumes.iter().filter(|volume| is_own(volume) || attached.contains(volume));
                kept.chain(new).cloned().collect()
            }
            None => current.volumes.iter().filter(is_own).chain(declared).cloned().collect(),
        }
    }

    /// True for a disk that the VM keeps although it is not declared.
    fn came_with_vm(&self, site: &Site, view: &VmView, volume: &String) -> bool {
        let Some(first) = view.disks.first().map(|disk| &disk.volume) else { return false };
        if self.from.is_some() && volume == first {
            return true;
        }
        if let Some(own) = &self.own_volumes {
            return own.contains(volume);
        }
        let is_fully_declared = self.from.is_none() && self.only.is_none();
        if is_fully_declared || site.volumes.contains_key(volume) {
            return false;
        }

        let is_recorded = view.disks.iter().any(|disk| disk.volume == *volume && disk.made_with_vm);
        if is_recorded || is_named_after(volume, &view.name) {
            return true;
        }
        // Earlier versions recorded nothing at a rename, but a cloud-init disk tells the VM's first name.
        let has_seed_of_first = view.disks.iter().any(|disk| disk.volume == format!("{first}-seed"));
        has_seed_of_first && is_named_after(volume, first)
    }
}

/// The keys that a file has, with their values.
fn fields(file: &VmSpecFile) -> Map<String, Value> {
    fn without_nulls(value: Value) -> Value {
        let Value::Object(fields) = value else { return value };
        fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key, without_nulls(value)))
            .collect()
    }
    without_nulls(serde_json::json!(file)).as_object().cloned().unwrap_or_default()
}

/// A VM loses its watchdog, Secure Boot or its TPM only if the file says so.
fn keep_protections(declared: &mut VmSettings, current: &CreateVm) {
    declared.watchdog = declared.watchdog.or(unless_default(current.watchdog));
    declared.tpm = declared.tpm.or(unless_default(current.has_tpm()));
    // A file that asks for a BIOS has given up Secure Boot.
    if current.has_secure_boot()
        && declared.secure_boot.is_none()
        && declared.firmware.is_none_or(|firmware| firmware == Firmware::Uefi)
    {
        declared.secure_boot = Some(true);
        declared.firmware = Some(Firmware::Uefi);
    }
}

/// Up to 0.4.0 a clone did not get its template's watchdog, and a file could not turn off what the template had turned
/// on. An upgrade must not change such a VM, so `declared` yields wherever `current` is as those rules made it.
fn spare_older_clone(declared: &mut VmSettings, template: &CreateVm, current: &CreateVm) {
    if current.watchdog == GuestWatchdogAction::None {
        declared.watchdog.get_or_insert(GuestWatchdogAction::None);
    }
    if template.screen && current.screen {
        declared.screen = Some(true);
    }
    if template.windows && current.windows && declared.windows == Some(false) {
        declared.windows = None;
    }
    if current.firmware() == Firmware::Uefi && declared.firmware == Some(Firmware::Bios) {
        declared.firmware = None;
    }
    // A file's initrd counted only beside its own kernel.
    if declared.kernel.as_deref().is_none_or(str::is_empty) && current.initrd == template.initrd {
        declared.initrd = None;
    }

    // A file could only add to the template's count of SATA disks.
    let inherited = template.inherited_settings();
    let declares_buses = declared.buses.is_some() || declared.sata_disks.is_some_and(|count| count > 0);
    let sata_disks = declared.sata_disks.max(inherited.sata_disks);
    let buses = if declares_buses { declared.buses.clone() } else { inherited.buses };
    let older = current.clone().with_changes(VmSettings { sata_disks, buses: buses.clone(), ..VmSettings::default() });
    // Disks may have been hotplugged since, so only the template's own count. With `buses`, however, the two rules
    // differ only in the disks after the listed ones.
    let disk_count = current.volumes.len();
    let compared = if declared.buses.is_some() { disk_count } else { disk_count.min(template.volumes.len()) };
    if (0..compared).all(|position| older.bus(position) == current.bus(position)) {
        declared.sata_disks = sata_disks;
        declared.buses = buses;
    }
}

/// A template with only SATA disks passes on "all disks". That is meant for those with which its clone is created: a
/// disk that was hotplugged later is a virtio disk, and stays one unless the `declared` count covers it.
fn keep_buses_of_added_disks(wanted: &mut CreateVm, declared: Option<u8>, template: &CreateVm, current: &CreateVm) {
    let is_all_inherited = wanted.sata_disks == u8::MAX && wanted.buses.is_empty() && declared != Some(u8::MAX);
    if !is_all_inherited {
        return;
    }
    let sata_count = template.volumes.len().max(declared.unwrap_or_default().into());
    let bus_at = |position| if position < sata_count { DiskBus::Sata } else { current.bus(position) };
    let buses: Vec<DiskBus> = (0..current.volumes.len()).map(bus_at).collect();
    // While all are SATA disks, the guest may have no virtio driver, so a new disk should be one too.
    if buses.contains(&DiskBus::Virtio) {
        wanted.set_buses(buses);
    }
}

/// Fills in the defaults, and what the cluster has chosen, so that an unchanged VM equals its current definition.
fn resolve(mut vm: CreateVm, current: &CreateVm) -> CreateVm {
    vm.nics = CreateNic::defined_over(vm.nics, &current.nics);
    for (index, nic) in vm.nics.iter_mut().enumerate() {
        nic.mac = match &nic.mac {
            Some(mac) => Some(mac.to_lowercase()),
            None => current.nics.get(index).and_then(|old| old.mac.clone()),
        };
        nic.mtu.get_or_insert(NIC_MTU_DEFAULT);
        if let Some(Ok(trunk)) = nic.trunk.as_deref().map(str::parse::<VlanTrunk>) {
            nic.trunk = Some(trunk.to_string());
        }
        normalize(&mut nic.allow, str::parse, |allowance: Allowance| allowance.to_string());
        normalize(&mut nic.ips, parse_ip, format_ip);
    }
    if vm.nics != current.nics {
        // The daemon would take what they omit from the current NICs once more.
        vm.nics.iter_mut().for_each(|nic| nic.name_kept_defaults(&current.nics));
    }
    let sorted_tags: BTreeSet<_> = vm.tags.iter().map(|tag| tag.to_lowercase()).collect();
    vm.tags = sorted_tags.into_iter().collect();
    vm.resolved_for(current)
}

/// Sorts and spells a list as the cluster does. An invalid one stays, for the daemon to refuse.
fn normalize<T: Ord, E>(list: &mut Option<Vec<String>>, parse: fn(&str) -> Result<T, E>, format: fn(T) -> String) {
    if let Some(texts) = list
        && let Ok(items) = texts.iter().map(|text| parse(text)).collect::<Result<BTreeSet<T>, E>>()
    {
        *texts = items.into_iter().map(format).collect();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TURNED_OFF: &str = "firmware = 'bios'\nwindows = false\nscreen = false\nsata-disks = 0";

    fn template() -> ImageView {
        let settings = json!({
            "name": "golden", "volumes": ["root"], "memory_mib": 64, "vcpus": 1, "firmware": "uefi", "windows": true,
            "secure_boot": false, "tpm": false, "screen": true, "sata_disks": 1, "watchdog": "restart",
        });
        let image = json!({
            "name": "golden", "kind": "template", "template": settings, "size_bytes": 1, "volumes": [], "pools": [],
            "notes": "", "managed_by": "", "created": 0,
        });
        serde_json::from_value(image).unwrap()
    }

    /// A clone of the template, with `changes`.
    fn existing(changes: Value) -> CreateVm {
        template().template.unwrap().with_changes(serde_json::from_value(changes).unwrap())
    }

    /// The definition that `file` gives the clone `current`, if it manages `only` these keys.
    fn definition(file: &str, only: Option<BTreeSet<String>>, current: &CreateVm) -> CreateVm {
        let settings = VmSpecFile::parse(file).unwrap();
        let resource = VmResource { settings, only, from: Some("golden".into()), ..VmResource::default() };
        let images = BTreeMap::from([("golden".to_owned(), template())]);
        resource.wanted(&Site::default(), &images, current).unwrap()
    }

    /// The settings that a complete `file` changes in the clone `current`.
    fn planned(file: &str, current: &CreateVm) -> Value {
        let mut wanted = definition(file, None, current);
        wanted.set_buses(vec![wanted.bus(0)]);
        json!(current.changes_to(&wanted))
    }

    #[test]
    fn a_clone_from_an_older_version_stays_unchanged() {
        let older = existing(json!({ "watchdog": "none" }));
        assert_eq!(planned("", &older), json!({}));
        assert_eq!(planned(TURNED_OFF, &older), json!({}));
        assert_eq!(planned("initrd = '/boot/initrd'", &older), json!({}));
    }

    #[test]
    fn a_new_clone_stays_unchanged() {
        assert_eq!(planned("", &existing(json!({}))), json!({}));
        let turned_off = existing(json!({ "firmware": "bios", "windows": false, "screen": false, "sata_disks": 0 }));
        assert_eq!(planned(TURNED_OFF, &turned_off), json!({}));
    }

    #[test]
    fn only_a_declaration_removes_a_protection() {
        let on = json!({ "protection": "lockstep", "watchdog": "restart", "secure_boot": true, "tpm": true });
        let current = existing(on);
        assert_eq!(planned("", &current), json!({}));
        assert_eq!(definition("", Some(BTreeSet::new()), &current), current, "as Terraform and Ansible do");

        let off = json!({ "protection": "none", "watchdog": "none", "secure_boot": false, "tpm": false });
        assert_eq!(planned("protect = 'none'\nwatchdog = 'none'\nsecure-boot = false\ntpm = false", &current), off);
    }

    #[test]
    fn a_declared_watchdog_is_enforced() {
        assert_eq!(planned("watchdog = 'none'", &existing(json!({}))), json!({ "watchdog": "none" }));
        let older = existing(json!({ "watchdog": "none" }));
        assert_eq!(planned("watchdog = 'restart'", &older), json!({ "watchdog": "restart" }));
    }

    #[test]
    fn a_merge_keeps_the_declared_bios_of_a_windows_clone() {
        let current = existing(json!({ "firmware": "seabios" }));
        let keys = BTreeSet::from(["firmware".to_owned(), "windows".to_owned()]);
        let only_firmware = BTreeSet::from(["firmware".to_owned()]);

        assert_eq!(definition("firmware = 'bios'", Some(only_firmware), &current), current);
        assert_eq!(definition("firmware = 'bios'\nwindows = true", Some(keys), &current).firmware(), Firmware::Uefi);
    }

    #[test]
    fn an_older_clone_keeps_its_sata_boot_disk_after_a_hotplug() {
        let older = existing(json!({ "volumes": ["root", "hotplugged"] }));
        assert_eq!(definition("sata-disks = 0", None, &older).bus(0), DiskBus::Sata);
    }

    #[test]
    fn a_hotplugged_disk_of_an_all_sata_clone_stays_a_virtio_disk() {
        let current = existing(json!({ "volumes": ["root", "seed", "hotplugged"], "sata_disks": 2 }));
        let buses = |file: &str| {
            let wanted = definition(file, None, &current);
            [0, 1, 2].map(|position| wanted.bus(position))
        };

        assert_eq!(buses(""), [DiskBus::Sata, DiskBus::Sata, DiskBus::Virtio]);
        assert_eq!(buses("sata-disks = 1"), [DiskBus::Sata, DiskBus::Sata, DiskBus::Virtio]);
        assert_eq!(buses("sata-disks = 3"), [DiskBus::Sata; 3]);
    }

    #[test]
    fn a_new_clone_with_declared_buses_keeps_its_virtio_cloud_init_disk() {
        let current = existing(json!({ "volumes": ["root", "seed"], "sata_disks": 0 }));
        assert_eq!(definition("buses = ['virtio']", None, &current).bus(1), DiskBus::Virtio);
    }
}
