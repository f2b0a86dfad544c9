//! Chooses the pools of a new volume, and the number of replicas that it should have.
//!
//! A host that is away gets no replica, because nobody could use the volume until it is back. The volume records that
//! replica as missing instead, and self-healing adds it.

use std::collections::BTreeSet;

use pollux_api::{ApiError, CreateVm, ErrorCode, PoolView};
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    feature_level::WANTED_REPLICAS_SINCE,
    id::{PoolId, VolumeId},
    limits::INITIAL_REPLICAS_MAX,
    volume::Volume,
};

use super::{find_pool_ids, volume_names::check_name_free};
use crate::{cluster_handle::DownNodes, services::VolumeService};

/// Nodes on which the disk is kept unless the user names pools.
const REPLICAS: usize = 2;

/// The replicas of a new volume.
#[derive(Debug, Clone, Default)]
pub(crate) struct NewReplicas {
    /// The pools that get one at once.
    pub(crate) pools: Vec<PoolId>,
    /// The number that the volume should have.
    pub(crate) wanted: usize,
}

/// The same, with the pools as users write them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PoolChoice {
    pub(crate) places: Vec<String>,
    pub(crate) wanted: usize,
}

impl NewReplicas {
    /// One in each of these pools, and no more.
    pub(crate) fn exactly(pools: Vec<PoolId>) -> Self {
        Self { wanted: pools.len(), pools }
    }

    /// As many as `model` should have, beside those of its in-sync replicas whose hosts are up.
    pub(crate) fn beside(state: &ClusterState, model: &Volume, down: &DownNodes) -> Self {
        let in_sync: Vec<PoolId> = model.in_sync.iter().filter_map(|id| Some(model.replicas.get(id)?.pool)).collect();
        let is_up = |pool: &PoolId| state.pools.get(pool).is_some_and(|pool| pool.is_up(down));
        let reachable: Vec<PoolId> = in_sync.iter().copied().filter(is_up).collect();

        // If all of these hosts are down, the volume has to wait for them, as its model does.
        let mut pools = if reachable.is_empty() { in_sync } else { reachable };
        // An existing volume can have one replica more than a new one may, while one replica replaces another.
        pools.truncate(INITIAL_REPLICAS_MAX);
        Self { pools, wanted: state.wanted_replicas(model).min(INITIAL_REPLICAS_MAX) }
    }

    /// No more than a volume gets by default.
    pub(crate) fn at_most_default(mut self) -> Self {
        self.pools.truncate(REPLICAS);
        Self { wanted: self.wanted.min(REPLICAS), ..self }
    }
}

impl PoolChoice {
    pub(crate) fn resolve(&self, state: &ClusterState) -> Result<NewReplicas, ApiError> {
        Ok(NewReplicas { pools: find_pool_ids(state, &self.places)?, wanted: self.wanted })
    }
}

impl NewReplicas {
    /// The command that records the replicas that `volume` cannot have yet, if any.
    fn want_command(&self, state: &ClusterState, volume: VolumeId) -> Option<Command> {
        if self.wanted <= self.pools.len() || state.level < WANTED_REPLICAS_SINCE {
            return None;
        }
        let count = u8::try_from(self.wanted).unwrap_or(u8::MAX);
        Some(VolumeCommand::WantReplicas { volume, count }.into())
    }
}

impl VolumeService {
    /// The replicas in the pools that a request names, or else in the default ones for a VM on `node`.
    pub(crate) async fn new_replicas(
        &self,
        state: &ClusterState,
        named: &[String],
        node: Option<&str>,
    ) -> Result<NewReplicas, ApiError> {
        self.choose_pools(named, node).await?.resolve(state)
    }

    pub(crate) async fn choose_pools(&self, named: &[String], node: Option<&str>) -> Result<PoolChoice, ApiError> {
        if named.is_empty() {
            return default_pools(&self.pools().await?, node.unwrap_or(self.cluster.identity.name()));
        }
        // No node has to be asked about pools that are named in full.
        let pools = if named.iter().all(|name| name.contains(':')) { Vec::new() } else { self.pools().await? };
        named_pools(&pools, named)
    }

    /// Has self-healing add the replicas that a volume could not get when it was created.
    pub(crate) async fn want_replicas(&self, volume: VolumeId, replicas: &NewReplicas) -> Result<(), ApiError> {
        let Some(command) = replicas.want_command(&self.cluster.applied(), volume) else { return Ok(()) };
        self.cluster.propose(command).await.map(drop)
    }

    /// The same in a dry run, for the new volume of this name.
    pub(crate) fn simulate_wanted_replicas(
        &self,
        state: &ClusterState,
        name: &str,
        replicas: &NewReplicas,
    ) -> Result<ClusterState, ApiError> {
        let command = state.volume_named(name).and_then(|volume| replicas.want_command(state, volume.id));
        self.cluster.dry_run(state, &command)
    }

