//! Chooses the pool for a new replica of an existing volume.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use core::{cell::OnceCell, cmp::Reverse, fmt};

use pollux_state::{
    ClusterState,
    id::{NodeId, PoolId, ReplicaId, VolumeId},
    node::Node,
    placement::{VmScheduler, live_blockers},
    vm::{Protection, Vm},
    volume::{Pool, Volume},
};

use crate::{Observations, PoolSpace, copy_failures::CopyFailures};

/// The reason why no pool can take a replica: that of the pool that comes closest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoPool {
    /// Every healthy, undrained node with a usable pool has a replica already.
    NoNode,
    /// The volume has snapshots, and this pool does not support them.
    NoSnapshots(String),
    /// This pool cannot hold a file as large as the volume.
    TooLarge(String),
    /// This pool would be filled beyond its warning mark.
    NoSpace(String),
}

impl fmt::Display for NoPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNode => f.write_str("no other healthy node has a usable pool"),
            Self::NoSnapshots(pool) => write!(f, "the volume has snapshots, and pool {pool} does not support them"),
            Self::TooLarge(pool) => write!(f, "the file system of pool {pool} cannot hold a volume of that size"),
            Self::NoSpace(pool) => write!(f, "pool {pool} would be more than 90 % full"),
        }
    }
}

/// The drawbacks of a pool, the most important first. The pool with the lowest rank is chosen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolRank {
    /// Failed copies after the first. One may have been a reboot, which is no reason to separate a VM's volumes.
    repeated_failures: u32,
    /// The VM's other volumes on the node. A VM can only restart, or have its secondary, on a node that has them all.
    siblings_on_node: Reverse<usize>,
    cannot_host_vm: bool,
    failures: u32,
    /// The pool could not also take those of the VM's volumes that the node lacks.
    lacks_space_for_siblings: bool,
    shares_rack_with_replica: bool,
    /// Pools of one name are taken to be of one kind, and a slow replica slows every write.
    has_other_name: bool,
    is_remote_to_vm: bool,
    is_busy: bool,
    /// The full size of its replicas, including the new one, in millionths of its size.
    provisioned_ppm: u128,
}

/// The volume that needs a replica, and what its pool should fit in with.
struct PlacementContext<'a> {
    volume: &'a Volume,
    vm: Option<&'a Vm>,
    /// The nodes of the replicas that stay.
    replica_nodes: Vec<&'a Node>,
    /// The VM's other volumes.
    siblings: Vec<&'a Volume>,
    /// The pool of the replica to be replaced, or else that of the authority.
    model: Option<&'a Pool>,
}

/// Places replicas one after the other. Each choice counts in the next.
pub struct ReplicaPlacer<'a> {
    state: &'a ClusterState,
    seen: &'a Observations,
    scheduler: OnceCell<VmScheduler<'a>>,
    /// Bytes that unfinished copies will still write, by pool.
    reserved: BTreeMap<PoolId, u64>,
    /// The full size of all replicas, by pool.
    provisioned: BTreeMap<PoolId, u64>,
    with_snapshots: BTreeSet<VolumeId>,
    chosen: BTreeMap<VolumeId, Vec<PoolId>>,
    pub(crate) failures: CopyFailures,
}

impl<'a> ReplicaPlacer<'a> {
    /// A placer for this state.
    #[must_use]
    pub fn new(state: &'a ClusterState, seen: &'a Observations) -> Self {
        let with_snapshots =
            state.volumes.values().filter_map(|volume| Some(volume.snapshot.as_ref()?.source_volume)).collect();
        let mut reserved = BTreeMap::<_, u64>::new();
        for (pool, space) in &seen.pools {
            let occupied = |replica| space.replicas.get(&replica).copied();
            reserved.insert(*pool, state.reserved_bytes(*pool, None, space.has_snapshots, occupied));
        }
        let mut provisioned = BTreeMap::<_, u64>::new();
        for volume in state.volumes.values() {
            for (id, replica) in &volume.replicas {
                if volume.snapshot.is_none() {
                    *provisioned.entry(replica.pool).or_default() += volume.size;
                }
                if replica.is_filling {
                    let written = occupied(seen, replica.pool, *id).unwrap_or_default();
                    *reserved.entry(replica.pool).or_default() += data_bytes(seen, volume).saturating_sub(written);
                }
            }
        }
        Self {
            state,
            seen,
            scheduler: OnceCell::new(),
            reserved,
            provisioned,
            with_snapshots,
            chosen: BTreeMap::new(),
            failures: CopyFailures::new(state, seen.now),
        }
    }

    /// Forgets the space that unfinished copies need: a defect, for negative controls.
    pub(crate) fn forget_reservations(&mut self) {
        self.reserved.clear();
    }

