//! Plans the storage migrations that accompany a VM migration: sources, targets and blockers.

use std::collections::BTreeMap;

use pollux_api::{Blocker, MigrationStorageMode, MigrationVolumePlanView};
use pollux_healing::replica_placement::NoPool;
use pollux_pools::PoolUsage;
use pollux_state::{
    ClusterState,
    id::{NodeId, PoolId, ReplicaId},
    operation::VolumeMigratingWithVm,
    vm::Vm,
    volume::Volume,
};

use super::usage_on;
use crate::peers::rpc_client::PeerClient;

/// The reason why no pool of the target node can be chosen.
#[derive(Debug, thiserror::Error)]
enum TargetPoolError {
    #[error("{0} has no pool (`pollux pool add {0}:NAME DIRECTORY`)")]
    NoPool(String),
    #[error("{0} has no pool {1}, only {2}")]
    NotFound(String, String, String),
    #[error("{0} has the pools {1}; choose one with --pool")]
    Ambiguous(String, String),
}

/// The user's options for the volumes of a migrating VM.
#[derive(Debug, Clone, Default)]
pub(crate) struct StorageMigrationOptions {
    pub(crate) storage: MigrationStorageMode,
    /// The pool at the target.
    pub(crate) pool: Option<String>,
    /// True if the cluster has chosen the target. Only a user may fill a pool beyond its warning mark.
    pub(crate) is_automatic: bool,
}

/// The effects of a migration on a VM's volumes.
#[derive(Debug, Default)]
pub(crate) struct StorageMigrationPlan {
    pub(crate) migrations: Vec<VolumeMigratingWithVm>,
    pub(crate) disks: Vec<MigrationVolumePlanView>,
    pub(crate) blockers: Vec<Blocker>,
}

/// The effect on one volume.
#[derive(Debug, PartialEq, Eq)]
enum VolumeMigrationAction {
    /// It is in sync at the target, in this pool.
    AlreadyAtTarget(PoolId),
    /// The target uses it over the network.
    Remote,
    /// A new replica in this pool of the target replaces that one.
    Migrate(ReplicaId, PoolId),
}

/// Plans the storage part of migrating `vm` to `to`. Pools are queried for space only if something must be copied.
pub(crate) async fn plan(
    peers: &PeerClient,
    state: &ClusterState,
    vm: &Vm,
    to: NodeId,
    options: &StorageMigrationOptions,
) -> StorageMigrationPlan {
    plan_volumes(peers, state, state.volumes_of(&vm.spec).collect(), vm.location(), to, options).await
}

/// Plans the storage migrations that let `to` replace `from` as the secondary of `vm`. Volumes with a replica on `to`
/// need none.
pub(crate) async fn plan_for_secondary(
    peers: &PeerClient,
    state: &ClusterState,
    vm: &Vm,
    from: NodeId,
    to: NodeId,
) -> StorageMigrationPlan {
    let is_missing = |volume: &&Volume| volume.replicas.keys().all(|id| state.node_of_replica(volume, *id) != Some(to));
    let missing = state.volumes_of(&vm.spec).filter(is_missing).collect();
    let options = StorageMigrationOptions { is_automatic: true, ..StorageMigrationOptions::default() };
    plan_volumes(peers, state, missing, from, to, &options).await
}

/// Decides for each volume if it is copied to `to`, is there already or stays remote, and checks the space for the
/// copies. Obstacles are collected as blockers, so that the user sees them all.
async fn plan_volumes(
    peers: &PeerClient,
    state: &ClusterState,
    volumes: Vec<&Volume>,
    source: NodeId,
    to: NodeId,
    options: &StorageMigrationOptions,
) -> StorageMigrationPlan {
    let mut plan = StorageMigrationPlan::default();
    for volume in volumes {
        let place = |pool: PoolId| Some(state.pool_location(pool));
        let mut view = MigrationVolumePlanView { volume: volume.name.clone(), from: None, to: None, copy_bytes: None };
        match choose_action(state, volume, source, to, options) {
            Ok(VolumeMigrationAction::AlreadyAtTarget(pool)) => view.to = place(pool),
            Ok(VolumeMigrationAction::Remote) => {}
            Ok(VolumeMigrationAction::Migrate(from, pool)) => {
                view.from = Some(state.replica_location(volume, from));
                view.to = place(pool);
                plan.migrations.push(VolumeMigratingWithVm {
                    volume: volume.id,
                    from,
                    pool,
                    version: volume.set_version,
                });
            }
            Err(blocker) => plan.blockers.push(blocker),
        }
        plan.disks.push(view);
    }

    if !plan.migrations.is_empty() {
        let usage = usage(peers, state, to, &plan.migrations).await;
        plan.check_space(state, &usage, options.is_automatic);
        if options.pool.is_none() {
            plan.check_durability(state, &usage);
        }
    }
    plan
}

