//! Leases: a guest that is to be restarted elsewhere when its host dies acts only while the leader answers its node
//! (safety rule 7).
//!
//! ```text
//!   node     asks --+                       uses the answer, if it came soon --+----- the kernel lets frames pass ----| nothing acts
//!   leader          +-- a majority says that it leads -- notes the time, answers
//!                                                        |---------------------- LEASE_MS ------------------------------------| may restart
//! ```
//! Every answer that lets a guest act counts: to a request for a lease, to a read, to a proposal. Before a guest is
//! started elsewhere, the leader stops answering its node, and continues to refuse until the outcome is known. A new
//! leader counts from its election: at that time a majority confirmed that it heard no earlier leader, and no majority
//! has confirmed an earlier one since.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::stream::{FuturesUnordered, StreamExt as _};
use pollux_state::{
    Proposal,
    id::{Generation, NodeId, VmId},
    limits::LEASE_MS,
};
use pollux_wire::fault::RemoteError;
use tokio::time::Instant;

use crate::{
    consensus::Consensus,
    message::{self, LeaderCallError, LeaseReply, LeaseRequest},
    read::LeaderError,
};

/// The leader's record of its answers to nodes.
#[derive(Debug)]
pub(crate) struct Leases {
    answered: Mutex<Answered>,
    /// [`LEASE_MS`], except in negative controls.
    lease: Duration,
}

#[derive(Debug)]
struct Answered {
    term: u64,
    /// The time at which this node knew that it leads in that term.
    since: Instant,
    last: BTreeMap<NodeId, Instant>,
    /// Nodes that get no answers, with the number of proposals that require this.
    barred: BTreeMap<NodeId, u32>,
}

/// While this exists, a node gets no answers.
#[derive(Debug)]
pub(crate) struct Bar {
    leases: Arc<Leases>,
    term: u64,
    node: NodeId,
}

impl Leases {
    pub(crate) fn new() -> Self {
        Self::of(Duration::from_millis(LEASE_MS))
    }

    pub(crate) fn of(lease: Duration) -> Self {
        let answered = Answered { term: 0, since: Instant::now(), last: BTreeMap::new(), barred: BTreeMap::new() };
        Self { answered: Mutex::new(answered), lease }
    }

    /// Records that this node leads in `term`.
    pub(crate) fn leads(&self, term: u64) {
        drop(self.in_term(term));
    }

    fn in_term(&self, term: u64) -> MutexGuard<'_, Answered> {
        let mut answered = self.answered.lock().unwrap_or_else(PoisonError::into_inner);
        if term > answered.term {
            let (last, barred) = (BTreeMap::new(), BTreeMap::new());
            *answered = Answered { term, since: Instant::now(), last, barred };
        }
        answered
    }

    /// Records a proposal of `node`. It may be a `Leased`: until then its guests have acted without asking.
    pub(crate) fn speaks(&self, term: u64, node: NodeId) {
        self.in_term(term).last.insert(node, Instant::now());
    }

    /// Records that `node` is about to get an answer that was true in `term`, by which its guests may act. `false`: it
    /// must not get it.
    pub(crate) fn answers(&self, term: u64, node: NodeId) -> bool {
        let mut answered = self.in_term(term);
        if answered.barred.contains_key(&node) {
            return false;
        }
        answered.last.insert(node, Instant::now());
        true
    }

    /// Stops answering `node`, if no earlier answer lets anything act there any more.
    ///
    /// # Errors
    /// The time for which one still does.
    fn bar(self: &Arc<Self>, term: u64, node: NodeId) -> Result<Bar, Duration> {
        let mut answered = self.in_term(term);
        if answered.term != term {
            return Err(self.lease);
        }
        let last = answered.last.get(&node).copied().unwrap_or(answered.since);
        let left = self.lease.saturating_sub(last.elapsed());
        if !left.is_zero() {
            return Err(left);
        }
        *answered.barred.entry(node).or_default() += 1;
        Ok(Bar { leases: Arc::clone(self), term, node })
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        let mut answered = self.leases.in_term(self.term);
        if answered.term == self.term
            && let Some(bars) = answered.barred.get_mut(&self.node)
        {
            *bars -= 1;
            if *bars == 0 {
                answered.barred.remove(&self.node);
            }
        }
    }
}

