//! The objects that a site declares.

use std::collections::{BTreeMap, BTreeSet};

use pollux_api::{CloudInit, SetBackupJob, vm_file::VmSpecFile};

/// Objects that are managed together, each by its name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Site {
    /// Recorded in the objects that it creates. Empty: nothing is recorded, so nothing can be pruned.
    pub name: String,
    pub images: BTreeMap<String, ImageResource>,
    pub volumes: BTreeMap<String, VolumeResource>,
    pub vms: BTreeMap<String, VmResource>,
    pub backup_jobs: BTreeMap<String, SetBackupJob>,
}

/// An image. It never changes once it exists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageResource {
    /// Its path on this machine, or an `ssh://` URL.
    pub file: String,
    /// Its pools, as `NODE:POOL`; by default the cluster chooses.
    pub pools: Vec<String>,
    /// Free text.
    pub notes: String,
}

/// The size and pools that a site asks for a volume to have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeResource {
    /// Its size, in bytes. It can only grow.
    pub size_bytes: u64,
    /// The pools in which it is created, as `NODE:POOL`; by default the two with the most room.
    pub pools: Vec<String>,
}

/// The settings that a site asks for a VM to have, and how to create it if it is missing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmResource {
    /// Its settings. `start` is enforced if it is given; otherwise only a new VM is started.
    pub settings: VmSpecFile,
    /// If present, an existing VM keeps all settings but these keys of the file. Otherwise they return to their
    /// defaults, except for those that protect it.
    pub only: Option<BTreeSet<String>>,
    /// The image that it is created from.
    pub from: Option<String>,
    /// The size of its first disk, in bytes. It can only grow.
    pub disk_bytes: Option<u64>,
    /// The pools in which its disks are created, as `NODE:POOL`.
    pub pools: Vec<String>,
    /// The settings for cloud-init when it is created.
    pub cloud_init: Option<CloudInit>,
    /// It gets no cloud-init disk, even if its image expects one.
    pub no_cloud_init: bool,
    /// The volumes that were created with it, if the caller knows them. Otherwise their names tell.
    pub own_volumes: Option<Vec<String>>,
}

impl VmResource {
    /// The volumes that its settings name.
    pub(crate) fn named_volumes(&self) -> impl Iterator<Item = &String> {
        let VmSpecFile { volumes, discs, firmware_vars, tpm_state, .. } = &self.settings;
        volumes.iter().chain(discs).chain(firmware_vars).chain(tpm_state)
    }

    /// The VMs that its affinity rules name.
    pub(crate) fn related_vms(&self) -> impl Iterator<Item = &String> {
        self.settings.place.apart_from.iter().chain(&self.settings.place.together_with)
    }
}
