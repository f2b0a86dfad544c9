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

use futures::future::join_all;
use openraft::ServerState;
use pollux_state::id::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    consensus::Consensus,
    knowledge::CoreState,
    leader::hears_a_majority,
    liveness::HEARTBEAT_EVERY_MS,
    message::{Beat, Heartbeat},
};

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
        let is_due = late_since.take_if(|since: &mut Instant| since.elapsed() >= timing.election_min).is_some();
        if is_due && !is_near(&consensus).await {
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
    let core = consensus.core().borrow().clone();
    matches!(&core, CoreState::Known(knowledge) if knowledge.is_majority(&reporting))
}

/// True if a majority answers in time where no disk is needed for that: then their disks are slow, and another leader
/// would be no better.
async fn is_near(consensus: &Consensus) -> bool {
    let core = consensus.core().borrow().clone();
    let (CoreState::Known(knowledge), Some(incarnation)) = (core, consensus.incarnation()) else { return true };
    let (me, beat) = (consensus.node().0, Beat { incarnation, log: consensus.log_health() });
    let answers = async |voter| {
        let asked = consensus.peers().ask::<Heartbeat>(NodeId(voter), None, &beat, consensus.timing().answer());
        (voter == me || asked.await.is_ok()).then_some(voter)
    };
    let near = join_all(knowledge.voters.iter().flatten().copied().map(answers)).await;
    knowledge.is_majority(&near.into_iter().flatten().collect())
}
