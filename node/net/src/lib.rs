//! VM networking: forwards each NIC's frames from QEMU through the gate to a host bridge, and back.
//!
//! ```text
//!   QEMU --> Wire --> Gate --> Tap --> bridge --> network
//!        <-- Wire <-- Gate <-- Tap <-- bridge <--
//! ```
//!
//! A [`NicPortTask`] serves one NIC of one QEMU process. The VM's actor starts and stops it with that QEMU, and passes
//! it the QEMU's generation and the committed one through the [`NicPortHandle`]. Only the port holds the TAP, so the
//! interface disappears with it.
//!
//! The [`NicGenerationGate`] enforces safety rules 1 and 4: a frame leaves only if its QEMU's generation is the
//! committed one. It is pure, so that every order of events can be tested without a network. Behind it is the kernel's
//! [`KernelNicFence`], which works even while this process is stalled (rule 5). Lockstep output is held between the two
//! until the secondary has the epoch (rule 9). Before that, the [`PortGuard`] drops the frames in which the guest poses
//! as somebody else (rule 40).
//!
//! Functions that query or change interfaces block. Tasks call them through [`rtnl_lock_offload::run`].
//!
//! This package must never depend on the log or on QEMU: it is given generations and a [`NicPortQemuEndpoint`].

mod bandwidth_limit;
mod bridge_mtu;
mod fence;
mod firewall_check;
mod frame_counters;
mod frame_forwarder;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gate;
mod inner_macs;
mod lockstep_output_hold;
mod multicast_query;
mod netlink;
mod nic_port_task;
mod offload_header;
mod parked_descriptors;
mod port_guard;
mod qemu_tap_wire;
mod rarp_announce;
pub mod rtnl_lock_offload;
mod sys;
mod tap;
mod tap_monitor;
mod uplink_check;
mod vlans;

pub use bandwidth_limit::NicBandwidthLimit;
pub use bridge_mtu::{BRIDGE_PORTS_MAX, BridgeMtu, MTU_DEFAULT, bridge_mtu, bridges, free_bridge_ports};
pub use fence::{KernelNicFence, NicFenceAttachError, RESPONSE_MAX_AGE, SendPermitExpired};
pub use firewall_check::firewall_blocks;
pub use frame_counters::FrameCounters;
pub use gate::{FrameGateOpenError, FrameGateRefusal, FrameGateVerdict, NicGenerationGate};
pub use inner_macs::{InnerMac, InnerMacs};
pub use lockstep_output_hold::{HeldFrame, OutputHoldBuffer};
pub use nic_port_task::{
    NicPortConfig, NicPortDrainResult, NicPortExitReason, NicPortHandle, NicPortTask, PortGateOpenError,
    RarpAnnounceError,
};
pub use offload_header::{FRAME_BYTES_MAX, FRAME_BYTES_MIN, OFFLOAD_BYTES};
pub use port_guard::{GuardRules, PortGuard, ViolationRecord};
pub use qemu_tap_wire::{NicPortQemuEndpoint, QemuTapWireSetupError};
pub use tap::{Tap, TapCreateError, tap_name};
pub use uplink_check::{
    BridgeUplink, UplinkProblem, UplinkStatus, VlanProblem, all_bridge_uplinks, bridge_addresses, check_uplink,
    check_vlans,
};
pub use vlans::VlanConfig;
