//! Keeps the cluster's CA key on two nodes, so that a host can still join after one of them has died.

use pollux_state::{
    ClusterState, UnixMs,
    id::{Incarnation, NodeId},
    node::Node,
};

/// The node that should send its key now, and the node that should get it. The key is treated like a replica: it is
/// not copied while rebuilds are off or healing is suspended, and a holder that is down gets the same time to return.
#[must_use]
pub fn next_copy(state: &ClusterState, now: UnixMs) -> Option<(NodeId, NodeId)> {
    let delay_ms = state.settings.rebuild_after_ms()?;
    let availability = &state.recorded_availability;
    let is_lost =
        |node: &Node| availability.down_since.get(&node.id).is_some_and(|at| now.saturating_sub(*at) >= delay_ms);
    let is_up = |node: &Node| !availability.down.contains(&node.id) && node.incarnation != Incarnation::default();

    // A copy is needed if exactly one holder is left, and possible if that one is up.
    let mut holders = state.hosts().filter(|node| node.holds_ca_key && !is_lost(node));
    let holder = holders.next()?;
    if holders.next().is_some() || !is_up(holder) {
        return None;
    }

    let candidates = state.hosts().filter(|node| is_up(node) && !node.holds_ca_key && node.drain.is_none());
    let to = candidates.min_by_key(|node| (node.shares_rack_with(holder), node.id))?;
    if state.healing_suspension(&availability.down, now).is_some() {
        return None;
    }
    Some((holder.id, to.id))
}

#[cfg(test)]
mod tests {
    use pollux_state::{
        Command,
        settings::{REBUILD_AFTER_MS_DEFAULT, RebuildPolicy},
    };

    use super::*;
    use crate::test_cluster::{TestCluster, node};

    #[test]
    fn key_is_copied_again_when_a_holder_stays_down() {
        let mut cluster = TestCluster::new(4);
        cluster.set_racks(&["a", "a", "b", "b"]);
        let now = cluster.seen.now;
        assert_eq!(next_copy(&cluster.state, now), Some((node(1), node(3))));
        cluster.apply_by(node(3), Command::CaKeyStored {});
        cluster.kill(1, 3_000);
        assert_eq!(next_copy(&cluster.state, now), None);
        assert_eq!(next_copy(&cluster.state, now + REBUILD_AFTER_MS_DEFAULT), Some((node(3), node(2))));

        cluster.state.settings.rebuild = RebuildPolicy::Unset;
        assert_eq!(next_copy(&cluster.state, now + REBUILD_AFTER_MS_DEFAULT), None);
    }
}
