//! Leases: an HA-protected guest may run only while the leader replies to its node (safety rule 7).
//!
//! ```text
//!   node  request --+                            uses the reply, if timely --+----- the kernel lets frames pass ----| fenced
//!   leader          +-- a quorum confirms leadership --- notes the time, replies
//!                                                        |---------------------- LEASE_MS ------------------------------------| may restart
//! ```
//! Every reply that lets a guest run counts, whether to a lease request, a read or a proposal. Before a guest is
//! restarted elsewhere, the leader stops replying to its node until the outcome is known. A new leader counts from its
//! election: a majority then confirmed that it had no contact with an earlier leader, and no majority has confirmed one
//! since.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use pollux_state::{
    Proposal,
    id::{Generation, NodeId, VmId},
    limits::LEASE_MS,
};
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::time::Instant;

use crate::{
    consensus::Consensus,
    linearizable_read::LeadershipCheckError,
    rpc_messages::{self, GuestLeaseRequest, LeaderRpcError, LeaseReply},
};

const LEASE: Duration = Duration::from_millis(LEASE_MS);

/// The leader's record of each node's last lease grant.
#[derive(Debug)]
pub(crate) struct LeaseGrantTable {
    grants: Mutex<TermLeaseGrants>,
    created: Instant,
}

#[derive(Debug)]
struct TermLeaseGrants {
    term: u64,
    /// When this node learned that it leads in that term.
    since: Instant,
    last: BTreeMap<NodeId, Instant>,
    /// Nodes denied renewals, with the number of proposals that require this.
    blocked: BTreeMap<NodeId, u32>,
}

impl TermLeaseGrants {
    fn new(term: u64) -> Self {
        Self { term, since: Instant::now(), last: BTreeMap::new(), blocked: BTreeMap::new() }
    }
}

/// Denies a node's lease renewals until dropped.
#[derive(Debug)]
pub(crate) struct LeaseRenewalDenialGuard {
    leases: Arc<LeaseGrantTable>,
    term: u64,
    node: NodeId,
}

impl LeaseGrantTable {
    pub(crate) fn new() -> Self {
        Self { grants: Mutex::new(TermLeaseGrants::new(0)), created: Instant::now() }
    }

    /// Waits for the next of the instants at which a cluster of this size handles renewals, so that they share a
    /// leadership check: 10 ms apart for every 20 nodes.
    async fn wait_for_other_renewals(&self, nodes: usize) {
        let interval_us = nodes as u128 / 20 * 10_000;
        if let Some(passed_us) = self.created.elapsed().as_micros().checked_rem(interval_us) {
            tokio::time::sleep(Duration::from_micros(u64::try_from(interval_us - passed_us).unwrap_or_default())).await;
        }
    }

    /// Records that this node leads in `term`.
    pub(crate) fn begin_term(&self, term: u64) {
        drop(self.lock_for_term(term));
    }

    fn lock_for_term(&self, term: u64) -> MutexGuard<'_, TermLeaseGrants> {
        let mut grants = self.grants.lock();
        if term > grants.term {
            *grants = TermLeaseGrants::new(term);
        }
        grants
    }

    /// Records a proposal from `node`. It may be a `Leased`, before which its guests ran without a lease.
    pub(crate) fn record_proposal(&self, term: u64, node: NodeId) {
        self.lock_for_term(term).last.insert(node, Instant::now());
    }

    /// Records that `node` is about to get a reply, valid in `term`, that lets its guests run. Returns `false` if it
    /// must be withheld.
    pub(crate) fn try_grant(&self, term: u64, node: NodeId) -> bool {
        let mut grants = self.lock_for_term(term);
        if grants.blocked.contains_key(&node) {
            return false;
        }
        grants.last.insert(node, Instant::now());
        true
    }

    /// Blocks renewals for `node`, provided that its lease has expired.
    ///
    /// # Errors
    /// The remaining lease time.
    fn block_renewal(self: &Arc<Self>, term: u64, node: NodeId) -> Result<LeaseRenewalDenialGuard, Duration> {
        let mut grants = self.lock_for_term(term);
        if grants.term != term {
            return Err(LEASE);
        }
        let last = grants.last.get(&node).copied().unwrap_or(grants.since);
        let left = LEASE.saturating_sub(last.elapsed());
        if !left.is_zero() {
            return Err(left);
        }
        *grants.blocked.entry(node).or_default() += 1;
        Ok(LeaseRenewalDenialGuard { leases: Arc::clone(self), term, node })
    }
}

impl Drop for LeaseRenewalDenialGuard {
    fn drop(&mut self) {
        let mut grants = self.leases.lock_for_term(self.term);
        if grants.term == self.term
            && let Some(blocks) = grants.blocked.get_mut(&self.node)
        {
            *blocks -= 1;
            if *blocks == 0 {
                grants.blocked.remove(&self.node);
            }
        }
    }
}

