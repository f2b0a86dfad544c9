//! Leases: an HA-protected guest may run only while the leader replies to its node (safety rule 7).
//!
//! ```text
//!   node  request --+                      uses the reply, if timely --+-- the kernel lets frames pass --| fenced
//!   leader          +-- a quorum confirms --+ notes the time, replies
//!                                           |-------------------------- LEASE_MS -------------------------->|
//!                                                                                      the VM may restart --+
//! ```
//! Every reply that lets a guest run counts, whether to a lease request, a read or a proposal. Before a guest is
//! restarted elsewhere, the leader stops replying to its node until the outcome is known. A new leader counts from its
//! election: a majority then confirmed that it had no contact with an earlier leader, and no majority has confirmed one
//! since.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use pollux_state::{
    ClusterState, Proposal,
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
    /// The time of each node's last grant or proposal.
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
        if interval_us == 0 {
            return;
        }
        let passed_us = self.created.elapsed().as_micros() % interval_us;
        let left_us = u64::try_from(interval_us - passed_us).unwrap_or_default();
        tokio::time::sleep(Duration::from_micros(left_us)).await;
    }

    /// Records that this node leads in `term`.
    pub(crate) fn begin_term(&self, term: u64) {
        drop(self.lock_for_term(term));
    }

    /// Locks the table, and starts it afresh if `term` is new. After an older `term` it stays at the newer one.
    fn lock_for_term(&self, term: u64) -> MutexGuard<'_, TermLeaseGrants> {
        let mut grants = self.grants.lock();
        if term > grants.term {
            *grants = TermLeaseGrants::new(term);
        }
        grants
    }

    /// Records a proposal from `node`. It may be a `CommitToLease`, before which its guests ran without a lease.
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
        // A wait counts only in the term in which it was measured (safety rule 7).
        if grants.term != term {
            return Err(LEASE);
        }

        // Another leader may have granted a lease right up to this one's election.
        let last_grant = grants.last.get(&node).copied().unwrap_or(grants.since);
        let left = LEASE.saturating_sub(last_grant.elapsed());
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
        // The table of a later term does not count this guard.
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
        let request = GuestLeaseRequest { vms };
        let mut pending: FuturesUnordered<_> =
            self.heartbeat_targets().into_iter().map(|node| self.request_leases(node, &request, wait)).collect();

        // The first grant is enough: nodes that do not lead may not answer at all.
        let mut last_error = LeaderRpcError::NoLeader;
        while let Some(answer) = pending.next().await {
            match answer {
                Ok(vms) => return Ok(vms),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Asks `node`, which may be this one, for leases. Only the leader grants them.
    async fn request_leases(
        &self,
        node: NodeId,
        request: &GuestLeaseRequest,
        wait: Duration,
    ) -> Result<Vec<VmId>, LeaderRpcError> {
        let reply = if node == self.node() {
            self.grant_leases(node, request, wait).await
        } else {
            let call = self.peers().call::<rpc_messages::Lease>(node, self.known_address(node), request, wait);
            call.await.map_err(|error| LeaderRpcError::Call(node, error))?
        };
        match reply {
            LeaseReply::Granted(vms) => Ok(vms),
            LeaseReply::NotNow { why } => Err(LeaderRpcError::Declined(node, RemoteError(why))),
        }
    }

    /// On the leader, grants leases for the VMs that `node` owns at these generations in the committed state.
    pub(crate) async fn grant_leases(&self, node: NodeId, request: &GuestLeaseRequest, wait: Duration) -> LeaseReply {
        let nodes = self.watch().borrow().state.nodes.len();
        self.leases().wait_for_other_renewals(nodes).await;

        // A deposed or lagging leader could renew the lease of a VM that has restarted elsewhere (safety rule 7).
        let term = match self.catch_up_as_leader(wait).await {
            Ok(term) => term,
            Err(why) => return LeaseReply::NotNow { why: why.to_string() },
        };
        if !self.leases().try_grant(term, node) {
            return LeaseReply::NotNow { why: "its guests are being started elsewhere".to_owned() };
        }

        // Read after recording the grant: from here on no VM that it covers can restart elsewhere.
        let state = self.watch().borrow().state.clone();
        let mut granted = Vec::new();
        for &(vm, generation) in &request.vms {
            if owner_at(&state, vm, generation) == Some(node) {
                granted.push(vm);
            }
        }
        LeaseReply::Granted(granted)
    }

    /// Fences the owner of a VM that is to restart elsewhere, and records in `proposal` the term in which this was
    /// done. `None`: there is no owner to fence.
    pub(crate) fn revoke_lease(
        &self,
        term: u64,
        proposal: &mut Proposal,
    ) -> Result<Option<LeaseRenewalDenialGuard>, LeadershipCheckError> {
        let Some((vm, expect, waited_in_term)) = proposal.command.restart_awaiting_lease() else { return Ok(None) };
        // The state machine rejects the restart if its entry belongs to another term (safety rule 7).
        *waited_in_term = term;

        let state = self.watch().borrow().state.clone();
        // The state machine rejects any other generation.
        let Some(owner) = owner_at(&state, vm, expect) else { return Ok(None) };
        let denial = self.leases().block_renewal(term, owner).map_err(LeadershipCheckError::LeaseValid)?;
        Ok(Some(denial))
    }
}

/// The node that owns `vm`, provided that the VM is at `generation`.
fn owner_at(state: &ClusterState, vm: VmId, generation: Generation) -> Option<NodeId> {
    let vm = state.vms.get(&vm)?;
    if vm.generation != generation {
        return None;
    }
    vm.phase.owner().map(|owner| owner.node)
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