    /// The command that creates a stand-in for the boot disk in a dry run.
    pub(crate) async fn placeholder_disk(
        &self,
        state: &ClusterState,
        vm: &CreateVm,
        pools: Vec<String>,
    ) -> Result<Command, ApiError> {
        check_name_free(state, &vm.name)?;
        let NewReplicas { pools, .. } = self.new_replicas(state, &pools, vm.node.as_deref()).await?;
        Ok(Command::CreateVolume { name: vm.name.clone(), size: 1 << 20, pools })
    }
}

/// The pools with the most room, on different nodes. To keep reads local, they include the VM's `home` unless it has
/// less than half as much as another.
fn default_pools(pools: &[PoolView], home: &str) -> Result<PoolChoice, ApiError> {
    let pools = PoolView::eligible(pools);
    // `best_beside` picks the best ready pool on another node, and if possible in another rack, than those in its list.
    let best = PoolView::best_beside(pools.clone(), &[]);
    let is_good_enough = |pool: &PoolView| {
        best.is_some_and(|best| {
            pool.is_default == best.is_default && pool.placement_score() >= best.placement_score() / 2
        })
    };
    let local = pools.clone().filter(|pool| pool.node == home && is_good_enough(pool));
    // A pool whose name no other node has would be paired with another storage tier.
    let has_namesake =
        |pool: &&PoolView| PoolView::best_beside(pools.clone(), &[pool]).is_some_and(|next| next.name == pool.name);
    let first =
        PoolView::best_beside(local.clone().filter(has_namesake), &[]).or_else(|| PoolView::best_beside(local, &[]));
    let mut chosen = Vec::from_iter(first);
    while chosen.len() < REPLICAS
        && let Some(next) = PoolView::best_beside(pools.clone(), &chosen)
    {
        chosen.push(next);
    }
    if chosen.is_empty() {
        return Err(ApiError::new(ErrorCode::FailedPrecondition, "there is no pool for the VM's disk")
            .hint("create one with `pollux pool add NODE:NAME DIRECTORY`"));
    }
    Ok(mirrored(&chosen, pools))
}

/// The pools for those that a user has named. A name without a node stands for the pools of that name: for two of
/// them if it is the only one, and otherwise for one.
fn named_pools(pools: &[PoolView], named: &[String]) -> Result<PoolChoice, ApiError> {
    let is_one_pool = |name: &String| name.contains(':') || pools.iter().any(|pool| pool.place == *name);
    let (mut places, names): (Vec<String>, Vec<String>) = named.iter().cloned().partition(is_one_pool);
    let mut taken: Vec<&PoolView> = pools.iter().filter(|pool| places.contains(&pool.place)).collect();
    for name in &names {
        let namesakes = pools.iter().filter(|pool| pool.name == *name);
        let Some(pool) = PoolView::best_beside(namesakes.clone(), &taken) else {
            return Err(ApiError::new(ErrorCode::PoolNotFound, format!("no other node has a usable pool {name}"))
                .pool(name)
                .hint("see `pollux pool list`; NODE:POOL names the pool of one node"));
        };
        taken.push(pool);
        places.push(pool.place.clone());
        if named.len() == 1 {
            taken.extend(PoolView::best_beside(namesakes.clone(), &taken));
            return Ok(mirrored(&taken, namesakes));
        }
    }
    Ok(PoolChoice { wanted: places.len(), places })
}

/// The `chosen` pools, and the number of replicas that there would be if all `candidates` could be used.
fn mirrored<'a>(chosen: &[&PoolView], candidates: impl Iterator<Item = &'a PoolView>) -> PoolChoice {
    let hosts: BTreeSet<&str> = candidates.filter(|pool| !pool.is_shared).map(|pool| pool.node.as_str()).collect();
    let wanted = if chosen.iter().any(|pool| pool.is_shared) { 1 } else { hosts.len().min(REPLICAS) };
    PoolChoice { places: chosen.iter().map(|pool| pool.place.clone()).collect(), wanted }
}

#[cfg(test)]
mod tests {
    use pollux_api::PoolState;
    use pollux_fixtures::api_views::pool;

    use super::*;

    fn choose_pools(pools: &[PoolView], home: &str) -> Result<Vec<String>, ApiError> {
        default_pools(pools, home).map(|choice| choice.places)
    }

    #[test]
    fn replica_of_a_host_that_is_away_is_wanted() {
        let away = PoolView { state: PoolState::Unknown, ..pool("n2", "fast") };
        let pools = [pool("n1", "fast"), pool("n1", "slow"), away];
        let choice = |wanted, place: &str| Ok(PoolChoice { places: vec![place.to_owned()], wanted });
        assert_eq!(default_pools(&pools, "n1"), choice(2, "n1:fast"));
        assert_eq!(named_pools(&pools, &["fast".into()]), choice(2, "n1:fast"));

        assert_eq!(named_pools(&pools, &["slow".into()]), choice(1, "n1:slow"));
        assert_eq!(named_pools(&pools, &["n1:fast".into()]), choice(1, "n1:fast"));
        assert_eq!(default_pools(&pools[..2], "n1"), choice(1, "n1:fast"), "no other host has a pool");
    }

