//! The replicated log: openraft over a redb store, with the parts that openraft leaves to its user.
//!
//! The daemon starts one [`Consensus`] per node and passes it the messages of other nodes' consensus layers
//! ([`Consensus::serve`]). Otherwise it uses four operations: *found* a cluster, *propose* an entry, *watch* the
//! applied state, and read *linearizably*. It ends with [`Consensus::shutdown`].
//!
//! ```text
//!   daemon --propose--> Consensus --------> openraft core ---> LogStore ---> redb, one writer thread
//!          <--View----- StateMachine <----- (own task)    <---
//!   link   --serve----> append, vote, snapshot | proposals of followers | read index | heartbeats
//!          <--call----- Peers: the same to the others
//! ```
//! Tasks of a node, all from start to shutdown: openraft's own; [`log_care`] (restarts openraft when the log is
//! writable again), [`knowledge`] (the core's knowledge of the leadership), [`elections`] (pre-vote), [`leader`]
//! (publishes the leader, and sends its signs of life), [`members`] (the leader adds joined nodes, replaces dead voters and drops removed nodes),
//! [`liveness`] (heartbeats and the leader's failure detector).
//!
//! This package ensures safety rules 2 (an unknown outcome is not a "no": [`propose`]), 3 (read before acting: [`read`])
//! and 7 (nothing acts any more at a node whose VMs are started elsewhere: [`leases`]), and that a vote is on disk before
//! it is given, and an entry before it is acknowledged ([`store`]).
//!
//! The meaning of an entry is up to [`pollux_state`]. This package must never depend on those that do a node's work.

mod consensus;
mod counts;
mod elections;
mod encoding;
mod engine;
mod knowledge;
mod leader;
mod leases;
mod liveness;
mod log_care;
mod members;
mod message;
mod over_link;
mod peers;
mod promises;
mod propose;
mod read;
pub mod recovery;
mod removal;
mod runtime;
mod serve;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod timing;
mod types;
mod voters;

pub use consensus::{Config, Consensus, FoundError, StartError};
pub use counts::Counts;
pub use liveness::{HEARTBEAT_EVERY, LivenessError};
pub use message::{CallError, LeaderCallError};
pub use over_link::FAULT_NOT_ALLOWED;
pub use pollux_state::{
    View,
    detector::{LogHealth, NodeHealth, Verdict},
};
pub use propose::ProposeError;
pub use read::ReadError;
pub use removal::{Forgotten, Removal};
pub use status::{Role, Status};
pub use store::{
    disk::{Store, StoreError, StoreId},
    faults::LogHarm,
    memory::MemoryDisk,
};
pub use timing::{Retention, Timing};
pub use voters::{VOTERS_MAX, voters_of};
