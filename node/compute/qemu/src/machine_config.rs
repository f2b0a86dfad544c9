//! A machine's configuration, and its QEMU command line.
//!
//! Source and target of a migration build their command lines from the same configuration, so they have the same
//! devices at the same addresses. Only descriptor numbers differ, and QEMU does not send those.

use std::{
    ffi::OsString,
    os::fd::{AsRawFd, OwnedFd, RawFd},
    path::PathBuf,
};

use crate::{
    boot_files::{BootFiles, BootSource},
    boot_order::{self, BootEntry},
    guest_agent::CHANNEL,
    hot_add::{DIMM_BACKEND, HotAddSlots, dimm},
    pci_devices::{self, CDROM_DRIVES, CdromNbdSocket, DISKS_MAX, DiskNbdSocket, NICS_MAX, NicTapFd, VirtioOptions},
    video_memory::VIDEO_BYTES,
};

/// PCI slot of the watchdog that every machine type can have.
const WATCHDOG_SLOT: usize = 0x5;

/// Maximum length of a disk's serial number in bytes: virtio-blk has no room for more.
const SERIAL_MAX: usize = 20;

/// PCI slot of the disk that a [`BootSource::Sector`] is on.
const SECTOR_SLOT: usize = 0x7;

/// Time for which the firmware of a machine with a screen waits for Esc, which opens its boot menu, in milliseconds.
const BOOT_MENU_MS: u32 = 2_000;

/// Hyper-V enlightenments that spare Windows its costly timers and watchdog blue screens. None depends on the host CPU,
/// so they never block a migration. See QEMU, "Hyper-V Enlightenments".
const HYPER_V: &str =
    ",hv-relaxed=on,hv-vapic=on,hv-spinlocks=0x1fff,hv-time=on,hv-vpindex=on,hv-runtime=on,hv-synic=on,hv-stimer=on";

/// Those of hardware version 1, which speed up guests with several vCPUs. KVM offers them on every CPU, too.
const HYPER_V_1: &str = ",hv-tlbflush=on,hv-ipi=on,hv-frequencies=on,hv-stimer-direct=on,hv-avic=on";

/// QEMU's name for the guest's memory.
pub(crate) const MEMORY_ID: &str = "ram";

/// Maximum number of files that QEMU may have open. Most have a few dozen, but under KVM each queue of a disk has two
/// eventfds, and a disk has a queue per vCPU: 3,072 for the largest VM.
pub(crate) const FILES_MAX: u16 = 4096;

/// QEMU's names for the daemon's two monitors.
pub(crate) const DAEMON_MONITORS: [&str; 2] = ["qmp", "saves"];

/// QEMU maps the memory at a multiple of the huge page size; at other addresses it would get only small pages.
const MEMORY_ALIGNMENT: u64 = 2 << 20;

/// Guest memory is given in whole MiB.
const MEMORY_UNIT: u64 = 1 << 20;

/// The executor of the guest's instructions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accelerator {
    /// QEMU itself, by translation.
    Tcg,
    /// The processor, through `/dev/kvm`.
    Kvm,
}

/// The purpose of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QemuLaunchPurpose {
    /// It boots.
    Fresh,
    /// It waits for the device state of another ([`crate::QemuMachine::load_state`]).
    Incoming,
    /// Like `Incoming`, but only to test whether the state loads: its writes to the memory stay private, and it is
    /// discarded.
    Trial,
}

/// The unprivileged user QEMU runs as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QemuProcessUser {
    /// User ID.
    pub uid: u32,
    /// Group ID.
    pub gid: u32,
}

/// Requirement for dirty tracking of the new process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirtyTrackingRequirement {
    /// Start it only if its writes can be tracked.
    Required,
    /// Start it anyway and report the reason; such a VM cannot be live-migrated.
    Optional,
    /// Do not track.
    Off,
}

/// UEFI firmware, in two flash devices.
///
/// QEMU reads the variables once, when it starts. It keeps the guest's changes in memory, as part of the device state,
/// and writes them through. QEMU stops everything else during such a write, and can neither park a failed one nor
/// report it to the guest. So the server at the other end must answer almost at once. After loading a device state QEMU
/// writes all of the variables when the machine first runs.
#[derive(Debug)]
pub struct UefiFlashDevices {
    /// The code; read only.
    pub code: OwnedFd,
    /// QEMU's end of the connection to an NBD server that has the variables and nothing else.
    pub variables: OwnedFd,
    /// The code has Secure Boot: only it may write the variables, in system management mode.
    pub secure: bool,
}

