//! `pollux vm set`, `rename` and `restart`: changes to an existing VM.

use std::{path::Path, time::Duration};

use clap::{Arg, Args};
use pollux_api::{RestartVm, SetVm, VmAction, VmView};

use super::{
    bulk::VmSelector,
    setting_args::{VmSettingArgs, yes_or_no},
    view, wait,
};
use crate::{CliContext, dry_run::DryRunAndRevisionArgs, exit::CliError, output::show};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm set web --memory 4G --vcpus 4
  pollux vm set web --nic br0 --nic br1         # replaces all NICs
  pollux vm set web --kernel '' --volume root   # boot from a volume
  pollux vm set web --watchdog restart          # when its guest hangs
  pollux vm set web --priority high             # first when its host dies
  pollux vm set web --iops 2000 --net-bandwidth 1Gbit
  pollux vm set web --add-tag prod --notes 'Ask the shop team first'
  pollux vm set --tag prod --protect restart    # all VMs with the tag

Changes to a running VM apply at its next start, such as by `pollux vm restart`; until then `pollux vm show` lists \
them. Limits, priority, protection, tags and notes apply immediately. --volume, --firmware, --secure-boot and --tpm \
need a stopped VM. `pollux vm grow`, `pollux volume attach` and `pollux vm nic add` work while it runs.";

pub(crate) const RESTART_HELP: &str = "\
The guest is shut down via the ACPI power button, and boots again with the pending changes of `pollux vm set`. Its \
memory and connections are lost.";

/// Arguments of `vm set`.
#[derive(Debug, Default, Args)]
#[command(mut_args(as_released))]
pub(crate) struct SetVmArgs {
    #[command(flatten)]
    vms: VmSelector,
    #[command(flatten)]
    changes: VmSettingChangeArgs,
    #[command(flatten)]
    options: DryRunAndRevisionArgs,
}

/// `vm set` was released with other names for these values than `vm create`, and the names are promises.
fn as_released(flag: Arg) -> Arg {
    let name = match flag.get_id().as_str() {
        "memory" => "MEMORY",
        "vcpus" => "VCPUS",
        "kernel" | "initrd" => "FILE",
        // With hyphen values, `--append $EMPTY --dry-run` would change the VM.
        "append" => return flag.value_name("WORDS").allow_hyphen_values(false),
        "nics" => "BRIDGE",
        "volumes" => "VOLUME",
        "firmware" => "KIND",
        _ => return flag,
    };
    flag.value_name(name)
}

/// Possible changes.
#[derive(Debug, Default, Args)]
struct VmSettingChangeArgs {
    #[command(flatten)]
    settings: VmSettingArgs,
    /// Remove all NICs.
    #[arg(long, conflicts_with_all = ["nics", "mtu"])]
    no_nics: bool,
    /// Detach all volumes.
    #[arg(long, conflicts_with = "volumes")]
    no_volumes: bool,
    /// Add a tag; repeatable, or separated by commas.
    #[arg(long, value_name = "TAG", value_delimiter = ',')]
    add_tag: Vec<String>,
    /// Remove a tag; repeatable, or separated by commas.
    #[arg(long, value_name = "TAG", value_delimiter = ',')]
    remove_tag: Vec<String>,
    /// Hand it over to this site of `pollux apply`, with its volumes; '': to none, so that no site prunes it.
    #[arg(long, value_name = "SITE")]
    managed_by: Option<String>,
    /// Only boot signed loaders. Changing this gives the VM new UEFI variables, without the old boot entries.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    secure_boot: Option<bool>,
    /// Add a TPM 2.0. Removing the TPM keeps its volume.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    tpm: Option<bool>,
    /// Use a clock in local time, and Hyper-V enlightenments under KVM. Changes nothing else.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    windows: Option<bool>,
    /// Allow hotplug of volumes and NICs. This changes the NICs' names in the guest.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    hotplug: Option<bool>,
    /// Add a screen, a pointing device and two CD-ROM drives.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    screen: Option<bool>,
    /// Start it again automatically if it was running when its node's daemon stopped.
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    autostart: Option<bool>,
}

