//! Pools that run out of space: the VMs that will stand still, and the way out.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use bytesize::ByteSize;
use pollux_api::{Problem, ProblemCode};
use pollux_pools::Space;
use pollux_state::{
    ClusterState,
    id::{NodeId, PoolId, ReplicaId, VmId},
    volume::{Pool, Volume},
};

use super::usage_on;
use crate::{
    api::{Api, Down},
    names::named,
};

/// The space of all pools whose nodes answer.
pub(crate) type Room = BTreeMap<PoolId, Space>;

impl Api {
    /// Asks the nodes that are up for the space in their pools.
    pub(crate) async fn room(&self, state: &ClusterState, down: &Down) -> Room {
        let nodes = state.pools.values().map(|pool| pool.node);
        let nodes: BTreeSet<NodeId> = nodes.filter(|node| !down.contains(node)).collect();
        let told = usage_on(&self.0, &nodes).await.into_iter();
        told.filter_map(|usage| Some((usage.pool, usage.space.ok()?))).collect()
    }
}

/// Problems of all pools that hold replicas and have a tenth of their space left, or less.
pub(crate) fn of(state: &ClusterState, room: &Room) -> Vec<Problem> {
    let pools = |short: fn(&Space) -> bool| -> BTreeSet<PoolId> {
        room.iter().filter(|(_, space)| short(space)).map(|(pool, _)| *pool).collect()
    };
    let (full, low) = (pools(Space::is_full), pools(Space::is_low));
    let short = low.iter().filter_map(|pool| state.pools.get(pool));
    short
        .filter_map(|pool| {
            if full.contains(&pool.id) { of_pool(state, room, pool, &full) } else { of_pool(state, room, pool, &low) }
        })
        .collect()
}

/// The problem of `pool`, if there are replicas in it. `short` has all pools that are as full.
fn of_pool(state: &ClusterState, room: &Room, pool: &Pool, short: &BTreeSet<PoolId>) -> Option<Problem> {
    let space = room.get(&pool.id)?;
    let within = state.volumes.values().filter(|volume| volume.replicas.values().any(|it| it.pool == pool.id));
    let within: Vec<&Volume> = within.collect();
    if within.is_empty() {
        return None;
    }
    // Any other volume goes on with a replica that has room.
    let stops = |volume: &&&Volume| {
        volume.set.iter().all(|id| volume.replicas.get(id).is_some_and(|it| short.contains(&it.pool)))
    };
    let users: BTreeSet<VmId> = within.iter().filter(stops).filter_map(|volume| volume.user).collect();
    let vms = users.iter().filter_map(|vm| state.vms.get(vm)).filter(|vm| vm.phase.owner().is_some());
    let names = vms.map(|vm| vm.spec.name.as_str());
    let vms = named("VM", names.clone());
    let (free, size) = (ByteSize(space.free).display().iec(), ByteSize(space.size).display().iec());
    let place = state.place_of(pool.id);
    let what = match (space.is_full(), vms.is_empty()) {
        (true, false) => {
            format!("pool {place} is full ({free} of {size} free): at the next write that needs space, it stops {vms}")
        }
        (true, true) => format!("pool {place} is full ({free} of {size} free): replicas in it fall behind"),
        (false, false) => {
            format!("pool {place} is nearly full ({free} of {size} free): once it is full, it stops {vms}")
        }
        (false, true) => {
            format!("pool {place} is nearly full ({free} of {size} free): once it is full, replicas in it fall behind")
        }
    };
    let snapshots = within.iter().any(|volume| volume.snapshot.is_some());
    let delete = if snapshots { "delete snapshots that are not needed (`pollux snapshot list`), " } else { "" };
    let go = way_out(state, room, pool, &within).map_or_else(
        || "add a pool with more space (`pollux pool add --help`) and move a volume there".to_owned(),
        |command| format!("move a volume to another pool: `{command}`"),
    );
    let then = if space.is_full() { ". Everything then goes on by itself" } else { "" };
    let code = if space.is_full() { ProblemCode::PoolFull } else { ProblemCode::PoolSpaceLow };
    Some(Problem::new(code, what, format!("{delete}enlarge its file system, or {go}{then}")).pools([place]).vms(names))
}

