//! Pure protocol by which one node at a time, the *gateway*, gets access to a replica on shared storage (safety rule
//! 39).
//!
//! A lease cannot protect such a replica, because a write that is queued in a hung host may arrive days later. So the
//! storage itself must refuse the former gateway. A [`GatewayRecord`] beside the replica names the present one, and
//! [`take_over`] replaces it.
//!
//! It must never depend on a clock, I/O or tasks; `no_std` enforces that. All effects go through
//! [`BlocklistingStorage`], which Ceph and the simulation implement.
#![no_std]

extern crate alloc;

mod record;
mod takeover;

pub use record::{ClientAddress, GatewayClaim, GatewayRecord};
pub use takeover::{BlocklistingStorage, GatewayAccess, RecordVersion, TakeoverError, release, take_over};