impl Consensus {
    /// Renews the leases of `vms`, which this node runs at these generations. Returns those that may act for another
    /// lease, counted from this call.
    ///
    /// # Errors
    /// If no leader confirmed by a majority answered within `wait`.
    pub async fn lease(&self, vms: Vec<(VmId, Generation)>, wait: Duration) -> Result<Vec<VmId>, LeaderCallError> {
        let me = self.node();
        let request = &LeaseRequest { vms };
        let listening = self.who_listens();
        let asked = listening.into_iter().map(|node| async move {
            let reply = if node == me {
                self.lease_here(me, request, wait).await
            } else {
                let asked = self.peers().ask::<message::Lease>(node, self.known_address(node), request, wait);
                asked.await.map_err(|error| LeaderCallError::Call(node, error))?
            };
            match reply {
                LeaseReply::Granted(vms) => Ok(vms),
                LeaseReply::NotNow { why } => Err(LeaderCallError::Declined(node, RemoteError(why))),
            }
        });
        let mut last = LeaderCallError::NoLeader;
        // The first answer is enough: nodes that do not lead may not answer at all.
        let mut asked: FuturesUnordered<_> = asked.collect();
        while let Some(answer) = asked.next().await {
            match answer {
                Ok(vms) => return Ok(vms),
                Err(why) => last = why,
            }
        }
        Err(last)
    }

    /// Judges the leases of `node`, if this node leads: grants those of VMs that the log says `node` runs at these generations.
    pub(crate) async fn lease_here(&self, node: NodeId, request: &LeaseRequest, wait: Duration) -> LeaseReply {
        let term = match self.caught_up(wait).await {
            Ok(term) => term,
            Err(why) => return LeaseReply::NotNow { why: why.to_string() },
        };
        if !self.leases().answers(term, node) {
            return LeaseReply::NotNow { why: "its guests are being started elsewhere".to_owned() };
        }
        // After the answer was recorded: from here on nothing that it covers is started elsewhere.
        let state = self.watch().borrow().state.clone();
        let runs = |(vm, generation): &&(VmId, Generation)| {
            let known = state.vms.get(vm).filter(|vm| vm.generation == *generation);
            known.and_then(|vm| vm.phase.owner()).is_some_and(|owner| owner.node == node)
        };
        LeaseReply::Granted(request.vms.iter().filter(runs).map(|(vm, _)| *vm).collect())
    }

    /// Prevents the owner of a VM that is to be started elsewhere from acting, and records the term in which this was
    /// ensured.
    pub(crate) fn end_lease(&self, term: u64, proposal: &mut Proposal) -> Result<Option<Bar>, LeaderError> {
        let Some((vm, expect, waited)) = proposal.command.waits_for_lease() else { return Ok(None) };
        *waited = term;
        let state = self.watch().borrow().state.clone();
        // For any other generation the state has the refusal.
        let owner = state.vms.get(&vm).filter(|vm| vm.generation == expect).and_then(|vm| vm.phase.owner());
        let Some(owner) = owner else { return Ok(None) };
        let barred = self.leases().bar(term, owner.node);
        barred.map(Some).map_err(LeaderError::LeaseValid)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const NODE: NodeId = NodeId(3);
    const LEASE: Duration = Duration::from_millis(LEASE_MS);
    const MOMENT: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn nobody_is_barred_before_his_last_answer_is_over() {
        let leases = Arc::new(Leases::new());
        leases.leads(4);
        advance(LEASE).await;
        assert!(leases.answers(4, NODE));
        advance(LEASE - MOMENT).await;
        assert_eq!(leases.bar(4, NODE).unwrap_err(), MOMENT);
        advance(MOMENT).await;
        let bar = leases.bar(4, NODE).expect("its last answer is over");
        assert!(!leases.answers(4, NODE), "an answer now would outlast the restart");
        assert!(leases.answers(4, NodeId(2)), "nobody else is meant");
        drop(bar);
        assert!(leases.answers(4, NODE));
    }

    #[tokio::test(start_paused = true)]
    async fn what_an_owner_says_counts_also_while_it_is_not_answered() {
        let leases = Arc::new(Leases::new());
        leases.leads(4);
        advance(LEASE).await;
        let bar = leases.bar(4, NODE).expect("it was never answered");
        leases.speaks(4, NODE);
        assert!(!leases.answers(4, NODE));
        drop(bar);
        assert_eq!(leases.bar(4, NODE).unwrap_err(), LEASE, "it may just have said that it needs leases from now on");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_counts_from_its_election() {
        let leases = Arc::new(Leases::new());
        leases.leads(4);
        advance(10 * LEASE).await;
        leases.leads(5);
        assert_eq!(leases.bar(5, NODE).unwrap_err(), LEASE, "another may have answered it until now");
        assert!(leases.bar(4, NODE).is_err(), "and what was counted before counts no more");
        advance(LEASE).await;
        assert!(leases.bar(5, NODE).is_ok());
    }
}