/// Arguments of `vm restart`.
#[derive(Debug, Args)]
pub(crate) struct RestartVmArgs {
    #[command(flatten)]
    vms: VmSelector,
    /// Cut its power: the guest cannot shut down, and unwritten data is lost.
    #[arg(long)]
    force: bool,
    /// Maximum time to wait until it runs again.
    #[arg(long, default_value = "90s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Arguments of `vm rename`.
#[derive(Debug, Args)]
pub(crate) struct RenameVmArgs {
    /// Current name.
    name: String,
    /// New name.
    new: String,
    #[command(flatten)]
    options: DryRunAndRevisionArgs,
}

pub(crate) async fn set(context: &CliContext, verb: SetVmArgs) -> Result<(), CliError> {
    if context.client.is_remote() {
        verb.changes.settings.refuse_relative_boot_files()?;
    }
    let request = request(verb.changes)?;
    if request == SetVm::default() {
        return Err(CliError::usage("give at least one change, such as --memory 4G").hint("see `pollux vm set --help`"));
    }
    let Some(name) = &verb.vms.name else {
        verb.options.refuse_with("--tag")?;
        return verb.vms.run(context, VmAction::Set(Box::new(request)), "changed", async |vm| Ok(vm)).await;
    };
    change(context, name, &request, verb.options, changed_text).await
}

fn changed_text(vm: &VmView) -> String {
    let name = &vm.name;
    match vm.pending_changes() {
        Some(next) => {
            let changes = view::pending_changes(next);
            format!("VM {name} gets {changes} at its next start; restart it now with `pollux vm restart {name}`\n")
        }
        None => format!("VM {name} is changed\n"),
    }
}

pub(crate) async fn rename(context: &CliContext, verb: RenameVmArgs) -> Result<(), CliError> {
    let request = SetVm { name: Some(verb.new), ..SetVm::default() };
    change(context, &verb.name, &request, verb.options, |vm| format!("VM {} is renamed to {}\n", verb.name, vm.name))
        .await
}

async fn change(
    context: &CliContext,
    name: &str,
    request: &SetVm,
    options: DryRunAndRevisionArgs,
    describe: impl FnOnce(&VmView) -> String,
) -> Result<(), CliError> {
    let changed = options.apply(context, name, request, context.client.set_vm(name, request)).await?;
    // A dry run has shown its result already.
    let Some(vm) = changed else { return Ok(()) };
    show(context.format, &vm, describe)
}

pub(crate) async fn restart(context: &CliContext, verb: RestartVmArgs) -> Result<(), CliError> {
    let client = &context.client;
    let request = RestartVm { force: verb.force };
    let wait = async |vm| wait::until_restarted(client, vm, verb.force, verb.timeout).await;
    let Some(name) = &verb.vms.name else {
        return verb.vms.run(context, VmAction::Restart(request), "restarted", wait).await;
    };
    let accepted = context.or_suggest_vm(name, client.restart_vm(name, &request).await).await?;
    let vm = wait(accepted).await?;
    show(context.format, &vm, view::running_text)
}

fn request(changes: VmSettingChangeArgs) -> Result<SetVm, CliError> {
    let shared = changes.settings.into_settings(Path::new("."))?;
    Ok(SetVm {
        nics: if changes.no_nics { Some(Vec::new()) } else { shared.nics },
        volumes: if changes.no_volumes { Some(Vec::new()) } else { shared.volumes },
        screen: changes.screen,
        secure_boot: changes.secure_boot,
        tpm: changes.tpm,
        windows: changes.windows,
        hotplug: changes.hotplug,
        autostart: changes.autostart,
        add_tags: changes.add_tag,
        remove_tags: changes.remove_tag,
        managed_by: changes.managed_by,
        ..shared
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::Cli;

    #[test]
    fn append_does_not_take_the_next_flag_as_its_value() {
        assert!(Cli::try_parse_from(["pollux", "vm", "set", "web", "--append", "quiet", "--dry-run"]).is_ok());
        assert!(Cli::try_parse_from(["pollux", "vm", "set", "web", "--append", "--dry-run"]).is_err());
    }
}
