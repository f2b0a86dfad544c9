//! The network part of a VM: its NICs' frames, from QEMU through the gate to a bridge of the host and back.
//!
//! ```text
//!   QEMU --> Wire --> Gate --> Tap --> bridge --> the world
//!        <-- Wire <-- Gate <-- Tap <-- bridge <--
//! ```
//!
//! One [`Port`] is one NIC of one QEMU process. The VM's actor starts it together with that QEMU, tells it through the
//! [`PortHandle`] the generation under which the QEMU runs and the committed one, and ends it when QEMU ends. Only the
//! port holds the TAP, so the interface disappears with it.
//!
//! The [`Gate`] enforces safety rules 1 and 4: a frame leaves only if the generation of its QEMU is the committed one.
//! It is pure, so that every order of events can be tested without a network. Behind it is the kernel's [`Fence`],
//! which works even while this process sleeps (rule 5). The output of a guest in lockstep waits in between, in `hold`,
//! until its secondary has the epoch (rule 9).
//!
//! Functions that look at or change interfaces block. Tasks call them through [`rtnl::run`].
//!
//! It must never depend on the log or on QEMU: it is told generations, and gets a [`Wire`].

mod announce;
mod bridge;
mod counters;
mod fence;
mod firewall;
mod frames;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gate;
mod hold;
mod membership;
mod netlink;
mod outlook;
mod plug;
mod port;
mod pump;
pub mod rtnl;
mod sys;
mod tap;
mod vlans;
mod wire;

pub use bridge::{Carried, MTU_DEFAULT, bridges, carried};
pub use counters::Counters;
pub use fence::{ANSWER, Expired, Fence, FenceError};
pub use firewall::firewall_blocks;
pub use frames::{FRAME_BYTES_MAX, FRAME_BYTES_MIN, OFFLOAD_BYTES};
pub use gate::{Gate, OpenRefused, Refusal, Verdict};
pub use hold::{HeldFrame, Hold};
pub use outlook::{CutOff, NoVlans, Outlook, lacks_vlans, outlook};
pub use port::{AnnounceError, Drained, GateError, Port, PortConfig, PortEnd, PortHandle};
pub use tap::{Tap, TapError, tap_name};
pub use vlans::Vlans;
pub use wire::{Wire, WireError};
