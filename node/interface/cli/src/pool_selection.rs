//! Selects pools for new replicas unless the user does: those with the most room, on different nodes and racks.

use pollux_api::{ApiError, ErrorCode, PoolView};
use pollux_http::client::ApiClient;

use super::exit::{CliError, CliExit};

/// Default number of replicas of a volume.
const DEFAULT_REPLICAS: usize = 2;

/// Selects the pools (`NODE:POOL`) for a new volume from those `named` by the user. A bare name such as `fast` matches
/// on any node; an empty list matches any pool.
pub(crate) async fn select_pools(client: &ApiClient, named: &[String]) -> Result<Vec<String>, CliError> {
    if !named.is_empty() && named.iter().all(|name| name.contains(':')) {
        return Ok(named.to_vec());
    }
    select_from(&client.pools().await?, named)
}

/// The same, but an empty list stays empty, so that the daemon chooses.
pub(crate) async fn select_named_pools(client: &ApiClient, named: &[String]) -> Result<Vec<String>, CliError> {
    if named.is_empty() { Ok(Vec::new()) } else { select_pools(client, named).await }
}

fn select_from(pools: &[PoolView], named: &[String]) -> Result<Vec<String>, CliError> {
    let is_one_pool = |name: &String| name.contains(':') || pools.iter().any(|pool| pool.place == *name);
    let (mut chosen, names): (Vec<String>, Vec<String>) = named.iter().cloned().partition(is_one_pool);
    let mut taken: Vec<&PoolView> = pools.iter().filter(|pool| chosen.contains(&pool.place)).collect();

    // Each of several pools gets one replica.
    let (names, replicas_per_name) = match &names[..] {
        [] if chosen.is_empty() => (vec![None], DEFAULT_REPLICAS),
        [name] if chosen.is_empty() => (vec![Some(name)], DEFAULT_REPLICAS),
        names => (names.iter().map(Some).collect(), 1),
    };

    for name in names {
        let is_match = |pool: &&PoolView| name.is_none_or(|name| pool.name == *name);
        let before = chosen.len();
        for _ in 0..replicas_per_name {
            let Some(pool) = PoolView::best_beside(pools.iter().filter(is_match), &taken) else { break };
            taken.push(pool);
            chosen.push(pool.place.clone());
        }
        if chosen.len() == before {
            return Err(no_pool_error(name.map(String::as_str)));
        }
    }
    Ok(chosen)
}

fn no_pool_error(name: Option<&str>) -> CliError {
    match name {
        Some(name) => ApiError::new(ErrorCode::PoolNotFound, format!("no other node has a usable pool {name}"))
            .hint("see `pollux pool list`; NODE:POOL names the pool of one node")
            .into(),
        None => CliError::new(CliExit::Conflict, "there is no pool for the VM's disk")
            .hint("create one with `pollux pool add NODE:NAME DIRECTORY`"),
    }
}

#[cfg(test)]
mod tests {
    use pollux_api::PoolState;
    use pollux_fixtures::api_views::pool;

    use super::*;

    #[test]
    fn bare_pool_name_matches_on_any_node() {
        let roomy = PoolView { free_bytes: Some(90 << 30), ..pool("n3", "fast") };
        let full = PoolView { state: PoolState::Failed, ..pool("n4", "slow") };
        let pools = [pool("n1", "fast"), pool("n1", "slow"), pool("n2", "fast"), roomy, full];
        let places = |named: &str| {
            let named: Vec<String> = named.split_whitespace().map(str::to_owned).collect();
            select_from(&pools, &named).map(|places| places.join(" ")).map_err(|failure| failure.message)
        };
        for (named, wanted) in [
            ("fast", "n3:fast n1:fast"),
            ("slow", "n1:slow"),
            ("slow fast", "n1:slow n3:fast"),
            ("fast n3:fast", "n3:fast n1:fast"),
            ("", "n3:fast n1:fast"),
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
            let chosen = select_from(&pools, &[]).unwrap();
            let mut racks = Vec::new();
            for pool in pools.iter_mut().filter(|pool| chosen.contains(&pool.place)) {
                pool.promised_bytes += 1 << 30;
                racks.extend(pool.rack.clone());
            }
            assert_eq!(racks, ["a", "b"]);
        }
        assert_eq!(pools.map(|pool| pool.promised_bytes >> 30), [30; 4]);
    }
}