/// The space of the pools on the target, and on the nodes with the replicas that would be read.
async fn usage(
    peers: &PeerClient,
    state: &ClusterState,
    to: NodeId,
    migrations: &[VolumeMigratingWithVm],
) -> Vec<PoolUsage> {
    let to_copy = migrations.iter().filter_map(|migration| state.volumes.get(&migration.volume));
    // Copies that are still running will take space in the same pools.
    let being_copied =
        migrations.iter().flat_map(|migration| unfinished_copies(state, migration.pool)).map(|(volume, _)| volume);
    // The space that a volume's authority occupies is the estimate for its copy, so that node is asked too.
    let sources =
        to_copy.chain(being_copied).filter_map(|volume| state.node_of_replica(volume, volume.authoritative_replica));
    let nodes = sources.chain([to]).collect();
    usage_on(peers, &nodes).await
}

/// The replicas in `pool` that are still being filled, each with its volume.
fn unfinished_copies(state: &ClusterState, pool: PoolId) -> impl Iterator<Item = (&Volume, ReplicaId)> {
    state.volumes_in(pool).filter_map(move |volume| {
        let (id, _) = volume.replicas.iter().find(|(_, replica)| replica.pool == pool && replica.is_filling)?;
        Some((volume, *id))
    })
}

impl StorageMigrationPlan {
    /// Only a user moves a replica from a disk into a pool in memory.
    fn check_durability(&mut self, state: &ClusterState, usage: &[PoolUsage]) {
        let is_in_memory = |pool: PoolId| {
            usage.iter().any(|usage| usage.pool == pool && usage.space.as_ref().is_ok_and(|space| space.in_memory))
        };
        let leaves_disk = |migration: &&VolumeMigratingWithVm| {
            let mut replicas =
                state.volumes.get(&migration.volume).into_iter().flat_map(|volume| volume.replicas.values());
            is_in_memory(migration.pool) && !replicas.any(|replica| is_in_memory(replica.pool))
        };
        if let Some(migration) = self.migrations.iter().find(leaves_disk) {
            let place = state.pool_location(migration.pool);
            let reason = format!("its volumes would go to {place}, which is in memory; choose a pool with --pool");
            self.blockers.push(Blocker::new("storage", reason));
        }
    }

