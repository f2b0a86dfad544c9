//! The description of a VM in a backup: `vm.toml`, and `hardware.json` for what the cluster chose.

use std::collections::BTreeMap;

use pollux_api::{ApiError, CreateVm, ErrorCode, GuardMode, vm_file::VmSpecFile};
use pollux_backup::{BackupContents, BackupFiles};
use pollux_state::{
    ClusterState,
    backup::BackupIdentity,
    feature_level::GUARDS_SINCE,
    smbios_uuid::SmbiosUuid,
    vm::{DiskRole, Vm, VmSpec},
    volume::Volume,
};
use serde::{Deserialize, Serialize};

use crate::vms::spec_conversions::spec_to_api;

/// The properties of a machine that its guest would miss. Later versions may add fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Hardware {
    pub(super) uuid: Option<SmbiosUuid>,
    /// The hotplug port of each disk and each NIC, in their order. Guests name NICs after their ports.
    disk_ports: Vec<u8>,
    nic_ports: Vec<u8>,
    extra_disk_groups: u8,
    /// False if the cluster had no guards, so that a NIC that names none was unguarded.
    knows_guards: bool,
    /// The pools of each volume, as `NODE:POOL`.
    pub(super) pools: BTreeMap<String, Vec<String>>,
}

/// A VM as its backup describes it.
pub(super) struct Definition {
    pub(super) vm: CreateVm,
    /// The serial numbers, by volume.
    pub(super) serials: BTreeMap<String, String>,
    pub(super) hardware: Hardware,
    /// The VM that was backed up.
    pub(super) identity: Option<BackupIdentity>,
}

/// The volumes that a backup has: all but ISOs.
pub(super) fn volumes_of<'a>(state: &'a ClusterState, vm: &'a Vm) -> impl Iterator<Item = &'a Volume> {
    let disks = vm.spec.disks.iter().filter(|disk| !matches!(disk.role, DiskRole::Iso(_)));
    disks.filter_map(|disk| state.volumes.get(&disk.volume))
}

/// The files for the VM as it runs, without its pending changes.
pub(super) fn files(state: &ClusterState, vm: &Vm) -> Result<BackupFiles, ApiError> {
    let disks = vm.spec.data_disks().filter_map(|disk| state.volumes.get(&disk.volume));
    let serials = disks.map(|volume| (volume.name.clone(), volume.serial())).collect();
    let file = VmSpecFile { serials, ..VmSpecFile::from(spec_to_api(state, vm, &vm.spec)) };

    let pools_of = |volume: &Volume| {
        // The target of a storage migration is left out, or a restore would create one replica too many.
        let staying = volume.replicas.keys().filter(|id| volume.migration.is_none_or(|moving| moving.to != **id));
        (volume.name.clone(), staying.map(|id| state.replica_location(volume, *id)).collect())
    };
    let port = |slot: usize| u8::try_from(slot).unwrap_or(u8::MAX);
    let hardware = Hardware {
        uuid: vm.spec.uuid,
        disk_ports: vm.spec.disk_slots().map(|(_, slot)| port(slot)).collect(),
        nic_ports: vm.spec.nic_slots().map(|(_, slot)| port(slot)).collect(),
        extra_disk_groups: vm.spec.ports.as_ref().map_or(0, |ports| ports.extra_disk_groups),
        knows_guards: state.level >= GUARDS_SINCE,
        pools: volumes_of(state, vm).map(pools_of).collect(),
    };

    let internal =
        |error: &dyn std::fmt::Display| ApiError::internal(format!("cannot describe VM {}: {error}", vm.spec.name));
    Ok(BackupFiles {
        definition: file.to_text().map_err(|error| internal(&error))?,
        hardware: serde_json::to_string_pretty(&hardware).map_err(|error| internal(&error))?,
    })
}

impl Definition {
    /// Reads the description of the VM from a backup. A failure is taken to mean that a newer version wrote it.
    pub(super) fn parse(BackupContents { info, files, .. }: &BackupContents) -> Result<Self, ApiError> {
        let unreadable = |error: &dyn std::fmt::Display| {
            ApiError::new(ErrorCode::UpgradeRequired, format!("cannot read the VM's definition in the backup: {error}"))
                .hint("use the version of Pollux that made it, or copy its disks out with `pollux backup get`")
        };
        let mut file = VmSpecFile::parse(&files.definition).map_err(|error| unreadable(&error))?;
        let hardware =
            if files.hardware.is_empty() { Ok(Hardware::default()) } else { serde_json::from_str(&files.hardware) };
        let hardware: Hardware = hardware.map_err(|error| unreadable(&error))?;
        if !hardware.knows_guards {
            // Like any VM from before there were guards, it may be a router.
            file.nic.iter_mut().for_each(|nic| nic.guard = Some(GuardMode::Count));
        }
        Ok(Self {
            identity: BackupIdentity::parse(&info.vm_identity),
            serials: std::mem::take(&mut file.serials),
            vm: file.into(),
            hardware,
        })
    }
}

impl Hardware {
    /// Puts the devices of the restored VM where they were.
    pub(super) fn apply(&self, mut spec: VmSpec) -> VmSpec {
        // The saved ports are in device order, since volume IDs and MAC addresses may be new. Guests name NICs after
        // their ports.
        let disks = spec.data_disks().map(|disk| disk.volume).zip(self.disk_ports.iter().copied()).collect();
        let nics = spec.nics.iter().map(|nic| nic.mac).zip(self.nic_ports.iter().copied()).collect();
        if let Some(ports) = &mut spec.ports {
            ports.disks = disks;
            ports.nics = nics;
            ports.extra_disk_groups = self.extra_disk_groups;
        }
        VmSpec { uuid: self.uuid, ..spec }.assign_ports()
    }
}
