//! The flags for a VM's settings that `vm create` and `vm set` share.
//!
//! A new setting belongs here. A few older ones, such as `--screen`, are declared by each verb, because they were
//! released as a switch of `vm create`, and with `yes|no` for `vm set`.

use std::path::Path;

use clap::{Args, ValueHint};
use pollux_api::{
    CreateNic, Firmware, GuestWatchdogAction, Protection, VmPlacementPriority, VmSettings, size::memory_mib,
    unless_default,
};

use super::{
    disk_layout_args::DiskLayoutArgs,
    grow::VmMaximumArgs,
    limit_args::VmLimitArgs,
    nic_arg::{mtu, nic},
    protect::ProtectionKind,
    spec_file,
};
use crate::exit::CliError;

#[derive(Debug, Default, Args)]
#[group(skip)]
pub(super) struct VmSettingArgs {
    /// Guest memory, in MiB or with a unit [default for a new VM: 256M; with --iso 2G; with --windows 4G].
    #[arg(long, value_name = "SIZE", value_parser = memory_mib)]
    memory: Option<u64>,
    /// Number of vCPUs [default for a new VM: 1; with --windows 2].
    #[arg(long, value_name = "COUNT")]
    vcpus: Option<u32>,
    #[command(flatten)]
    maximums: VmMaximumArgs,
    /// QEMU CPU model, or a level of x86-64: x86-64-v2, x86-64-v3. A new VM, or '', gets the highest level that all
    /// nodes support.
    #[arg(long)]
    cpu: Option<String>,
    /// QEMU machine type with its version. A new VM, or '', gets the newest that all nodes support.
    #[arg(long)]
    machine: Option<String>,
    /// Kernel image, with the same path on every node that may run the VM; '': none. Without one, the firmware boots
    /// the first volume.
    #[arg(long, value_name = "PATH", value_hint = ValueHint::AnyPath)]
    kernel: Option<String>,
    /// Initial RAM disk; '': none.
    #[arg(long, value_name = "PATH", value_hint = ValueHint::AnyPath)]
    initrd: Option<String>,
    /// Kernel command line.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    append: Option<String>,
    /// A NIC on a bridge; repeatable. Replaces all NICs of the VM or its file. BRIDGE,vlan=20 puts it in a VLAN;
    /// BRIDGE,trunk=10-30,40 lets the guest tag frames for these VLANs; BRIDGE,model=e1000e needs no virtio driver;
    /// BRIDGE,ip=192.0.2.5,allow=router sets its guard, as `vm nic set` does. With `vm set`, a NIC keeps the options
    /// that are omitted, and a value of `none` removes one.
    #[arg(long = "nic", value_name = "BRIDGE[,mac=ADDRESS][,mtu=BYTES]", value_parser = nic)]
    nics: Vec<CreateNic>,
    /// MTU in bytes for NICs that do not set one in `--nic`; every node's bridges must support it [default for a new
    /// VM: 1500].
    #[arg(long, value_name = "BYTES", value_parser = mtu)]
    pub(super) mtu: Option<u32>,
    /// A volume, as the guest's next disk; repeatable. Replaces all volumes of the VM or its file.
    #[arg(long = "volume", value_name = "NAME")]
    volumes: Vec<String>,
    /// Put this many of the first disks on SATA, or `all`, for a guest without virtio drivers; the others are virtio.
    #[arg(long, value_name = "COUNT", value_parser = sata_disks)]
    sata_disks: Option<u8>,
    #[command(flatten)]
    disk_layout: DiskLayoutArgs,
    /// Firmware that boots the first volume [default for a new VM: bios].
    #[arg(long, value_enum, value_name = "FIRMWARE")]
    firmware: Option<FirmwareKind>,
    /// Volume for the variables of UEFI firmware [default: a new one, NAME-firmware, in the pools of the first volume].
    #[arg(long, value_name = "VOLUME")]
    firmware_vars: Option<String>,
    /// Volume for the state of the TPM [default: a new one, NAME-tpm, in the pools of the first volume].
    #[arg(long, value_name = "VOLUME")]
    tpm_state: Option<String>,
    /// Add a virtio random number generator [default for a new VM: yes].
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    rng: Option<bool>,
    /// Add a VM generation ID, which tells the guest of a rollback or restore. Domain controllers need it [default for
    /// a new VM: yes].
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    vmgenid: Option<bool>,
    /// Restart the VM if its guest hangs. The guest must feed the watchdog, for example with systemd's
    /// RuntimeWatchdogSec [default for a new VM: none].
    #[arg(long, value_enum, value_name = "REACTION")]
    watchdog: Option<WatchdogActionArg>,
    /// VMs with a higher priority are placed first when hosts fail or are drained, and start first on a node [default
    /// for a new VM: normal].
    #[arg(long, value_enum, value_name = "RANK")]
    priority: Option<VmPriorityArg>,
    /// Protection against the loss of its host. `pollux vm protect` has more options, and waits for it [default for a
    /// new VM: restart, if the cluster can provide it].
    #[arg(long, value_enum, value_name = "KIND")]
    protect: Option<ProtectionKind>,
    #[command(flatten)]
    limits: VmLimitArgs,
    /// Notes on the VM; '': none.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    notes: Option<String>,
}