    /// Determines the amount of data to copy, and checks the free space for it.
    fn check_space(&mut self, state: &ClusterState, usage: &[PoolUsage], is_automatic: bool) {
        let spaces = usage.iter().filter_map(|usage| usage.space.as_ref().ok());
        let taken: BTreeMap<ReplicaId, u64> = spaces.flat_map(|space| space.replicas.iter().copied()).collect();

        let mut needed: BTreeMap<PoolId, u64> = BTreeMap::new();
        for migration in &self.migrations {
            let Some(volume) = state.volumes.get(&migration.volume) else { continue };
            // Volumes are sparse, so a copy needs about the space that the authority occupies. If unknown, it counts as
            // 0.
            let bytes = taken.get(&volume.authoritative_replica).copied();
            *needed.entry(migration.pool).or_default() += bytes.unwrap_or_default();
            if let Some(view) = self.disks.iter_mut().find(|view| view.volume == volume.name) {
                view.copy_bytes = bytes;
            }
        }

        for (pool, bytes) in needed {
            let place = state.pool_location(pool);
            let reported = usage.iter().find(|usage| usage.pool == pool).map(|usage| &usage.space);

            // The free space still includes what running copies have yet to write.
            let occupied = |replica: ReplicaId| taken.get(&replica).copied().unwrap_or_default();
            let unwritten = |(volume, replica): (&Volume, _)| {
                occupied(volume.authoritative_replica).saturating_sub(occupied(replica))
            };
            let shares_clones = matches!(reported, Some(Ok(space)) if space.supports_snapshots);
            let reserved = unfinished_copies(state, pool).map(unwritten).sum::<u64>()
                + state.reserved_bytes(pool, None, shares_clones, |replica| taken.get(&replica).copied());

            let reason = match reported {
                Some(Ok(space)) if space.free.saturating_sub(reserved) < bytes => {
                    let free = space.free.saturating_sub(reserved);
                    format!("{} MiB of volumes would go to {place}, which has {} MiB free", bytes >> 20, free >> 20)
                }
                // Only a user may fill a pool beyond its warning mark.
                Some(Ok(space)) if is_automatic && space.free.saturating_sub(reserved + bytes) <= space.size / 10 => {
                    NoPool::NoSpace(place).to_string()
                }
                Some(Ok(_)) => continue,
                Some(Err(reason)) => format!("pool {place}, the target of its volumes, cannot be used: {reason}"),
                None => format!(
                    "the free space of pool {place}, the target of its volumes, is unknown: its node does not report \
                     it"
                ),
            };
            self.blockers.push(Blocker::new("storage", reason));
        }
    }
}

/// The action for a volume when its VM migrates, or the blocker.
fn choose_action(
    state: &ClusterState,
    volume: &Volume,
    from: NodeId,
    to: NodeId,
    options: &StorageMigrationOptions,
) -> Result<VolumeMigrationAction, Blocker> {
    if options.storage == MigrationStorageMode::RemoteStorage {
        return Ok(VolumeMigrationAction::Remote);
    }

    let name = &volume.name;
    let target = state.name_of(to).unwrap_or("the target");
    let source = state.name_of(from).unwrap_or("the source");
    let blocker = |reason: String| Blocker::new("storage", reason);
    let replicas_on = |node: NodeId| {
        volume.replicas.keys().copied().filter(move |id| state.node_of_replica(volume, *id) == Some(node))
    };
    let at_source = replicas_on(from).next();

    if let Some(in_sync) = replicas_on(to).find(|id| volume.in_sync.contains(id)) {
        // `--with-storage` asks for the data to leave the source. The target has a replica already, so the source's
        // would stay.
        if options.storage == MigrationStorageMode::With
            && let Some(at_source) = at_source
        {
            let stays = state.replica_location(volume, at_source);
            return Err(blocker(format!(
                "volume {name} is already on {target}, and its replica in {stays} would stay on {source}; migrate \
                 that replica elsewhere (`pollux volume move {name} --from {stays} --to NODE:POOL`), or remove \
                 --with-storage"
            )));
        }
        return Ok(VolumeMigrationAction::AlreadyAtTarget(volume.replicas[&in_sync].pool));
    }
    if let Some(shared) = state.shared_pool_of(volume) {
        return Ok(VolumeMigrationAction::AlreadyAtTarget(shared));
    }
    // A node gets no second replica of a volume, so the one that is there has to catch up.
    if let Some(behind) = replicas_on(to).next() {
        let behind = state.replica_location(volume, behind);
        return Err(blocker(format!(
            "the replica of volume {name} in {behind} is not in sync yet; wait until it is \
             (`pollux volume show {name}`), or use it over the network with --remote-storage"
        )));
    }

    if options.storage == MigrationStorageMode::ComputeOnly {
        return Err(blocker(format!(
            "volume {name} has no replica on {target}; remove --compute-only to copy it there first, or use it over \
             the network with --remote-storage"
        )));
    }
    // A volume has only one storage migration at a time.
    if let Some(moving) = &volume.migration {
        return Err(blocker(format!(
            "operation {} is migrating a replica of volume {name}; wait for it, or cancel it",
            moving.op
        )));
    }

    // The new replica replaces the source's. If the VM uses the volume over the network, it replaces the authority.
    let replaced = at_source.unwrap_or(volume.authoritative_replica);
    let current_pool = volume.replicas.get(&replaced).and_then(|replica| state.pools.get(&replica.pool));
    match choose_pool(state, to, options.pool.as_deref(), current_pool.map(|pool| pool.name.as_str())) {
        Ok(pool) => Ok(VolumeMigrationAction::Migrate(replaced, pool)),
        Err(reason) => Err(blocker(format!(
            "volume {name} has no replica on {target}, and none can be created there: {reason}; or use it over the \
             network with --remote-storage"
        ))),
    }
}