impl Consensus {
    /// Renews the leases of `vms`, which this node runs at these generations. Returns those that may run for another
    /// lease period, counted from this call.
    ///
    /// # Errors
    /// If no quorum-confirmed leader replied within `wait`.
    pub async fn renew_leases(
        &self,
        vms: Vec<(VmId, Generation)>,
        wait: Duration,
    ) -> Result<Vec<VmId>, LeaderRpcError> {
        let me = self.node();
        let request = &GuestLeaseRequest { vms };
        let targets = self.heartbeat_targets();
        let pending = targets.into_iter().map(|node| async move {
            let reply = if node == me {
                self.grant_leases(me, request, wait).await
            } else {
                let pending = self.peers().call::<rpc_messages::Lease>(node, self.known_address(node), request, wait);
                pending.await.map_err(|error| LeaderRpcError::Call(node, error))?
            };
            match reply {
                LeaseReply::Granted(vms) => Ok(vms),
                LeaseReply::NotNow { why } => Err(LeaderRpcError::Declined(node, RemoteError(why))),
            }
        });
        let mut last = LeaderRpcError::NoLeader;
        // The first answer is enough: nodes that do not lead may not answer at all.
        let mut pending: FuturesUnordered<_> = pending.collect();
        while let Some(answer) = pending.next().await {
            match answer {
                Ok(vms) => return Ok(vms),
                Err(why) => last = why,
            }
        }
        Err(last)
    }

    /// On the leader, grants leases for the VMs that `node` owns at these generations in the committed state.
    pub(crate) async fn grant_leases(&self, node: NodeId, request: &GuestLeaseRequest, wait: Duration) -> LeaseReply {
        let nodes = self.watch().borrow().state.nodes.len();
        self.leases().wait_for_other_renewals(nodes).await;
        let term = match self.catch_up_as_leader(wait).await {
            Ok(term) => term,
            Err(why) => return LeaseReply::NotNow { why: why.to_string() },
        };
        if !self.leases().try_grant(term, node) {
            return LeaseReply::NotNow { why: "its guests are being started elsewhere".to_owned() };
        }
        // Read after recording the grant: from here on no VM that it covers can restart elsewhere.
        let state = self.watch().borrow().state.clone();
        let runs = |(vm, generation): &&(VmId, Generation)| {
            let known = state.vms.get(vm).filter(|vm| vm.generation == *generation);
            known.and_then(|vm| vm.phase.owner()).is_some_and(|owner| owner.node == node)
        };
        LeaseReply::Granted(request.vms.iter().filter(runs).map(|(vm, _)| *vm).collect())
    }

    /// Fences the owner of a VM that is to restart elsewhere, and records the term in which this was done.
    pub(crate) fn revoke_lease(
        &self,
        term: u64,
        proposal: &mut Proposal,
    ) -> Result<Option<LeaseRenewalDenialGuard>, LeadershipCheckError> {
        let Some((vm, expect, waited)) = proposal.command.lease_wait() else { return Ok(None) };
        *waited = term;
        let state = self.watch().borrow().state.clone();
        // The state machine rejects any other generation.
        let owner = state.vms.get(&vm).filter(|vm| vm.generation == expect).and_then(|vm| vm.phase.owner());
        let Some(owner) = owner else { return Ok(None) };
        let blocked = self.leases().block_renewal(term, owner.node);
        blocked.map(Some).map_err(LeadershipCheckError::LeaseValid)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const NODE: NodeId = NodeId(3);
    const MOMENT: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn renewal_is_blocked_only_after_the_lease_expires() {
        let leases = Arc::new(LeaseGrantTable::new());
        leases.begin_term(4);
        advance(LEASE).await;
        assert!(leases.try_grant(4, NODE));
        advance(LEASE - MOMENT).await;
        assert_eq!(leases.block_renewal(4, NODE).unwrap_err(), MOMENT);
        advance(MOMENT).await;
        let block = leases.block_renewal(4, NODE).expect("its lease has expired");
        assert!(!leases.try_grant(4, NODE), "a lease granted now would outlast the restart");
        assert!(leases.try_grant(4, NodeId(2)), "other nodes are not affected");
        drop(block);
        assert!(leases.try_grant(4, NODE));
    }

    #[tokio::test(start_paused = true)]
    async fn proposal_extends_the_lease_even_while_blocked() {
        let leases = Arc::new(LeaseGrantTable::new());
        leases.begin_term(4);
        advance(LEASE).await;
        let block = leases.block_renewal(4, NODE).expect("it never had a lease");
        leases.record_proposal(4, NODE);
        assert!(!leases.try_grant(4, NODE));
        drop(block);
        assert_eq!(leases.block_renewal(4, NODE).unwrap_err(), LEASE, "it may just have proposed to use leases");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_counts_from_its_election() {
        let leases = Arc::new(LeaseGrantTable::new());
        leases.begin_term(4);
        advance(10 * LEASE).await;
        leases.begin_term(5);
        assert_eq!(
            leases.block_renewal(5, NODE).unwrap_err(),
            LEASE,
            "another leader may have granted leases until now"
        );
        assert!(leases.block_renewal(4, NODE).is_err(), "the earlier term no longer counts");
        advance(LEASE).await;
        assert!(leases.block_renewal(5, NODE).is_ok());
    }
}
