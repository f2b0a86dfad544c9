//! Whole nodes, simulated: the real consensus, the real link (QUIC and TLS included), the real VM actors and the leader's real work, on a
//! network, clocks, logs and machines that a seed decides.
//!
//! [`run()`] plays one seed on turmoil, which gives every node a runtime of its own with a clock of its own and carries its
//! datagrams. First the *safety phase*: users have a VM for each kind of protection and move them round and round. Meanwhile
//! nodes crash (their process or their host's power), restart in order, are cut off or die for good; links break in one or
//! both directions, hold, delay and lose datagrams; logs fail or are slow; wall clocks step; machines end. A host may join and
//! another one leave, and all founders may begin with an older version. The rules ([`crate::Failure`] names the one that broke) are
//! checked on every step. Then the *liveness phase*: faults stop, and within [`CALM_MAX`] every VM must run on exactly one
//! node with its gate open and be protected again, even if one host stays dead; only an unprotected VM may wait for that. All
//! nodes must have the same state, and it must have what was acknowledged to the user.
//!
//! ```text
//!   run ── faults, users, operator ──> turmoil ──> node: Endpoint ── Consensus ── Vms ── model machine (guest, card) ──┐
//!    │                                                                   └── leader's work                             │
//!    └──── rules <── recorder <── applied states (watch), frames, memory ──────────────────────────────────────────────┘
//! ```
//!
//! [`Scenario`] plays the faults of a file instead, as `pollux chaos run` has them.
//!
//! In every other run each VM has a volume with a replica on every host, whose pools fail, too. The entries about their in-sync
//! sets are real, and so is all that follows from them for restarts, pairs, drains and removals. Writers and replicas are models:
//! real ones work on threads of their own, which no simulated clock drives. [`crate::volume`] has the real mirror instead.
//!
//! A seed fixes faults, users, latencies, elections, connection ids, operation ids, machines and clocks. It does not fix the
//! keys of TLS and with them the lengths of certificates and signatures; the order in which an unbiased `select!` of tokio
//! looks (a runtime's own seed can be set only in a build with `tokio_unstable`); the order of standard hash maps; and the
//! times that the VM actors' proposals carry for people. So most seeds replay to the millisecond, and some part ways after a
//! crash by a datagram; a failure that depends on such an order may need its seed run a few times.

mod card;
mod chance;
mod control;
mod drive;
mod fault;
mod faults;
mod fence;
mod going;
mod guest;
mod leading;
mod left;
mod life;
mod log;
mod machine;
mod milestone;
mod node;
mod operator;
mod recorder;
mod remnants;
mod replicas;
mod rest;
pub mod run;
mod scenario;
mod service;
mod socket;
mod storage;
mod troubles;
mod user;
mod world;

pub use control::Control;
pub use fault::FaultKind;
pub use milestone::Milestone;
pub use rest::CALM_MAX;
pub use run::{Outcome, Settings, run};
pub use scenario::Scenario;
