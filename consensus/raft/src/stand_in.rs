//! Stand-ins for the learners of a large cluster, so that one process can play many hosts in a benchmark.
//!
//! A stand-in exchanges the same messages with the leader as a daemon does. But it stores no entries and cannot vote,
//! and all stand-ins share one copy of the state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::{
    EntryPayload,
    raft::{AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotResponse},
};
use parking_lot::Mutex;
use pollux_link::{PeerAddress, QuicEndpoint, RpcErrorReply, VerifiedPeer};
use pollux_state::{
    AppliedEntry, AppliedState, ApplySafetyChecks, Proposal,
    failure_detector::RaftLogHealth,
    id::{Generation, Incarnation, VmId},
};
use tokio::sync::{Semaphore, watch};

use crate::{
    HEARTBEAT_INTERVAL,
    openraft_types::{Entry, LogId, TypeConfig, position},
    panic_boundary::NoBoundary,
    rpc_messages::{
        Append, GuestLeaseRequest, Heartbeat, HeartbeatRequest, Lease, LeaseReply, Propose, ProposeReply,
        ProposeRequest, RaftRpc, ReadIndex, ReadIndexReply, SnapshotChunk, call_rpc,
    },
    rpc_server::{RaftRpcRefusal, decode_request, reply},
};

/// The state that stand-ins share. One of them must have received the log from its beginning.
#[derive(Default)]
pub struct StandInLog {
    uncommitted: Mutex<BTreeMap<u64, Entry>>,
    view: watch::Sender<AppliedState>,
}

impl StandInLog {
    /// The newest state that any stand-in has received.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<AppliedState> {
        self.view.subscribe()
    }

    fn receive(&self, entries: Vec<Entry>, committed: u64) -> Result<(), RaftRpcRefusal> {
        let mut uncommitted = self.uncommitted.lock();
        let mut view = self.view.borrow().clone();
        let before = view.applied;
        for entry in entries {
            if entry.log_id.index > before {
                uncommitted.insert(entry.log_id.index, entry);
            }
        }

        while view.applied < committed
            && let Some(Entry { log_id, payload }) = uncommitted.remove(&(view.applied + 1))
        {
            view.applied = log_id.index;
            if let EntryPayload::Normal(data) = payload {
                let rules = ApplySafetyChecks::default();
                let applied = data.apply(Arc::make_mut(&mut view.state), &rules, position(log_id), &NoBoundary);
                applied.map_err(|error| RaftRpcRefusal::Malformed(error.to_string()))?;
            }
        }

        if view.applied > before {
            self.view.send_replace(view);
        }
        Ok(())
    }
}

/// The consensus layer of one played host. Each request makes one attempt, and returns `None` if that fails.
pub struct StandIn {
    log: Arc<StandInLog>,
    last: Mutex<Option<LogId>>,
    committed: watch::Sender<u64>,
    leader: Mutex<Option<PeerAddress>>,
    proposal_calls: Semaphore,
}

impl StandIn {
    /// A stand-in that has no entries yet.
    #[must_use]
    pub fn new(log: Arc<StandInLog>) -> Self {
        Self {
            log,
            last: Mutex::default(),
            committed: watch::Sender::default(),
            leader: Mutex::default(),
            proposal_calls: Semaphore::new(crate::propose::PROPOSAL_CALLS_MAX),
        }
    }

    /// The index up to which this host could have applied the log.
    #[must_use]
    pub fn committed(&self) -> watch::Receiver<u64> {
        self.committed.subscribe()
    }

    /// Like [`crate::Consensus::serve`].
    ///
    /// # Errors
    /// The request is malformed, or for a voter.
    pub fn serve(&self, peer: &VerifiedPeer, method: u16, body: &[u8]) -> Result<Bytes, RpcErrorReply> {
        match method {
            Append::METHOD => {
                *self.leader.lock() = Some(PeerAddress { node: peer.node, address: peer.address });
                let response = self.append(decode_request::<Append>(body)?)?;
                Ok(reply::<Append>(&response)?)
            }
            SnapshotChunk::METHOD => {
                let chunk = decode_request::<SnapshotChunk>(body)?;
                if chunk.done {
                    *self.last.lock() = chunk.meta.last_log_id;
                }
                let response = InstallSnapshotResponse { vote: chunk.vote };
                Ok(reply::<SnapshotChunk>(&Ok(response))?)
            }
            other => Err(RaftRpcRefusal::NoSuchMethod(other).into()),
        }
    }

    fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> Result<AppendEntriesResponse<u64>, RaftRpcRefusal> {
        let index = |id: Option<LogId>| id.map(|id| id.index);
        let matching = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        {
            let mut last = self.last.lock();
            if index(request.prev_log_id) > index(*last) {
                return Ok(AppendEntriesResponse::Conflict);
            }
            *last = matching.max(*last);
        }

        let committed = index(matching).min(index(request.leader_commit)).unwrap_or_default();
        self.log.receive(request.entries, committed)?;
        self.committed.send_if_modified(|known| {
            if committed <= *known {
                return false;
            }
            *known = committed;
            true
        });
        Ok(AppendEntriesResponse::Success)
    }

    async fn call<E: RaftRpc>(
        &self,
        endpoint: &QuicEndpoint,
        request: &E::Request,
        wait: Duration,
    ) -> Option<E::Reply> {
        let leader = (*self.leader.lock())?;
        call_rpc::<E>(endpoint, leader.node, leader.address, request, wait).await.ok()
    }

    /// Tells the leader that this host is alive.
    pub async fn send_heartbeat(&self, endpoint: &QuicEndpoint, incarnation: Incarnation) -> Option<()> {
        let heartbeat = HeartbeatRequest { incarnation, log: RaftLogHealth::Healthy };
        self.call::<Heartbeat>(endpoint, &heartbeat, HEARTBEAT_INTERVAL).await
    }

    /// Like [`crate::Consensus::renew_leases`].
    pub async fn renew_leases(
        &self,
        endpoint: &QuicEndpoint,
        vms: Vec<(VmId, Generation)>,
        wait: Duration,
    ) -> Option<Vec<VmId>> {
        let reply = self.call::<Lease>(endpoint, &GuestLeaseRequest { vms }, wait).await?;
        if let LeaseReply::Granted(vms) = reply { Some(vms) } else { None }
    }

    /// Like [`crate::Consensus::linearizable_read`].
    pub async fn linearizable_read(&self, endpoint: &QuicEndpoint, wait: Duration) -> Option<u64> {
        let ReadIndexReply::Index(index) = self.call::<ReadIndex>(endpoint, &(), wait).await? else { return None };
        let mut committed = self.committed();
        let caught_up = tokio::time::timeout(wait, committed.wait_for(|committed| *committed >= index)).await;
        if matches!(caught_up, Ok(Ok(_))) { Some(index) } else { None }
    }

    /// Like [`crate::Consensus::propose`].
    pub async fn propose(&self, endpoint: &QuicEndpoint, proposal: Proposal, wait: Duration) -> Option<AppliedEntry> {
        let _permit = self.proposal_calls.acquire().await.ok()?;
        let wait_ms = u64::try_from(wait.as_millis()).ok()?;
        let request = ProposeRequest { proposal, wait_ms, lost: None, absent_until: Some(*self.committed.borrow()) };
        let reply = self.call::<Propose>(endpoint, &request, wait).await?;
        if let ProposeReply::Applied(applied) = reply { Some(applied) } else { None }
    }
}
