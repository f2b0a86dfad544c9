//! Turns the description of a foreign VM, and the user's flags, into the definition of a new one.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use pollux_api::{
    CreateNic, CreateVm, DiskBus, Firmware, GuardMode, INSTALL_MEMORY_MIB_DEFAULT, NicModel, vm_file::VmSpecFile,
};
use pollux_display::vm::describe_nic_request;
use pollux_state::{
    annotations::is_tag_character,
    limits::{NAME_MAX, NOTES_MAX},
};
use pollux_vm_source::{
    VmSource,
    description::{SourceNic, SourceVm},
};

use super::ImportVmArgs;
use crate::{exit::CliError, vm::nic_arg};

/// The longest name that leaves room for the suffixes of the VM's volumes.
const VM_NAME_MAX: usize = NAME_MAX - "-firmware".len();
/// The longest serial number of a disk.
const SERIAL_MAX: usize = 20;
/// The most unknown settings that a warning lists.
const UNKNOWN_SETTINGS_MAX: usize = 200;
const LINUX_ON_SATA: &str = "Linux cloud kernels have no drivers for SATA and e1000e; if the guest has virtio drivers, \
    as most Linux guests do, add --virtio";

pub(super) struct Translated {
    pub(super) vm: CreateVm,
    pub(super) uuid: Option<String>,
    /// The disks to import, without those that the user skips.
    pub(super) disks: Vec<TranslatedDisk>,
    /// Each NIC, as the summary shows it.
    pub(super) nic_rows: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The findings that need consent.
    pub(super) risks: Vec<String>,
}

/// A disk of the new VM.
pub(super) struct TranslatedDisk {
    /// Its position in the description, from 0.
    pub(super) index: usize,
    /// The file that `--disk` names in place of the described one.
    pub(super) replacement: Option<PathBuf>,
    pub(super) serial: Option<String>,
}

/// A NIC of the new VM.
struct TranslatedNic {
    /// Its number in the description, from 1.
    number: usize,
    old: SourceNic,
    new: CreateNic,
}

impl TranslatedNic {
    fn row(&self) -> String {
        let was = if self.old.network.is_empty() { String::new() } else { format!(" (was on {})", self.old.network) };
        format!("{}: {}{was}", self.number, describe_nic_request(&self.new))
    }

    fn loses_vlans(&self) -> bool {
        let had_vlans = self.old.vlan.is_some() || self.old.trunk.is_some();
        had_vlans && (self.old.vlan != self.new.vlan || self.old.trunk != self.new.trunk)
    }
}

pub(super) fn translate(
    source: &VmSource,
    flags: &ImportVmArgs,
    bridges: &BTreeSet<String>,
) -> Result<Translated, CliError> {
    let old = &source.vm;
    let windows = old.windows || flags.windows;
    let mut lost = described_losses(old);
    let disks = disks(old, flags, &mut lost)?;
    let notes = notes(old, &mut lost);
    let nics = nics(source, flags, bridges)?;
    for nic in nics.iter().filter(|nic| nic.loses_vlans()) {
        lost.push(format!("the VLANs of NIC {}, which --net replaces", nic.number));
    }

    let name = match &flags.name {
        Some(name) => name.clone(),
        None => vm_name(&old.name)?,
    };
    let uefi = flags.firmware.map_or(old.uefi, |kind| Firmware::from(kind) == Firmware::Uefi);
    let old_tags = old.tags.iter().map(|tag| slug(tag, is_tag_character, NAME_MAX)).filter(|tag| !tag.is_empty());
    let mut vm = CreateVm {
        name,
        memory_mib: Some(flags.memory.or(old.memory_mib).unwrap_or(INSTALL_MEMORY_MIB_DEFAULT)),
        vcpus: flags.vcpus.or(old.vcpus),
        nics: nics.iter().map(|nic| nic.new.clone()).collect(),
        screen: true,
        firmware: if uefi { Firmware::Uefi } else { Firmware::SeaBios },
        secure_boot: Some(uefi && old.secure_boot),
        tpm: Some(old.tpm),
        windows,
        start: flags.start,
        protection: flags.protect.map(Into::into),
        node: flags.node.clone(),
        tags: old_tags.chain(flags.tags.clone()).collect(),
        notes,
        ..VmSpecFile::default().into()
    };
    let bus = |disk: &TranslatedDisk| {
        let is_virtio = flags.virtio || old.disks[disk.index].bus.implies_virtio_blk(windows);
        if is_virtio { DiskBus::Virtio } else { DiskBus::Sata }
    };
    let buses: Vec<DiskBus> = disks.iter().map(bus).collect();
    let has_sata_disks = buses.contains(&DiskBus::Sata);
    vm.set_buses(buses);

    let mut warnings = not_carried_over(lost);
    warnings.extend_from_slice(&old.warnings);
    warnings.extend(device_warnings(&vm, flags, has_sata_disks));

    let uuid = if flags.new_identity { None } else { old.uuid.clone() };
    let nic_rows = nics.iter().map(TranslatedNic::row).collect();
    let risks = super::risks::of_description(old, &Vec::from_iter(nics.iter().map(|nic| (&nic.old, &nic.new))));
    Ok(Translated { vm, uuid, disks, nic_rows, warnings, risks })
}

