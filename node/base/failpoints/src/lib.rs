//! Test hooks in a real daemon: failpoints, panics, safeguards that can be disabled, replayed proposals, and late
//! followers.
//!
//! They need the feature `for-tests`, which the system tests enable. In a release build every function here is a no-op.

pub mod consensus_hooks;
pub mod failpoints;
pub mod injected_panics;
pub mod replayed_proposals;
pub mod safeguard_switches;
