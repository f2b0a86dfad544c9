//! Decides when a node may stand for election (pre-vote).
//!
//! openraft 0.9 has no pre-vote: a node that is cut off keeps raising its vote, and when it comes back that higher vote
//! deposes a leader that works well for everybody else. So openraft may start an election here only while a majority of
//! the voters (of each of the two sets, during a change of membership) confirms that it hears no leader either, and
//! that the candidate's log is not behind its own. A node that is cut off gets no such majority. When the leader is
//! dead, the others agree within one round trip, and do not wait for openraft's own timeout, which is half as long
//! again as the leader's lease: VMs in lockstep with the dead host are paused until there is a leader.
//!
//! Safety does not depend on this: votes and the log decide as always; this only prevents needless elections.
//!
//! One task per node, from start to shutdown.

use std::collections::BTreeSet;

use futures::{StreamExt, stream::FuturesUnordered};
use pollux_state::id::NodeId;
use tokio::time::Instant;

use crate::{
    consensus::Consensus,
    knowledge::{CoreState, Knowledge},
    message::{MayStand, Standing},
    peers::Peers,
    store::log::LogStore,
    timing::Timing,
    types::{Fatal, Raft},
};

/// Answers a [`MayStand`].
pub(crate) async fn may_stand(raft: &Raft, log: &LogStore, timing: &Timing, asker: &Standing) -> Result<bool, Fatal> {
    Ok(Knowledge::of(raft, log, timing.lease()).await?.grants(asker))
}

/// Enables and disables elections until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    let mut core = consensus.core();
    let mut stood: Option<Instant> = None;
    loop {
        let state = core.borrow_and_update().clone();
        let open = match &state {
            CoreState::Known(mine) if !mine.leading && !mine.hears_leader => {
                majority_agrees(consensus.node(), mine, consensus.peers(), consensus.timing()).await
            }
            // A node that cannot tell the end of its log must not lead.
            CoreState::Known(_) | CoreState::Unknown | CoreState::Ended => false,
        };
        // A node that has lost acknowledged entries must not lead.
        let open = open && consensus.forgotten().borrow().is_none();
        consensus.raft().runtime_config().elect(open);
        let timing = consensus.timing();
        let turn = match &state {
            CoreState::Known(mine) if open => mine.turn(consensus.node().0, &witnesses(&consensus), timing),
            CoreState::Known(_) | CoreState::Unknown | CoreState::Ended => None,
        };
        // The core may not have told yet that this node stands.
        let again = stood.is_none_or(|at| at.elapsed() > timing.election_max);
        if open && again && turn.is_some_and(|at| at <= Instant::now()) {
            stood = Some(Instant::now());
            tracing::info!("the leader is silent: this node stands for election");
            // The end of the core is detected elsewhere.
            let _ = consensus.raft().trigger().elect().await;
        }
        tokio::select! {
            () = consensus.stopping() => return,
            changed = core.changed() => if changed.is_err() { return },
        }
    }
}

fn witnesses(consensus: &Consensus) -> BTreeSet<u64> {
    let state = consensus.watch().borrow().state.clone();
    state.nodes.values().filter(|node| node.witness).map(|node| node.id.0).collect()
}

async fn majority_agrees(me: NodeId, mine: &Knowledge, peers: &Peers, timing: &Timing) -> bool {
    let others: BTreeSet<u64> = mine.voters.iter().flatten().copied().filter(|id| *id != me.0).collect();
    let request = Standing { last_log: mine.last_log };
    let mut answers: FuturesUnordered<_> = others
        .into_iter()
        .map(|id| {
            let answer = peers.ask::<MayStand>(NodeId(id), None, &request, timing.election_min / 2);
            async move { (id, answer.await) }
        })
        .collect();
    let mut agreeing = BTreeSet::from([me.0]);
    while !mine.is_majority(&agreeing) {
        match answers.next().await {
            Some((id, Ok(true))) => {
                agreeing.insert(id);
            }
            Some((_, Ok(false) | Err(_))) => {}
            None => return false,
        }
    }
    true
}