/// The disks to import. A serial number that is invalid or not unique is dropped, and added to `lost`.
fn disks(old: &SourceVm, flags: &ImportVmArgs, lost: &mut Vec<String>) -> Result<Vec<TranslatedDisk>, CliError> {
    if let Some((number, _)) = flags.disks.iter().find(|(number, _)| !(1..=old.disks.len()).contains(number)) {
        return Err(CliError::usage(format!("--disk {number}: the VM has {} disks, counted from 1", old.disks.len())));
    }

    let mut disks = Vec::new();
    let mut serials = BTreeSet::new();
    for (index, disk) in old.disks.iter().enumerate() {
        let replacement = match flags.disks.iter().rfind(|(number, _)| *number == index + 1) {
            // The user gave `--disk NUMBER=skip`.
            Some((_, None)) => continue,
            Some((_, Some(file))) => Some(file.clone()),
            None => None,
        };
        let mut serial = None;
        if let Some(old_serial) = &disk.serial {
            if is_valid_serial(old_serial) && serials.insert(old_serial) {
                serial = Some(old_serial.clone());
            } else {
                lost.push(format!("the serial number of {}", disk.slot));
            }
        }
        disks.push(TranslatedDisk { index, replacement, serial });
    }
    Ok(disks)
}

fn is_valid_serial(serial: &str) -> bool {
    serial.len() <= SERIAL_MAX && serial.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter))
}

/// The VM's notes without control characters. If they have to be cut, that is added to `lost`.
fn notes(old: &SourceVm, lost: &mut Vec<String>) -> String {
    let mut notes = old.notes.replace(|letter: char| letter.is_control() && letter != '\n', "");
    if notes.len() > NOTES_MAX {
        notes.truncate(notes.floor_char_boundary(NOTES_MAX));
        lost.push(format!("its notes beyond {NOTES_MAX} bytes"));
    }
    notes
}

/// The steps that the user has to take for the new VM's disks and NICs.
fn device_warnings(vm: &CreateVm, flags: &ImportVmArgs, has_sata_disks: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    for file in flags.disks.iter().filter_map(|(_, file)| file.as_ref()) {
        warnings.push(format!("make sure that no VM writes to {} during the import", file.display()));
    }
    for mtu in vm.nics.iter().filter(|nic| nic.model == Some(NicModel::E1000e)).filter_map(|nic| nic.mtu) {
        warnings.push(format!("an e1000e NIC cannot tell the guest its MTU; set {mtu} in the guest"));
    }
    if has_sata_disks && !vm.windows {
        warnings.push(LINUX_ON_SATA.to_owned());
    }
    warnings
}

