//! The interface through which a VM's machine opens its volumes.

use async_trait::async_trait;
use pollux_wire::id::{Generation, NodeId, ReplicaId, VmId, VolumeId};

use crate::volume::{Volume, VolumeHandle, VolumeHandover, VolumeStartError};

/// A VM cannot use a volume on this node.
#[derive(Debug, thiserror::Error)]
pub enum VolumeUnavailable {
    /// The volume was deleted.
    #[error("{0} is no longer in the cluster")]
    Deleted(VolumeId),
    /// Another node or a later generation owns the VM, or the volume was detached.
    #[error("this VM may no longer write to volume {name} on this node")]
    NotTheWriter {
        /// The name of the volume.
        name: String,
    },
    /// Its replicas could not be opened.
    #[error(transparent)]
    Start(#[from] VolumeStartError),
}

/// The volumes of a node, as its guests' disks.
#[async_trait]
pub trait VolumeProvider: Send + Sync + 'static {
    /// The name of a volume, if it is in the cluster.
    fn name(&self, volume: VolumeId) -> Option<String>;

    /// The size of a volume, in bytes.
    fn size(&self, volume: VolumeId) -> Result<u64, VolumeUnavailable>;

    /// A volume's in-sync replicas on `node` that a secondary there could use after a takeover, best first.
    fn replicas_on(&self, volume: VolumeId, node: NodeId) -> Vec<ReplicaId>;

    /// Waits until this node knows `node` as the gateway of all of a volume's shared replicas. False if it is not.
    async fn wait_for_gateway(&self, _volume: VolumeId, _node: NodeId) -> bool {
        true
    }

    /// True if a volume's shared storage is down or full, so that no other node could open it now either.
    fn awaits_shared_storage(&self, _volume: VolumeId) -> bool {
        false
    }

    /// The serial number of a volume in its guest.
    fn serial(&self, volume: VolumeId) -> String;

    /// Call before opening a live guest's volumes. If it resumes from an epoch, a later failure then leaves all of them
    /// at that epoch, or none (safety rule 13).
    async fn rewind(&self, vm: VmId, generation: Generation, volumes: &[(VolumeId, VolumeHandover)]);

    /// Opens a volume as the owner of `vm` at `generation`. For a live guest, `handover` comes from the previous
    /// writer; it is `None` at boot.
    async fn open(
        &self,
        vm: VmId,
        generation: Generation,
        volume: VolumeId,
        handover: Option<VolumeHandover>,
    ) -> Result<(Volume, VolumeHandle), VolumeUnavailable>;
}
