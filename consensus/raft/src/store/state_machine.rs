//! The state machine: applies entries and publishes an [`AppliedState`].
//!
//! It belongs to openraft's state machine task. Readers hold the state by `Arc`, so applying entries copies the
//! parts that change and publishes the result; nobody sees an entry half applied.

use std::{io::Cursor, sync::Arc};

use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageIOError, storage::RaftStateMachine};
use pollux_state::{AppliedState, ApplySafetyChecks, ClusterState, feature_level::LEVEL, id::NodeId};

use super::{
    activity::StoreActivity,
    any,
    database::{RaftLogDatabase, RaftStoreChange, RaftStoreError, StoredRaftSnapshot, codec_failed},
    decode, encode,
    writer::RaftStoreWriter,
};
use crate::{
    encoding::RaftCodecError,
    entry_data::EntryOutcomes,
    openraft_types::{Entry, LogId, SnapshotMeta, StorageError, StoredMembership, TypeConfig},
    poison_guard::PoisonGuard,
    state_publisher::StatePublisher,
};

pub(crate) struct ClusterStateMachine {
    disk: Arc<RaftLogDatabase>,
    writer: RaftStoreWriter,
    rules: ApplySafetyChecks,
    guard: Arc<PoisonGuard>,
    state: Arc<ClusterState>,
    applied: Option<LogId>,
    membership: StoredMembership,
    activity: Arc<StoreActivity>,
    view: Arc<StatePublisher>,
}

impl ClusterStateMachine {
    /// Begins with the state of the last snapshot, or an empty one.
    pub(super) fn load(
        disk: Arc<RaftLogDatabase>,
        writer: RaftStoreWriter,
        rules: ApplySafetyChecks,
        activity: Arc<StoreActivity>,
        view: Arc<StatePublisher>,
    ) -> Result<Self, RaftStoreError> {
        let broken = |error| codec_failed("decoding the snapshot", error);
        let membership = StoredMembership::default();
        let guard = Arc::default();
        let mut machine =
            Self { disk, writer, rules, guard, state: Arc::default(), applied: None, membership, activity, view };
        if let Some(StoredRaftSnapshot { meta, data }) = machine.disk.snapshot()? {
            let meta: SnapshotMeta = decode(&meta).map_err(broken)?;
            let state: ClusterState = decode(&data).map_err(broken)?;
            check_level(&state).map_err(broken)?;
            machine.replace(&meta, state);
        }
        Ok(machine)
    }

    /// Applies all further entries through the node's guard.
    pub(crate) fn set_guard(&mut self, guard: Arc<PoisonGuard>) {
        guard.record_applied(self.applied);
        self.guard = guard;
    }

    fn replace(&mut self, meta: &SnapshotMeta, state: ClusterState) {
        self.guard.record_applied(meta.last_log_id);
        self.activity.record_snapshot();
        self.state = Arc::new(state);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.view.publish(self.applied_state_now());
    }

    fn applied_state_now(&self) -> AppliedState {
        AppliedState { applied: index(self.applied), state: Arc::clone(&self.state) }
    }
}

/// Refuses a cluster at a level that this build does not know: entries would have a different effect here (ADR 0022).
pub(crate) fn check_level(state: &ClusterState) -> Result<(), RaftCodecError> {
    if state.level <= LEVEL {
        return Ok(());
    }
    Err(RaftCodecError::Level { found: state.level, known: LEVEL })
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

impl RaftStateMachine<TypeConfig> for ClusterStateMachine {
    type SnapshotBuilder = StateSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<EntryOutcomes>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut outcomes: Vec<EntryOutcomes> = Vec::new();
        for entry in entries {
            let log_id = entry.log_id;
            self.applied = Some(log_id);
            let applied = self.guard.apply(&entry, &mut self.state, &self.rules, &self.view);
            let entry_outcomes = applied.map_err(|why| StorageIOError::apply(log_id, any(why)))?;
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(log_id), membership);
            }
            let is_batch = entry_outcomes.len() > 1;
            outcomes.push(entry_outcomes);
            if is_batch {
                // A node that catches up applies thousands of batches at once.
                tokio::task::yield_now().await;
            }
        }
        self.activity.record_applied(outcomes.iter().map(Vec::len).sum());

        // Checked before anybody can see the state.
        let last = self.applied.unwrap_or_default();
        check_level(&self.state).map_err(|why| StorageIOError::apply(last, any(why)))?;
        let leader = NodeId(last.leader_id.node_id);
        self.view.publish_entry_of(leader, self.applied_state_now());
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.activity.record_snapshot();
        StateSnapshotBuilder {
            writer: self.writer.clone(),
            state: Arc::clone(&self.state),
            applied: self.applied,
            membership: self.membership.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let data = snapshot.into_inner();
        // The bytes come back from the other thread, so that they need no copy.
        let decoded = self.writer.offload(move || (decode::<ClusterState>(&data), data)).await;
        let (state, data) = decoded.map_err(|error| snapshot_failed(meta, error))?;
        let state = state.map_err(|error| snapshot_failed(meta, error))?;
        // Checked before saving: with a snapshot that it cannot use, this version could not open its store again.
        check_level(&state).map_err(|error| snapshot_failed(meta, error))?;

        save_snapshot(&self.writer, meta, data).await?;
        self.replace(meta, state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let read = self.writer.read(&self.disk, RaftLogDatabase::snapshot).await;
        let stored = read.map_err(|error| StorageIOError::read_snapshot(None, any(error)))?;
        let Some(StoredRaftSnapshot { meta, data }) = stored else { return Ok(None) };
        let meta = decode(&meta).map_err(|error| StorageIOError::read_snapshot(None, any(error)))?;
        Ok(Some(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

/// The state at one moment, which is written as a snapshot while the machine continues.
pub(crate) struct StateSnapshotBuilder {
    writer: RaftStoreWriter,
    state: Arc<ClusterState>,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl RaftSnapshotBuilder<TypeConfig> for StateSnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        // The same entries give the same bytes, so their position is enough to identify a snapshot.
        let snapshot_id = self.applied.map_or_else(|| "empty".to_owned(), |id| id.to_string());
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone(), snapshot_id };

        let state = Arc::clone(&self.state);
        let offloaded = self.writer.offload(move || encode(&*state)).await;
        let encoded = offloaded.map_err(|error| snapshot_failed(&meta, error))?;
        let data = encoded.map_err(|error| snapshot_failed(&meta, error))?;

        save_snapshot(&self.writer, &meta, data.clone()).await?;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) })
    }
}

/// Returns when the snapshot is on disk.
async fn save_snapshot(writer: &RaftStoreWriter, meta: &SnapshotMeta, data: Vec<u8>) -> Result<(), StorageError> {
    let encoded_meta = encode(meta).map_err(|error| snapshot_failed(meta, error))?;
    let change = RaftStoreChange::Snapshot { index: index(meta.last_log_id), meta: encoded_meta, data };
    writer.commit(change).await.map_err(|error| snapshot_failed(meta, error))
}

fn snapshot_failed(meta: &SnapshotMeta, error: impl std::fmt::Display) -> StorageError {
    StorageIOError::write_snapshot(Some(meta.signature()), any(error)).into()
}