/// The parts of a described VM that no import keeps.
pub(super) fn described_losses(vm: &SourceVm) -> Vec<String> {
    let mut lost = vm.unsupported.clone();
    if vm.uefi {
        lost.push("its UEFI variables; the firmware looks for BOOTX64.EFI and Debian's boot loader".to_owned());
    }
    if vm.tpm {
        lost.push("the content of its TPM; suspend BitLocker first, or have the recovery key ready".to_owned());
    }
    if !vm.unknown_settings.is_empty() {
        let keys: Vec<_> = vm.unknown_settings.iter().take(UNKNOWN_SETTINGS_MAX).map(String::as_str).collect();
        let rest = vm.unknown_settings.len() - keys.len();
        let more = if rest > 0 { format!(", and {rest} more") } else { String::new() };
        lost.push(format!("these settings, which Pollux does not know: {}{more}", keys.join(", ")));
    }
    lost
}

pub(super) fn not_carried_over(lost: Vec<String>) -> Vec<String> {
    lost.into_iter().map(|what| format!("not carried over: {what}")).collect()
}

/// The text in lower case, with one dash for each run of other characters.
fn slug(text: &str, is_allowed: fn(char) -> bool, max: usize) -> String {
    let lower_case = text.to_lowercase();
    let words: Vec<&str> = lower_case.split(|letter| !is_allowed(letter)).filter(|word| !word.is_empty()).collect();
    let joined = words.join("-");
    let slug = joined.trim_start_matches(|letter: char| !letter.is_ascii_alphanumeric());
    slug[..slug.len().min(max)].trim_end_matches('-').to_owned()
}

fn vm_name(old: &str) -> Result<String, CliError> {
    // A name must start with a letter.
    let first = old.chars().find(char::is_ascii_alphanumeric);
    let prefix = if first.is_some_and(|first| first.is_ascii_digit()) { "vm-" } else { "" };
    let name = slug(&format!("{prefix}{old}"), |letter| letter.is_ascii_alphanumeric(), VM_NAME_MAX);
    if name.is_empty() {
        return Err(CliError::usage(format!("the VM's name {old:?} has none of the letters a to z"))
            .hint("give it one with --name"));
    }
    Ok(name)
}

fn nics(source: &VmSource, flags: &ImportVmArgs, bridges: &BTreeSet<String>) -> Result<Vec<TranslatedNic>, CliError> {
    // A disk image has no description, so each --net is a NIC.
    let unnamed = |target: &String| (SourceNic::default(), Some(target.clone()));
    let pairs = if source.is_described {
        targets(&source.vm, &flags.networks)?
    } else {
        flags.networks.iter().map(unnamed).collect()
    };

    let mut nics = Vec::new();
    for (number, (old, target)) in (1..).zip(pairs) {
        let new = match target {
            Some(target) if target.eq_ignore_ascii_case("none") => continue,
            Some(target) => nic_arg::nic(&target).map_err(|error| error.context("--net"))?,
            None if bridges.contains(&old.network) => CreateNic { bridge: old.network.clone(), ..CreateNic::default() },
            None => return Err(unmapped_network_error(&old, bridges)),
        };
        let new = inherit_settings(new, &old, flags);
        nics.push(TranslatedNic { number, old, new });
    }
    Ok(nics)
}

fn unmapped_network_error(nic: &SourceNic, bridges: &BTreeSet<String>) -> CliError {
    let known = bridges.iter().take(8).cloned().collect::<Vec<_>>().join(", ");
    let why = format!("the VM has a NIC on the network {:?}, and no host has a bridge of that name", nic.network);
    let hint = format!("map it with --net NETWORK=BRIDGE, or all networks with --net BRIDGE; the hosts have: {known}");
    CliError::usage(why).hint(hint)
}

