//! Simulates entire nodes: the real consensus, link (with QUIC and TLS), VM actors and leader tasks, on a seeded
//! network, clocks, logs and machines.
//!
//! [`run()`] runs one seed on turmoil, which gives each node its own runtime and clock and delivers its datagrams. In
//! the *safety phase*, users keep migrating one VM per protection mode. Meanwhile nodes crash, lose power, restart
//! gracefully, are isolated or die permanently; links break in one or both directions, and hold, delay or drop
//! datagrams; logs fail or are slow; wall clocks jump; machines die. One host may join and another leave, and the
//! initial nodes may start on an older version. The rules are checked on every step ([`crate::Failure`] names the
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
//! [`SimScenario`] takes the faults from a `pollux chaos run` file instead.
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

mod convergence;
mod daemon;
mod disruptions;
mod drive;
mod fault;
mod fence;
mod guest;
mod host;
mod injector;
mod kept_guests;
mod leader;
mod log;
mod machine;
mod milestone;
mod negative_control;
mod nic;
mod operator;
mod random_faults;
mod recorder;
mod replicas;
mod retained_memory;
pub mod run;
mod run_control;
mod scenario;
mod service;
mod socket;
mod storage;
mod user;
mod world;

pub use convergence::CONVERGE_TIMEOUT;
pub use fault::FaultKind;
pub use milestone::Milestone;
pub use negative_control::NegativeControl;
pub use run::{Outcome, SimSettings, run};
pub use scenario::SimScenario;