/// The definition of a machine to start.
#[derive(Debug)]
pub struct MachineConfig {
    /// The VM's name, for messages and the process title.
    pub name: String,
    /// The QEMU to start, an absolute path.
    pub binary: PathBuf,
    /// The executor of the guest's instructions.
    pub accelerator: Accelerator,
    /// A machine type with its version, `pc-q35-7.2`, so that it means the same to every QEMU that runs the VM.
    pub machine: String,
    /// A CPU model with its flags, as QEMU spells it.
    pub cpu: String,
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Size of the guest's boot memory, whole MiB.
    pub memory_bytes: u64,
    /// Room for more vCPUs and memory.
    pub hot_add: HotAddSlots,
    /// The guest's memory: a shared memory file for both, which QEMU's user may reopen. With a screen it is
    /// longer by [`VIDEO_BYTES`], which QEMU does not use.
    pub memory: OwnedFd,
    /// The source from which it boots. An incoming machine needs it too: the firmware must find it after a reset.
    pub boot: BootSource,
    /// The machine has root ports for hotplugging NICs and disks. Must match across a migration.
    pub ports: bool,
    /// Number of root ports for disks: 8, 16 or 24. Must match across a migration.
    pub disk_ports: usize,
    /// The UUID that the guest reads from the firmware tables at each boot. Must match across a migration, or it
    /// changes at the next reboot. `None` means all zeros.
    pub uuid: Option<String>,
    /// Reports a guest that no longer resets its watchdog ([`crate::QemuMachineEvent::WatchdogExpired`]). Must match
    /// across a migration.
    pub watchdog: bool,
    /// Options of its virtio devices, as far as its QEMU knows them ([`crate::known_virtio_options`]).
    pub virtio: VirtioOptions,
    /// NICs, in order.
    pub nics: Vec<NicTapFd>,
    /// Disks, in order.
    pub disks: Vec<DiskNbdSocket>,
    /// The devices that the firmware tries before the others, each at most once.
    pub boot_order: Vec<BootEntry>,
    /// The machine has a screen, a pointer and CD-ROM drives. Must match across a migration.
    pub screen: bool,
    /// The ISOs in those drives.
    pub cdroms: Vec<CdromNbdSocket>,
    /// QEMU's end of the guest agent channel; `None` omits the device. Must match across a migration.
    pub agent: Option<OwnedFd>,
    /// The firmware; `None`: QEMU's BIOS.
    pub firmware: Option<UefiFlashDevices>,
    /// QEMU's end of the connection to a [`crate::SwtpmProcess`], if any. Must match across a migration.
    pub tpm: Option<OwnedFd>,
    /// The RTC uses the host's local time, and under KVM Hyper-V enlightenments are on. Must match across a migration.
    pub windows: bool,
    /// From 1 on, a machine for Windows gets more Hyper-V enlightenments.
    pub hardware_version: u8,
    /// The machine has a virtio random number generator. Must match across a migration.
    pub rng: bool,
    /// The VM generation ID. QEMU writes it into guest memory at each load, so it must match across a migration.
    pub generation_id: Option<String>,
    /// The purpose: to boot, or to wait for device state.
    pub role: QemuLaunchPurpose,
    /// The user to run as; `None` keeps the daemon's user, for a daemon that is not root. With [`Accelerator::Kvm`] the
    /// process also gets the group that may use `/dev/kvm`, and no other.
    pub identity: Option<QemuProcessUser>,
    /// The `cgroup.procs` file of the control group to join before anything of QEMU runs.
    pub cgroup: Option<PathBuf>,
    /// The CPUs on which its threads may run. Empty: those of the daemon.
    pub host_cpus: std::collections::BTreeSet<usize>,
    /// Requirement for dirty tracking.
    pub tracking: DirtyTrackingRequirement,
    /// QEMU's end of its rescuer's monitor ([`crate::RescueMailbox::post_monitor`]). With one, the process outlives the
    /// daemon, and the rescuer has to kill it.
    pub rescue_monitor: Option<OwnedFd>,
}

/// Renumbers QEMU's end of an NBD connection, so that QEMU can never open another file under that number.
///
/// After the connection breaks, QEMU closes the descriptor and keeps reconnecting to its number. It would close whatever
/// has that number by then, such as the pipe for a rescued guest's state.
///
/// # Errors
/// The daemon may not open more files than QEMU.
pub fn nbd_descriptor(socket: &OwnedFd) -> std::io::Result<OwnedFd> {
    Ok(rustix::io::fcntl_dupfd_cloexec(socket, FILES_MAX.into())?)
}

/// The descriptors a new process inherits, by number.
pub(crate) struct InheritedFds<'a> {
    pub(crate) memory: RawFd,
    pub(crate) qmp: RawFd,
    /// A second monitor, for [checkpoints](crate::device_checkpoint).
    pub(crate) save_qmp: RawFd,
    pub(crate) serial: RawFd,
    pub(crate) boot: &'a BootFiles,
}

