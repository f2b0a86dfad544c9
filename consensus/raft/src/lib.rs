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
//! Tasks that run from start to shutdown: openraft's own; [`log_failure_recovery`] (restarts openraft when the log is
//! writable again), [`election_state`] (polls the core's election state), [`pre_vote`] (pre-vote), [`leader_tracking`]
//! (publishes the leader and sends its heartbeats), [`membership_reconciler`] (the leader adds joined nodes, replaces
//! dead voters and drops removed nodes), [`liveness`] (node heartbeats and the leader's failure detector),
//! [`group_commit`] (batches proposals), [`linearizable_read`] (confirms leadership).
//!
//! This package enforces safety rules 2 (an unknown outcome is not a "no": [`propose`]), 3 (read before acting:
//! [`linearizable_read`]) and 7 (a node is fenced before its VMs restart elsewhere: [`ha_lease_grants`]). It also
//! persists a vote before granting it, and an entry before acknowledging it ([`store`]). An entry whose application
//! panics is named ([`poison_guard`]), and can be dropped if nobody has applied it (rule 38: [`entry_drop`]).
//!
//! [`pollux_state`] interprets the entries. This package must never depend on the node packages.

#![expect(clippy::result_large_err, reason = "the error types are openraft's")]

mod consensus;
mod election_state;
mod election_stats;
mod encoding;
mod entry_data;
pub mod entry_drop;
mod group_commit;
mod ha_lease_grants;
mod last_replies;
mod leader_tracking;
mod learner_pacing;
mod linearizable_read;
mod liveness;
mod log_failure_recovery;
mod lost_entry_detection;
mod membership_reconciler;
mod node_removal;
mod offline_replay;
mod openraft_instance;
mod openraft_types;
mod panic_boundary;
mod peers;
mod poison_guard;
mod poisonous_entry;
mod pre_vote;
mod propose;
mod proposer_reachability;
pub mod quorum_loss_recovery;
mod retry_history;
mod rpc_messages;
mod rpc_server;
mod seeded_runtime;
#[cfg(feature = "stand-ins")]
pub mod stand_in;
mod state_publisher;
mod status;
mod store;
mod stuck_peers;
#[cfg(test)]
mod tests;
mod timing;
mod transport;
mod voter_selection;

pub use consensus::{ClusterBootstrapError, Consensus, ConsensusConfig, ConsensusStartError};
pub use election_stats::ElectionStats;
pub use linearizable_read::LinearizableReadError;
pub use liveness::{HEARTBEAT_INTERVAL, LivenessQueryError};
pub use node_removal::{LostLogEntries, OwnNodeRemovalEvidence};
pub use panic_boundary::{ApplyPurpose, PanicBoundary, PanicLocation};
pub use poison_guard::{PoisonFileError, PoisonGuard};
pub use poisonous_entry::{PoisonousEntry, command_kind};
pub use pollux_state::{
    AppliedState,
    failure_detector::{LivenessVerdict, NodeHealth, RaftLogHealth},
};
pub use propose::ProposeError;
pub use rpc_messages::{LeaderRpcError, RaftRpcError};
pub use status::{ConsensusStatus, RaftRole};
pub use store::{
    database::{RaftStoreError, RaftStoreId, RaftStoreLocation},
    fault_injection::InjectedRaftLogFault,
    simulated_disk::SimulatedLogDisk,
};
pub use timing::{RaftLogRetention, RaftTiming};
pub use transport::FAULT_NOT_ALLOWED;
pub use voter_selection::{VOTERS_MAX, voter_count};
