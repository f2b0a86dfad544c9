//! Chooses pools for new replicas where the user leaves a choice: the ones with the most free space, on different nodes.

use std::{cmp::Reverse, collections::BTreeSet};

use pollux_api::{ApiError, ErrorCode, PoolState, PoolView};
use pollux_http::client::Client;

use super::exit::{Exit, Failure};

/// Nodes on which a volume is kept unless the user says more.
const REPLICAS: usize = 2;

/// The places (`NODE:POOL`) for the replicas of a new volume. `named`: the user's pools. One without its node, such as `fast`, means the pools
/// of that name; none at all means any pool.
pub(crate) async fn places(client: &Client, named: &[String]) -> Result<Vec<String>, Failure> {
    if !named.is_empty() && named.iter().all(|name| name.contains(':')) {
        return Ok(named.to_vec());
    }
    chosen(&client.pools().await?, named)
}

fn chosen(pools: &[PoolView], named: &[String]) -> Result<Vec<String>, Failure> {
    let (mut chosen, names): (Vec<String>, Vec<String>) = named.iter().cloned().partition(|name| name.contains(':'));
    let mut nodes: BTreeSet<String> =
        chosen.iter().filter_map(|place| Some(place.split_once(':')?.0.to_owned())).collect();
    // Each of several pools gets one replica.
    let (names, each) = match &names[..] {
        [] => (vec![None], REPLICAS),
        [name] if chosen.is_empty() => (vec![Some(name)], REPLICAS),
        names => (names.iter().map(Some).collect(), 1),
    };
    for name in names {
        let is_meant = |pool: &&PoolView| name.is_none_or(|name| pool.name == *name);
        let mut meant: Vec<PoolView> = pools.iter().filter(is_meant).cloned().collect();
        let enough = chosen.len() + each;
        let before = chosen.len();
        while let Some(pool) = roomiest(&mut meant, &nodes, 0).filter(|_| chosen.len() < enough) {
            nodes.insert(pool.node.clone());
            chosen.push(pool.place.clone());
        }
        if chosen.len() == before {
            return Err(none(name.map(String::as_str)));
        }
    }
    Ok(chosen)
}

fn none(name: Option<&str>) -> Failure {
    match name {
        Some(name) => {
            ApiError::new(ErrorCode::PoolNotFound, format!("no further node has a pool {name} that can be used"))
                .todo("see `pollux pool list`; NODE:POOL names the pool of one node")
                .into()
        }
        None => Failure::new(Exit::Conflict, "there is no pool for the VM's disk")
            .todo("create one with `pollux pool add NODE:NAME DIRECTORY`"),
    }
}

/// The pool with most room, and with room for so much, on none of these nodes.
pub(crate) fn roomiest<'a>(pools: &'a mut [PoolView], but: &BTreeSet<String>, bytes: u64) -> Option<&'a mut PoolView> {
    let fit = pools.iter_mut().filter(|pool| {
        pool.state == PoolState::Ready && !but.contains(&pool.node) && pool.free_bytes.unwrap_or_default() >= bytes
    });
    fit.min_by_key(|pool| (Reverse(pool.free_bytes), pool.place.clone()))
}

#[cfg(test)]
mod tests {
    use pollux_examples::views::pool;

    use super::*;

    #[test]
    fn a_pool_without_its_node_means_those_of_that_name() {
        let roomy = PoolView { free_bytes: Some(90 << 30), ..pool("n3", "fast") };
        let full = PoolView { state: PoolState::Failed, ..pool("n4", "slow") };
        let pools = [pool("n1", "fast"), pool("n1", "slow"), pool("n2", "fast"), roomy, full];
        let places = |named: &str| {
            let named: Vec<String> = named.split_whitespace().map(str::to_owned).collect();
            chosen(&pools, &named).map(|places| places.join(" ")).map_err(|failure| failure.message)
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
}