/// A [`MachineConfig`] is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MachineConfigError {
    #[error("{what} `{value}` must consist of letters, digits and `{extra}`")]
    Characters { what: &'static str, value: String, extra: &'static str },
    #[error("the QEMU binary `{}` must be an absolute path", .0.display())]
    RelativeBinary(PathBuf),
    #[error("`{0}` is not a UUID like 7d444840-9dc0-41d1-b245-5ffdce74fad2")]
    Uuid(String),
    #[error("it needs at least one virtual CPU")]
    NoVcpus,
    #[error("{0} bytes of memory is not a whole number of MiB")]
    MemorySize(u64),
    #[error("its memory file does not have {bytes} bytes: {file_bytes:?}")]
    MemoryFile { bytes: u64, file_bytes: rustix::io::Result<i64> },
    #[error("{0} NICs exceed the limit of {NICS_MAX}")]
    TooManyNics(usize),
    #[error("`{0}` is not a MAC address like 52:54:00:12:34:56")]
    Mac(String),
    #[error("{0} disks exceed the limit of {DISKS_MAX}")]
    TooManyDisks(usize),
    #[error("the serial number `{0}` is longer than {SERIAL_MAX} bytes")]
    SerialTooLong(String),
    #[error("device slots {slots:?} must be unique and below {max}")]
    Slots { slots: Vec<usize>, max: usize },
    #[error("it has no disk to boot from")]
    NoBootDisk,
}

impl MachineConfig {
    /// Checks the definition before anything is started.
    pub(crate) fn check(&self) -> Result<(), MachineConfigError> {
        check_characters("the machine type", &self.machine, "-._")?;
        check_characters("the CPU model", &self.cpu, "-._,+=")?;
        if !self.binary.is_absolute() {
            return Err(MachineConfigError::RelativeBinary(self.binary.clone()));
        }
        if let Some(uuid) = self.uuid.iter().chain(&self.generation_id).find(|uuid| !is_uuid(uuid)) {
            return Err(MachineConfigError::Uuid(uuid.clone()));
        }
        if self.vcpus == 0 {
            return Err(MachineConfigError::NoVcpus);
        }
        self.check_memory()?;
        self.check_nics()?;
        self.check_disks()?;
        self.check_device_slots()?;
        if self.boot == BootSource::Disk && self.disks.is_empty() {
            return Err(MachineConfigError::NoBootDisk);
        }
        Ok(())
    }

    fn check_memory(&self) -> Result<(), MachineConfigError> {
        if self.memory_bytes == 0 || !self.memory_bytes.is_multiple_of(MEMORY_UNIT) {
            return Err(MachineConfigError::MemorySize(self.memory_bytes));
        }

        let file_bytes = rustix::fs::fstat(&self.memory).map(|file| file.st_size);
        let video_bytes = if self.screen { VIDEO_BYTES } else { 0 };
        let bytes = self.memory_bytes + self.hot_add.reserved_bytes + video_bytes;
        if file_bytes != Ok(bytes.cast_signed()) {
            return Err(MachineConfigError::MemoryFile { bytes, file_bytes });
        }
        Ok(())
    }

    fn check_nics(&self) -> Result<(), MachineConfigError> {
        if self.nics.len() > NICS_MAX {
            return Err(MachineConfigError::TooManyNics(self.nics.len()));
        }
        if let Some(nic) = self.nics.iter().find(|nic| !is_mac(&nic.mac)) {
            return Err(MachineConfigError::Mac(nic.mac.clone()));
        }
        Ok(())
    }

    fn check_disks(&self) -> Result<(), MachineConfigError> {
        if self.disks.len() > DISKS_MAX {
            return Err(MachineConfigError::TooManyDisks(self.disks.len()));
        }
        for disk in &self.disks {
            check_characters("the serial number", &disk.serial, "-_.")?;
            if disk.serial.len() > SERIAL_MAX {
                return Err(MachineConfigError::SerialTooLong(disk.serial.clone()));
            }
        }
        Ok(())
    }

    fn check_device_slots(&self) -> Result<(), MachineConfigError> {
        let drives = if self.screen { CDROM_DRIVES.into() } else { 0 };
        let disk_slots = if self.ports { self.disk_ports.min(DISKS_MAX) } else { pci_devices::FUNCTIONS };
        check_slots(self.nics.iter().map(|nic| nic.slot).collect(), NICS_MAX)?;
        check_slots(self.disks.iter().map(|disk| disk.slot).collect(), disk_slots)?;
        check_slots(self.disks.iter().filter_map(|disk| disk.sata_port).collect(), DISKS_MAX)?;
        check_slots(self.cdroms.iter().map(|cdrom| cdrom.drive.into()).collect(), drives)
    }

