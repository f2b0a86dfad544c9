//! Finds a disk within the storage that a description names for it, so that it can be adopted there.

use std::path::Path;

use super::{DiskContent, StorageVolume};

impl DiskContent {
    /// The name by which the description knows the disk's storage: a Proxmox storage, a libvirt pool, a pool of Ceph, or
    /// the directory of its file.
    #[must_use]
    pub fn storage(&self) -> Option<&str> {
        match self {
            Self::Volume(StorageVolume { storage, .. }) | Self::Rbd { pool: storage, .. } => Some(storage),
            Self::File(path) => Path::new(path).parent()?.to_str(),
            Self::Blank | Self::Unavailable(_) => None,
        }
    }

    /// The name of its RBD image, or the path of its file from `storage`. `None`: it is elsewhere.
    #[must_use]
    pub fn name_in(&self, storage: &str) -> Option<String> {
        match self {
            Self::File(path) if storage.starts_with('/') => {
                Some(Path::new(path).strip_prefix(storage).ok()?.to_str()?.to_owned())
            }
            _ if self.storage() != Some(storage) => None,
            Self::Volume(StorageVolume { is_proxmox: true, name, .. }) => Some(proxmox_name(name)),
            Self::Volume(StorageVolume { name, .. }) | Self::Rbd { image: name, .. } => Some(name.clone()),
            Self::File(_) | Self::Blank | Self::Unavailable(_) => None,
        }
    }
}

/// A file is `ID/FILE`, and an RBD image has no directory. A linked clone has its base in front.
fn proxmox_name(volume: &str) -> String {
    match volume.rsplit('/').collect::<Vec<_>>()[..] {
        [file, id, ..] if id.parse::<u32>().is_ok() => format!("images/{id}/{file}"),
        [image, ..] => image.to_owned(),
        [] => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_found_only_in_its_own_storage() {
        let proxmox = |name: &str| {
            DiskContent::Volume(StorageVolume { is_proxmox: true, storage: "old".into(), name: name.into() })
        };
        let rbd = DiskContent::Rbd { pool: "vms/lab".into(), image: "db".into() };
        let file = DiskContent::File("/mnt/nas/db/root.img".into());

        for (disk, storage, name) in [
            (&proxmox("vm-100-disk-0"), "old", Some("vm-100-disk-0")),
            (&proxmox("base-9000-disk-0/vm-100-disk-0"), "old", Some("vm-100-disk-0")),
            (&proxmox("100/vm-100-disk-0.raw"), "old", Some("images/100/vm-100-disk-0.raw")),
            (&proxmox("vm-100-disk-0"), "other", None),
            (&rbd, "vms/lab", Some("db")),
            (&rbd, "vms", None),
            (&file, "/mnt/nas/", Some("db/root.img")),
            (&file, "/mnt/na", None),
        ] {
            assert_eq!(disk.name_in(storage).as_deref(), name, "{disk:?} in {storage}");
        }
    }
}
