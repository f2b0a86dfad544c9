//! How many copies of a volume there are, as its user would count them.

use alloc::collections::BTreeSet;

use crate::{ClusterState, volume::Volume};

/// The usable copies of a volume. Replicas on one host are one copy, and a shared pool has its own redundancy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Copies {
    /// None can be reached.
    None,
    /// It would be lost with one host.
    One,
    /// It survives the loss of any host.
    Redundant,
}

impl ClusterState {
    /// The copies of a volume that are in sync, have not failed, and are on no host that is recorded as down.
    #[must_use]
    pub fn copies(&self, volume: &Volume) -> Copies {
        let replicas = volume.in_sync.iter().filter_map(|id| volume.replicas.get(id));
        let pools =
            replicas.filter(|replica| replica.failure.is_none()).filter_map(|replica| self.pools.get(&replica.pool));
        let hosts: BTreeSet<_> =
            pools.filter(|pool| pool.is_up(&self.recorded_availability.down)).map(|pool| pool.node).collect();
        match hosts.len() {
            0 => Copies::None,
            1 if !hosts.contains(&None) => Copies::One,
            _ => Copies::Redundant,
        }
    }

    /// True if all its replicas, in sync or not, are on one host.
    #[must_use]
    pub fn is_on_one_host(&self, volume: &Volume) -> bool {
        let hosts: BTreeSet<_> = volume.replicas.keys().map(|id| self.node_of_replica(volume, *id)).collect();
        hosts.len() < 2 && !hosts.contains(&None)
    }
}
