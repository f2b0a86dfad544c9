//! Detects clock skew between hosts. VM ownership never depends on wall clocks; displayed times and join token expiry
//! do.

use std::time::Duration;

use pollux_api::{Problem, ProblemCode};
use pollux_link::JoinToken;
use pollux_state::id::NodeId;

use crate::peers::{
    rpc::{GuestProblems, ask},
    rpc_client::PeerClient,
};

/// Smallest skew that is reported, in milliseconds: a response can take that long.
const SKEW_THRESHOLD_MS: u64 = 3_000;

/// The skew, in milliseconds, from which a day by one clock is no day by another.
const DATE_SKEW_MS: u64 = 3_600_000;

/// False if a node's clock is so far from this one's that the age of a deleted object cannot be told.
pub(crate) async fn dates_agree(peers: &PeerClient) -> bool {
    let down = peers.cluster.down_nodes().await;
    let state = peers.cluster.applied();
    let queries = state.nodes.keys().filter(|node| !down.contains(node)).map(|node| query_node(peers, *node));
    let answers = futures::future::join_all(queries).await;
    answers.into_iter().filter_map(|(_, ahead)| ahead).all(|ahead| ahead.unsigned_abs() < DATE_SKEW_MS)
}

/// Returns a node's problem report, and how far its clock is ahead of this node's in milliseconds (`None`: not
/// reported).
pub(crate) async fn query_node(peers: &PeerClient, node: NodeId) -> (GuestProblems, Option<i64>) {
    let sent_at = peers.cluster.wall.now();
    let report = peers.query(node, ask::VmProblems).await.unwrap_or_default();
    // The other node is assumed to have read its clock halfway through the round trip.
    let ahead =
        report.clock.map(|clock| clock.cast_signed() - u64::midpoint(sent_at, peers.cluster.wall.now()).cast_signed());
    (report, ahead)
}

/// Problems of the nodes whose clocks differ from most others. `clocks` holds the lead of each node's clock over this
/// node's, in milliseconds.
pub(crate) fn problems(mut clocks: Vec<(String, i64)>) -> Vec<Problem> {
    // The median is the reference, since this node's own clock may be the wrong one.
    clocks.sort_by_key(|(_, ahead)| *ahead);
    let Some((_, median)) = clocks.get(clocks.len() / 2).cloned() else { return Vec::new() };

    clocks.sort();
    let skewed = clocks.into_iter().filter(|(_, ahead)| ahead.abs_diff(median) >= SKEW_THRESHOLD_MS);
    let problems = skewed.map(|(node, ahead)| {
        let by = humantime::format_duration(Duration::from_secs(ahead.abs_diff(median) / 1000));
        let direction = if ahead > median { "ahead of" } else { "behind" };
        let what = format!("the clock of node {node} is {by} {direction} the others");
        let hint = "enable time synchronisation on that host (`timedatectl set-ntp true`); until then its events have \
                    the wrong time. VMs are not affected";
        Problem::new(ProblemCode::ClockSkew, what, hint).nodes([node])
    });
    problems.collect()
}

/// The current time by the clock of the node that made a token, or by this node's if that one cannot be asked.
pub(crate) async fn token_issuer_time(peers: &PeerClient, secret: &[u8; 32]) -> u64 {
    let issuer = peers.cluster.applied().tokens.get(&JoinToken::hash(secret)).and_then(|token| token.created_by);
    let ahead = match issuer {
        Some(issuer) if issuer != peers.cluster.identity.node() => query_node(peers, issuer).await.1,
        _ => None,
    };
    peers.cluster.wall.now().saturating_add_signed(ahead.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn skew_messages(clocks: &[i64]) -> Vec<String> {
        let clocks = clocks.iter().zip(1..).map(|(ahead, at): (_, u32)| (format!("n{at}"), *ahead)).collect();
        problems(clocks).into_iter().map(|problem| problem.what).collect()
    }

    #[test]
    fn skew_from_the_median_is_reported() {
        assert!(skew_messages(&[0, 1_500, -900]).is_empty());
        assert!(skew_messages(&[]).is_empty());
        assert_eq!(skew_messages(&[0, 3_600_000, 40]), ["the clock of node n2 is 59m 59s ahead of the others"]);
        // This node's own clock, at 0, is the one that differs.
        assert_eq!(skew_messages(&[0, 90_000, 90_000]), ["the clock of node n1 is 1m 30s behind the others"]);
    }
}
