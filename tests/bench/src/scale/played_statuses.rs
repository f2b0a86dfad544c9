//! The large responses of a played host, in the daemon's wire format. Trees of JSON values for 95 hosts would take more
//! of the shared cores than the daemon that is measured. A field of type `()` is sent as `null`.

use std::{collections::BTreeMap, net::Ipv4Addr};

use pollux_api::ResourceUsageSample;
use pollux_state::{
    ClusterState,
    id::{PoolId, ReplicaId, VmId, VolumeId},
};
use serde::Serialize;

pub(super) const GIB: u64 = 1 << 30;

#[derive(Default, Serialize)]
pub(super) struct VmStatus {
    addresses: Vec<Ipv4Addr>,
    runtime: &'static str,
    more_addresses: u32,
    output_held: bool,
    progress: (),
    trouble: (),
    unsaved: (),
    cut_off: (),
    agent_silent_since: (),
    comparison: (),
    cost: (),
}

impl VmStatus {
    pub(super) fn of(vm: VmId) -> Self {
        let [.., high, low] = vm.0.to_be_bytes();
        Self { addresses: vec![Ipv4Addr::new(10, 1, high, low)], runtime: "running", ..Self::default() }
    }
}

#[derive(Default, Serialize)]
pub(super) struct VolumeStatus {
    replicas: Vec<ReplicaStatus>,
    open: u32,
    trouble: (),
}

#[derive(Serialize)]
struct ReplicaStatus {
    id: ReplicaId,
    sound: bool,
    reached: bool,
    lacks: u64,
    copied: u64,
    why: (),
}

impl VolumeStatus {
    pub(super) fn of(state: &ClusterState, id: VolumeId) -> Option<Self> {
        let volume = state.volumes.get(&id)?;
        let replicas = volume.replicas.keys().map(|&id| {
            let in_sync = volume.in_sync.contains(&id);
            ReplicaStatus { id, sound: in_sync, reached: in_sync, lacks: 0, copied: 0, why: () }
        });
        Some(Self { replicas: replicas.collect(), ..Self::default() })
    }
}

#[derive(Serialize)]
pub(super) struct PoolStatus {
    pool: PoolId,
    space: Result<PoolSpace, ()>,
}

#[derive(Serialize)]
struct PoolSpace {
    size: u64,
    free: u64,
    used: u64,
    replicas: Vec<(ReplicaId, u64)>,
}

impl PoolStatus {
    pub(super) fn of(state: &ClusterState, pool: PoolId) -> Self {
        let replicas = state.volumes_in(pool).flat_map(|volume| &volume.replicas);
        let replicas = replicas.filter(|(_, replica)| replica.pool == pool).map(|(&id, _)| (id, 10 * GIB)).collect();
        Self { pool, space: Ok(PoolSpace { size: 20_000 * GIB, free: 15_000 * GIB, used: 5_000 * GIB, replicas }) }
    }
}

#[derive(Serialize)]
pub(super) struct Usage<'a> {
    pub(super) host: &'a ResourceUsageSample,
    pub(super) vms: BTreeMap<VmId, &'a ResourceUsageSample>,
}
