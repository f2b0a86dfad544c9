//! Proposals that put VMs and volumes into the recycle bin, or take them out.

use alloc::{string::String, vec::Vec};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{
    id::MacAddr,
    id::{Generation, NodeId, PoolId, VmId, VolumeId},
};

/// A change of the recycle bin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum RecycleBinCommand {
    /// Like [`crate::VmCommand::DeleteVm`], but it can be undone.
    RecycleVm { vm: VmId },
    /// Like [`crate::VolumeCommand::DeleteVolume`], but it can be undone, unless the volume is a snapshot or
    /// incomplete.
    RecycleVolume {
        volume: VolumeId,
        /// The generation that the user saw.
        expect: Generation,
    },
    /// Bring a VM back, stopped. Its volumes must exist and be unattached; it does without its ISOs.
    UndeleteVm {
        vm: VmId,
        /// Its name from now on.
        name: String,
        /// Its home from now on.
        home: NodeId,
        /// New addresses for its NICs, in their order, for those whose own is taken.
        spare_macs: Vec<MacAddr>,
    },
    /// Bring a volume back.
    UndeleteVolume {
        volume: VolumeId,
        /// Its name from now on.
        name: String,
    },
    /// Remove objects permanently, if they are in the recycle bin. A VM goes with any of its disks.
    Purge { vms: Vec<VmId>, volumes: Vec<VolumeId> },
    /// Free the space that these deleted volumes take in `pool`. One that has no usable replica elsewhere is purged.
    DropDeletedReplicas { pool: PoolId, volumes: Vec<VolumeId> },
}