    /// The arguments after the program's name.
    pub(crate) fn arguments(&self, inherited: &InheritedFds<'_>) -> Vec<OsString> {
        let boots_by_firmware = matches!(inherited.boot, BootFiles::Disk);
        let mut line = QemuCommandBuilder::default();
        self.add_process_options(&mut line);
        self.add_machine_type(&mut line, boots_by_firmware);
        self.add_cpus(&mut line);
        self.add_memory(&mut line, inherited.memory);
        self.add_platform_devices(&mut line);
        self.add_channels(&mut line, inherited);
        self.add_randomness(&mut line);
        if self.screen {
            self.add_screen(&mut line, boots_by_firmware);
        }
        self.add_nics_and_disks(&mut line, boots_by_firmware);
        self.add_boot_files(&mut line, inherited.boot);
        if self.role != QemuLaunchPurpose::Fresh {
            line.with("-incoming", "defer");
        }
        line.arguments
    }

    fn add_process_options(&self, line: &mut QemuCommandBuilder) {
        // With `-S` the guest starts paused. With `-no-shutdown` the process remains when the guest powers off.
        line.flag("-nodefaults").flag("-no-user-config").flag("-no-shutdown").flag("-S");
        // QEMU reads a doubled comma as part of the value.
        line.with("-name", format!("guest={}", self.name.replace(',', ",,")));
        if let Some(uuid) = &self.uuid {
            line.with("-uuid", uuid);
        }
        line.with("-display", "none").with("-nic", "none");
        line.with("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny");
    }

    fn has_secure_boot(&self) -> bool {
        self.firmware.as_ref().is_some_and(|firmware| firmware.secure)
    }

    fn add_machine_type(&self, line: &mut QemuCommandBuilder, boots_by_firmware: bool) {
        let flash = if self.firmware.is_some() { ",pflash0=uefi-code,pflash1=uefi-variables" } else { "" };
        // `graphics=off` makes the BIOS use the serial console. A Linux kernel given directly needs no such option.
        let is_serial = boots_by_firmware && self.firmware.is_none() && !self.screen;
        let graphics = if is_serial { ",graphics=off" } else { "" };
        let smm = if self.has_secure_boot() { ",smm=on" } else { "" };
        // `suppress-vmdesc`: the description of the device state helps only people who debug it, and is a good part of
        // its size. `dump-guest-core`: the limit on core dumps does not apply to one that is piped to a program, so
        // keep the guest's memory out of it.
        let options = format!("suppress-vmdesc=on,dump-guest-core=off{flash}{graphics}{smm}");
        line.with("-machine", format!("{},memory-backend={MEMORY_ID},{options}", self.machine));
    }

    fn add_cpus(&self, line: &mut QemuCommandBuilder) {
        let accelerator = match self.accelerator {
            Accelerator::Kvm => "kvm",
            // With a thread each, a vCPU that remaps a device misdirects the MMIO of the others (ADR 0045).
            Accelerator::Tcg if self.hot_add.max_vcpus.unwrap_or(self.vcpus) > 1 => "tcg,thread=single",
            Accelerator::Tcg => "tcg",
        };
        line.with("-accel", accelerator);
        let mut cpu = self.cpu.clone();
        if self.windows && self.accelerator == Accelerator::Kvm {
            cpu += HYPER_V;
            if self.hardware_version >= 1 {
                cpu += HYPER_V_1;
            }
        }
        let max_vcpus = self.hot_add.max_vcpus.map(|max| format!(",maxcpus={max}")).unwrap_or_default();
        line.with("-cpu", cpu).with("-smp", format!("{}{max_vcpus}", self.vcpus));
    }

    /// Power states, the clock, flash protection, the TPM, and the devices that report a panic or a hang.
    fn add_platform_devices(&self, line: &mut QemuCommandBuilder) {
        // A guest that suspends itself would enter states that migration does not handle.
        let chip = if self.machine.contains("q35") { "ICH9-LPC" } else { "PIIX4_PM" };
        line.with("-global", format!("{chip}.disable_s3=1")).with("-global", format!("{chip}.disable_s4=1"));
        line.with("-rtc", if self.windows { "base=localtime" } else { "base=utc" });
        if self.has_secure_boot() {
            line.with("-global", "driver=cfi.pflash01,property=secure,value=on");
        }

        if let Some(tpm) = &self.tpm {
            line.with("-chardev", format!("socket,id=tpm,fd={}", tpm.as_raw_fd()));
            line.with("-tpmdev", "emulator,id=tpm,chardev=tpm").with("-device", "tpm-tis,tpmdev=tpm");
        }

        line.with("-device", "pvpanic").with("-action", "panic=pause");
        if self.watchdog {
            // A guest drives the first watchdog that it finds. So both count: this one, for which kernels for virtual
            // machines have a driver, and that of the chipset, which older machine types have without effect.
            line.with("-device", format!("i6300esb,addr={WATCHDOG_SLOT:#x}")).with("-action", "watchdog=none");
            if self.machine.contains("q35") {
                line.with("-global", "ICH9-LPC.noreboot=off");
            }
        }
    }

