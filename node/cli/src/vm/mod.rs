//! `pollux vm`: virtual machines.

mod card;
mod console;
mod create;
mod delete;
mod disc;
mod export;
mod failover;
mod first;
mod installer;
mod keys;
mod log;
mod login;
mod migrate;
mod nic;
pub(crate) mod place;
mod plan;
mod protect;
mod release;
mod replicas;
mod screen;
mod seed;
mod serials;
mod set;
mod spec;
mod takeback;
mod verify;
pub(super) mod view;
pub(super) mod wait;
mod why;

use std::time::Duration;

use clap::{Args, Subcommand};
use pollux_api::{ApiError, ErrorKind, Runtime, StartVm, StopVm};

use super::{
    Context,
    exit::Failure,
    output::{now_ms, show},
    suggest,
};

/// Verbs about VMs.
#[derive(Debug, Subcommand)]
pub(crate) enum Vm {
    /// Create a VM from flags or a TOML file, and start it.
    #[command(after_help = create::EXAMPLES)]
    Create(Box<create::Create>),
    /// Start a VM.
    Start(Start),
    /// Stop a VM, and wait until it is off.
    #[command(after_help = "Without --force the guest gets a press of its power button, and shuts itself down.")]
    Stop(Stop),
    /// Restart a VM, and apply the pending changes of `pollux vm set`.
    #[command(after_help = set::RESTARTED)]
    Restart(set::Restart),
    /// Change a VM: its memory, processors, network cards, volumes, kernel or firmware.
    #[command(after_help = set::EXAMPLES)]
    Set(Box<set::Set>),
    /// Add or remove network cards.
    #[command(subcommand, arg_required_else_help = true)]
    Nic(nic::Nic),
    /// Rename a VM, running or stopped.
    Rename(set::Rename),
    /// Print the definition of a VM as a file for `vm create --file`.
    #[command(after_help = export::NOTE)]
    Export {
        /// Name of the VM.
        name: String,
    },
    /// List all VMs.
    List,
    /// Show one VM.
    Show {
        /// Name of the VM.
        name: String,
    },
    /// Print the last 64 KiB of output on a VM's serial console.
    Log {
        /// Name of the VM.
        name: String,
        /// Print new output as well, until Ctrl-C.
        #[arg(long, short)]
        follow: bool,
    },
    /// Open a VM's serial console from any node. It stays open while the VM moves.
    #[command(after_help = console::EXAMPLES)]
    Console(console::Console),
    /// Show a VM's screen in a VNC viewer, save a picture of it, or press keys.
    #[command(after_help = screen::EXAMPLES)]
    Screen(screen::Screen),
    /// Put an ISO image into a drive of a VM, also while it runs.
    #[command(after_help = disc::EXAMPLES)]
    Insert(disc::Insert),
    /// Take discs out of a VM, also while it runs.
    #[command(after_help = disc::EXAMPLES)]
    Eject(disc::Eject),
    /// Explain why a VM is on its node, and for each other node whether it could run there.
    #[command(after_help = why::NOTE)]
    Why {
        /// Name of the VM.
        name: String,
    },
    /// Move a running VM to another node without stopping it, and follow the move.
    #[command(after_help = migrate::EXAMPLES)]
    Migrate(migrate::Migrate),
    /// Set the placement rules of a VM: allowed nodes, and VMs to keep apart or together.
    #[command(after_help = place::EXAMPLES)]
    Place(place::Place),
    /// Protect a VM against the loss of its host, or end its protection.
    #[command(after_help = protect::EXAMPLES)]
    Protect(protect::Protect),
    /// Test the failover of a VM in lockstep: its second node takes over.
    #[command(after_help = failover::EXAMPLES)]
    Failover(failover::Failover),
    /// Compare a VM in lockstep with the copy on its second node.
    #[command(after_help = verify::NOTE)]
    Verify(verify::Verify),
    /// Delete a stopped VM. Its volumes stay, unless you add --volumes.
    Delete(delete::Delete),
    /// Override: return a VM to the source of its move when the target took it over and then died. Read the full help first.
    #[command(long_about = takeback::DANGER)]
    Takeback(takeback::Takeback),
    /// Override: release a VM whose host is permanently lost, so that it can start elsewhere. Read the full help first.
    #[command(long_about = release::DANGER)]
    Release(release::Release),
}

