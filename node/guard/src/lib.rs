//! The guard: a filter that lets a guest speak only for itself (safety rule 40, docs/adr/0083).
//!
//! **In:** one frame of a guest, and the [`GuardPolicy`] of its NIC. **Out:** the first [`Violation`], if there is one.
//!
//! ```text
//!   frame --> inspection --> each thing that it asserts --> GuardPolicy::forbids --> pass, or a Violation
//!                                                              '--> IpClaims: the addresses of others
//! ```
//!
//! Pure, and without state between frames, so a guard needs nothing to travel with its guest. It must never depend on
//! the log or on a socket.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod inspection;
mod ip_claims;
mod policy;
mod violation;

#[cfg(test)]
mod tests;

pub use inspection::{Offloads, check};
pub use ip_claims::IpClaims;
pub use ipnet::IpNet;
pub use policy::GuardPolicy;
pub use violation::{IpUse, Malformation, Violation};
