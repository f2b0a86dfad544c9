//! The types for openraft. Nothing outside this package sees them.

use std::{
    io::Cursor,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
};

use pollux_state::LogEntryPosition;
use serde::{Deserialize, Serialize};

use crate::{
    entry_data::{EntryData, EntryOutcomes},
    seeded_runtime::SeedableRaftRuntime,
};

openraft::declare_raft_types!(
    /// Proposals go in, outcomes come out. A leader's first entry and a change of membership have neither.
    pub(crate) TypeConfig:
        D = EntryData,
        R = EntryOutcomes,
        NodeId = u64,
        Node = RaftMember,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = SeedableRaftRuntime,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type Membership = openraft::Membership<u64, RaftMember>;
pub(crate) type StoredMembership = openraft::StoredMembership<u64, RaftMember>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, RaftMember>;
pub(crate) type Metrics = openraft::RaftMetrics<u64, RaftMember>;
/// The leader and the voters.
pub(crate) type Leadership = openraft::metrics::RaftServerMetrics<u64, RaftMember>;
pub(crate) type Fatal = openraft::error::Fatal<u64>;
pub(crate) type StorageError = openraft::StorageError<u64>;

pub(crate) fn position(id: LogId) -> LogEntryPosition {
    LogEntryPosition { index: id.index, term: id.leader_id.term }
}

/// A node in the log's own membership entries: enough to reach it before the first proposal is applied. Afterwards the
/// address in the applied state takes precedence, because a node may return at another address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RaftMember {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
}

impl Default for RaftMember {
    /// openraft requires this for an id without a node. Pollux never uses it.
    fn default() -> Self {
        Self { name: String::new(), address: SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)) }
    }
}
