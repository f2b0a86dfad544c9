//! Paused guests that a simulated daemon hands over to its next incarnation (safety rule 22).

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use pollux_state::id::{Generation, VmId};

use super::guest::SimMemory;

/// A guest without a machine.
#[derive(Clone)]
pub(super) struct SimKeptGuest {
    /// The generation under which it ran last.
    pub(super) generation: Generation,
    pub(super) memory: Arc<SimMemory>,
    /// Its device state.
    pub(super) state: Bytes,
}

/// The kept guests of one host. They are lost when it loses power.
pub(super) type SimKeptGuests = Mutex<BTreeMap<VmId, SimKeptGuest>>;
