//! The option `--adopt` of `vm import`, which says where the old VM's disks are in the cluster's shared pools.

use pollux_api::{AdoptedImage, PoolView};
use pollux_vm_source::description::{DiskContent, SourceDisk};

use crate::exit::CliError;

/// One use of the option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AdoptionRule {
    /// All disks in this storage of the old hypervisor are in that pool.
    Storage { storage: String, pool: String },
    /// The disk with this number, from 1.
    Disk { number: usize, pool: String, image: String },
}

impl AdoptionRule {
    pub(super) fn parse(text: &str) -> Result<Self, CliError> {
        let invalid = || CliError::usage("write it as OLD-STORAGE=POOL, or as 2=POOL:IMAGE for one disk");
        let (left, right) =
            text.split_once('=').filter(|(left, right)| !left.is_empty() && !right.is_empty()).ok_or_else(invalid)?;
        match (left.parse(), right.split_once(':')) {
            (Ok(number), Some((pool, image))) => {
                Ok(Self::Disk { number, pool: pool.to_owned(), image: image.to_owned() })
            }
            (Err(_), None) => Ok(Self::Storage { storage: left.to_owned(), pool: right.to_owned() }),
            (Ok(_), None) | (Err(_), Some(_)) => Err(invalid()),
        }
    }

    fn image_of(&self, index: usize, disk: &SourceDisk) -> Option<AdoptedImage> {
        let (pool, image) = match self {
            Self::Disk { number, pool, image } => (*number == index + 1).then(|| (pool, image.clone()))?,
            Self::Storage { storage, pool } => (pool, disk.content.name_in(storage)?),
        };
        Some(AdoptedImage { pool: pool.clone(), image, expected_bytes: disk.size, raw: false })
    }
}

/// Refuses a rule that fits no disk: the user would get a copy without noticing.
pub(super) fn check_rules(rules: &[AdoptionRule], disks: &[SourceDisk]) -> Result<(), CliError> {
    let fits =
        |rule: &&AdoptionRule| disks.iter().enumerate().any(|(index, disk)| rule.image_of(index, disk).is_some());
    match rules.iter().find(|rule| !fits(rule)) {
        None => Ok(()),
        Some(AdoptionRule::Disk { number, .. }) => {
            Err(CliError::usage(format!("--adopt {number}: the VM has {} disks, counted from 1", disks.len())))
        }
        Some(AdoptionRule::Storage { storage, .. }) => {
            let places = disks.iter().filter_map(|disk| Some(format!("{} in {}", disk.slot, disk.content.storage()?)));
            Err(CliError::usage(format!("--adopt {storage}: the VM has no disk there"))
                .hint(format!("it has {}", places.collect::<Vec<_>>().join(", "))))
        }
    }
}

/// The image that the disk with this index is adopted from, if any. A rule for the disk comes before one for its storage.
pub(super) fn image_to_adopt(rules: &[AdoptionRule], index: usize, disk: &SourceDisk) -> Option<AdoptedImage> {
    let for_disks = rules.iter().filter(|rule| matches!(rule, AdoptionRule::Disk { .. }));
    for_disks.chain(rules).find_map(|rule| rule.image_of(index, disk))
}

/// Refuses to adopt a disk that other VMs may use, or from another pool of Ceph than its description names.
pub(super) fn check_disk(disk: &SourceDisk, adopted: &AdoptedImage, pools: &[PoolView]) -> Result<(), CliError> {
    let slot = &disk.slot;
    if disk.is_shared {
        return Err(CliError::usage(format!("{slot} is shareable or read-only, so other VMs may need it")).hint(
            "if none does, remove that setting from the description; otherwise import a copy: --disk NUMBER=FILE",
        ));
    }

    let DiskContent::Rbd { pool: described, image } = &disk.content else { return Ok(()) };
    let url = format!("rbd://{described}");
    let is_elsewhere = |pool: &&PoolView| pool.place == adopted.pool && pool.path != url;
    match pools.iter().find(is_elsewhere) {
        // An image of another name is the user's own copy.
        Some(PoolView { place, path, .. }) if *image == adopted.image => {
            Err(CliError::usage(format!("{slot} is in {url}, but pool {place} is {path}"))
                .hint(format!("add {url} as a pool, and name that in --adopt")))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::api_views::pool;

    use super::*;

    #[test]
    fn disk_in_another_namespace_or_of_other_vms_is_refused() {
        let mut disk = SourceDisk::default();
        disk.content = DiskContent::Rbd { pool: "vms/east".into(), image: "db".into() };
        let check = |disk: &SourceDisk, url: &str| {
            let adopted = image_to_adopt(&[AdoptionRule::parse("vms/east=ceph").unwrap()], 0, disk).unwrap();
            let ceph = PoolView { place: "ceph".into(), path: url.into(), ..pool("", "ceph") };
            check_disk(disk, &adopted, &[ceph]).map_err(|error| error.message)
        };
        assert_eq!(check(&disk, "rbd://vms/east"), Ok(()));
        assert!(check(&disk, "rbd://vms").unwrap_err().contains("is in rbd://vms/east"));
        disk.is_shared = true;
        assert!(check(&disk, "rbd://vms/east").unwrap_err().contains("other VMs"));
    }
}