/// Arguments of `vm start`.
#[derive(Debug, Args)]
pub(crate) struct Start {
    /// Name of the VM.
    name: String,
    /// Node that runs it from now on [default: the node that ran it last].
    #[arg(long)]
    node: Option<String>,
    /// Wait until the guest runs.
    #[arg(long)]
    wait: bool,
    /// Longest wait.
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Arguments of `vm stop`.
#[derive(Debug, Args)]
pub(crate) struct Stop {
    /// Name of the VM.
    name: String,
    /// Cut its power: the guest cannot shut down, and unwritten data is lost.
    #[arg(long)]
    force: bool,
    /// Longest wait for the guest to shut down. The request to stop stays in force after that.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub(crate) async fn run(context: &Context, verb: Vm) -> Result<(), Failure> {
    match verb {
        Vm::Create(create) => Box::pin(create::run(context, *create)).await,
        Vm::Start(verb) => Box::pin(start(context, verb)).await,
        Vm::Stop(verb) => Box::pin(stop(context, verb)).await,
        Vm::Restart(verb) => Box::pin(set::restart(context, verb)).await,
        Vm::Set(verb) => Box::pin(set::set(context, *verb)).await,
        Vm::Nic(verb) => nic::run(context, verb).await,
        Vm::Rename(verb) => set::rename(context, verb).await,
        Vm::Export { name } => export::run(context, &name).await,
        Vm::List => context.show_read(&context.client.vms().await?, |vms| view::many(vms, now_ms())),
        Vm::Show { name } => match context.client.vm(&name).await {
            Ok(vm) => context.show_read(&vm, |vm| view::single(vm, now_ms())),
            Err(error) => Err(suggest::for_vm(&context.client, &name, error).await),
        },
        Vm::Log { name, follow } => log::run(context, &name, follow).await,
        Vm::Why { name } => why::run(context, &name).await,
        Vm::Console(verb) => console::run(context, &verb).await,
        Vm::Screen(verb) => Box::pin(screen::run(context, verb)).await,
        Vm::Insert(verb) => Box::pin(disc::insert(context, verb)).await,
        Vm::Eject(verb) => Box::pin(disc::eject(context, verb)).await,
        Vm::Migrate(verb) => migrate::run(context, verb).await,
        Vm::Delete(verb) => Box::pin(delete::run(context, verb)).await,
        Vm::Place(verb) => place::run(context, verb).await,
        Vm::Protect(verb) => Box::pin(protect::run(context, verb)).await,
        Vm::Failover(verb) => Box::pin(failover::run(context, verb)).await,
        Vm::Verify(verb) => Box::pin(verify::run(context, verb)).await,
        Vm::Takeback(verb) => takeback::run(context, verb).await,
        Vm::Release(verb) => release::run(context, verb).await,
    }
}

async fn start(context: &Context, verb: Start) -> Result<(), Failure> {
    let client = &context.client;
    let request = StartVm { node: verb.node.clone() };
    let accepted = match client.start_vm(&verb.name, &request).await {
        Ok(vm) => vm,
        Err(error) => return Err(wrong_name(context, &verb.name, verb.node.as_deref(), error).await),
    };
    if verb.wait {
        let vm = wait::until_running(client, accepted, verb.timeout).await?;
        return show(context.format, &vm, view::runs);
    }
    show(context.format, &accepted, |vm| match (&vm.node, vm.runtime) {
        (Some(node), Runtime::Unknown) => {
            format!(
                "VM {0} is to run on {node}, which does not respond; for the remedy see `pollux vm why {0}`\n",
                vm.name
            )
        }
        _ => format!("VM {} is to run on {}\n", vm.name, vm.home),
    })
}

async fn stop(context: &Context, verb: Stop) -> Result<(), Failure> {
    let client = &context.client;
    let accepted = match client.stop_vm(&verb.name, &StopVm { force: verb.force }).await {
        Ok(vm) => vm,
        Err(error) => return Err(suggest::for_vm(client, &verb.name, error).await),
    };
    let vm = wait::until_stopped(client, accepted, verb.force, verb.timeout).await?;
    show(context.format, &vm, |vm| format!("VM {} is stopped\n", vm.name))
}

/// Suggests a name for the VM or the node that does not exist. The lists of names tell which of the two it is; the error's text may not.
async fn wrong_name(context: &Context, vm: &str, node: Option<&str>, error: ApiError) -> Failure {
    let client = &context.client;
    match node {
        Some(node) if error.kind == ErrorKind::NotFound && client.vm(vm).await.is_ok() => {
            suggest::for_node(client, node, error).await
        }
        Some(_) | None => suggest::for_vm(client, vm, error).await,
    }
}