/// Takes the settings that `--net` leaves open from the old NIC.
fn inherit_settings(mut new: CreateNic, old: &SourceNic, flags: &ImportVmArgs) -> CreateNic {
    if new.mac.is_none() && !flags.new_identity {
        new.mac = old.mac.clone();
    }
    new.mtu = new.mtu.or(old.mtu);
    // The guest may be a router or a DHCP server, and must not go silent.
    new.guard.get_or_insert(GuardMode::Count);
    if new.vlan.is_none() && new.trunk.is_none() {
        new.vlan = old.vlan;
        new.trunk = old.trunk.clone();
    }
    if new.model.is_none() && !old.virtio && !flags.virtio {
        new.model = Some(NicModel::E1000e);
    }
    new
}

/// Each NIC, with the text after `NETWORK=` or `NUMBER=` of the --net that applies to it. The name of a network may
/// contain anything, and takes precedence over a number that is spelled the same.
fn targets(vm: &SourceVm, flags: &[String]) -> Result<Vec<(SourceNic, Option<String>)>, CliError> {
    let by_network = |nic: &SourceNic, flag: &String| {
        let (network, rest) = flag.split_at_checked(nic.network.len())?;
        let target = rest.strip_prefix('=')?;
        if network.eq_ignore_ascii_case(&nic.network) { Some(target.to_owned()) } else { None }
    };

    let mut by_number = BTreeMap::new();
    let mut others = None;
    for flag in flags.iter().filter(|flag| vm.nics.iter().all(|nic| by_network(nic, flag).is_none())) {
        // An `=` after a comma belongs to an option of the bridge, as in `br0,vlan=5`.
        let Some((name, target)) = flag.split_once('=').filter(|(name, _)| !name.contains(',')) else {
            others = Some(flag.clone());
            continue;
        };
        let Some(number) = name.parse().ok().filter(|number| (1..=vm.nics.len()).contains(number)) else {
            let networks: BTreeSet<_> = vm.nics.iter().map(|nic| &nic.network).collect();
            return Err(CliError::usage(format!("--net {flag}: the VM has no such network; it has {networks:?}")));
        };
        by_number.insert(number, target.to_owned());
    }

    let mut targets = Vec::new();
    for (number, nic) in (1..).zip(&vm.nics) {
        let named = by_number.remove(&number).or_else(|| flags.iter().find_map(|flag| by_network(nic, flag)));
        targets.push((nic.clone(), named.or_else(|| others.clone())));
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_names_become_valid_ones() {
        let names = ["Web Server (Prod)", "2019_DC.example.com", "größe", "a-very-long-name-of-a-virtual--machine"];
        assert_eq!(
            names.map(|name| vm_name(name).unwrap()),
            ["web-server-prod", "vm-2019-dc-example-com", "gr-e", "a-very-long-name-of-a-virtual-m"]
        );
        assert!(vm_name("сервер").unwrap_err().todo.contains("--name"));
    }

    #[test]
    fn networks_are_mapped_by_name_or_by_default() {
        let nic = |network: &str| SourceNic { network: network.into(), ..SourceNic::default() };
        let mut vm = SourceVm::default();
        vm.nics = vec![nic("VM Network"), nic("vlan=20, DMZ"), nic("other")];
        let mapped = |flags: &[&str]| {
            let flags: Vec<_> = flags.iter().map(|flag| (*flag).to_owned()).collect();
            targets(&vm, &flags)
                .map(|pairs| pairs.into_iter().map(|(_, target)| target.unwrap_or_default()).collect::<Vec<_>>())
        };
        assert_eq!(
            mapped(&["br9,vlan=5", "vm network=br0", "vlan=20, DMZ=br1,vlan=20"]).unwrap(),
            ["br0", "br1,vlan=20", "br9,vlan=5"]
        );
        assert_eq!(mapped(&["other=br1", "3=br2", "1=none"]).unwrap(), ["none", "", "br2"]);
        assert_eq!(mapped(&["other=none"]).unwrap(), ["", "", "none"]);
        assert!(mapped(&["VM Netwrok=br0"]).unwrap_err().message.contains("\"VM Network\""));
    }
}