/// The command that moves the largest replica in `pool` that has room elsewhere. No two replicas get onto one node.
fn way_out(state: &ClusterState, room: &Room, pool: &Pool, within: &[&Volume]) -> Option<String> {
    let sizes: BTreeMap<ReplicaId, u64> = room.get(&pool.id)?.replicas.iter().copied().collect();
    let size = |volume: &Volume| {
        let (replica, _) = volume.replicas.iter().find(|(_, it)| it.pool == pool.id)?;
        sizes.get(replica).copied()
    };
    let movable = within.iter().filter(|it| it.snapshot.is_none() && it.moving.is_none() && !it.incomplete);
    let mut movable: Vec<(u64, &Volume)> = movable.filter_map(|it| Some((size(it)?, *it))).collect();
    movable.sort_by_key(|(bytes, _)| Reverse(*bytes));
    movable.into_iter().find_map(|(bytes, volume)| {
        let others = volume.replicas.values().filter(|it| it.pool != pool.id);
        let taken: BTreeSet<NodeId> = others.filter_map(|it| Some(state.pools.get(&it.pool)?.node)).collect();
        let takes = |(to, space): &(&PoolId, &Space)| {
            let free = state.pools.get(to).is_some_and(|to| to.id != pool.id && !taken.contains(&to.node));
            free && !space.in_memory && space.free.saturating_sub(bytes) > space.size / 10
        };
        let (to, _) = room.iter().filter(takes).max_by_key(|(_, space)| space.free)?;
        let (from, to) = (state.place_of(pool.id), state.place_of(*to));
        Some(format!("pollux volume move {} --from {from} --to {to}", volume.name))
    })
}

#[cfg(test)]
mod tests {
    use super::{super::problems::tests::data, *};

    fn space(free: u64, replicas: &[(u64, u64)]) -> Space {
        let replicas = replicas.iter().map(|(id, bytes)| (ReplicaId(*id), *bytes)).collect();
        Space { size: 100 << 30, free, used: 0, file_max: None, in_memory: false, shares: false, replicas }
    }

    /// Volume `data`, used by nobody, with replicas in n1:fast and n2:fast; n3:fast has none.
    fn world() -> ClusterState {
        let (mut state, volume) = data();
        state.volumes.insert(volume.id, volume);
        let pool = Pool { id: PoolId(3), node: NodeId(3), name: "fast".into(), path: "/srv/fast".into(), since: 0 };
        state.pools.insert(pool.id, pool);
        state
    }

    #[test]
    fn a_pool_warns_from_its_last_tenth_on_and_says_where_there_is_room() {
        let state = world();
        let told = |free| {
            let of = |id, free, replicas: &[(u64, u64)]| (PoolId(id), space(free, replicas));
            super::of(&state, &[of(1, free, &[(1, 5 << 30)]), of(2, 50 << 30, &[]), of(3, 60 << 30, &[])].into())
        };
        assert!(told(11 << 30).is_empty());
        let low = told(9 << 30);
        assert!(low.len() == 1 && low[0].what.contains("is nearly full (9.0 GiB of 100.0 GiB free)"), "{low:?}");
        let full = told(1 << 20);
        assert!(
            full.len() == 1 && full[0].what.contains("is full") && full[0].what.contains("fall behind"),
            "{full:?}"
        );
        let places = [PoolId(1), PoolId(3)].map(|pool| state.place_of(pool));
        let command = format!("`pollux volume move data --from {} --to {}`", places[0], places[1]);
        assert!(full[0].todo.contains(&command), "{full:?}");
    }

    #[test]
    fn an_empty_pool_is_nobodys_problem() {
        let mut state = world();
        assert!(super::of(&state, &[(PoolId(3), space(0, &[]))].into()).is_empty());
        let nowhere = Volume { set: BTreeSet::new(), replicas: BTreeMap::new(), ..data().1 };
        state.volumes.insert(nowhere.id, nowhere);
        assert!(super::of(&state, &[(PoolId(1), space(0, &[]))].into()).is_empty());
    }
}
