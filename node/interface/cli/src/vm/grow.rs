//! `vm grow`, and the flags of `vm create` and `vm set` that leave room for it.

use clap::Args;
use pollux_api::{GrowVm, size::memory_mib};
use pollux_display::units::mib;

use super::limit_args::is_none;
use crate::{CliContext, exit::CliError, output::show};

pub(crate) const HELP: &str = "Example:
  pollux vm grow web --vcpus 4 --memory 8G

The VM must have started with --max-vcpus or --max-memory. A Linux guest has to bring the new vCPUs and memory online.";

/// Arguments of `vm grow`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("size").args(["vcpus", "memory"]).required(true).multiple(true))]
pub(crate) struct GrowVmArgs {
    /// Name of the VM to give more vCPUs or memory.
    name: String,
    /// New number of vCPUs.
    #[arg(long, value_name = "COUNT")]
    vcpus: Option<u32>,
    /// New memory size, such as 8G.
    #[arg(long, value_name = "SIZE", value_parser = memory_mib)]
    memory: Option<u64>,
}

/// Room for `vm grow`.
#[derive(Debug, Default, Args)]
#[group(skip)]
pub(super) struct VmMaximumArgs {
    /// Let `vm grow` add memory up to this size; or `none`.
    #[arg(long, value_name = "SIZE", value_parser = size_or_none)]
    pub(super) max_memory: Option<u64>,
    /// Let `vm grow` add vCPUs up to this number; or `none`.
    #[arg(long, value_name = "COUNT", value_parser = super::limit_args::count_or_none::<u32>)]
    pub(super) max_vcpus: Option<u32>,
}

fn size_or_none(text: &str) -> Result<u64, pollux_api::size::ByteSizeParseError> {
    if is_none(text) { Ok(0) } else { memory_mib(text) }
}

pub(crate) async fn grow(context: &CliContext, verb: GrowVmArgs) -> Result<(), CliError> {
    let response = context.client.grow_vm(&verb.name, &GrowVm { vcpus: verb.vcpus, memory_mib: verb.memory }).await;
    let vm = context.or_suggest_vm(&verb.name, response).await?;
    show(context.format, &vm, |vm| {
        format!("VM {} has {} vCPUs and {} of memory\n", vm.name, vm.vcpus, mib(vm.memory_mib))
    })
}