    #[test]
    fn pool_in_memory_is_not_chosen_beside_one_on_a_disk() {
        let ram = |node| PoolView { in_memory: true, free_bytes: Some(99 << 30), ..pool(node, "ram") };
        let pools = [ram("n1"), ram("n2"), pool("n1", "disk")];
        assert_eq!(default_pools(&pools, "n2"), Ok(PoolChoice { places: vec!["n1:disk".into()], wanted: 1 }));
        assert_eq!(named_pools(&pools, &["ram".into()]).unwrap().places, ["n1:ram", "n2:ram"]);
    }

    #[test]
    fn bare_pool_name_matches_on_any_node() {
        let roomy = PoolView { free_bytes: Some(90 << 30), ..pool("n3", "fast") };
        let full = PoolView { state: PoolState::Failed, ..pool("n4", "slow") };
        let pools = [pool("n1", "fast"), pool("n1", "slow"), pool("n2", "fast"), roomy, full];
        let places = |named: &str| {
            let named: Vec<String> = named.split_whitespace().map(str::to_owned).collect();
            named_pools(&pools, &named).map(|choice| choice.places.join(" ")).map_err(|error| error.message)
        };
        for (named, wanted) in [
            ("fast", "n3:fast n1:fast"),
            ("slow", "n1:slow"),
            ("slow fast", "n1:slow n3:fast"),
            ("fast n3:fast", "n3:fast n1:fast"),
        ] {
            assert_eq!(places(named).as_deref(), Ok(wanted), "{named:?}");
        }
        assert!(places("fsat").unwrap_err().contains("fsat"));
        assert!(places("slow slow").unwrap_err().contains("slow"), "one node has it");
    }

    #[test]
    fn empty_volumes_are_spread_over_pools_and_racks() {
        let in_rack = |(node, rack): (&str, &str)| PoolView {
            rack: Some(rack.into()),
            used_bytes: Some(0),
            promised_bytes: 0,
            ..pool(node, "fast")
        };
        let mut pools = [("n1", "a"), ("n2", "a"), ("n3", "b"), ("n4", "b")].map(in_rack);
        for _ in 0..60 {
            let chosen = named_pools(&pools, &["fast".into()]).unwrap().places;
            let mut racks = Vec::new();
            for pool in pools.iter_mut().filter(|pool| chosen.contains(&pool.place)) {
                pool.promised_bytes += 1 << 30;
                racks.extend(pool.rack.clone());
            }
            assert_eq!(racks, ["a", "b"]);
        }
        assert_eq!(pools.map(|pool| pool.promised_bytes >> 30), [30; 4]);
    }

    #[test]
    fn default_pools_prefer_home_and_free_space() {
        let free = |node, name, bytes| PoolView { free_bytes: Some(bytes), ..pool(node, name) };
        let pools = vec![free("n1", "a", 5), free("n1", "b", 9), free("n2", "a", 1), free("n3", "a", 7)];
        let of = |home| choose_pools(&pools, home).unwrap();
        assert_eq!(["n1", "n2", "n3"].map(of), [["n1:a", "n3:a"], ["n1:b", "n3:a"], ["n3:a", "n1:a"]]);
        assert!(choose_pools(&[], "n1").unwrap_err().todo.contains("pollux pool add"));
    }

    #[test]
    fn the_default_pool_wins_over_room_and_home_but_not_over_redundancy() {
        let fast = |node| PoolView { free_bytes: Some(1), is_default: true, ..pool(node, "fast") };
        let slow = |node| PoolView { free_bytes: Some(90), ..pool(node, "slow") };
        let pools = [slow("n1"), slow("n2"), fast("n2"), fast("n3")];
        let of = |home| choose_pools(&pools, home).unwrap();
        assert_eq!(["n1", "n3"].map(of), [["n2:fast", "n3:fast"], ["n3:fast", "n2:fast"]]);
        assert_eq!(choose_pools(&pools[..3], "n2").unwrap(), ["n2:fast", "n1:slow"]);
    }

    #[test]
    fn shared_pool_is_chosen_alone_and_not_for_its_size() {
        let ceph = PoolView { place: "ceph".into(), free_bytes: Some(1 << 50), is_shared: true, ..pool("", "ceph") };
        let beside_local = |ceph| choose_pools(&[ceph, pool("n1", "fast"), pool("n2", "fast")], "n1").unwrap();
        assert_eq!(beside_local(ceph.clone()), ["n1:fast", "n2:fast"]);
        assert_eq!(beside_local(PoolView { is_default: true, ..ceph.clone() }), ["ceph"]);
        assert_eq!(choose_pools(&[ceph], "n1").unwrap(), ["ceph"]);
    }

    #[test]
    fn replicas_stay_in_one_tier_even_if_another_has_more_room() {
        let free = |node, name, bytes| PoolView { free_bytes: Some(bytes), ..pool(node, name) };
        let pools = [free("n1", "fast", 9), free("n1", "slow", 8), free("n2", "fast", 6), free("n2", "slow", 9)];
        let of = |home| choose_pools(&pools, home).unwrap();
        assert_eq!(["n1", "n2"].map(of), [["n1:fast", "n2:fast"], ["n2:slow", "n1:slow"]]);
    }
}
