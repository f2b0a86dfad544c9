//! Rolling upgrades.

use pollux_state::ApplySafetyChecks;

use super::*;

#[tokio::test(start_paused = true)]
async fn new_command_is_refused_until_all_nodes_support_it() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    // Node 2 is of a newer version, which has pools.
    cluster.kill(2).await;
    let safety_checks = ApplySafetyChecks::with_pools_since(1);
    let newer = cluster.start_with(2, crate::ConsensusConfig { safety_checks, ..cluster.config(2) }).await;
    let pool = || Command::AddPool { name: "fast".into(), path: "/srv/fast".into() };
    newer.linearizable_read(SOON).await.unwrap();

    let last = cluster.node(1).status().last_log;
    assert_refused(&newer.propose(proposal(900, NodeId(2), pool()), SOON).await, "upgraded");
    assert_eq!(cluster.node(1).status().last_log, last);

    for node in 1..=3 {
        let previous_incarnation = Incarnation(u64::from(node != 1));
        let capabilities = HostCapabilities::default().with_level(1);
        cluster
            .propose(node, Command::StartIncarnation { previous_incarnation, address: address(node), capabilities })
            .await;
    }
    newer.linearizable_read(SOON).await.unwrap();
    let added = newer.propose(proposal(901, NodeId(2), pool()), SOON).await.unwrap();
    assert!(matches!(added.outcome, ApplyOutcome::PoolAdded(_)), "{added:?}");
}
