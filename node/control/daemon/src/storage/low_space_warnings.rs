//! Reports pools that are running out of space, the VMs that will pause, and the remedy.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use bytesize::ByteSize;
use pollux_api::{Problem, ProblemCode};
use pollux_pools::{PoolCapacity, PoolUsage};
use pollux_state::{
    ClusterState,
    frozen_reason_texts::NEARLY_FULL,
    id::{NodeId, PoolId, ReplicaId, VmId},
    shared_pool::SharedStorage,
    vm::Vm,
    volume::{Pool, Volume},
};

use crate::name_list_format::format_names;

/// The space of all pools whose nodes answer.
pub(crate) type SpaceByPool = BTreeMap<PoolId, PoolCapacity>;

/// The space in the pools that can be used.
pub(crate) fn space_by_pool(reports: &[PoolUsage]) -> SpaceByPool {
    reports.iter().filter_map(|usage| Some((usage.pool, usage.space.clone().ok()?))).collect()
}

/// Pools that cannot be used, unless a volume's problem names them already.
pub(crate) fn failed_pool_problems(state: &ClusterState, reports: &[PoolUsage]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for PoolUsage { pool, space } in reports {
        let Err(why) = space else {
            problems.extend(lost_path_problem(state, *pool));
            problems.extend(server_split_problem(state, *pool).or_else(|| grace_period_problem(state, *pool)));
            continue;
        };
        // The replicas in a shared pool do not fail with it.
        let mut replicas = state.volumes_in(*pool).flat_map(|volume| volume.replicas.values());
        if !state.is_shared_pool(*pool) && replicas.any(|replica| replica.pool == *pool && replica.failure.is_some()) {
            continue;
        }

        let place = state.pool_location(*pool);
        let hint = if state.is_shared_pool(*pool) {
            "no host reaches it; check its servers. Guests that use it pause, and resume when it works again".to_owned()
        } else if state.volumes_in(*pool).next().is_none() {
            format!("repair its disk, or remove it: `pollux pool remove {place}`")
        } else {
            "check that host's disks and its kernel log; the pool is used again as soon as it works. If it hangs, \
             drain the host before you restart its daemon"
                .to_owned()
        };
        problems.push(
            Problem::new(ProblemCode::PoolFailed, format!("pool {place} cannot be used: {why}"), hint).pools([place]),
        );
    }
    problems
}

/// The problems of pools that affect a VM: a shared one that its host cannot use, and one that stops it when it is full.
pub(crate) fn pool_problems_of_vm(state: &ClusterState, vm: &Vm, reports: &[PoolUsage]) -> Vec<Problem> {
    let is_unusable = |report: &&PoolUsage| {
        let pool = state.pools_of(&vm.spec).find(|pool| pool.id == report.pool && pool.is_shared());
        pool.is_some_and(|pool| {
            report.space.is_err()
                || pool.is_in_grace_period
                || pool.has_several_servers
                || pool.unreachable_from.contains(&vm.location())
        })
    };
    let unusable: Vec<PoolUsage> = reports.iter().filter(is_unusable).cloned().collect();

    let mut problems = capacity_problems(state, &space_by_pool(reports));
    problems.retain(|problem| problem.subjects.vms.contains(&vm.spec.name));
    problems.extend(failed_pool_problems(state, &unusable));
    problems
}

/// The problem of a shared pool that only some hosts reach.
fn lost_path_problem(state: &ClusterState, pool: PoolId) -> Option<Problem> {
    let pool = state.pools.get(&pool)?;
    let hosts: Vec<&str> = pool.unreachable_from.iter().filter_map(|node| state.name_of(*node)).collect();
    if hosts.is_empty() {
        return None;
    }
    let what = format!("pool {} cannot be reached from {}", pool.name, hosts.join(", "));
    let hint = "check the network and the storage's access rules; `pollux pool list` shows the error. Guests there use \
                the pool through other hosts meanwhile";
    Some(Problem::new(ProblemCode::PoolFailed, what, hint).pools([&pool.name]).nodes(hosts))
}

/// The problem of a pool behind whose address the hosts reach different servers.
fn server_split_problem(state: &ClusterState, pool: PoolId) -> Option<Problem> {
    let pool = state.pools.get(&pool).filter(|pool| pool.has_several_servers)?;
    let what = format!(
        "the hosts reach different NFS servers at {}, which do not fence; the VMs in pool {} cannot restart elsewhere",
        pool.path, pool.name
    );
    let hint = "send all hosts to one server, and bring back or remove those that are down";
    Some(Problem::new(ProblemCode::PoolFailed, what, hint).pools([&pool.name]))
}

