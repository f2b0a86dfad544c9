//! Replays a log that no consensus layer uses, and stops before a poisonous entry.

use std::{fmt::Display, sync::Arc};

use openraft::{EntryPayload, storage::RaftStateMachine};
use pollux_state::{ApplySafetyChecks, ClusterState, id::NodeId};

use crate::{
    entry_data::EntryApplyError,
    openraft_types::{Entry, LogId, Membership, Vote, position},
    poison_guard::PoisonGuard,
    poisonous_entry::PoisonousEntry,
    state_publisher::StatePublisher,
    store::{
        self, OpenedRaftStore, RaftStoreOpenMode,
        database::{RaftStoreError, RaftStoreLocation},
        state_machine::check_level,
    },
};

/// The result of a replay. Nobody else has seen its state.
#[derive(Debug)]
pub(crate) struct Replay {
    /// The last entry that was applied.
    pub(crate) last: Option<LogId>,
    pub(crate) state: Arc<ClusterState>,
    pub(crate) membership: Membership,
    /// The entry after `last`, if it has stopped the replay.
    pub(crate) poisonous: Option<PoisonousEntry>,
    /// A node whose later proposal shows that it had applied the poisonous entry.
    pub(crate) applied_by: Option<NodeId>,
    /// The last entry in the log.
    pub(crate) end: Option<LogId>,
    /// The highest term that the node has seen.
    pub(crate) term: u64,
}

/// Applies the entries after the snapshot, committed or not, up to the index `until`.
pub(crate) async fn replay(
    location: &RaftStoreLocation,
    guard: &PoisonGuard,
    until: u64,
) -> Result<Replay, RaftStoreError> {
    let publisher = Arc::new(StatePublisher::default());
    let view = publisher.subscribe();
    let rules = ApplySafetyChecks::default();
    let OpenedRaftStore { log, mut machine, writer, disk } =
        store::open(location, RaftStoreOpenMode::Startup, rules, Arc::default(), publisher).await?;

    let (last, membership) = machine.applied_state().await.map_err(read_failed)?;
    let rows = disk.entries(last.map_or(0, |id| id.index + 1).., usize::MAX)?;
    let term = match disk.vote()? {
        Some(bytes) => store::decode::<Vote>(&bytes).map_err(read_failed)?.leader_id.term,
        None => 0,
    };
    writer.close().await?;
    let entries: Vec<Entry> =
        rows.iter().map(|row| store::decode(row)).collect::<Result<_, _>>().map_err(read_failed)?;

    let state = view.borrow().state.clone();
    let membership = membership.membership().clone();
    let mut replay = Replay { last, state, membership, poisonous: None, applied_by: None, end: log.last(), term };
    for entry in entries.iter().take_while(|entry| entry.log_id.index <= until) {
        replay.poisonous = replay.apply(entry, guard)?;
        if replay.poisonous.is_some() {
            replay.applied_by = find_proposer_that_applied(&entries, entry.log_id.index)?;
            break;
        }
    }
    check_level(&replay.state).map_err(read_failed)?;
    Ok(replay)
}

impl Replay {
    /// Applies an entry, unless it is poisonous.
    fn apply(&mut self, entry: &Entry, guard: &PoisonGuard) -> Result<Option<PoisonousEntry>, RaftStoreError> {
        let id = entry.log_id;
        if let Some(promised) = guard.promised_entry(id) {
            return Ok(Some(promised));
        }

        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => self.membership = membership.clone(),
            EntryPayload::Normal(data) => {
                let mut next = ClusterState::clone(&self.state);
                match data.apply(&mut next, &ApplySafetyChecks::default(), position(id), guard.boundary()) {
                    Ok(_) => self.state = Arc::new(next),
                    Err(EntryApplyError::Panic(panic)) => {
                        return Ok(Some(PoisonousEntry::new(id, &panic, &self.state)));
                    }
                    Err(EntryApplyError::Codec(error)) => return Err(read_failed(error)),
                }
            }
        }
        self.last = Some(id);
        Ok(None)
    }
}

/// Each attempt says how far its proposer had applied the log. That exposes an old entry that only a new version of
/// Pollux cannot apply.
fn find_proposer_that_applied(entries: &[Entry], index: u64) -> Result<Option<NodeId>, RaftStoreError> {
    for entry in entries.iter().filter(|entry| entry.log_id.index > index) {
        let EntryPayload::Normal(data) = &entry.payload else { continue };
        let attempts = data.batched_attempts().map_err(read_failed)?;
        // An older proposer names no index, for which the leader writes the highest.
        let later = attempts.iter().find(|attempt| (index..u64::MAX).contains(&attempt.absent_until));
        if let Some(attempt) = later {
            return Ok(Some(attempt.proposal.proposer));
        }
    }
    Ok(None)
}

fn read_failed(error: impl Display) -> RaftStoreError {
    RaftStoreError::Io { what: "reading the log", reason: error.to_string() }
}
