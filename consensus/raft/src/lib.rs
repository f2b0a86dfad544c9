//! The replicated log: openraft over a redb store, with the parts that openraft leaves to its user.
//!
//! The daemon starts one [`Consensus`] per node and passes it the peers' consensus messages ([`Consensus::serve`]).
//! Otherwise it uses four operations: *bootstrap* a cluster, *propose* an entry, *watch* the applied state, and read
//! *linearizably*. It stops with [`Consensus::shutdown`].
//!
//! ```text
//!   daemon --propose--> Consensus --------> openraft core ---> LogStore ---> redb, one writer thread
//!          <--View----- StateMachine <----- (own task)    <---
//!   link   --serve----> append, vote, snapshot | forwarded proposals | read index | heartbeats
//!          <--call----- Peers: the same RPCs, outgoing
//! ```
//! Tasks that run from start to shutdown: openraft's own; [`log_monitor`] (restarts openraft when the log is writable
//! again), [`election_state`] (polls the core's election state), [`pre_vote`] (pre-vote), [`leader`] (publishes the
//! leader and sends its heartbeats), [`membership`] (the leader adds joined nodes, replaces dead voters and drops
//! removed nodes), [`liveness`] (node heartbeats and the leader's failure detector).
//!
//! This package enforces safety rules 2 (an unknown outcome is not a "no": [`propose`]), 3 (read before acting:
//! [`read`]) and 7 (a node is fenced before its VMs restart elsewhere: [`leases`]). It also persists a vote before
//! granting it, and an entry before acknowledging it ([`store`]).
//!
//! [`pollux_state`] interprets the entries. This package must never depend on the node packages.

mod consensus;
mod election_state;
mod election_stats;
mod encoding;
mod engine;
mod follower_acks;
mod leader;
mod leases;
mod liveness;
mod log_monitor;
mod membership;
mod message;
mod peers;
mod pre_vote;
mod propose;
mod read;
pub mod recovery;
mod removal;
mod rpc_server;
mod runtime;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod timing;
mod transport;
mod types;
mod voters;

pub use consensus::{BootstrapError, Config, Consensus, StartError};
pub use election_stats::ElectionStats;
pub use liveness::{HEARTBEAT_INTERVAL, LivenessError};
pub use message::{CallError, LeaderCallError};
pub use pollux_state::{
    AppliedState,
    failure_detector::{LivenessVerdict, LogHealth, NodeHealth},
};
pub use propose::ProposeError;
pub use read::ReadError;
pub use removal::{LostEntries, RemovalNotice};
pub use status::{ConsensusStatus, RaftRole};
pub use store::{
    database::{StoreError, StoreId, StoreLocation},
    faults::LogFault,
    memory_disk::MemoryDisk,
};
pub use timing::{LogRetention, RaftTiming};
pub use transport::FAULT_NOT_ALLOWED;
pub use voters::{VOTERS_MAX, voter_count};