impl VmSettingArgs {
    /// With `--cluster` a kernel is a file on the hosts, so a path relative to this machine's directory means nothing.
    pub(super) fn refuse_relative_boot_files(&self) -> Result<(), CliError> {
        let mut paths = self.kernel.iter().chain(&self.initrd);
        let Some(path) = paths.find(|path| !path.is_empty() && Path::new(path).is_relative()) else { return Ok(()) };
        Err(CliError::usage(format!("{path} is a relative path, but --kernel and --initrd are not uploaded"))
            .hint("copy the file to the hosts, and give its absolute path there"))
    }

    /// The settings that were given. Relative paths start at `here`.
    pub(super) fn into_settings(self, here: &Path) -> Result<VmSettings, CliError> {
        // An empty path removes the file from the VM, so it stays empty.
        let absolute = |path: Option<String>, flag: &str| match path {
            Some(path) if !path.is_empty() => spec_file::absolute(&here.join(path), flag).map(Some),
            unchanged => Ok(unchanged),
        };
        Ok(VmSettings {
            memory_mib: self.memory,
            vcpus: self.vcpus,
            max_memory_mib: self.maximums.max_memory,
            max_vcpus: self.maximums.max_vcpus,
            cpu: self.cpu,
            machine: self.machine,
            kernel: absolute(self.kernel, "--kernel")?,
            initrd: absolute(self.initrd, "--initrd")?,
            append: self.append,
            nics: unless_default(self.nics),
            mtu: self.mtu,
            volumes: unless_default(self.volumes),
            sata_disks: self.sata_disks,
            buses: self.disk_layout.buses(),
            boot_order: self.disk_layout.boot_order(),
            firmware: self.firmware.map(Firmware::from),
            firmware_vars: self.firmware_vars,
            tpm_state: self.tpm_state,
            rng: self.rng,
            vmgenid: self.vmgenid,
            watchdog: self.watchdog.map(GuestWatchdogAction::from),
            priority: self.priority.map(VmPlacementPriority::from),
            protection: self.protect.map(Protection::from),
            limits: self.limits.into(),
            notes: self.notes,
            // The verbs have their own arguments for these, or none.
            name: None,
            secure_boot: None,
            tpm: None,
            windows: None,
            screen: None,
            hotplug: None,
            autostart: None,
            placement: None,
            tags: None,
            add_tags: Vec::new(),
            remove_tags: Vec::new(),
            managed_by: None,
        })
    }
}

pub(super) fn yes_or_no(text: &str) -> Result<bool, CliError> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "on" | "true" => Ok(true),
        "no" | "off" | "false" => Ok(false),
        _ => Err(CliError::usage("give yes or no")),
    }
}

/// Firmware that boots a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FirmwareKind {
    /// QEMU's BIOS, SeaBIOS. `vm create --windows` turns it into UEFI.
    Bios,
    /// UEFI, from the host's OVMF package.
    Uefi,
    /// The same BIOS, also with --windows.
    Seabios,
}

impl From<FirmwareKind> for Firmware {
    fn from(kind: FirmwareKind) -> Self {
        match kind {
            FirmwareKind::Bios => Self::Bios,
            FirmwareKind::Uefi => Self::Uefi,
            FirmwareKind::Seabios => Self::SeaBios,
        }
    }
}

/// Parses the number of SATA disks. The daemon limits it to the number of disks.
fn sata_disks(text: &str) -> Result<u8, CliError> {
    if text.eq_ignore_ascii_case("all") {
        return Ok(u8::MAX);
    }
    text.parse().map_err(|_| CliError::usage("give a number of disks, or `all`"))
}

/// The reaction to a guest that hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum WatchdogActionArg {
    /// The cluster takes no action.
    None,
    /// The VM restarts.
    Restart,
}

impl From<WatchdogActionArg> for GuestWatchdogAction {
    fn from(kind: WatchdogActionArg) -> Self {
        match kind {
            WatchdogActionArg::None => Self::None,
            WatchdogActionArg::Restart => Self::Restart,
        }
    }
}

/// The priority of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum VmPriorityArg {
    /// Before all others.
    High,
    /// Before those with a low priority.
    Normal,
    /// After all others.
    Low,
}

impl From<VmPriorityArg> for VmPlacementPriority {
    fn from(kind: VmPriorityArg) -> Self {
        match kind {
            VmPriorityArg::High => Self::High,
            VmPriorityArg::Normal => Self::Normal,
            VmPriorityArg::Low => Self::Low,
        }
    }
}
