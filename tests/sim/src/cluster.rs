//! Simulates entire nodes: the real consensus, link (with QUIC and TLS), VM actors and leader tasks, on a seeded
//! network, clocks, logs and machines.
//!
//! [`run()`] runs one seed on turmoil, which gives each node its own runtime and clock and delivers its datagrams. In
//! the *safety phase*, users keep migrating one VM per protection mode. Meanwhile nodes crash, lose power, restart
//! gracefully, are isolated or die permanently; links break in one or both directions, and hold, delay or drop
//! datagrams; logs fail or are slow; wall clocks jump; machines die. One host may join and another leave, and the
//! initial nodes may start on an older version. The rules are checked on every step ([`crate::SimFailure`] names the
//! violated one). In the *liveness phase* faults stop. Within [`CONVERGE_TIMEOUT`] every VM must run on exactly one
//! node with its gate open and be protected again, even if one host stays dead; only an unprotected VM may wait for
//! that host. All nodes must have the same state, including everything acknowledged to the user.
//!
//! ```text
//!   run ── faults, users, operator ──> turmoil ──> node: Endpoint ── Consensus ── Vms ── model machine (guest, NIC) ───┐
//!    │                                                                   └── leader tasks                              │
//!    └──── rules <── recorder <── applied states (watch), frames, memory ──────────────────────────────────────────────┘
//! ```
//!
//! [`SimChaosScenario`] takes the faults from a `pollux chaos run` file instead.
//!
//! In every other run each VM has a volume with a replica on every host, and pools fail too. The in-sync set entries
//! are real, as are their effects on restarts, pairs, drains and removals. Writers and replicas are models, because the
//! real ones use threads that no simulated clock drives. [`crate::volume`] tests the real mirror.
//!
//! A seed determines faults, users, latencies, elections, connection and operation IDs, machines and clocks. It does
//! not determine TLS keys (and thus certificate and signature lengths), the polling order of an unbiased tokio
//! `select!` (seeding it needs `tokio_unstable`), hash map order, or the display timestamps in the VM actors'
//! proposals. Most seeds therefore replay to the millisecond, but some diverge by a datagram after a crash. A failure
//! that depends on such an order may need a few runs of its seed.

mod chaos_scenario;
mod convergence;
mod coverage_milestones;
mod daemon;
mod disruption_history;
mod fault_injector;
mod fault_kinds;
mod guest;
mod guest_disk;
mod guest_run_control;
mod host;
mod kept_guests;
mod leader_task_adapter;
mod machine;
mod migrating_user;
mod negative_control;
mod nic;
mod nic_fence;
mod node_join_remove;
mod peer_service;
mod raft_log_adapter;
mod random_faults;
mod replicas;
pub mod run;
mod safety_recorder;
mod simulated_retained_memory;
mod storage;
mod turmoil_udp_socket;
mod world;

pub use chaos_scenario::SimChaosScenario;
pub use convergence::CONVERGE_TIMEOUT;
pub use coverage_milestones::ClusterSimMilestone;
pub use fault_kinds::ClusterSimFaultKind;
pub use negative_control::ClusterSimNegativeControl;
pub use run::{ClusterSimOutcome, ClusterSimSettings, run};