    /// The monitors, the serial console and the guest agent's channel.
    fn add_channels(&self, line: &mut QemuCommandBuilder, inherited: &InheritedFds<'_>) {
        let InheritedFds { qmp, save_qmp, serial, .. } = inherited;
        let rescue_monitor = self.rescue_monitor.as_ref().map(|socket| ("rescue", socket.as_raw_fd()));
        for (id, socket) in DAEMON_MONITORS.into_iter().zip([*qmp, *save_qmp]).chain(rescue_monitor) {
            line.with("-chardev", format!("socket,id={id},fd={socket}")).with("-qmp", format!("chardev:{id}"));
        }
        line.with("-chardev", format!("socket,id=console,fd={serial}")).with("-serial", "chardev:console");
        if let Some(agent) = &self.agent {
            line.with("-chardev", format!("socket,id=agent,fd={}", agent.as_raw_fd()));
            line.with("-device", pci_devices::virtio_serial(self.virtio).to_cli_arg());
            line.with("-device", format!("virtserialport,bus=channels.0,nr=1,chardev=agent,name={CHANNEL}"));
        }
    }

    /// The random number generator, and the generation ID by which a guest knows when to reseed its own.
    fn add_randomness(&self, line: &mut QemuCommandBuilder) {
        if self.rng {
            line.with("-device", pci_devices::rng(self.virtio).to_cli_arg());
        }
        if let Some(guid) = &self.generation_id {
            line.with("-device", format!("vmgenid,guid={guid}"));
        }
    }

    fn add_nics_and_disks(&self, line: &mut QemuCommandBuilder, boots_by_firmware: bool) {
        if self.ports {
            for port in pci_devices::root_ports(self.disk_ports) {
                line.with("-device", port.to_cli_arg());
            }
        }

        for nic in &self.nics {
            line.with("-netdev", format!("tap,id=net{},fd={}", nic.slot, nic.tap.as_raw_fd()));
            line.with("-device", pci_devices::nic(nic, self.ports, self.virtio).to_cli_arg());
        }

        for controller in pci_devices::sata_controllers(&self.disks) {
            line.with("-device", controller.to_cli_arg());
        }
        for (position, disk) in self.disks.iter().enumerate() {
            line.nbd(&format!("disk{}", disk.slot), &disk.socket, ",discard=unmap");
            let mut device = pci_devices::disk(disk, self.ports, self.virtio, self.hot_add.max_vcpus);
            if boots_by_firmware {
                device = device.with_boot_index(boot_order::disk_index(&self.boot_order, position, disk.slot));
            }
            line.with("-device", device.to_cli_arg());
        }
    }

    /// The UEFI firmware, if any, and a kernel or boot sector that is given directly.
    fn add_boot_files(&self, line: &mut QemuCommandBuilder, boot: &BootFiles) {
        if let Some(UefiFlashDevices { code, variables, .. }) = &self.firmware {
            let path = format!("/proc/self/fd/{}", code.as_raw_fd());
            line.with("-blockdev", format!("driver=file,node-name=uefi-code,read-only=on,locking=off,filename={path}"));
            line.nbd("uefi-variables", variables, "");
        }

        match boot {
            BootFiles::Disk => {}
            BootFiles::Kernel { kernel, initrd, append } => {
                line.with("-kernel", kernel.path());
                if let Some(initrd) = initrd {
                    line.with("-initrd", initrd.path());
                }
                line.with("-append", append);
            }
            BootFiles::LostKernel { placeholder } => {
                line.with("-kernel", placeholder.path());
                line.with("-action", "reboot=shutdown");
            }
            BootFiles::Sector(sector) => {
                let file = sector.path();
                line.with("-drive", format!("if=none,id=sector,format=raw,readonly=on,file={file},file.locking=off"));
                let queues = if self.hot_add.max_vcpus.is_some() { ",num-queues=1" } else { "" };
                line.with("-device", format!("virtio-blk-pci,drive=sector,addr={SECTOR_SLOT:#x},bootindex=0{queues}"));
            }
        }
    }

    fn add_memory(&self, line: &mut QemuCommandBuilder, file: RawFd) {
        let HotAddSlots { dimm_bytes, slots, dimms, .. } = self.hot_add;
        // A trial load must not change the memory, so its mapping is private.
        let share = if self.role == QemuLaunchPurpose::Trial { "off" } else { "on" };
        let backend = |id: &str, size: u64| {
            format!(
                "memory-backend-file,id={id},share={share},align={MEMORY_ALIGNMENT},size={size},mem-path=/proc/self/fd/{file}"
            )
        };
        let slot_offset = |slot: u64| self.memory_bytes + slot * dimm_bytes;

        let room = if slots == 0 {
            String::new()
        } else {
            format!(",slots={slots},maxmem={}M", slot_offset(slots) / MEMORY_UNIT)
        };
        line.with("-m", format!("{}M{room}", self.memory_bytes / MEMORY_UNIT));
        line.with("-object", backend(MEMORY_ID, self.memory_bytes));

        // Empty slots get their backend too, so that dirty tracking covers a DIMM before it is added.
        for slot in 0..slots {
            let dimm_backend = backend(&format!("{DIMM_BACKEND}{slot}"), dimm_bytes);
            line.with("-object", format!("{dimm_backend},offset={}", slot_offset(slot)));
        }
        for slot in 0..dimms {
            line.with("-device", dimm(slot).to_cli_arg());
        }
    }