/// The problem of a pool whose NFS server has restarted.
fn grace_period_problem(state: &ClusterState, pool: PoolId) -> Option<Problem> {
    let pool = state.pools.get(&pool).filter(|pool| pool.is_in_grace_period)?;
    let what = format!("the NFS server of pool {} is in its grace period", pool.name);
    let hint = "wait; it usually ends within 90 s. Running guests continue, but new volumes, new lockstep secondaries and \
                restarts after a host failure have to wait";
    Some(Problem::new(ProblemCode::PoolFailed, what, hint).pools([&pool.name]))
}

/// Problems of all pools that hold replicas and have a tenth of their space left, or less.
pub(crate) fn capacity_problems(state: &ClusterState, spaces: &SpaceByPool) -> Vec<Problem> {
    let pools_where = |matches: fn(&PoolCapacity) -> bool| -> BTreeSet<PoolId> {
        spaces.iter().filter(|(_, space)| matches(space)).map(|(pool, _)| *pool).collect()
    };
    let full = pools_where(PoolCapacity::is_full);
    let low = pools_where(PoolCapacity::is_low);

    let mut problems = Vec::new();
    for pool in low.iter().filter_map(|pool| state.pools.get(pool)) {
        // A VM pauses only if all in-sync replicas of a volume run out. A full pool's problem counts only full pools
        // for that, and a warning counts all that are low.
        let equally_full = if full.contains(&pool.id) { &full } else { &low };
        problems.extend(pool_problem(state, spaces, pool, equally_full));
    }
    problems
}

/// The problem of `pool`, if there are replicas in it. `short` has all pools that are as full.
fn pool_problem(state: &ClusterState, spaces: &SpaceByPool, pool: &Pool, short: &BTreeSet<PoolId>) -> Option<Problem> {
    let space = spaces.get(&pool.id)?;
    let within: Vec<&Volume> = state.volumes_in(pool.id).collect();
    if within.is_empty() {
        return None;
    }

    let names = vms_that_would_pause(state, &within, short);
    let vms = format_names("VM", names.iter().copied());
    let free = ByteSize(space.free).display().iec();
    let size = ByteSize(space.size).display().iec();
    let place = state.pool_location(pool.id);
    let effect = if vms.is_empty() { "replicas in it fall behind".to_owned() } else { format!("it stops {vms}") };
    let (level, when) = match (space.is_full(), vms.is_empty()) {
        (true, false) => ("full", "at the next write that needs space, "),
        (true, true) => ("full", ""),
        (false, _) => (NEARLY_FULL, "once it is full, "),
    };
    let what = format!("pool {place} is {level} ({free} of {size} free): {when}{effect}");

    let has_snapshots = within.iter().any(|volume| volume.snapshot.is_some());
    let delete = if has_snapshots { "delete snapshots that are not needed (`pollux snapshot list`), " } else { "" };
    let migrate = match suggest_migration(state, spaces, pool, &within) {
        Some(command) => format!("migrate a volume to another pool: `{command}`"),
        None => "add a pool with more space (`pollux pool add --help`) and migrate a volume there".to_owned(),
    };
    let then = if space.is_full() { ". Everything then resumes automatically" } else { "" };
    let enlarge = match pool.storage.as_deref() {
        Some(SharedStorage::Ceph(_)) => "add OSDs or raise its quota",
        Some(SharedStorage::Nfs(_)) => "free or add space on its server",
        None => "enlarge its file system",
    };
    let hint = format!("{delete}{enlarge}, or {migrate}{then}");

    let code = if space.is_full() { ProblemCode::PoolFull } else { ProblemCode::PoolSpaceLow };
    Some(Problem::new(code, what, hint).pools([place]).vms(names))
}

/// The running VMs that use one of `volumes` whose in-sync replicas are all in `short` pools. Other volumes continue on
/// a replica that has space.
fn vms_that_would_pause<'a>(state: &'a ClusterState, volumes: &[&Volume], short: &BTreeSet<PoolId>) -> Vec<&'a str> {
    let would_stall = |volume: &Volume| {
        volume.in_sync.iter().all(|id| volume.replicas.get(id).is_some_and(|replica| short.contains(&replica.pool)))
    };
    let users: BTreeSet<VmId> =
        volumes.iter().filter(|volume| would_stall(volume)).filter_map(|volume| volume.attached_vm).collect();
    let running = users.iter().filter_map(|vm| state.vms.get(vm)).filter(|vm| vm.phase.owner().is_some());
    running.map(|vm| vm.spec.name.as_str()).collect()
}

