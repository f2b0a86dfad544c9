//! The daemon's side of self-healing. [`pollux_healing`] plans, and [`pollux_leader`] acts.

pub(crate) mod exposure;
mod observations;
pub(crate) mod protection_check;
pub(crate) mod rehearsal;
pub(crate) mod settings;
pub(crate) mod status;
pub(crate) mod turn_queue;
mod turns;
