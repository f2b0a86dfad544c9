//! One node's pure state machine for one VM: a function from events to effects.
//!
//! It must never depend on a clock, I/O or tasks; `no_std` enforces that. The shell (`pollux_agent`) selects an event,
//! applies it with [`VmCore::on`] and executes the [`VmEffect`]s; the simulator does the same with a fake guest.
//!
//! **Decisions come from the log alone.** The core holds the latest [`VmReplicatedState`] of its VM and reconciles its
//! role (`role.rs`) with it. Until an entry is committed, the core does only what every outcome allows (safety rule 2).
//! A proposal's result is also a committed decision; using it avoids waiting for the local log on the hot path.
//!
//! ```text
//!            Claim won                        target sent Ready ... handed over
//!   Idle ---------------> Starting --------------> Running <------------------> MigrationSource
//!    ^  \                      |                     |  ^    aborted, handed back  |
//!    |   \ Migrating{to: me}   | failed              |  |                          | target runs
//!    |    `--------------> MigrationTarget ----------|--' Switchover won           |
//!    |                         |                     v                             v
//!    |                         |                 Releasing ----> Discarding <------'
//!    |                         `--- lost --------------------------^   |
//!    `-----------------------------------------------------------------' machine gone
//! ```
//! An exiting daemon may keep a guest for its next incarnation: the role changes from `Running` to `KeptGuest`, and in
//! the next incarnation from `Idle` to `Starting`, with the kept guest. After a lockstep takeover, the former primary
//! stays in `KeptGuest` until the guest runs on the secondary.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod activity;
pub mod convergence;
mod core;
pub mod events_and_effects;
pub mod migration_messages;
pub mod replicated_state_view;
mod role;

pub use self::core::{GuestPreservationStatus, PreviousDaemonLeftovers, VmCore, VmTimeouts};
pub use activity::VmRoleActivityKind;
pub use events_and_effects::{Effects, VmEffect, VmEffectTicket, VmEvent};
pub use replicated_state_view::VmReplicatedState;

/// Milliseconds since an arbitrary point in this daemon's incarnation.
pub type Millis = u64;
