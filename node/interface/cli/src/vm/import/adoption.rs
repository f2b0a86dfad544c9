//! The option `--adopt` of `vm import`, which says where the old VM's disks are in the cluster's shared pools.

use pollux_api::AdoptedImage;
use pollux_vm_source::description::SourceDisk;

use crate::exit::CliError;

/// One use of the option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AdoptionRule {
    /// All disks in this storage of the old hypervisor are in that pool.
    Storage { storage: String, pool: String },
    /// The disk with this number, from 1.
    Disk { number: usize, image: AdoptedImage },
}

impl AdoptionRule {
    pub(super) fn parse(text: &str) -> Result<Self, CliError> {
        let invalid = || CliError::usage("write it as OLD-STORAGE=POOL, or as 2=POOL:IMAGE for one disk");
        let (left, right) =
            text.split_once('=').filter(|(left, right)| !left.is_empty() && !right.is_empty()).ok_or_else(invalid)?;
        match (left.parse(), right.split_once(':')) {
            (Ok(number), Some((pool, image))) => {
                Ok(Self::Disk { number, image: AdoptedImage { pool: pool.to_owned(), image: image.to_owned() } })
            }
            (Err(_), None) => Ok(Self::Storage { storage: left.to_owned(), pool: right.to_owned() }),
            (Ok(_), None) | (Err(_), Some(_)) => Err(invalid()),
        }
    }

    fn image_of(&self, index: usize, disk: &SourceDisk) -> Option<AdoptedImage> {
        match self {
            Self::Disk { number, image } => (*number == index + 1).then(|| image.clone()),
            Self::Storage { storage, pool } => {
                Some(AdoptedImage { pool: pool.clone(), image: disk.content.name_in(storage)? })
            }
        }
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
