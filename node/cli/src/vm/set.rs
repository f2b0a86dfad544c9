//! `pollux vm set`, `rename` and `restart`: changes of an existing VM.

use std::{path::Path, time::Duration};

use clap::Args;
use pollux_api::{CreateNic, Firmware, Priority, RestartVm, SetVm, VmView, Watchdog, size::memory_mib};

use super::{
    super::{Context, exit::Failure, output::show, suggest},
    card::{mtu, nic},
    create::{FirmwareKind, PriorityKind, WatchdogKind},
    plan::ApplyOptions,
    spec, view, wait,
};
use crate::volume::redundancy::{Change, warn_of_each};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm set web --memory 4G --vcpus 4
  pollux vm set web --nic br0 --nic br1         # all of its network cards
  pollux vm set web --kernel '' --volume root   # boot from a volume
  pollux vm set web --watchdog restart          # when its guest hangs
  pollux vm set web --priority high             # first when its host dies

Changes of a running VM apply at its next start, such as by `pollux vm restart`; until then `pollux vm show` lists them. --volume, \
--firmware, --secure-boot and --tpm need a stopped VM. `pollux volume attach` and `pollux vm nic add` work while it runs.";

pub(crate) const RESTARTED: &str = "The guest gets a press of its power button, shuts down, and boots again with the pending changes of \
`pollux vm set`. Its memory and connections are lost.";

/// Arguments of `vm set`.
#[derive(Debug, Default, Args)]
pub(crate) struct Set {
    /// Name of the VM.
    name: String,
    #[command(flatten)]
    wishes: Wishes,
    #[command(flatten)]
    options: ApplyOptions,
}

/// Possible changes; at least one is needed.
#[derive(Debug, Default, Args)]
#[group(required = true, multiple = true)]
struct Wishes {
    /// Guest memory, such as 512M or 2G.
    #[arg(long, value_parser = memory_mib)]
    memory: Option<u64>,
    /// Processors.
    #[arg(long)]
    vcpus: Option<u32>,
    /// QEMU CPU model, or a level of x86-64 such as x86-64-v2; '': the highest level that all nodes support now.
    #[arg(long)]
    cpu: Option<String>,
    /// QEMU machine type with its version; '': the newest that all nodes support now.
    #[arg(long)]
    machine: Option<String>,
    /// Kernel image, with the same path on every node that may run the VM; '': boot from the first volume.
    #[arg(long, value_name = "FILE")]
    kernel: Option<String>,
    /// Initial RAM disk; '': none.
    #[arg(long, value_name = "FILE")]
    initrd: Option<String>,
    /// Kernel command line.
    #[arg(long, value_name = "WORDS")]
    append: Option<String>,
    /// A network card on this bridge, as for `pollux vm create`; repeatable. Replaces all cards, with their VLANs.
    #[arg(long = "nic", value_name = "BRIDGE", value_parser = nic)]
    nics: Vec<CreateNic>,
    /// Remove all network cards.
    #[arg(long, conflicts_with_all = ["nics", "mtu"])]
    no_nics: bool,
    /// MTU in bytes of the network cards without one in `--nic`.
    #[arg(long, value_name = "BYTES", value_parser = mtu)]
    mtu: Option<u32>,
    /// A volume; repeatable, in the order of the guest's disks. Replaces all volumes.
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Detach all volumes.
    #[arg(long, conflicts_with = "volumes")]
    no_volumes: bool,
    /// Firmware that boots its first volume.
    #[arg(long, value_enum, value_name = "KIND")]
    firmware: Option<FirmwareKind>,
    /// Volume for the variables of UEFI firmware [default: a new one].
    #[arg(long, value_name = "VOLUME")]
    firmware_vars: Option<String>,
    /// Let UEFI firmware start only signed loaders. A change gives the VM new variables, without the boot entries of the old ones.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    secure_boot: Option<bool>,
    /// Give it a TPM 2.0. The volume of a TPM that is removed stays.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    tpm: Option<bool>,
    /// Volume for the state of that TPM [default: a new one].
    #[arg(long, value_name = "VOLUME")]
    tpm_state: Option<String>,
    /// Give it a clock in local time, and Hyper-V's interfaces under KVM. Changes nothing else.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    windows: Option<bool>,
    /// Let volumes and network cards come and go while it runs. Its network cards get other names in the guest.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    hotplug: Option<bool>,
    /// Give it a screen, a pointer, and two drives for discs.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    screen: Option<bool>,
    /// Restart it if its guest hangs, from its next start on. The guest must drive its watchdog, such as by systemd's RuntimeWatchdogSec.
    #[arg(long, value_enum, value_name = "REACTION")]
    watchdog: Option<WatchdogKind>,
    /// Its rank: VMs of a higher one get a place first when hosts die or are drained, and start first on a node. Takes effect at once.
    #[arg(long, value_enum, value_name = "RANK")]
    priority: Option<PriorityKind>,
    /// Start it again by itself after its node's daemon ended while it ran.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    autostart: Option<bool>,
}

