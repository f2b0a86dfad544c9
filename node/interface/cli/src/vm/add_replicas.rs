//! `pollux vm protect NAME restart --add-replicas`: gives the VM's volumes a replica on a second node.

use std::collections::BTreeSet;

use pollux_api::{AddReplica, ApiError, ErrorCode, PoolView, VolumeView};
use pollux_http::client::ApiClient;

use crate::{exit::CliError, output::note};

/// Adds a replica on another node to each single-node volume of a VM.
pub(super) async fn add_missing(client: &ApiClient, vm: &str) -> Result<(), CliError> {
    let volumes = client.volumes().await?;
    let mut pools = client.pools().await?;

    // Plan all of them first, since a partial result is useless.
    let mut plan = Vec::new();
    for volume in volumes.iter().filter(|volume| volume.vm.as_deref() == Some(vm)) {
        let nodes: BTreeSet<String> = volume.replicas.iter().map(|replica| replica.node.clone()).collect();
        if nodes.len() >= 2 || volume.replicas.iter().any(|replica| replica.gateway.is_some()) {
            continue;
        }
        let place = choose_pool(volume, &pools, &plan).ok_or_else(|| no_space_error(volume))?;
        for pool in pools.iter_mut().filter(|pool| pool.place == place) {
            pool.free_bytes = pool.free_bytes.map(|free| free - volume.size_bytes);
        }
        plan.push((volume.name.clone(), place));
    }

    for (name, pool) in plan {
        client.add_replica(&name, &AddReplica { pool: pool.clone() }).await?;
        note(&format!(
            "volume {name} gets a replica in {pool}; see the progress of the copy with `pollux volume show {name}`"
        ));
    }
    Ok(())
}

/// The pool for another replica of a volume. `plan` has the volumes and pools chosen so far.
fn choose_pool(volume: &VolumeView, pools: &[PoolView], plan: &[(String, String)]) -> Option<String> {
    let has_replica = |pool: &&PoolView| volume.replicas.iter().any(|replica| replica.place == pool.place);
    let taken: Vec<&PoolView> = pools.iter().filter(has_replica).collect();
    let fitting = || PoolView::eligible(pools).filter(|pool| pool.free_bytes >= Some(volume.size_bytes));

    // The VM can only restart on a node that has all of its volumes, so a pool that is already chosen is preferred.
    let already_chosen = fitting().filter(|pool| plan.iter().any(|(_, place)| *place == pool.place));
    let best = PoolView::best_beside(already_chosen, &taken).or_else(|| PoolView::best_beside(fitting(), &taken))?;
    Some(best.place.clone())
}

fn no_space_error(volume: &VolumeView) -> CliError {
    let what = format!("volume {} is on one node only, and no pool on another node has enough free space", volume.name);
    let hint = "nothing was changed; see the free space with `pollux pool list`, or add a pool with `pollux pool add \
                NODE:NAME DIRECTORY`";
    ApiError::new(ErrorCode::InsufficientSpace, what).volume(&volume.name).hint(hint).into()
}
