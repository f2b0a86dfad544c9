//! Chooses the pools for new volumes whose user names none.

use pollux_api::{ApiError, CreateVm, ErrorCode, PoolView};
use pollux_state::{ClusterState, Command};

use super::{find_pool_ids, volume_names::check_name_free};
use crate::services::VolumeService;

/// Nodes on which the disk is kept unless the user names pools.
const REPLICAS: usize = 2;

impl VolumeService {
    /// The pools for the volumes of a new VM whose user names none.
    pub(crate) async fn default_pools(&self, vm: &CreateVm) -> Result<Vec<String>, ApiError> {
        self.pools_or_default(&[], vm.node.as_deref()).await
    }

    /// The pools that a request names, or else the default ones for a VM on `node`.
    pub(crate) async fn pools_or_default(&self, named: &[String], node: Option<&str>) -> Result<Vec<String>, ApiError> {
        if !named.is_empty() {
            return Ok(named.to_vec());
        }
        choose_pools(&self.pools().await?, node.unwrap_or(self.cluster.identity.name()))
    }

    /// The command that creates a stand-in for the boot disk in a dry run.
    pub(crate) async fn placeholder_disk(
        &self,
        state: &ClusterState,
        vm: &CreateVm,
        pools: Vec<String>,
    ) -> Result<Command, ApiError> {
        check_name_free(state, &vm.name)?;
        let pools = if pools.is_empty() { self.default_pools(vm).await? } else { pools };
        Ok(Command::CreateVolume { name: vm.name.clone(), size: 1 << 20, pools: find_pool_ids(state, &pools)? })
    }
}

/// The pools with the most room, on different nodes. To keep reads local, they include the VM's `home` unless it has
/// less than half as much as another.
fn choose_pools(pools: &[PoolView], home: &str) -> Result<Vec<String>, ApiError> {
    // `best_beside` picks the best ready pool on another node, and if possible in another rack, than those in its list.
    let best = PoolView::best_beside(pools, &[]);
    let is_good_enough = |pool: &PoolView| {
        best.is_some_and(|best| {
            pool.is_default == best.is_default && pool.placement_score() >= best.placement_score() / 2
        })
    };
    let local = pools.iter().filter(|pool| pool.node == home && is_good_enough(pool));
    // A pool whose name no other node has would be paired with another storage tier.
    let has_namesake =
        |pool: &&PoolView| PoolView::best_beside(pools, &[pool]).is_some_and(|next| next.name == pool.name);
    let first =
        PoolView::best_beside(local.clone().filter(has_namesake), &[]).or_else(|| PoolView::best_beside(local, &[]));
    let mut chosen = Vec::from_iter(first);
    while chosen.len() < REPLICAS
        && let Some(next) = PoolView::best_beside(pools, &chosen)
    {
        chosen.push(next);
    }
    let chosen: Vec<String> = chosen.into_iter().map(|pool| pool.place.clone()).collect();
    if chosen.is_empty() {
        return Err(ApiError::new(ErrorCode::FailedPrecondition, "there is no pool for the VM's disk")
            .hint("create one with `pollux pool add NODE:NAME DIRECTORY`"));
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::api_views::pool;

    use super::*;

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
