//! Space that is set aside for the data of an import, a clone or a restore.
//!
//! The log does not know how much space a pool has, so it refuses nothing. It only puts the reservations in order: a
//! job reserves first, and then checks that its data fits beside that of the earlier ones. Two jobs therefore never
//! count on the same space, and of two that compete for it the first one wins.

use serde::{Deserialize, Serialize};

/// The space for one volume, in each of its pools. It lapses when the volume is complete, or its job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReservation {
    pub bytes: u64,
    /// Its place in the order of the reservations.
    pub index: u64,
}