/// Arguments of `vm restart`.
#[derive(Debug, Args)]
pub(crate) struct Restart {
    /// Name of the VM.
    name: String,
    /// Cut its power: the guest cannot shut down, and unwritten data is lost.
    #[arg(long)]
    force: bool,
    /// Longest wait until it runs again.
    #[arg(long, default_value = "90s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Arguments of `vm rename`.
#[derive(Debug, Args)]
pub(crate) struct Rename {
    /// Current name.
    name: String,
    /// New name.
    new: String,
    #[command(flatten)]
    options: ApplyOptions,
}

pub(crate) async fn set(context: &Context, verb: Set) -> Result<(), Failure> {
    if context.client.is_afar() {
        spec::refuse_relative_boot_files([&verb.wishes.kernel, &verb.wishes.initrd])?;
    }
    let request = request(verb.wishes)?;
    change(context, &verb.name, &request, verb.options, |vm| match &vm.next {
        Some(next) => format!(
            "VM {0} gets {1} at its next start; restart it now with `pollux vm restart {0}`\n",
            vm.name,
            view::differences(next)
        ),
        None => format!("VM {} is changed\n", vm.name),
    })
    .await
}

pub(crate) async fn rename(context: &Context, verb: Rename) -> Result<(), Failure> {
    let request = SetVm { name: Some(verb.new), ..SetVm::default() };
    change(context, &verb.name, &request, verb.options, |vm| format!("VM {} is renamed to {}\n", verb.name, vm.name))
        .await
}

async fn change(
    context: &Context,
    name: &str,
    request: &SetVm,
    options: ApplyOptions,
    tell: impl FnOnce(&VmView) -> String,
) -> Result<(), Failure> {
    if let Some(volumes) = &request.volumes {
        warn_of_each(&context.client, |volume| volumes.contains(&volume.name), Change::Attach(name)).await;
    }
    let changed = options.apply(context, name, request, context.client.set_vm(name, request)).await?;
    changed.map_or(Ok(()), |vm| show(context.format, &vm, tell))
}

pub(crate) async fn restart(context: &Context, verb: Restart) -> Result<(), Failure> {
    let client = &context.client;
    let accepted = match client.restart_vm(&verb.name, &RestartVm { force: verb.force }).await {
        Ok(vm) => vm,
        Err(error) => return Err(suggest::for_vm(client, &verb.name, error).await),
    };
    let vm = wait::until_restarted(client, accepted, verb.force, verb.timeout).await?;
    show(context.format, &vm, view::runs)
}

fn request(wishes: Wishes) -> Result<SetVm, Failure> {
    let path = |path: Option<String>, what: &str| match path {
        Some(path) if !path.is_empty() => spec::absolute(Path::new(&path), what).map(Some),
        none => Ok(none),
    };
    Ok(SetVm {
        name: None,
        placement: None,
        protection: None,
        autostart: wishes.autostart,
        memory_mib: wishes.memory,
        vcpus: wishes.vcpus,
        cpu: wishes.cpu,
        machine: wishes.machine,
        kernel: path(wishes.kernel, "--kernel")?,
        initrd: path(wishes.initrd, "--initrd")?,
        append: wishes.append,
        nics: (wishes.no_nics || !wishes.nics.is_empty()).then_some(wishes.nics),
        mtu: wishes.mtu,
        volumes: (wishes.no_volumes || !wishes.volumes.is_empty()).then_some(wishes.volumes),
        firmware: wishes.firmware.map(Firmware::from),
        firmware_vars: wishes.firmware_vars,
        hotplug: wishes.hotplug,
        watchdog: wishes.watchdog.map(Watchdog::from),
        priority: wishes.priority.map(Priority::from),
        screen: wishes.screen,
        secure_boot: wishes.secure_boot,
        tpm: wishes.tpm,
        tpm_state: wishes.tpm_state,
        windows: wishes.windows,
    })
}

fn yes_or_no(text: &str) -> Result<bool, Failure> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "on" | "true" => Ok(true),
        "no" | "off" | "false" => Ok(false),
        _ => Err(Failure::usage("give yes or no")),
    }
}
