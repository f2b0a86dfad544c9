//! Runs stock QEMU as the CPU and devices of one VM. No other package starts or controls QEMU.
//!
//! The [`QemuSpawner`] is one permanent thread per daemon. It starts every QEMU as an unprivileged, sandboxed child
//! that dies with the daemon and gets its memory, sockets and files as descriptors. A [`ChildProcess`] is such a
//! process. A [`QemuMachine`] adds its control socket ([`Qmp`]) and serial port ([`SerialConsole`]), and is driven by
//! the VM's actor. It takes commands, and returns [`MachineEvent`]s, device state and console output. It ends when QEMU
//! exits; dropping it kills QEMU.
//!
//! Every machine starts paused, and runs no instruction before [`QemuMachine::cont`].
//!
//! This package must never depend on who may run a VM, nor on where its disks, NICs and memory come from: it gets
//! descriptors.

mod blocking;
mod boot;
mod capabilities;
mod cdrom;
mod checkpoint;
mod child;
mod console;
mod device_state;
mod devices;
mod exec;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod guest_agent;
mod host_cpu;
mod host_info;
mod hotplug;
#[cfg_attr(not(target_arch = "x86_64"), path = "inject_other.rs")]
mod inject;
mod launch;
mod machine;
mod qmp;
mod ram_blocks;
mod ram_section;
mod screen;
mod secure_boot;
mod smi_lock;
mod spawner;
mod state_layout;
mod sys;
mod throttle;
mod tpm;
mod uefi;
mod vcpu_stats;
mod video;
mod virtio;

pub use blocking::in_place;
pub use boot::BootSource;
pub use capabilities::{MissingCapability, QemuProbeError, known_virtio_options, missing_capabilities};
pub use checkpoint::CheckpointError;
pub use child::{ChildProcess, ExitStatus, ProcessExit, STDERR_TAIL_BYTES, TrackingHandles};
pub use console::{CONSOLE_RING_BYTES, SerialConsole};
pub use device_state::{LoadError, SaveError};
pub use devices::{CDROM_DRIVES, CdromFd, DISKS_MAX, DiskFd, NICS_MAX, NicFd, VirtioOptions};
pub use guest_agent::{GuestAgent, GuestAgentError};
pub use host_cpu::HostCpuInfo;
pub use host_info::{QemuVersion, QemuVersionError, kvm_usable, qemu_version, tsc, x86_64_level};
pub use hotplug::DeviceSlot;
pub use inject::TrackingUnavailable;
pub use launch::{Accelerator, FirmwareFd, LaunchError, MachineConfig, MachineRole, ProcessUser, TrackingMode};
pub use machine::{MachineEvent, MachineStatus, QemuMachine, SetThrottleError, StartError, VcpuStatsError};
pub use qmp::{MigrationError, PendingReply, Qmp, QmpError, QmpEvent};
pub use ram_blocks::RamBlockError;
pub use ram_section::with_video;
pub use screen::{ScreenGate, VncConnection};
pub use secure_boot::has_keys;
pub use spawner::{QemuSpawner, SpawnError};
pub use state_layout::{StateLayout, StateLayoutError};
pub use throttle::{ThrottleError, sweep as sweep_throttles};
pub use tpm::{SWTPM, Tpm, TpmError, TpmLaunch, TpmStateSource, find_swtpm};
pub use uefi::{UefiError, UefiFirmware, is_variable_store};
pub use vcpu_stats::VcpuStats;
pub use video::{VIDEO_BYTES, VideoMemory};
pub use virtio::initializing_devices;
