//! A leader's signs of life, and its silence when they only keep a better leader from being elected.
//!
//! openraft has one setting for the interval between its heartbeats and for the time that an answer may take. It is given
//! the latter ([`Timing::answer`](crate::Timing)), and the heartbeats are asked for here.
//!
//! A leader whose messages take even longer commits nothing and confirms no lease, yet its followers hear it and vote for
//! nobody else. It notices that by their own heartbeats, which still arrive, and is silent until they have had their turn.
//! Safety does not depend on this: to the others it is a leader whose messages are lost.
//!
//! One task per node, from start to shutdown.

use std::collections::BTreeSet;

use openraft::ServerState;
use tokio::time::{Instant, sleep};

use crate::{consensus::Consensus, knowledge::CoreState, leader::hears_a_majority, liveness::HEARTBEAT_EVERY_MS};

/// Sends heartbeats while this node leads, until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    let timing = *consensus.timing();
    let mut late_since = None;
    loop {
        tokio::select! {
            () = consensus.stopping() => return,
            () = sleep(timing.heartbeat * 3 / 2) => {}
        }
        let leadership = consensus.leadership().borrow().clone();
        let term = (leadership.state == ServerState::Leader).then_some(leadership.vote.leader_id.term);
        let is_late = |term: &u64| !consensus.peers().is_hushed(*term) && is_heard_late(&consensus, *term);
        late_since = term.filter(is_late).map(|_| late_since.unwrap_or_else(Instant::now));
        let Some(term) = term else { continue };
        if late_since.is_some_and(|since: Instant| since.elapsed() >= timing.election_min) {
            tracing::warn!(
                "the other nodes live, and their answers come too late: this node lets them elect another leader"
            );
            consensus.peers().hush(term, Instant::now() + timing.lease() + timing.election_max);
        }
        // The end of the core is detected elsewhere.
        let _ = consensus.raft().trigger().heartbeat().await;
    }
}

/// True if no majority answers this leader in time, although the other voters that report to it are one.
fn is_heard_late(consensus: &Consensus, term: u64) -> bool {
    if hears_a_majority(consensus) {
        return false;
    }
    let health = consensus.heartbeats().health(term).unwrap_or_default();
    let reporting = health.iter().filter(|it| it.silent_ms <= 2 * HEARTBEAT_EVERY_MS && it.node != consensus.node());
    let reporting: BTreeSet<u64> = reporting.map(|it| it.node.0).collect();
    matches!(&*consensus.core().borrow(), CoreState::Known(knowledge) if knowledge.is_majority(&reporting))
}
