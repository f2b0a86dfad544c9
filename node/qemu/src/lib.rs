//! Runs stock QEMU as the CPU and the devices of one VM. No other package starts or drives a QEMU.
//!
//! The [`Spawner`] is one permanent thread per daemon that starts every QEMU: as an unprivileged, sandboxed child that
//! dies with the daemon, and that gets its memory, sockets and files as descriptors. A [`Child`] is such a process,
//! from start to exit. A [`Machine`] is a child with its control socket ([`Qmp`]) and its serial port ([`Console`]),
//! and is driven by the VM's actor. It takes commands, and returns [`MachineEvent`]s, device state and console output.
//! It ends when QEMU exits, or when the machine is dropped, which kills QEMU.
//!
//! Every machine starts paused. Only [`Machine::cont`] makes a fresh one run its first instruction, or an incoming one
//! its next.
//!
//! It must never depend on who may run a VM, nor on where its disks, cards and memory come from: it gets descriptors.

mod blocking;
mod blocks;
mod boot;
mod capabilities;
mod checkpoint;
mod child;
mod console;
mod devices;
mod discs;
mod execute;
mod facts;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod guest_agent;
#[cfg_attr(not(target_arch = "x86_64"), path = "inject_other.rs")]
mod inject;
mod launch;
mod machine;
mod outline;
mod places;
mod plug;
mod processor;
mod processors;
mod qmp;
mod screen;
mod secure_boot;
mod smi_lock;
mod spawner;
mod state;
mod sys;
mod throttle;
mod tpm;
mod uefi;
mod video;
mod virtio;

pub use blocking::in_place;
pub use blocks::with_video;
pub use boot::Boot;
pub use capabilities::{AskError, Lack, known_virtio_options, what_is_missing};
pub use checkpoint::CheckpointError;
pub use child::{Child, Exit, ExitStatus, STDERR_TAIL_BYTES, Tracking};
pub use console::{CONSOLE_RING_BYTES, Console};
pub use devices::{DISC_DRIVES, DISKS_MAX, DiscFd, DiskFd, NICS_MAX, NicFd, VirtioOptions};
pub use facts::{FactError, QemuVersion, kvm_usable, qemu_version, tsc, x86_64_level};
pub use guest_agent::{GuestAgent, GuestAgentError};
pub use inject::TrackingRefused;
pub use launch::{Accelerator, FirmwareFd, Identity, Launch, LaunchError, Role, TrackingWish};
pub use machine::{Machine, MachineEvent, ProcessorsError, SlowDownError, StartError, Status};
pub use outline::{Outline, OutlineError};
pub use places::RamBlockError;
pub use plug::Plugged;
pub use processor::Processor;
pub use processors::Processors;
pub use qmp::{Event, MigrationError, Pending, Qmp, QmpError};
pub use screen::{Pictures, Screen};
pub use secure_boot::has_keys;
pub use spawner::{SpawnError, Spawner};
pub use state::{LoadError, SaveError};
pub use throttle::{ThrottleError, sweep as sweep_throttles};
pub use tpm::{SWTPM, StateFrom, Tpm, TpmError, TpmLaunch, find_swtpm};
pub use uefi::{Uefi, UefiError, are_variables};
pub use video::{VIDEO_BYTES, VideoMemory};
pub use virtio::being_set_up;
