//! Events about failed hosts and lost quorums.

use super::world::*;
use crate::{
    Command,
    availability::Observation::{self, Down, QuorumRestored, Up},
    id::NodeId,
};

fn is_recorded(world: &mut World, by: NodeId, what: Observation) -> bool {
    let before = world.state.last_event;
    world.accept(by, Command::Observed { what });
    world.state.last_event > before
}

#[test]
fn a_new_leader_does_not_record_a_failed_host_again() {
    let mut world = upgraded(World::three_nodes());
    let seen = [(N1, Up(N3)), (N1, Down(N3)), (N2, Down(N3)), (N2, Up(N3)), (N2, Down(N3))];
    assert_eq!(seen.map(|(by, what)| is_recorded(&mut world, by, what)), [false, true, false, true, true]);
}

#[test]
fn a_lost_quorum_is_recorded_once_and_not_for_a_node_that_was_isolated() {
    let mut world = upgraded(World::three_nodes());
    let restored = QuorumRestored { lost_ms: 9_000, applied: 1 };
    let seen = [(N1, Down(N3)), (N1, Up(N3)), (N3, restored), (N1, restored), (N2, restored)];
    assert_eq!(seen.map(|(by, what)| is_recorded(&mut world, by, what)), [true, true, false, true, false]);
}
