//! Offline access to a node's log, to recover a cluster that has permanently lost its quorum (docs/adr/0027).
//!
//! All entries in the survivor's log count, even those not known to be committed: the lost majority may have
//! acknowledged them, and a leader that had them would have replicated them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use openraft::CommittedLeaderId;
use pollux_link::{DialError, PeerAddress, QuicEndpoint, RpcCallError, RpcNotSentReason, TrafficClass};
use pollux_state::{ClusterState, LogEntryPosition, id::NodeId};

use crate::{
    offline_replay::{Replay, replay},
    openraft_types::{self, LogId, Membership, RaftMember, SnapshotMeta, StoredMembership, Vote},
    poison_guard::PoisonGuard,
    poisonous_entry::PoisonousEntry,
    rpc_messages::{PreVote, PreVoteRequest, RaftRpc},
    store::{
        self,
        database::{RaftLogDatabase, RaftStoreChange, RaftStoreError, RaftStoreId, RaftStoreLocation, codec_failed},
    },
};

/// A survivor's log cannot be replayed.
#[derive(Debug, thiserror::Error)]
pub enum SurvivorLogError {
    /// It cannot be read.
    #[error(transparent)]
    Store(#[from] RaftStoreError),
    /// One of its entries panics.
    #[error(
        "{0}; run `pollux cluster drop-entry {index}` first, and name the lost nodes with --unchecked",
        index = .0.index()
    )]
    Poisonous(Box<PoisonousEntry>),
}

/// The result of replaying one node's entire log.
#[derive(Debug, Clone)]
pub struct ReplayedSurvivorLog {
    /// The state after the last entry.
    pub state: Arc<ClusterState>,
    /// The last entry. Survivors are ranked by its term, then by its index.
    pub end: LogEntryPosition,
    /// Nodes whose votes counted.
    pub voters: Vec<NodeId>,
    /// The voters by configuration. During a membership change there are two, and each needs a majority.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// The highest term that the node has seen.
    term: u64,
    last_log: Option<LogId>,
}

/// The result of probing a peer from a stopped node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerLogStatus {
    /// Nothing answers at its address.
    Unreachable,
    /// Its daemon is running, with no newer log than the caller's and no leader.
    NotAhead,
    /// Its daemon runs, and has a newer log, or a leader.
    Ahead,
    /// Something responds at its address, but does not report on its log.
    Unknown,
}

impl ReplayedSurvivorLog {
    /// The log position at which the recovered cluster starts: later than anything this node has seen.
    #[must_use]
    pub fn next_position(&self) -> LogEntryPosition {
        LogEntryPosition { index: self.end.index + 1, term: self.term.max(self.end.term) + 1 }
    }
}

/// Reads the log in the directory `path`, which no daemon may use meanwhile.
///
/// # Errors
/// [`SurvivorLogError`].
pub async fn read(
    path: &Path,
    known: RaftStoreId,
    guard: &PoisonGuard,
) -> Result<ReplayedSurvivorLog, SurvivorLogError> {
    let store = RaftStoreLocation::Dir { path: path.to_owned(), known: Some(known) };
    let Replay { last: last_log, state, membership, poisonous, term, .. } = replay(&store, guard, u64::MAX).await?;
    if let Some(entry) = poisonous {
        return Err(SurvivorLogError::Poisonous(Box::new(entry)));
    }

    let end = last_log.map_or(LogEntryPosition { index: 0, term: 0 }, openraft_types::position);
    let voters = membership.voter_ids().map(NodeId).collect();
    let node_ids = |set: &BTreeSet<u64>| set.iter().copied().map(NodeId).collect();
    let voter_sets = membership.get_joint_config().iter().map(node_ids).collect();
    Ok(ReplayedSurvivorLog { state, end, voters, voter_sets, term, last_log })
}

/// Asks the daemon of another node, within `timeout`, whether its log is newer than this one.
pub async fn probe_peer(
    endpoint: &QuicEndpoint,
    record: &ReplayedSurvivorLog,
    to: PeerAddress,
    timeout: Duration,
) -> PeerLogStatus {
    // A peer grants a pre-vote only if it has no leader and no newer log.
    let Ok(body) = crate::encoding::encode(&PreVoteRequest { last_log: record.last_log }) else {
        return PeerLogStatus::Unknown;
    };
    match endpoint.call(&to, TrafficClass::Consensus, PreVote::METHOD, body, timeout).await {
        Ok(reply) => match crate::encoding::decode::<bool>(&reply) {
            Ok(true) => PeerLogStatus::NotAhead,
            Ok(false) => PeerLogStatus::Ahead,
            Err(_) => PeerLogStatus::Unknown,
        },
        Err(error) if is_unreachable(&error) => PeerLogStatus::Unreachable,
        Err(_) => PeerLogStatus::Unknown,
    }
}

/// True if nothing at all has answered the call.
pub(crate) fn is_unreachable(error: &RpcCallError) -> bool {
    let RpcCallError::NotSent { reason: RpcNotSentReason::Dial(error), .. } = error else { return false };
    match error {
        DialError::Unreachable { .. } | DialError::Deadline { .. } | DialError::BackingOff { .. } => true,
        DialError::WrongCluster { .. }
        | DialError::WrongNode { .. }
        | DialError::Version { .. }
        | DialError::Refused { .. }
        | DialError::NotPollux { .. }
        | DialError::Broken { .. }
        | DialError::TooManyPeers { .. }
        | DialError::Closing => false,
    }
}

/// Creates a log in the directory `path` that starts with `state` at `position`, with `founder` as the only voter.
///
/// # Errors
/// [`RaftStoreError`]; the caller must then clear the directory.
pub fn write(
    path: &Path,
    state: &ClusterState,
    position: LogEntryPosition,
    (founder, address): (NodeId, SocketAddr),
) -> Result<RaftStoreId, RaftStoreError> {
    let disk = RaftLogDatabase::open(&RaftStoreLocation::Dir { path: path.to_owned(), known: None })?;

    let last = LogId::new(CommittedLeaderId::new(position.term, founder.0), position.index);
    let member = RaftMember { name: state.name_of(founder).unwrap_or_default().to_owned(), address };
    let voters = BTreeSet::from([founder.0]);
    let members = BTreeMap::from([(founder.0, member)]);
    restart_log(&disk, last, state, Membership::new(vec![voters], members), 0)?;
    Ok(disk.id())
}

/// Atomically replaces all entries by a snapshot of `state` at `last`, and closes the store. The node has voted in
/// `voted_term`.
pub(crate) fn restart_log(
    disk: &RaftLogDatabase,
    last: LogId,
    state: &ClusterState,
    membership: Membership,
    voted_term: u64,
) -> Result<(), RaftStoreError> {
    let failed = |error| codec_failed("writing the log", error);
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), membership),
        snapshot_id: last.to_string(),
    };

    // The log has no entries: it looks like one that was purged up to its snapshot.
    let data = store::encode(state).map_err(failed)?;
    let mut changes = vec![
        RaftStoreChange::Snapshot { index: last.index, meta: store::encode(&meta).map_err(failed)?, data },
        RaftStoreChange::Purge(last.index, store::encode(&last).map_err(failed)?),
    ];
    // A node never takes back a vote.
    if voted_term < last.leader_id.term {
        let vote = Vote::new(last.leader_id.term, last.leader_id.node_id);
        changes.push(RaftStoreChange::Vote(store::encode(&vote).map_err(failed)?));
    }
    disk.set_committed(Some(last));
    disk.commit(&changes)?;
    disk.close()
}
