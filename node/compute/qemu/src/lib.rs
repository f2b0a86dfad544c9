//! Runs stock QEMU as the CPU and devices of one VM. No other package starts or controls QEMU.
//!
//! The [`QemuSpawner`] is one permanent thread per daemon. It starts every QEMU as an unprivileged, sandboxed child
//! that dies with the daemon and gets its memory, sockets and files as descriptors. A [`ChildProcess`] is such a
//! process. A [`QemuMachine`] adds its control socket ([`QmpClient`]) and serial port ([`SerialConsole`]), and is
//! driven by the VM's actor. It takes commands, and returns [`QemuMachineEvent`]s, device state and console output. It
//! ends when QEMU exits; dropping it kills QEMU.
//!
//! Every machine starts paused, and runs no instruction before [`QemuMachine::cont`].
//!
//! This package must never depend on who may run a VM, nor on where its disks, NICs and memory come from: it gets
//! descriptors.

mod boot_files;
mod boot_order;
mod capabilities;
mod cdrom;
mod child_process;
mod console;
mod device_checkpoint;
mod device_state;
mod device_state_layout;
mod disk_throttle;
mod fd_passing;
mod firmware_descriptors;
mod fork_exec;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod guest_agent;
mod host_cpu;
mod host_info;
mod hot_add;
mod hotplug;
mod machine;
mod machine_config;
mod pci_devices;
mod qmp;
mod ram_block_addresses;
mod ram_section;
mod rescue;
mod sata_sleep_workaround;
mod secure_boot;
mod smi_lock_workaround;
mod spawner;
mod sys;
#[cfg_attr(not(target_arch = "x86_64"), path = "syscall_injection_stub.rs")]
mod syscall_injection;
mod tpm;
mod uefi;
mod uefi_boot_entries;
mod uefi_variables;
mod uncancellable_blocking;
mod vcpu_stats;
mod vcpu_throttle;
mod video_memory;
mod virtio_init_detection;
mod vnc_connection;

pub use boot_files::BootSource;
pub use boot_order::BootEntry;
pub use capabilities::{
    MissingQemuCapability, QemuHardware, QemuProbeError, available_hardware, known_virtio_options, missing_capabilities,
};
pub use child_process::{ChildProcess, DirtyTrackingHandles, QemuExitStatus, QemuProcessExit, STDERR_TAIL_BYTES};
pub use console::{CONSOLE_RING_BYTES, SerialConsole};
pub use device_checkpoint::DeviceCheckpointError;
pub use device_state::{DeviceStateLoadError, DeviceStateSaveError};
pub use device_state_layout::{DeviceStateLayout, DeviceStateLayoutError};
pub use guest_agent::{GuestAgent, GuestAgentError, GuestProbe, GuestProbeReply};
pub use host_cpu::HostCpuInfo;
pub use host_info::{QemuVersion, QemuVersionError, kvm_usable, qemu_version, tsc, x86_64_level};
pub use hot_add::HotAddSlots;
pub use hotplug::{DeviceSlot, GrowError};
pub use machine::{
    QemuMachine, QemuMachineEvent, QemuMachineStatus, QemuStartError, SetVcpuThrottleError, VcpuStatsError,
};
pub use machine_config::{
    Accelerator, DirtyTrackingRequirement, MachineConfig, MachineConfigError, QemuLaunchPurpose, QemuProcessUser,
    UefiFlashDevices, nbd_descriptor,
};
pub use pci_devices::{CDROM_DRIVES, CdromNbdSocket, DISKS_MAX, DiskNbdSocket, NICS_MAX, NicTapFd, VirtioOptions};
pub use qmp::{PendingQmpReply, QmpClient, QmpError, QmpEvent, QmpMigrationError};
pub use ram_block_addresses::RamBlockError;
pub use ram_section::with_video;
pub use rescue::{OrphanedMachine, RescueDescriptor, RescueDescriptors, RescueError, RescueMailbox, RescuedMachine};
pub use secure_boot::has_keys;
pub use spawner::{QemuSpawnError, QemuSpawner};
pub use syscall_injection::DirtyTrackingUnavailable;
pub use tpm::{SWTPM, SwtpmProcess, TpmError, TpmLaunch, TpmStateSource, find_swtpm};
pub use uefi::{InstalledUefiFirmware, UefiError, is_variable_store};
pub use uncancellable_blocking::in_place;
pub use vcpu_stats::VcpuStats;
pub use vcpu_throttle::{CgroupThrottleError, sweep as sweep_throttles};
pub use video_memory::{VIDEO_BYTES, VideoMemory};
pub use virtio_init_detection::initializing_devices;
pub use vnc_connection::{LockstepScreenGate, VncConnection};
