//! Events about failed hosts and lost quorums.

use super::*;
use crate::outage_event_dedup::NodeOrQuorumChange::{self, Down, QuorumRestored, Up};

fn is_recorded(cluster: &mut ClusterStateFixture, by: NodeId, what: NodeOrQuorumChange) -> bool {
    let before = cluster.state.last_event;
    cluster.accept(by, Command::RecordAvailability { what });
    cluster.state.last_event > before
}

#[test]
fn a_new_leader_does_not_record_a_failed_host_again() {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    let seen = [(N1, Up(N3)), (N1, Down(N3)), (N2, Down(N3)), (N2, Up(N3)), (N2, Down(N3))];
    assert_eq!(seen.map(|(by, what)| is_recorded(&mut cluster, by, what)), [false, true, false, true, true]);
}

#[test]
fn a_lost_quorum_is_recorded_once_and_not_for_a_node_that_was_isolated() {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    let restored = QuorumRestored { lost_ms: 9_000, applied: 1 };
    let seen = [(N1, Down(N3)), (N1, Up(N3)), (N3, restored), (N1, restored), (N2, restored)];
    assert_eq!(seen.map(|(by, what)| is_recorded(&mut cluster, by, what)), [true, true, false, true, false]);
}
