//! The clocks of the hosts. No decision about the right to run a VM depends on them; the times shown to people do, and
//! the lifetime of join tokens.

use std::time::Duration;

use pollux_api::{Problem, ProblemCode};
use pollux_link::Token;
use pollux_state::id::NodeId;

use super::forward;
use crate::{
    daemon::Daemon,
    question::{Troubles, ask},
};

/// Smallest difference between clocks that counts, in milliseconds: an answer may have been under way for that long.
const APART_MS: u64 = 3_000;

/// Returns the answer of a node, and the lead of its clock over this node's, in milliseconds (`None`: it does not
/// report its clock).
pub(super) async fn troubles(daemon: &Daemon, node: NodeId) -> (Troubles, Option<i64>) {
    let asked = daemon.wall.now();
    let told = forward::ask(daemon, node, ask::Troubles).await.unwrap_or_default();
    let ahead = told.clock.map(|clock| clock.cast_signed() - u64::midpoint(asked, daemon.wall.now()).cast_signed());
    (told, ahead)
}

/// Problems of the nodes whose clocks differ from most others. `clocks` holds the lead of each node's clock over this
/// node's, in milliseconds.
pub(super) fn problems(mut clocks: Vec<(String, i64)>) -> Vec<Problem> {
    clocks.sort_by_key(|(_, ahead)| *ahead);
    let Some((_, usual)) = clocks.get(clocks.len() / 2).cloned() else { return Vec::new() };
    clocks.sort();
    let apart = clocks.into_iter().filter(|(_, ahead)| ahead.abs_diff(usual) >= APART_MS);
    apart
        .map(|(node, ahead)| {
            let by = humantime::format_duration(Duration::from_secs(ahead.abs_diff(usual) / 1000));
            let way = if ahead > usual { "ahead of" } else { "behind" };
            Problem::new(
                ProblemCode::ClockSkew,
                format!("the clock of node {node} is {by} {way} the others"),
                "enable time synchronisation on that host (`timedatectl set-ntp true`); until then its events have the wrong time. VMs are not affected",
            ).nodes([node])
        })
        .collect()
}

/// The current time by the clock of the node that made a token, or by this node's if that one cannot be asked.
pub(super) async fn of_token(daemon: &Daemon, secret: &[u8; 32]) -> u64 {
    let maker = daemon.applied().tokens.get(&Token::hash(secret)).and_then(|token| token.by);
    let ahead = match maker {
        Some(maker) if maker != daemon.identity.node() => troubles(daemon, maker).await.1,
        _ => None,
    };
    daemon.wall.now().saturating_add_signed(ahead.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(clocks: &[i64]) -> Vec<String> {
        let clocks = clocks.iter().zip(1..).map(|(ahead, at): (_, u32)| (format!("n{at}"), *ahead)).collect();
        problems(clocks).into_iter().map(|problem| problem.what).collect()
    }

    #[test]
    fn a_clock_that_is_elsewhere_than_most_is_named() {
        assert!(named(&[0, 1_500, -900]).is_empty());
        assert!(named(&[]).is_empty());
        assert_eq!(named(&[0, 3_600_000, 40]), ["the clock of node n2 is 59m 59s ahead of the others"]);
        // This node's own clock, at 0, is the one that differs.
        assert_eq!(named(&[0, 90_000, 90_000]), ["the clock of node n1 is 1m 30s behind the others"]);
    }
}