/// The command that migrates the largest replica in `pool` that fits elsewhere, without putting two replicas on one
/// node.
fn suggest_migration(state: &ClusterState, spaces: &SpaceByPool, pool: &Pool, within: &[&Volume]) -> Option<String> {
    let sizes: BTreeMap<ReplicaId, u64> = spaces.get(&pool.id)?.replicas.iter().copied().collect();
    let size = |volume: &Volume| {
        let (id, _) = volume.replicas.iter().find(|(_, replica)| replica.pool == pool.id)?;
        sizes.get(id).copied()
    };
    let movable = within
        .iter()
        .filter(|volume| volume.snapshot.is_none() && volume.migration.is_none() && !volume.import_incomplete);
    let mut movable: Vec<(u64, &Volume)> = movable.filter_map(|volume| Some((size(volume)?, *volume))).collect();
    movable.sort_by_key(|(bytes, _)| Reverse(*bytes));

    movable.into_iter().find_map(|(bytes, volume)| {
        let others = volume.replicas.values().filter(|replica| replica.pool != pool.id);
        let taken: BTreeSet<NodeId> = others.filter_map(|replica| state.pools.get(&replica.pool)?.node).collect();
        let is_suitable = |(to, space): &(&PoolId, &PoolCapacity)| {
            let is_allowed = state
                .pools
                .get(to)
                .is_some_and(|to| to.id != pool.id && to.node.is_some_and(|node| !taken.contains(&node)));
            // A pool with a tenth or less free would get this warning itself. One in memory loses its data at a reboot.
            let stays_below_warning = space.free.saturating_sub(bytes) > space.size / 10;
            is_allowed && !space.in_memory && stays_below_warning
        };
        let (to, _) = spaces.iter().filter(is_suitable).max_by_key(|(_, space)| space.free)?;

        let from = state.pool_location(pool.id);
        let to = state.pool_location(*to);
        Some(format!("pollux volume move {} --from {from} --to {to}", volume.name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_states::mirrored_volume;

    fn space(free: u64, replicas: &[(u64, u64)]) -> PoolCapacity {
        let replicas = replicas.iter().map(|(id, bytes)| (ReplicaId(*id), *bytes)).collect();
        PoolCapacity {
            warning: None,
            is_in_grace_period: false,
            server: None,
            size: 100 << 30,
            free,
            used: 0,
            volume_bytes_max: None,
            in_memory: false,
            supports_snapshots: false,
            replicas,
        }
    }

    #[test]
    fn low_pool_warns_and_suggests_a_target() {
        let state = mirrored_volume().0;
        let reports = |free| {
            let of = |id, free, replicas: &[(u64, u64)]| (PoolId(id), space(free, replicas));
            let spaces = [of(1, free, &[(1, 5 << 30)]), of(2, 50 << 30, &[]), of(3, 60 << 30, &[])];
            capacity_problems(&state, &spaces.into())
        };
        assert!(reports(11 << 30).is_empty());
        let low = reports(9 << 30);
        assert!(low.len() == 1 && low[0].what.contains("is nearly full (9.0 GiB of 100.0 GiB free)"), "{low:?}");
        let full = reports(1 << 20);
        assert_eq!(full.len(), 1);
        assert!(full[0].what.contains("is full") && full[0].what.contains("fall behind"), "{full:?}");
        assert!(full[0].todo.contains("`pollux volume move data --from n1:fast --to n3:fast`"), "{full:?}");
    }

    #[test]
    fn pool_without_replicas_is_not_reported() {
        let mut state = mirrored_volume().0;
        assert!(capacity_problems(&state, &[(PoolId(3), space(0, &[]))].into()).is_empty());
        let nowhere = Volume { in_sync: BTreeSet::new(), replicas: BTreeMap::new(), ..mirrored_volume().1 };
        state.volumes.insert(nowhere.id, nowhere);
        assert!(capacity_problems(&state, &[(PoolId(1), space(0, &[]))].into()).is_empty());
    }
}