    fn add_screen(&self, line: &mut QemuCommandBuilder, boots_by_firmware: bool) {
        // Keys queued in QEMU are not in the device state, so it must not delay them. Nor is its Caps Lock state, so it
        // must not sync that.
        line.with("-vnc", "none,share=ignore,key-delay-ms=0,lock-key-sync=off");
        if boots_by_firmware {
            line.with("-boot", format!("menu=on,splash-time={BOOT_MENU_MS}"));
        }
        for device in pci_devices::screen() {
            line.with("-device", device.to_cli_arg());
        }
        for CdromNbdSocket { drive, socket } in &self.cdroms {
            line.nbd(&pci_devices::cdrom_node(*drive), socket, ",read-only=on");
        }
        for drive in 0..CDROM_DRIVES {
            let has_medium = self.cdroms.iter().any(|cdrom| cdrom.drive == drive);
            let boot_index = boot_order::cdrom_index(&self.boot_order, drive);
            line.with("-device", pci_devices::cdrom(drive, has_medium, boot_index).to_cli_arg());
        }
    }
}

#[derive(Default)]
struct QemuCommandBuilder {
    arguments: Vec<OsString>,
}

impl QemuCommandBuilder {
    fn flag(&mut self, flag: &str) -> &mut Self {
        self.arguments.push(flag.into());
        self
    }

    fn with(&mut self, flag: &str, value: impl AsRef<str>) -> &mut Self {
        self.flag(flag).flag(value.as_ref())
    }

    /// Adds a block node that is served over `socket`.
    fn nbd(&mut self, node: &str, socket: &OwnedFd, options: &str) {
        let socket = socket.as_raw_fd();
        self.with("-blockdev", format!("driver=nbd,node-name={node},server.type=fd,server.str={socket}{options}"));
    }
}

/// Keeps a value from adding options to its argument: it may have only letters, digits and `extra` characters.
fn check_characters(what: &'static str, value: &str, extra: &'static str) -> Result<(), MachineConfigError> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || extra.contains(character);
    if value.is_empty() || !value.chars().all(is_allowed) {
        return Err(MachineConfigError::Characters { what, value: value.to_owned(), extra });
    }
    Ok(())
}

/// Checks that the slots are unique and below `max`.
fn check_slots(slots: Vec<usize>, max: usize) -> Result<(), MachineConfigError> {
    for (position, slot) in slots.iter().enumerate() {
        if *slot >= max || slots[..position].contains(slot) {
            return Err(MachineConfigError::Slots { slots, max });
        }
    }
    Ok(())
}

