//! A node's log, read and written without a running node, for a cluster whose majority is lost for good (docs/adr/0027).
//!
//! All entries of the survivor's log count, also those of which it never heard that they were committed: the lost majority may have acknowledged
//! them, and a leader that had them would have brought them to all.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use openraft::{CommittedLeaderId, storage::RaftStateMachine};
use pollux_link::{CallError, Class, DialError, Endpoint, NotSent, To};
use pollux_state::{ClusterState, Place, Rules, View, id::NodeId};
use tokio::sync::watch;

use crate::{
    message::{Exchange, MayStand, Standing},
    store::{
        self, Opening,
        disk::{Change, Disk, Store, StoreError, StoreId, codec_failed},
    },
    types::{Entry, LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote},
};

/// Everything that one node's log says.
#[derive(Debug, Clone)]
pub struct Record {
    /// The state after the last entry.
    pub state: Arc<ClusterState>,
    /// The last entry. Of two survivors the one with the higher term knows more, or in the same term the one with the higher index.
    pub end: Place,
    /// Nodes whose votes counted.
    pub voters: Vec<NodeId>,
    /// The same by configuration: while they change there are two, and each needs a majority.
    pub voting: Vec<BTreeSet<NodeId>>,
    /// The highest term that the node has heard of.
    term: u64,
    last_log: Option<LogId>,
}

/// Another node of the cluster, as one that does not run sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// Nothing answers at its address.
    Nothing,
    /// Its daemon runs. It has no newer log than the one who asks, and hears no leader either.
    Equal,
    /// Its daemon runs, and has a newer log, or a leader.
    More,
    /// Something answers at its address that does not say how far its log goes.
    Something,
}

impl Record {
    /// The place at which a new cluster goes on: later than anything that this node has seen.
    #[must_use]
    pub fn next(&self) -> Place {
        Place { index: self.end.index + 1, term: self.term.max(self.end.term) + 1 }
    }
}

/// Reads the log in the directory `path`, which no daemon may use meanwhile.
///
/// # Errors
/// [`StoreError`].
pub async fn read(path: &Path, known: StoreId) -> Result<Record, StoreError> {
    let failed = |error: &dyn Display| StoreError::Io { what: "reading the log", reason: error.to_string() };
    let store = Store::Dir { path: path.to_owned(), known: Some(known) };
    let (view, watched) = watch::channel(View::default());
    let mut opened = store::open(&store, Opening::First, Rules::default(), Arc::default(), Arc::new(view)).await?;
    let (applied, _) = opened.machine.applied_state().await.map_err(|error| failed(&error))?;
    let rows = opened.disk.entries(applied.map_or(0, |id| id.index + 1).., usize::MAX)?;
    let entries: Result<Vec<Entry>, _> = rows.iter().map(|row| store::decode(row)).collect();
    opened.machine.apply(entries.map_err(|error| failed(&error))?).await.map_err(|error| failed(&error))?;
    let (end, membership) = opened.machine.applied_state().await.map_err(|error| failed(&error))?;
    let vote = opened.disk.vote()?.map(|bytes| store::decode::<Vote>(&bytes)).transpose();
    let term = vote.map_err(|error| failed(&error))?.map_or(0, |vote| vote.leader_id.term);
    opened.writer.close().await?;
    let (last_log, none) = (end, Place { index: 0, term: 0 });
    let end = end.map_or(none, |id| Place { index: id.index, term: id.leader_id.term });
    let state = watched.borrow().state.clone();
    let voters = membership.membership().voter_ids().map(NodeId).collect();
    let of = |set: &BTreeSet<u64>| set.iter().copied().map(NodeId).collect();
    let voting = membership.membership().get_joint_config().iter().map(of).collect();
    Ok(Record { state, end, voters, voting, term, last_log })
}

/// Asks the daemon of another node, within `patience`, whether its log is newer than this one.
pub async fn ask(endpoint: &Endpoint, record: &Record, to: To, patience: Duration) -> Heard {
    let Ok(body) = crate::encoding::encode(&Standing { last_log: record.last_log }) else { return Heard::Something };
    match endpoint.call(&to, Class::Consensus, MayStand::METHOD, body, patience).await {
        Ok(reply) => match crate::encoding::decode::<bool>(&reply) {
            Ok(true) => Heard::Equal,
            Ok(false) => Heard::More,
            Err(_) => Heard::Something,
        },
        Err(CallError::NotSent { reason: NotSent::Dial(error), .. }) => match error {
            DialError::Unreachable { .. } | DialError::Deadline { .. } | DialError::BackingOff { .. } => Heard::Nothing,
            DialError::WrongCluster { .. }
            | DialError::WrongNode { .. }
            | DialError::Version { .. }
            | DialError::Refused { .. }
            | DialError::NotPollux { .. }
            | DialError::Broken { .. }
            | DialError::TooManyPeers { .. }
            | DialError::Closing => Heard::Something,
        },
        Err(_) => Heard::Something,
    }
}

/// Makes a log in the directory `path` that begins with `state` at `place`, and in which `founder` alone votes.
///
/// # Errors
/// [`StoreError`]; what is in the directory then is to be removed.
pub fn write(
    path: &Path,
    state: &ClusterState,
    place: Place,
    (founder, address): (NodeId, SocketAddr),
) -> Result<StoreId, StoreError> {
    let failed = |error| codec_failed("writing the log", error);
    let disk = Disk::open(&Store::Dir { path: path.to_owned(), known: None })?;
    let last = LogId::new(CommittedLeaderId::new(place.term, founder.0), place.index);
    let member = Member { name: state.name_of(founder).unwrap_or_default().to_owned(), address };
    let (voters, members) = (BTreeSet::from([founder.0]), BTreeMap::from([(founder.0, member)]));
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), Membership::new(vec![voters], members)),
        snapshot_id: last.to_string(),
    };
    let data = store::encode(state).map_err(failed)?;
    disk.commit(&[
        Change::Vote(store::encode(&Vote::new(place.term, founder.0)).map_err(failed)?),
        Change::Snapshot { index: place.index, meta: store::encode(&meta).map_err(failed)?, data },
        Change::Purge(place.index, store::encode(&last).map_err(failed)?),
    ])?;
    disk.close()?;
    Ok(disk.id())
}