    /// The best pool for a replica of `volume`, which replaces `from` if given. Among equally suitable nodes, those
    /// that are not `busy` come first.
    ///
    /// # Errors
    /// No pool is suitable.
    pub fn choose(
        &self,
        volume: &Volume,
        from: Option<ReplicaId>,
        busy: impl Fn(NodeId) -> bool,
    ) -> Result<&'a Pool, NoPool> {
        self.choose_on(None, volume, from, busy)
    }

    /// The same among the pools of one node, if given.
    pub(crate) fn choose_on(
        &self,
        only: Option<NodeId>,
        volume: &Volume,
        from: Option<ReplicaId>,
        busy: impl Fn(NodeId) -> bool,
    ) -> Result<&'a Pool, NoPool> {
        let state = self.state;
        let context = self.context(volume, from);

        let mut suitable = Vec::new();
        let mut closest = NoPool::NoNode;
        for pool in state.pools.values().filter(|pool| only.is_none_or(|node| pool.is_on(node))) {
            // Only a user puts a volume into a shared pool.
            let Some(node) = pool.node.and_then(|node| state.nodes.get(&node)) else { continue };
            let Some(space) = self.seen.pools.get(&pool.id) else { continue };

            // The replica to be replaced occupies its pool, but another pool of its node may be used.
            let is_taken = context.replica_nodes.iter().any(|other| other.id == node.id)
                || volume.replicas.values().any(|replica| replica.pool == pool.id);
            let is_volatile = space.in_memory && !self.is_in_memory(volume);
            if is_taken || is_volatile || node.drain.is_some() || !self.seen.is_healthy(node.id) {
                continue;
            }

            match self.obstacle(volume, pool, space) {
                Some(why) => closest = closest.max(why),
                None => suitable.push((self.rank(&context, pool, node, space, busy(node.id)), pool)),
            }
        }
        suitable.into_iter().min_by_key(|(rank, pool)| (*rank, pool.id)).map(|(_, pool)| pool).ok_or(closest)
    }

    fn context<'b>(&'b self, volume: &'b Volume, from: Option<ReplicaId>) -> PlacementContext<'b> {
        let state = self.state;
        let vm = volume.attached_vm.and_then(|vm| state.vms.get(&vm));
        let other_disks = vm.iter().flat_map(|vm| &vm.spec.disks).filter(|disk| disk.volume != volume.id);
        let model_replica = volume.replicas.get(&from.unwrap_or(volume.authoritative_replica));
        PlacementContext {
            volume,
            vm,
            replica_nodes: self.pools_of(volume, from).filter_map(|pool| state.nodes.get(&pool.node?)).collect(),
            siblings: other_disks.filter_map(|disk| state.volumes.get(&disk.volume)).collect(),
            model: model_replica.and_then(|replica| state.pools.get(&replica.pool)),
        }
    }

    fn rank(
        &self,
        context: &PlacementContext<'_>,
        pool: &Pool,
        node: &Node,
        space: &PoolSpace,
        is_busy: bool,
    ) -> PoolRank {
        let PlacementContext { volume, vm, replica_nodes, siblings, model } = context;
        let (on_node, elsewhere): (Vec<&Volume>, Vec<&Volume>) =
            siblings.iter().partition(|sibling| self.pools_of(sibling, None).any(|pool| pool.is_on(node.id)));
        let all_bytes = elsewhere.iter().chain([volume]).map(|volume| data_bytes(self.seen, volume)).sum();
        let failures = self.failures.count(pool.id);
        let provisioned = self.provisioned.get(&pool.id).copied().unwrap_or_default() + volume.size;

        PoolRank {
            repeated_failures: failures.saturating_sub(1),
            siblings_on_node: Reverse(on_node.len()),
            cannot_host_vm: vm.is_some_and(|vm| !self.can_host(vm, node)),
            failures,
            lacks_space_for_siblings: !self.has_space(pool.id, space, all_bytes),
            shares_rack_with_replica: replica_nodes.iter().any(|other| other.shares_rack_with(node)),
            has_other_name: model.is_some_and(|model| model.name != pool.name),
            is_remote_to_vm: !vm.is_some_and(|vm| vm.is_located_on(node.id)),
            is_busy,
            provisioned_ppm: u128::from(provisioned) * 1_000_000 / u128::from(space.size.max(1)),
        }
    }

    /// Counts a new replica of `volume` in `pool` from here on.
    pub fn assign(&mut self, volume: &Volume, pool: PoolId) {
        *self.reserved.entry(pool).or_default() += data_bytes(self.seen, volume);
        *self.provisioned.entry(pool).or_default() += volume.size;
        self.chosen.entry(volume.id).or_default().push(pool);
    }

    /// The volumes that a migration of `vm` to `node` would copy, each with its new pool. `None`: one of those pools
    /// cannot be used, or would be filled beyond its warning mark.
    pub(crate) fn copies_for_migration(&self, vm: &Vm, node: NodeId) -> Option<Vec<(&'a Volume, PoolId)>> {
        let state = self.state;
        let mut copies = Vec::new();
        let mut needed = BTreeMap::<PoolId, u64>::new();
        for volume in state.volumes_of(&vm.spec) {
            if self.pools_of(volume, None).any(|pool| pool.is_on(node) || pool.is_shared()) {
                continue;
            }
            let pool = self.migration_pool(volume, vm.location(), node)?;
            let bytes = needed.entry(pool).or_default();
            *bytes += data_bytes(self.seen, volume);
            if !self.has_space(pool, self.seen.pools.get(&pool)?, *bytes) {
                return None;
            }
            copies.push((volume, pool));
        }
        Some(copies)
    }

    /// The pool that a VM's migration uses by default: the target's only one, or the one with the name of the source's.
    fn migration_pool(&self, volume: &Volume, from: NodeId, to: NodeId) -> Option<PoolId> {
        let pools: Vec<&Pool> = self.state.pools.values().filter(|pool| pool.is_on(to)).collect();
        if let [only] = pools[..] {
            return Some(only.id);
        }
        let of_authority = || self.state.pools.get(&volume.replicas.get(&volume.authoritative_replica)?.pool);
        let source = self.pools_of(volume, None).find(|pool| pool.is_on(from)).or_else(of_authority)?;
        pools.iter().find(|pool| pool.name == source.name).map(|pool| pool.id)
    }

    /// The reason why the pool cannot hold a replica of the volume, if there is one.
    fn obstacle(&self, volume: &Volume, pool: &Pool, space: &PoolSpace) -> Option<NoPool> {
        let location = || self.state.pool_location(pool.id);
        if self.with_snapshots.contains(&volume.id) && !space.has_snapshots {
            Some(NoPool::NoSnapshots(location()))
        } else if space.volume_max.is_some_and(|max| volume.stored_bytes() > max) {
            Some(NoPool::TooLarge(location()))
        } else if !self.has_space(pool.id, space, data_bytes(self.seen, volume)) {
            Some(NoPool::NoSpace(location()))
        } else {
            None
        }
    }

    /// True if the pool stays below its warning mark with so much more data.
    fn has_space(&self, pool: PoolId, space: &PoolSpace, bytes: u64) -> bool {
        let reserved = self.reserved.get(&pool).copied().unwrap_or_default();
        space.free.saturating_sub(reserved).saturating_sub(bytes) > space.size / 10
    }

    /// The pools that have or were just given a replica of `volume`, other than `except`.
    fn pools_of<'b>(&'b self, volume: &'b Volume, except: Option<ReplicaId>) -> impl Iterator<Item = &'b Pool> {
        let existing =
            volume.replicas.iter().filter(move |(id, _)| Some(**id) != except).map(|(_, replica)| &replica.pool);
        existing.chain(self.chosen.get(&volume.id).into_iter().flatten()).filter_map(|pool| self.state.pools.get(pool))
    }

    fn is_in_memory(&self, volume: &Volume) -> bool {
        volume.replicas.values().any(|replica| self.seen.pools.get(&replica.pool).is_some_and(|space| space.in_memory))
    }

    /// True if the VM could restart on `node` or, in lockstep, have its secondary there.
    fn can_host(&self, vm: &Vm, node: &Node) -> bool {
        let scheduler = self.scheduler.get_or_init(|| VmScheduler::new(self.state, self.seen.down()));
        let owner = vm.phase.owner().and_then(|owner| self.state.nodes.get(&owner.node));
        let primary = if vm.protection == Protection::Lockstep { owner } else { None };
        scheduler.blockers(vm.into(), node).is_empty()
            && node.lost_uplink_of(&vm.spec).is_none()
            && primary.is_none_or(|primary| live_blockers(self.state, vm, primary, node).is_empty())
    }
}

fn occupied(seen: &Observations, pool: PoolId, replica: ReplicaId) -> Option<u64> {
    seen.pools.get(&pool)?.replicas.get(&replica).copied()
}

/// The bytes that a copy of `volume` takes; its full size if no in-sync replica was measured.
fn data_bytes(seen: &Observations, volume: &Volume) -> u64 {
    let measured = volume.in_sync.iter().filter_map(|id| occupied(seen, volume.replicas.get(id)?.pool, *id));
    measured.max().unwrap_or(volume.size)
}