fn is_mac(text: &str) -> bool {
    let bytes: Vec<&str> = text.split(':').collect();
    bytes.len() == 6 && bytes.iter().all(|byte| byte.len() == 2 && byte.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

fn is_uuid(text: &str) -> bool {
    let parts: Vec<&str> = text.split('-').collect();
    parts.iter().map(|part| part.len()).eq([8, 4, 4, 4, 12])
        && parts.iter().all(|part| part.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use QemuLaunchPurpose::{Fresh, Incoming, Trial};

    fn launch(role: QemuLaunchPurpose) -> MachineConfig {
        let memory = rustix::fs::memfd_create("test", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        rustix::fs::ftruncate(&memory, 64 << 20).unwrap();
        let null = || std::fs::File::open("/dev/null").unwrap().into();
        MachineConfig {
            name: "a,b".to_owned(),
            binary: "/usr/bin/qemu".into(),
            accelerator: Accelerator::Tcg,
            machine: "pc-q35-7.2".to_owned(),
            cpu: "qemu64,+ssse3".to_owned(),
            vcpus: 2,
            memory_bytes: 64 << 20,
            hot_add: HotAddSlots::default(),
            memory,
            boot: BootSource::Kernel { kernel: "/dev/null".into(), initrd: None, append: "a b,c".to_owned() },
            ports: false,
            disk_ports: 8,
            uuid: None,
            watchdog: false,
            screen: false,
            cdroms: Vec::new(),
            boot_order: Vec::new(),
            virtio: VirtioOptions::default(),
            nics: vec![NicTapFd {
                slot: 0,
                mac: "52:54:00:00:00:01".to_owned(),
                tap: null(),
                mtu: None,
                e1000e: false,
            }],
            disks: vec![DiskNbdSocket { slot: 0, serial: "volume-7".to_owned(), socket: null(), sata_port: None }],
            agent: Some(null()),
            firmware: None,
            tpm: None,
            windows: false,
            hardware_version: 0,
            rng: false,
            generation_id: None,
            role,
            identity: None,
            cgroup: None,
            host_cpus: Default::default(),
            tracking: DirtyTrackingRequirement::Off,
            rescue_monitor: None,
        }
    }

    /// The command line without descriptor numbers: everything that determines the guest's hardware.
    fn line(launch: &MachineConfig) -> Vec<String> {
        let file = tempfile::tempfile().unwrap();
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let boot = BootSource::Kernel { kernel: path.into(), initrd: None, append: "a b,c".to_owned() };
        let boot = BootFiles::open(&boot, None).unwrap();
        let arguments =
            launch.arguments(&InheritedFds { memory: 901, qmp: 902, save_qmp: 904, serial: 903, boot: &boot });
        let own = |number: RawFd| (format!("/proc/self/fd/{number}"), "/proc/self/fd/N");
        let arguments = arguments.into_iter().map(|argument| argument.into_string().unwrap());
        let own: Vec<_> = boot.descriptors().into_iter().map(own).collect();
        arguments
            .map(|text| own.iter().find(|(path, _)| *path == text).map_or(text, |(_, blurred)| (*blurred).to_owned()))
            .collect()
    }

    #[test]
    fn migration_source_and_target_match() {
        let source = line(&launch(Fresh));
        let mut target = line(&launch(Incoming));
        assert_eq!(target.split_off(target.len() - 2), ["-incoming", "defer"]);
        let socketless = |arguments: Vec<String>| {
            let own = |argument: &String| {
                ["tap,", "driver=nbd,", "socket,id=agent,"].iter().any(|start| argument.starts_with(start))
            };
            arguments.into_iter().filter(|argument| !own(argument)).collect::<Vec<_>>()
        };
        assert_eq!(socketless(source), socketless(target));
    }

    #[test]
    fn hardening_options_are_always_present() {
        let line = line(&launch(Fresh)).join(" ");
        for part in [
            "-nodefaults",
            "-no-user-config",
            "-no-shutdown -S",
            "-sandbox on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny",
            "guest=a,,b",
            ",dump-guest-core=off",
            "share=on,align=2097152,size=67108864,mem-path=/proc/self/fd/901",
            "-chardev socket,id=qmp,fd=902",
            "virtio-net-pci,id=nic0,netdev=net0,mac=52:54:00:00:00:01,addr=0x8,host_ufo=false,guest_ufo=false,romfile=",
            "virtserialport,bus=channels.0,nr=1,chardev=agent,name=org.qemu.guest_agent.0",
            "-append a b,c",
            "virtio-blk-pci,id=vd0,drive=disk0,addr=0x10,serial=volume-7,werror=stop,rerror=stop",
        ] {
            assert!(line.contains(part), "`{part}` is missing in `{line}`");
        }
    }

    #[test]
    fn only_uefi_machines_have_pflash() {
        let null = || std::fs::File::open("/dev/null").unwrap().into();
        let mut launch = launch(Fresh);
        let plain = line(&launch).join(" ");
        assert!(!plain.contains("pflash"), "{plain}");
        launch.firmware = Some(UefiFlashDevices { code: null(), variables: null(), secure: false });
        let uefi = line(&launch).join(" ");
        for part in [
            ",pflash0=uefi-code,pflash1=uefi-variables -accel",
            "driver=file,node-name=uefi-code,read-only=on,locking=off,filename=/proc/self/fd/",
            "driver=nbd,node-name=uefi-variables,server.type=fd,server.str=",
            "virtio-blk-pci,id=vd0,drive=disk0,addr=0x10",
        ] {
            assert!(uefi.contains(part), "`{part}` is missing in `{uefi}`");
        }
    }

    #[test]
    fn a_machine_has_the_uuid_that_it_is_given() {
        const UUID: &str = "7d444840-9dc0-41d1-b245-5ffdce74fad2";
        let with = |uuid: Option<&str>, role| MachineConfig { uuid: uuid.map(str::to_owned), ..launch(role) };
        for role in [Fresh, Incoming, Trial] {
            assert!(line(&with(Some(UUID), role)).join(" ").contains(&format!(" -uuid {UUID} ")), "{role:?}");
            assert!(!line(&with(None, role)).join(" ").contains("-uuid"), "the machine that VMs had before: {role:?}");
        }
        assert_eq!(with(Some(UUID), Fresh).check(), Ok(()));
        for wrong in ["", "7d444840", "7d444840-9dc0-41d1-b245-5ffdce74fadg", "7d4448409dc041d1b2455ffdce74fad2"] {
            assert!(with(Some(wrong), Fresh).check().is_err(), "{wrong}");
        }
    }

    #[test]
    fn nic_advertises_mtu_only_if_set() {
        let device = |mtu| {
            let mut launch = launch(Fresh);
            launch.nics[0].mtu = mtu;
            line(&launch).into_iter().find(|argument| argument.starts_with("virtio-net-pci")).unwrap()
        };
        assert!(device(None).ends_with(",romfile="), "the device that every VM has had");
        assert!(device(Some(9000)).ends_with(",romfile=,host_mtu=9000"));
    }

    #[test]
    fn each_device_has_its_own_root_port() {
        let mut launch = launch(Fresh);
        launch.ports = true;
        launch.disks[0].slot = 5;
        let line = line(&launch).join(" ");
        assert_eq!(line.matches("-device pcie-root-port,").count(), 8 + NICS_MAX);
        for part in [
            "pcie-root-port,id=disk-port0,bus=pcie.0,addr=0x18.0,chassis=1,io-reserve=0,multifunction=on",
            "pcie-root-port,id=nic-port7,bus=pcie.0,addr=0x19.7,chassis=16,io-reserve=0",
            "virtio-net-pci,id=nic0,netdev=net0,mac=52:54:00:00:00:01,bus=nic-port0,host_ufo=false,guest_ufo=false,romfile=",
            "virtio-blk-pci,id=vd5,drive=disk5,bus=disk-port5,serial=volume-7",
        ] {
            assert!(line.contains(part), "`{part}` is missing in `{line}`");
        }
    }

    #[test]
    fn more_disk_ports_follow_the_others() {
        let mut launch = MachineConfig { ports: true, ..launch(Fresh) };
        launch.disks[0].slot = 23;
        assert!(launch.check().is_err());
        launch.disk_ports = 24;
        assert_eq!(launch.check(), Ok(()));
        let line = line(&launch).join(" ");
        assert!(line.contains("id=nic-port7,bus=pcie.0,addr=0x19.7,chassis=16,"), "{line}");
        assert!(line.contains("id=disk-port23,bus=pcie.0,addr=0x1b.7,chassis=32,"), "{line}");
    }

    #[test]
    fn emulated_vcpus_share_one_thread() {
        let of = |accelerator| line(&MachineConfig { accelerator, vcpus: 2, ..launch(Fresh) }).join(" ");
        assert!(of(Accelerator::Tcg).contains("-accel tcg,thread=single "));
        assert!(of(Accelerator::Kvm).contains("-accel kvm "));
    }

    #[test]
    fn every_virtio_device_has_the_options_that_its_qemu_knows() {
        let with = |short_states| {
            let virtio = VirtioOptions { short_states, without_ioeventfd: short_states, ..VirtioOptions::default() };
            let line = line(&MachineConfig { virtio, ..launch(Fresh) });
            line.into_iter().filter(|argument| argument.starts_with("virtio-")).collect::<Vec<_>>()
        };
        let devices = with(true);
        assert_eq!(devices.len(), 3);
        assert!(devices.iter().all(|device| device.ends_with(",ioeventfd=false,migrate-extra=false")), "{devices:?}");
        assert!(!with(false).join(" ").contains("migrate-extra"), "QEMU would not start");
    }

    #[test]
    fn a_guest_may_drive_either_watchdog() {
        let line = |watchdog, machine: &str| {
            line(&MachineConfig { watchdog, machine: machine.to_owned(), ..launch(Fresh) }).join(" ")
        };
        let without = line(false, "pc-q35-7.2");
        assert!(!without.contains("watchdog") && !without.contains("noreboot"), "the machine that every VM has had");
        let with = line(true, "pc-q35-7.2");
        let device = "-device i6300esb,addr=0x5 -action watchdog=none";
        assert!(with.contains(device) && with.contains("-global ICH9-LPC.noreboot=off"), "{with}");
        let older = line(true, "pc-i440fx-7.2");
        assert!(older.contains(device) && !older.contains("ICH9"), "it has another chipset: {older}");
    }

    #[test]
    fn a_contradictory_launch_is_refused() {
        assert_eq!(launch(Fresh).check(), Ok(()));
        let mut outside = launch(Fresh);
        outside.nics[0].slot = NICS_MAX;
        assert!(outside.check().is_err());
        for mac in ["", "52:54:00:00:00", "52:54:00:00:00:0g", "52:54:00:00:00:01,x=y", "5254:00:00:00:01:1"] {
            let mut launch = launch(Fresh);
            launch.nics[0].mac = mac.to_owned();
            assert!(launch.check().is_err(), "{mac}");
        }
        for serial in ["", "a b", "a,readonly=on", "012345678901234567890"] {
            let mut launch = launch(Fresh);
            launch.disks[0].serial = serial.to_owned();
            assert!(launch.check().is_err(), "{serial}");
        }
        let diskless = MachineConfig { boot: BootSource::Disk, disks: Vec::new(), ..launch(Fresh) };
        assert!(diskless.check().is_err(), "boots nothing");
        assert!(MachineConfig { memory_bytes: 32 << 20, ..launch(Fresh) }.check().is_err(), "not the file's size");
    }
}
