//! `pollux vm`: virtual machines.

mod add_replicas;
pub(crate) mod affinity;
mod bulk;
mod cdrom;
mod clone;
pub(crate) mod cloud_init_seed;
mod console;
mod console_log;
mod create;
mod delete;
mod disk_layout_args;
mod export;
mod failover;
mod from_image;
mod grow;
mod import;
mod installer;
pub(crate) mod keys;
mod limit_args;
mod login_check;
mod migrate;
mod migration_takeback;
mod nic;
mod nic_arg;
mod protect;
mod release_from_lost_host;
mod restore_disk_serials;
mod screen;
mod set;
mod setting_args;
pub(crate) mod spec_file;
mod verify_lockstep;
pub(super) mod view;
pub(super) mod wait;
mod why;

pub(crate) use self::{
    import::{describe_firmware, needs_uefi, note_dropped_settings},
    setting_args::{FirmwareKind, VmPriorityArg},
};

use std::time::Duration;

use clap::{Args, Subcommand};
use pollux_api::{ApiError, ErrorKind, StartVm, StopVm, VmAction, VmRunStateView, VmView};
use pollux_display::natural_order::naturally_sorted;

use super::{
    CliContext,
    exit::CliError,
    output::{now_ms, show},
    suggest,
};

/// VM commands.
#[derive(Debug, Subcommand)]
pub(crate) enum VmSubcommand {
    /// Create a VM from flags or a TOML file, and start it.
    #[command(after_help = create::EXAMPLES)]
    Create(Box<create::CreateVmArgs>),
    /// Import a VM from VMware, VirtualBox, libvirt or Proxmox, with all of its disks.
    #[command(after_help = import::EXAMPLES)]
    Import(Box<import::ImportVmArgs>),
    /// Clone a VM, even while it runs.
    #[command(after_help = clone::HELP)]
    Clone(clone::CloneVmArgs),
    /// Start a VM.
    Start(StartVmArgs),
    /// Stop a VM, and wait until it is off.
    #[command(after_help = "Without --force the guest is asked to shut down via the ACPI power button.")]
    Stop(StopVmArgs),
    /// Restart a VM, and apply the pending changes of `pollux vm set`.
    #[command(after_help = set::RESTART_HELP)]
    Restart(set::RestartVmArgs),
    /// Change a VM's memory, vCPUs, NICs, volumes, kernel or firmware.
    #[command(after_help = set::EXAMPLES)]
    Set(Box<set::SetVmArgs>),
    /// Add vCPUs or memory to a running VM.
    #[command(after_help = grow::HELP)]
    Grow(grow::GrowVmArgs),
    /// Add or remove NICs.
    #[command(subcommand, arg_required_else_help = true)]
    Nic(nic::NicSubcommand),
    /// Rename a VM, running or stopped.
    Rename(set::RenameVmArgs),
    /// Print the definition of a VM as a file for `vm create --file`.
    #[command(after_help = export::EXAMPLES)]
    Export {
        /// Name of the VM.
        name: String,
    },
    /// List all VMs.
    List(crate::list_filter::ListFilterArgs),
    /// Show one VM.
    Show {
        /// Name of the VM.
        name: String,
        /// Add its IDs, CPU flags, machine type, and the state of its QEMU.
        #[arg(long, short)]
        verbose: bool,
    },
    /// Print the last 64 KiB of output on a VM's serial console.
    Log {
        /// Name of the VM.
        name: String,
        /// Print new output as well, until Ctrl-C.
        #[arg(long, short)]
        follow: bool,
    },
    /// Open a VM's serial console from any node. It stays open across migrations.
    #[command(after_help = console::EXAMPLES)]
    Console(console::ConsoleArgs),
    /// Show a VM's screen in a VNC viewer, take a screenshot, or send keys.
    #[command(after_help = screen::EXAMPLES)]
    Screen(screen::ScreenArgs),
    /// Insert an ISO image into a VM's CD-ROM drive, even while it runs.
    #[command(after_help = cdrom::EXAMPLES)]
    Insert(cdrom::InsertIsoArgs),
    /// Eject ISO images from a VM, even while it runs.
    #[command(after_help = cdrom::EXAMPLES)]
    Eject(cdrom::EjectArgs),
    /// Explain why a VM is slow or stopped, why it is on its node, and where else it could run.
    #[command(after_help = why::AFTER_HELP)]
    Why {
        /// Name of the VM.
        name: String,
    },
    /// Live-migrate a VM to another node, and show the progress.
    #[command(after_help = migrate::EXAMPLES)]
    Migrate(migrate::MigrateArgs),
    /// Set a VM's affinity rules: allowed nodes, and VMs to keep apart or together.
    #[command(after_help = affinity::EXAMPLES)]
    Place(affinity::SetVmAffinityArgs),
    /// Protect a VM against the loss of its host, or end its protection.
    #[command(after_help = protect::EXAMPLES)]
    Protect(protect::ProtectArgs),
    /// Test the failover of a lockstep VM: its secondary takes over.
    #[command(after_help = failover::EXAMPLES)]
    Failover(failover::FailoverArgs),
    /// Compare a lockstep VM with the copy on its secondary.
    #[command(after_help = verify_lockstep::AFTER_HELP)]
    Verify(verify_lockstep::VerifyLockstepArgs),
    /// Delete a stopped VM. Its volumes stay, unless you add --volumes.
    Delete(delete::DeleteVmArgs),
    /// Bring back a VM that was deleted within the last day, with its volumes.
    Undelete(crate::undelete::UndeleteArgs),
    /// Override: return a VM to its migration source when the target died after the switchover. Read the full help
    /// first.
    #[command(long_about = migration_takeback::LONG_HELP)]
    Takeback(migration_takeback::VmTakebackArgs),
    /// Override: release a VM whose host is permanently lost, so that it can start elsewhere. Read the full help first.
    #[command(long_about = release_from_lost_host::LONG_HELP)]
    Release(release_from_lost_host::ReleaseLostVmArgs),
}

