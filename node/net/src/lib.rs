//! VM networking: forwards each NIC's frames from QEMU through the gate to a host bridge, and back.
//!
//! ```text
//!   QEMU --> Wire --> Gate --> Tap --> bridge --> network
//!        <-- Wire <-- Gate <-- Tap <-- bridge <--
//! ```
//!
//! A [`Port`] serves one NIC of one QEMU process. The VM's actor starts and stops it with that QEMU, and passes it the
//! QEMU's generation and the committed one through the [`PortHandle`]. Only the port holds the TAP, so the interface
//! disappears with it.
//!
//! The [`Gate`] enforces safety rules 1 and 4: a frame leaves only if its QEMU's generation is the committed one. It is
//! pure, so that every order of events can be tested without a network. Behind it is the kernel's [`Fence`], which
//! works even while this process is stalled (rule 5). Lockstep output is held between the two until the secondary has
//! the epoch (rule 9).
//!
//! Functions that query or change interfaces block. Tasks call them through [`rtnl::run`].
//!
//! This package must never depend on the log or on QEMU: it is given generations and a [`Wire`].

mod announce;
mod bridge;
mod counters;
mod fence;
mod firewall;
mod forwarder;
mod frames;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gate;
mod hold;
mod multicast;
mod netlink;
mod port;
pub mod rtnl;
mod sys;
mod tap;
mod tap_monitor;
mod uplink_check;
mod vlans;
mod wire;

pub use bridge::{BridgeMtu, MTU_DEFAULT, bridge_mtu, bridges};
pub use counters::FrameCounters;
pub use fence::{Fence, FenceError, FenceExpired, RESPONSE_MAX_AGE};
pub use firewall::firewall_blocks;
pub use frames::{FRAME_BYTES_MAX, FRAME_BYTES_MIN, OFFLOAD_BYTES};
pub use gate::{Gate, GateOpenError, GateRefusal, GateVerdict};
pub use hold::{HeldFrame, HoldBuffer};
pub use port::{AnnounceError, DrainResult, GateError, Port, PortConfig, PortExit, PortHandle};
pub use tap::{Tap, TapError, tap_name};
pub use uplink_check::{UplinkProblem, UplinkStatus, VlanProblem, check_uplink, check_vlans};
pub use vlans::VlanConfig;
pub use wire::{Wire, WireError};