/// Chooses a pool of `to`: the `named` one, or the only one, or the one with the same name as the volume's current
/// pool.
fn choose_pool(
    state: &ClusterState,
    to: NodeId,
    named: Option<&str>,
    current: Option<&str>,
) -> Result<PoolId, TargetPoolError> {
    let node = state.name_of(to).unwrap_or("the target");
    let pools: Vec<_> = state.pools.values().filter(|pool| pool.is_on(to)).collect();
    let called = |name: &str| pools.iter().find(|pool| pool.name == name).map(|pool| pool.id);
    let names = || pools.iter().map(|pool| pool.name.as_str()).collect::<Vec<_>>().join(", ");
    match (named, pools.as_slice()) {
        (_, []) => Err(TargetPoolError::NoPool(node.into())),
        (Some(name), _) => called(name).ok_or_else(|| TargetPoolError::NotFound(node.into(), name.into(), names())),
        (None, [only]) => Ok(only.id),
        (None, _) => current.and_then(called).ok_or_else(|| TargetPoolError::Ambiguous(node.into(), names())),
    }
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;
    use pollux_pools::PoolCapacity;
    use pollux_state::{
        id::{OpId, VolumeId},
        volume::{Pool, StorageMigration},
    };

    use super::*;
    use crate::test_states::three_nodes;

    const N1: NodeId = NodeId(1);
    const N3: NodeId = NodeId(3);

    /// Three nodes with a pool `fast` each, and `n3:slow`.
    fn cluster() -> ClusterState {
        let mut state = three_nodes();
        let slow = Pool::local(PoolId(4), N3, "slow", "/srv/slow", 0);
        state.pools.insert(slow.id, slow);
        state
    }

    fn options_with(storage: MigrationStorageMode) -> StorageMigrationOptions {
        StorageMigrationOptions { storage, ..StorageMigrationOptions::default() }
    }

    /// From n1 to n3.
    fn action_for(volume: &Volume, options: &StorageMigrationOptions) -> Result<VolumeMigrationAction, Blocker> {
        choose_action(&cluster(), volume, N1, N3, options)
    }

    #[test]
    fn only_volumes_missing_at_the_target_migrate() {
        use VolumeMigrationAction::{AlreadyAtTarget, Migrate, Remote};
        let auto = options_with(MigrationStorageMode::Auto);
        let fast = PoolId(3);
        assert_eq!(action_for(&volume(&[1, 3], &[1, 3]), &auto), Ok(AlreadyAtTarget(fast)));
        assert_eq!(action_for(&volume(&[1, 2], &[2, 1]), &auto), Ok(Migrate(ReplicaId(1), fast)), "the source's");
        assert_eq!(action_for(&volume(&[2], &[2]), &auto), Ok(Migrate(ReplicaId(2), fast)), "or else the authority");
        let slow = StorageMigrationOptions { pool: Some("slow".into()), ..auto };
        assert_eq!(action_for(&volume(&[1], &[1]), &slow), Ok(Migrate(ReplicaId(1), PoolId(4))));
        assert_eq!(action_for(&volume(&[1], &[1]), &options_with(MigrationStorageMode::RemoteStorage)), Ok(Remote));
    }

    #[test]
    fn blockers_come_with_advice() {
        let [auto, compute_only, with] =
            [MigrationStorageMode::Auto, MigrationStorageMode::ComputeOnly, MigrationStorageMode::With]
                .map(options_with);
        let assert_blocked = |volume: &Volume, options: &StorageMigrationOptions, words: &[&str]| {
            let reason = action_for(volume, options).expect_err("it is blocked").what;
            assert!(words.iter().all(|word| reason.contains(word)), "{reason} says {words:?}");
        };
        assert_blocked(&volume(&[1, 3], &[1]), &auto, &["n3:fast is not in sync", "--remote-storage"]);
        assert_blocked(&volume(&[1], &[1]), &compute_only, &["no replica on n3", "remove --compute-only"]);
        assert_blocked(&volume(&[1, 3], &[1, 3]), &with, &["n1:fast would stay on n1", "--with-storage"]);
        let other = StorageMigrationOptions { pool: Some("huge".into()), ..StorageMigrationOptions::default() };
        assert_blocked(&volume(&[1], &[1]), &other, &["no pool huge", "fast, slow"]);
        let moving = StorageMigration { op: OpId([7; 16]), from: ReplicaId(1), to: ReplicaId(2), verified: None };
        assert_blocked(&Volume { migration: Some(moving), ..volume(&[1, 2], &[1]) }, &auto, &["cancel it"]);

        let mut state = cluster();
        state.pools.retain(|_, pool| !pool.is_on(N3));
        let reason = choose_action(&state, &volume(&[1], &[1]), N1, N3, &auto).expect_err("no pool").what;
        assert!(reason.contains("pollux pool add n3:NAME"), "{reason}");
        let mut state = cluster();
        state.pools.get_mut(&PoolId(3)).expect("there").name = "quick".into();
        let reason = choose_action(&state, &volume(&[1], &[1]), N1, N3, &auto).expect_err("two pools").what;
        assert!(reason.contains("quick, slow; choose one with --pool"), "{reason}");
    }

    /// The plan for copying `data`, with 700 MiB, to n3:fast, which has so many of its 10,000 MiB free. Each replica of
    /// `others` has 500 MiB on n1, and has not begun to arrive.
    fn plan_copy(free_mib: Option<u64>, others: &[Volume], is_automatic: bool) -> StorageMigrationPlan {
        let mut state = cluster();
        state.volumes.insert(VolumeId(1), volume(&[1], &[1]));
        let mut replicas = vec![(ReplicaId(1), 700 << 20)];
        for other in others {
            state.volumes.insert(other.id, other.clone());
            replicas.push((other.authoritative_replica, 500 << 20));
        }
        let space = |free, replicas| Ok(PoolCapacity { size: 10_000 << 20, free, replicas, ..PoolCapacity::default() });
        let mut usage = vec![PoolUsage { pool: PoolId(1), space: space(0, replicas) }];
        usage.extend(free_mib.map(|mib| PoolUsage { pool: PoolId(3), space: space(mib << 20, Vec::new()) }));

        let migration = VolumeMigratingWithVm { volume: VolumeId(1), from: ReplicaId(1), pool: PoolId(3), version: 1 };
        let view = MigrationVolumePlanView { volume: "data".into(), from: None, to: None, copy_bytes: None };
        let mut plan = StorageMigrationPlan { migrations: vec![migration], disks: vec![view], blockers: Vec::new() };
        plan.check_space(&state, &usage, is_automatic);
        plan
    }

    #[test]
    fn copies_need_free_space() {
        let fits = plan_copy(Some(701), &[], false);
        assert_eq!((fits.disks[0].copy_bytes, fits.blockers.len()), (Some(700 << 20), 0));
        let full = plan_copy(Some(699), &[], false);
        assert!(full.blockers[0].what.contains("700 MiB of volumes would go to n3:fast, which has 699 MiB free"));
        assert!(plan_copy(None, &[], false).blockers[0].what.contains("does not report it"), "nobody answered");
    }

    #[test]
    fn automatic_copies_leave_a_tenth_free_after_all_running_ones() {
        assert!(plan_copy(Some(1_701), &[], true).blockers.is_empty());
        assert_eq!(plan_copy(Some(1_700), &[], true).blockers[0].what, "pool n3:fast would be more than 90 % full");

        let mut arriving = Volume { id: VolumeId(2), name: "logs".into(), ..volume(&[2, 3], &[2]) };
        arriving.replicas.get_mut(&ReplicaId(3)).expect("it is there").is_filling = true;
        assert_eq!(plan_copy(Some(2_200), std::slice::from_ref(&arriving), true).blockers.len(), 1);
        assert!(plan_copy(Some(2_201), &[arriving], true).blockers.is_empty());
    }
}
