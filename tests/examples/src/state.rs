//! Cluster state fixtures.

use pollux_state::{
    id::{Generation, PoolId, ReplicaId, VolumeId},
    volume::{Replica, Volume},
};

/// A volume with replicas in these pools, numbered like them. The replicas in `set` are in sync, and the first of them
/// is the authority.
#[must_use]
pub fn volume(pools: &[u64], set: &[u64]) -> Volume {
    let replica = |pool: &u64| (ReplicaId(*pool), Replica { made: true, ..Replica::pending(PoolId(*pool)) });
    Volume {
        id: VolumeId(1),
        name: "data".into(),
        size: 1 << 30,
        generation: Generation(3),
        user: None,
        holder: None,
        replicas: pools.iter().map(replica).collect(),
        set: set.iter().map(|id| ReplicaId(*id)).collect(),
        version: 1,
        authority: ReplicaId(set[0]),
        created: 0,
        moving: None,
        incomplete: false,
        serial: None,
        rewind: None,
        snapshot: None,
    }
}
