//! The obstacles that one command removes, without a choice that only a person can make.

use super::{Obstacle, ObstacleKind, PlacementBlockerKind};
use crate::{
    ClusterState,
    ha_settings::HaSuspension,
    id::{NodeId, VolumeId},
    limits::INITIAL_REPLICAS_MAX,
};

/// A command that removes an [`Obstacle`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Give the volume so many replicas.
    SetReplicas { volume: VolumeId, count: usize },
    /// Return the node to service.
    Undrain(NodeId),
    /// End a user's pause of healing.
    ResumeHealing,
}

impl Obstacle {
    /// The command that removes it, if there is one.
    #[must_use]
    pub fn remedy(&self, state: &ClusterState) -> Option<Remedy> {
        match self.kind {
            ObstacleKind::Volume(id) => {
                let volume = state.volumes.get(&id).filter(|volume| state.is_on_one_host(volume))?;
                let count = state.replica_count(volume) + 1;
                (count <= INITIAL_REPLICAS_MAX).then_some(Remedy::SetReplicas { volume: id, count })
            }
            ObstacleKind::Placement(Some((node, PlacementBlockerKind::Drain))) => Some(Remedy::Undrain(node)),
            ObstacleKind::Suspended(HaSuspension::Paused(_)) => Some(Remedy::ResumeHealing),
            ObstacleKind::Placement(_)
            | ObstacleKind::VolumeDown(_)
            | ObstacleKind::Suspended(_)
            | ObstacleKind::SecondaryLost
            | ObstacleKind::NoLease
            | ObstacleKind::NoQuorum => None,
        }
    }
}
