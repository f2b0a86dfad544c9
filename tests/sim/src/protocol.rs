//! The migration protocol under faults: three nodes with the real [`pollux_state::ClusterState`] and
//! [`pollux_vm::VmCore`]s, single-threaded, in simulated time.
//!
//! ```text
//!   users ----+            faults ---+                         an outside client
//!             v                      v                               |  ^ acknowledged counter values
//!         +-------+  entries   +-----------+ events  +--------+      v  |
//!         |  log  | ---------> |  daemon   | ------> | VmCore |   +-------------+
//!         | model | <--------- |  (shell   | <------ |  real  |   | guest model |
//!         +-------+  proposals |   model)  | effects +--------+   +-------------+
//!             |                +-----------+                         ^  |
//!         ClusterState,            |   ^  pages, messages            |  v frames
//!         real, one per node       v   |                           gate model
//!                                 links model
//! ```
//!
//! A model of the kernel [`nic_fence_model`] sits between gate and LAN: daemons freeze, hosts are suspended, and an operator
//! declares long-unresponsive hosts lost.
//!
//! A [`lockstep`] pair copies full snapshots. The leader task that picks secondaries acts as another user.
//!
//! The log is one sequence of proposals. A proposal can be lost before it is appended, lose its reply, or be long
//! delayed. Nodes apply the sequence in order but late; without quorum they cannot propose, read or apply. The
//! [`oracle`] has a global view and checks the rules on every step.
//!
//! [`world::ProtocolSimWorld`] owns all state; each sibling module adds the behaviour of one part.

mod crash_rescue;
mod daemon;
mod daemon_exit;
mod events;
mod fault_injection;
mod fault_stats;
mod guest;
mod kept_guests;
mod last_guest_copy_check;
mod lease;
mod lockstep;
mod lockstep_pair_move;
mod memory_transfer;
mod milestone;
pub mod negative_control;
mod nic_fence_model;
mod oracle;
mod raft_log_model;
mod replication_link_model;
mod run;
mod user;
mod vm_effect_executor;
mod world;

pub use fault_injection::ProtocolFaultKind as FaultKind;
pub use milestone::ProtocolSimMilestone;
pub use negative_control::ProtocolNegativeControl;
pub use run::{ProtocolSimOutcome, ProtocolSimSettings, run};

/// Milliseconds of model time.
type Time = u64;
