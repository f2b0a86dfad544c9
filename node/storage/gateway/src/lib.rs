//! Pure protocol by which one node at a time, the *gateway*, gets access to a replica on shared storage (safety rule
//! 39).
//!
//! A lease cannot protect such a replica, because a write that is queued in a hung host may arrive days later. So the
//! storage itself must refuse the former gateway. A record beside the replica names the present one.
//! [`take_over`] replaces it on Ceph, and [`take_over_session`] on NFS.
//!
//! It must never depend on a clock, I/O or tasks; `no_std` enforces that. All effects go through
//! [`BlocklistingStorage`] and [`SessionStorage`], which the simulation implements too.
#![no_std]

extern crate alloc;

mod record;
mod session_takeover;
mod takeover;

pub use record::{ClientAddress, GatewayClaim, GatewayRecord};
pub use session_takeover::{SessionStorage, SessionTakeoverError, take_over_session};
pub use takeover::{BlocklistingStorage, GatewayAccess, RecordVersion, TakeoverError, release, take_over};