/// Arguments of `vm start`.
#[derive(Debug, Args)]
pub(crate) struct StartVmArgs {
    #[command(flatten)]
    vms: bulk::VmSelector,
    /// Node that runs it from now on [default: the node that ran it last].
    #[arg(long)]
    node: Option<String>,
    /// If the node that ran it last is down or has no room, start it on the best other one.
    #[arg(long, conflicts_with = "node")]
    any_node: bool,
    /// Wait until the guest runs.
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait.
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Arguments of `vm stop`.
#[derive(Debug, Args)]
pub(crate) struct StopVmArgs {
    #[command(flatten)]
    vms: bulk::VmSelector,
    /// Cut its power: the guest cannot shut down, and unwritten data is lost.
    #[arg(long)]
    force: bool,
    /// Maximum time to wait for the guest to shut down. The stop request remains in effect afterwards.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub(crate) async fn run(context: &CliContext, verb: VmSubcommand) -> Result<(), CliError> {
    match verb {
        VmSubcommand::Create(create) => Box::pin(create::run(context, *create)).await,
        VmSubcommand::Import(verb) => Box::pin(import::run(context, *verb)).await,
        VmSubcommand::Clone(verb) => Box::pin(clone::run(context, verb)).await,
        VmSubcommand::Start(verb) => Box::pin(start(context, verb)).await,
        VmSubcommand::Stop(verb) => Box::pin(stop(context, verb)).await,
        VmSubcommand::Grow(verb) => Box::pin(grow::grow(context, verb)).await,
        VmSubcommand::Restart(verb) => Box::pin(set::restart(context, verb)).await,
        VmSubcommand::Set(verb) => Box::pin(set::set(context, *verb)).await,
        VmSubcommand::Nic(verb) => Box::pin(nic::run(context, verb)).await,
        VmSubcommand::Rename(verb) => set::rename(context, verb).await,
        VmSubcommand::Export { name } => export::run(context, &name).await,
        VmSubcommand::List(filter) => {
            let vms = context.client.list_vms(&filter.into()).await?;
            context.show_read(&vms, |vms| view::vm_table(&naturally_sorted(vms.as_slice(), |vm| &vm.name), now_ms()))
        }
        VmSubcommand::Show { name, verbose } => context
            .show_read(&suggest::find_vm(&context.client, &name).await?, |vm| view::vm_details(vm, now_ms(), verbose)),
        VmSubcommand::Log { name, follow } => console_log::run(context, &name, follow).await,
        VmSubcommand::Why { name } => why::run(context, &name).await,
        VmSubcommand::Console(verb) => console::run(context, &verb).await,
        VmSubcommand::Screen(verb) => Box::pin(screen::run(context, verb)).await,
        VmSubcommand::Insert(verb) => Box::pin(cdrom::insert(context, verb)).await,
        VmSubcommand::Eject(verb) => Box::pin(cdrom::eject(context, verb)).await,
        VmSubcommand::Migrate(verb) => migrate::run(context, verb).await,
        VmSubcommand::Undelete(verb) => Box::pin(crate::undelete::vm(context, verb)).await,
        VmSubcommand::Delete(verb) => Box::pin(delete::run(context, verb)).await,
        VmSubcommand::Place(verb) => affinity::run(context, verb).await,
        VmSubcommand::Protect(verb) => Box::pin(protect::run(context, verb)).await,
        VmSubcommand::Failover(verb) => Box::pin(failover::run(context, verb)).await,
        VmSubcommand::Verify(verb) => Box::pin(verify_lockstep::run(context, verb)).await,
        VmSubcommand::Takeback(verb) => migration_takeback::run(context, verb).await,
        VmSubcommand::Release(verb) => release_from_lost_host::run(context, verb).await,
    }
}

async fn start(context: &CliContext, verb: StartVmArgs) -> Result<(), CliError> {
    let client = &context.client;
    let request = StartVm { node: verb.node.clone(), any_node: verb.any_node };
    let Some(name) = &verb.vms.name else {
        let wait = async |vm| if verb.wait { wait::until_running(client, vm, verb.timeout).await } else { Ok(vm) };
        return verb.vms.run(context, VmAction::Start(request), "started", wait).await;
    };

    let accepted = match client.start_vm(name, &request).await {
        Ok(vm) => vm,
        Err(error) => return Err(suggest_name(context, name, verb.node.as_deref(), error).await),
    };
    if verb.wait {
        let vm = wait::until_running(client, accepted, verb.timeout).await?;
        return show(context.format, &vm, view::running_text);
    }
    show(context.format, &accepted, |VmView { name, node, runtime, home, .. }| match (node, runtime) {
        (Some(node), VmRunStateView::Unknown) => {
            format!(
                "VM {name} should run on {node}, which does not respond; for the remedy see `pollux vm why {name}`\n"
            )
        }
        _ => format!("VM {name} will run on {home}\n"),
    })
}

async fn stop(context: &CliContext, verb: StopVmArgs) -> Result<(), CliError> {
    let client = &context.client;
    let request = StopVm { force: verb.force };
    let wait = async |vm| wait::until_stopped(client, vm, verb.force, verb.timeout).await;
    let Some(name) = &verb.vms.name else {
        return verb.vms.run(context, VmAction::Stop(request), "stopped", wait).await;
    };
    let accepted = context.or_suggest_vm(name, client.stop_vm(name, &request).await).await?;
    let vm = wait(accepted).await?;
    show(context.format, &vm, |vm| format!("VM {} is stopped\n", vm.name))
}

/// Suggests a name for the VM or the node that does not exist. The lists of names tell which of the two it is; the
/// error's text may not.
async fn suggest_name(context: &CliContext, vm: &str, node: Option<&str>, error: ApiError) -> CliError {
    let client = &context.client;
    match node {
        Some(node) if error.kind == ErrorKind::NotFound && client.vm(vm).await.is_ok() => {
            suggest::for_node(client, node, error).await
        }
        Some(_) | None => suggest::for_vm(client, vm, error).await,
    }
}
