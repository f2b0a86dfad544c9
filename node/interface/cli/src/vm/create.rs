//! `pollux vm create`: a VM from flags, from a file, or from a file with flags on top.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use pollux_api::{
    CreateVm, Firmware, PartialVm, PlanVm, SetVmAffinity, VmSettings, VmView, unless_default, vm_file::VmSpecFile,
};

use super::{
    affinity::AffinityArgs,
    from_image::{VmFromImageArgs, mtu_without_nic, suggest_name},
    installer::IsoInstallPlan,
    setting_args::VmSettingArgs,
    spec_file, view, wait,
};
use crate::{
    CliContext,
    dry_run::{describe, is_unsupported},
    exit::{CliError, CliExit},
    output::{note, show},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm create web --memory 512M --nic br0 \\
      --kernel /boot/vmlinuz --initrd /srv/web.img --append 'console=ttyS0'
  pollux vm create db --volume db-root --volume db-data   # boots from db-root
  pollux vm create new --volume new-root --firmware uefi  # by UEFI
  pollux vm create web --file vm.toml --node n2 --wait
  pollux vm create web --file vm.toml --protect lockstep  # outlives its host

From an image of the cluster, in about a second:
  pollux vm create web --from debian-13 --nic br0 --tag prod \\
      --ssh-key ~/.ssh/id_ed25519.pub --ip 192.0.2.20/24,gw=192.0.2.1

From an installer, on its screen:
  pollux vm create db --iso debian-13-netinst.iso --disk-size 64G --nic br0
  pollux vm screen db
  pollux vm create win --windows --iso win11.iso --iso virtio-win.iso \\
      --nic br0,vlan=20

From a distribution's cloud image, in one step; the image and the keys are files on this node:
  pollux vm create web --image debian-13-genericcloud-amd64.qcow2 \\
      --disk-size 20G --ssh-key ~/.ssh/id_ed25519.pub --nic br0
  pollux vm create web --image noble-server-cloudimg-amd64.img \\
      --cloud-init user-data.yaml --nic br0 --protect restart

A file:
  name = \"web\"
  memory = \"512M\"
  vcpus = 2
  kernel = \"/boot/vmlinuz\"
  initrd = \"web.cpio.gz\"        # beside the file
  append = \"console=ttyS0\"
  volumes = [\"data\"]            # without a kernel it boots from the first
  firmware = \"uefi\"             # instead of a BIOS
  [[nic]]
  bridge = \"br0\"                # and mac = \"52:54:00:...\" for a fixed address
  mtu = 9000                    # if every node's bridge carries such frames
  vlan = 20                     # or trunk = \"10-30,40\"
  [place]                       # as for `pollux vm place`
  labels = [\"ssd\"]
  apart-from = [\"web2\"]

Kernel and initrd must have the same path on every node that may run the VM. UEFI firmware comes with Debian's package \
ovmf; its variables have a volume of their own, which stays when the VM is deleted without --volumes, like its disks.";

/// Definition of the new VM. Flags override the file, and the file overrides the defaults.
#[derive(Debug, Args)]
pub(crate) struct CreateVmArgs {
    /// Name of the VM: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
    #[arg(required_unless_present = "file")]
    name: Option<String>,
    /// TOML file with the definition of the VM; see below.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    settings: VmSettingArgs,
    /// Only boot signed loaders. Implies --firmware uefi.
    #[arg(long)]
    secure_boot: bool,
    /// Disable Secure Boot, even with --windows or a template that has it.
    #[arg(long, conflicts_with = "secure_boot")]
    no_secure_boot: bool,
    /// Add a TPM 2.0.
    #[arg(long)]
    tpm: bool,
    /// Omit the TPM, even with --windows or a template that has one.
    #[arg(long, conflicts_with = "tpm")]
    no_tpm: bool,
    /// Windows preset: UEFI, Secure Boot, a TPM, a screen, a clock in local time, and Hyper-V enlightenments under KVM.
    #[arg(long)]
    windows: bool,
    /// Node that runs it [default: this node, or the best other one if it does not fit here].
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    place: AffinityArgs,
    #[command(flatten)]
    first: VmFromImageArgs,
    /// Add a screen, a pointing device and two CD-ROM drives.
    #[arg(long)]
    screen: bool,
    /// Disable hotplug of volumes and NICs.
    #[arg(long)]
    no_hotplug: bool,
    /// A tag; repeatable, or separated by commas. Replaces the tags of the file.
    #[arg(long = "tag", value_name = "TAG", value_delimiter = ',')]
    tags: Vec<String>,
    /// Do not start it again automatically after its node's daemon has stopped.
    #[arg(long)]
    no_autostart: bool,
    /// Do not start it now. Missing prerequisites on its node are then not an error.
    #[arg(long)]
    no_start: bool,
    /// Validate the VM and show its settings, but create nothing. Images and ISOs are not checked.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Wait until the guest runs.
    #[arg(long, conflicts_with = "no_start")]
    wait: bool,
    /// Maximum time to wait.
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub(crate) async fn run(context: &CliContext, verb: CreateVmArgs) -> Result<(), CliError> {
    let must_run = verb.wait;
    let timeout = verb.timeout;
    let dry_run = verb.dry_run;
    let mtu = verb.settings.mtu;
    if context.client.is_remote() {
        verb.settings.refuse_relative_boot_files()?;
    }

    let file = match &verb.file {
        Some(path) => spec_file::load(path)?,
        None => VmSpecFile::default(),
    };
    let here = std::env::current_dir()
        .map_err(|error| CliError::new(CliExit::Internal, format!("cannot find the current directory: {error}")))?;
    let name = verb.name.clone().or(file.name.clone()).unwrap_or_default();
    let medium = verb.first.clone();
    let image_import = medium.plan(&name)?;
    let installer =
        IsoInstallPlan { isos: medium.isos.clone(), disk_bytes: medium.disk_size, pools: medium.pools.clone() };
    let given = request(verb, file.clone(), &here)?;
    let mut request = CreateVm::from(given.clone());

    if let Some(import) = &image_import {
        // The image replaces the volumes of the file.
        request.volumes.clear();
        let is_chosen = given.settings.firmware.is_some();
        super::import::take_described_firmware(&import.image.path, &mut request, is_chosen).await;
    }

    let mut clone = None;
    if let Some(image) = &medium.from {
        let clone_request = medium.clone_request(&context.client, image, given, mtu).await?;
        if dry_run {
            let plan = context.client.plan_vm_from_image(image, &clone_request).await?;
            return show(context.format, &plan, |plan| describe(&name, plan));
        }
        clone = Some((image, clone_request));
    }
    let installs = !installer.isos.is_empty();
    if installs {
        request.apply_installer_defaults();
    }

    // A plan assumes the default pools, not those of an ISO volume, so it must not gate a local installation.
    let has_images = image_import.is_some() || installs;
    if dry_run || (has_images && context.client.is_remote()) {
        let pools = installer.pools.clone();
        let new_disk = has_images && request.volumes.is_empty();
        let planned = PlanVm { vm: request.clone(), new_disk, pools, installer: installs };
        if dry_run {
            return show_plan(context, &name, &planned).await;
        }
        check_before_upload(context, &planned).await?;
    }

    let created = if let Some((image, clone_request)) = clone {
        context.client.vm_from_image(image, &clone_request).await?
    } else if let Some(image_import) = image_import {
        image_import.execute(context, request.clone()).await?
    } else if installs {
        installer.execute(context, request.clone()).await?
    } else {
        match super::restore_disk_serials::create(&context.client, &file, &request).await {
            Ok(vm) => vm,
            Err(error) => return Err(suggest_name(&context.client, &request, &[], error).await),
        }
    };
    if request.protection.is_none() && created.protection == pollux_api::Protection::None {
        note(&format!(
            "VM {name} is not protected against the loss of its host; `pollux vm protect {name} restart --add-replicas` \
             protects it, or says why it cannot"
        ));
    }
    let wait_limit = if must_run { Some(timeout) } else { None };
    report_created(context, &name, created, request.start, wait_limit).await
}

async fn show_plan(context: &CliContext, name: &str, planned: &PlanVm) -> Result<(), CliError> {
    match context.client.plan_vm(planned).await {
        Ok(plan) => show(context.format, &plan, |plan| describe(name, plan)),
        Err(error) => Err(suggest_name(&context.client, &planned.vm, &planned.pools, error).await),
    }
}

/// Validates the VM, so that a mistake is found before its images are uploaded.
async fn check_before_upload(context: &CliContext, planned: &PlanVm) -> Result<(), CliError> {
    match context.client.plan_vm(planned).await {
        Ok(_) => Ok(()),
        // An older daemon lacks the route, and validates only after the upload.
        Err(error) if is_unsupported(&error) => Ok(()),
        Err(error) => Err(suggest_name(&context.client, &planned.vm, &planned.pools, error).await),
    }
}

/// Prints the result. With a `wait_limit`, it first waits until a VM that `starts` is running.
async fn report_created(
    context: &CliContext,
    name: &str,
    created: VmView,
    starts: bool,
    wait_limit: Option<Duration>,
) -> Result<(), CliError> {
    for blocker in created.waits_for.iter().flatten() {
        let home = &created.home;
        let what = &blocker.what;
        note(&format!("VM {name} is waiting on {home}, and starts automatically once this is fixed: {what}"));
    }

    if starts && let Some(limit) = wait_limit {
        let vm = wait::until_running(&context.client, created, limit).await?;
        return show(context.format, &vm, view::running_text);
    }
    if !starts {
        warn_of_blockers(context, &created).await;
    }
    show(context.format, &created, |vm| {
        let will = if starts { "will run" } else { "is stopped" };
        let next =
            if vm.discs.is_empty() { String::new() } else { format!("; watch it with `pollux vm screen {}`", vm.name) };
        format!("VM {} is created and {will} on {}{next}\n", vm.name, vm.home)
    })
}

/// Warns of anything that would keep a stopped VM from starting on its node. Best effort.
async fn warn_of_blockers(context: &CliContext, vm: &VmView) {
    let Ok(why) = context.client.why_vm(&vm.name).await else { return };
    let there = why.nodes.iter().filter(|node| node.home).flat_map(|node| &node.obstacles);
    // Its volumes may not be ready yet.
    for blocker in there.filter(|blocker| blocker.about != "volume") {
        note(&format!("VM {} could not start on {} now: {}", vm.name, vm.home, blocker.what));
    }
}

/// Builds the request: flags override the file. Paths in flags are relative to `here`.
fn request(flags: CreateVmArgs, file: VmSpecFile, here: &Path) -> Result<PartialVm, CliError> {
    if flags.name.is_none() && file.name.is_none() {
        return Err(CliError::usage("the file gives the VM no name")
            .hint("add `name = \"...\"` to it, or put the name after `create`"));
    }

    let from_flags = VmSettings {
        name: flags.name,
        screen: flags.screen.then_some(true),
        secure_boot: if flags.no_secure_boot { Some(false) } else { flags.secure_boot.then_some(true) },
        tpm: if flags.no_tpm { Some(false) } else { flags.tpm.then_some(true) },
        windows: flags.windows.then_some(true),
        hotplug: flags.no_hotplug.then_some(false),
        autostart: flags.no_autostart.then_some(false),
        placement: unless_default(SetVmAffinity::from(flags.place)),
        tags: unless_default(flags.tags),
        ..flags.settings.into_settings(here)?
    };
    let mtu = from_flags.mtu;

    let mut vm = PartialVm::from(file);
    vm.settings = from_flags.over(vm.settings);
    if let Some(mtu) = mtu
        && vm.settings.nics.is_none()
        && flags.first.from.is_none()
    {
        return Err(mtu_without_nic(mtu));
    }
    if vm.settings.windows == Some(true) {
        vm.settings.firmware = Some(firmware_for("--windows", vm.settings.firmware)?);
    } else if vm.settings.secure_boot == Some(true) {
        vm.settings.firmware = Some(firmware_for("Secure Boot", vm.settings.firmware)?);
    }

    if !flags.first.isos.is_empty() {
        vm.discs.clear();
    }
    vm.start = vm.start && !flags.no_start;
    vm.node = flags.node.or(vm.node);
    Ok(vm)
}

/// The firmware for a setting that `needs` UEFI, unless `seabios` was `given`.
fn firmware_for(needs: &str, given: Option<Firmware>) -> Result<Firmware, CliError> {
    if given == Some(Firmware::SeaBios) {
        return Ok(Firmware::SeaBios);
    }
    // A request cannot distinguish an explicit BIOS from the default, so the daemon cannot detect this conflict.
    if given == Some(Firmware::Bios) {
        return Err(CliError::usage(format!("{needs} needs UEFI firmware, but the VM uses a BIOS"))
            .hint(format!("remove either --firmware bios or {needs}")));
    }
    Ok(Firmware::Uefi)
}

#[cfg(test)]
mod tests {
    use pollux_api::{CreateNic, Protection};
    use serde_json::json;

    use super::{super::nic_arg::nic, *};

    fn create(flags: &str, file: &str) -> Result<CreateVm, CliError> {
        given(flags, file).map(CreateVm::from)
    }

    /// The request of `vm create web FLAGS` with this VM file.
    fn given(flags: &str, file: &str) -> Result<PartialVm, CliError> {
        let words = ["create", "web"].into_iter().chain(flags.split_whitespace());
        let matches = CreateVmArgs::augment_args(clap::Command::new("create")).get_matches_from(words);
        let flags = clap::FromArgMatches::from_arg_matches(&matches).unwrap();
        request(flags, VmSpecFile::parse(file).unwrap(), Path::new("/home/me"))
    }

    fn mtus(vm: &CreateVm) -> Vec<Option<u32>> {
        vm.nics.iter().map(|nic| nic.mtu).collect()
    }

    #[test]
    fn flags_override_file_and_file_overrides_defaults() {
        let file = "name = 'template'\nmemory = 1024\nkernel = '/srv/vmlinuz'\nautostart = false\n\
                    nic = [{ bridge = 'br0', mtu = 1500 }]";
        let vm = create("--initrd web.cpio --vcpus 2 --mtu 9000 --no-start", file).unwrap();

        assert_eq!((vm.name.as_str(), vm.vcpus(), vm.start), ("web", 2, false), "from the flags");
        assert_eq!((vm.memory_mib(), vm.kernel.as_str(), vm.autostart), (1024, "/srv/vmlinuz", false), "from the file");
        assert_eq!((vm.machine.as_str(), vm.cpu.as_str()), ("", ""), "the cluster chooses");
        assert_eq!(vm.initrd, "/home/me/web.cpio", "relative to the working directory");
        assert_eq!(mtus(&vm), [Some(9000)], "the flag applies to a NIC from the file");
    }

    #[test]
    fn a_clone_is_requested_with_exactly_the_given_settings() {
        let vm = given("--from golden --watchdog none --nic br0 --mtu 9000", "screen = false").unwrap();

        let nics = json!([{ "bridge": "br0", "mtu": 9000 }]);
        let expected = json!({ "name": "web", "watchdog": "none", "nics": nics, "screen": false, "start": true });
        assert_eq!(json!(vm), expected);
    }

    #[test]
    fn windows_can_do_without_a_tpm_and_secure_boot() {
        let vm = create("--windows --no-tpm --no-secure-boot", "").unwrap();
        assert_eq!((vm.firmware(), vm.has_tpm(), vm.has_secure_boot()), (Firmware::Uefi, false, false));
    }

    #[test]
    fn protection_comes_from_flag_or_file() {
        assert_eq!(create("", "").unwrap().protection, None);
        assert_eq!(create("", "protect = 'lockstep'").unwrap().protection, Some(Protection::Lockstep));
        assert_eq!(create("--protect none", "protect = 'lockstep'").unwrap().protection, Some(Protection::None));
    }

    #[test]
    fn affinity_flags_replace_rules_from_file() {
        let rules = |flags| create(flags, "[place]\nlabels = ['ssd']\napart-from = ['db1']").unwrap().placement;
        assert_eq!([rules("").labels, rules("").apart_from], [["ssd"], ["db1"]]);
        assert_eq!(rules("--only-on n2"), SetVmAffinity { nodes: vec!["n2".into()], ..SetVmAffinity::default() });
    }

    #[test]
    fn a_vm_with_a_volume_needs_no_kernel() {
        let vm = create("--volume root --volume data", "volumes = ['old']").unwrap();
        assert_eq!(vm.kernel, "");
        assert_eq!(vm.volumes, ["root", "data"], "from the flags");
        assert_eq!(create("", "volumes = ['old']").unwrap().volumes, ["old"], "from the file");
    }

    #[test]
    fn uefi_from_flag_or_file_needs_a_volume() {
        let plain = create("--volume root", "").unwrap();
        assert_eq!((plain.firmware, plain.firmware_vars), (Firmware::Bios, None));
        assert_eq!(create("--volume root --firmware uefi", "").unwrap().firmware, Firmware::Uefi);
        let file = "firmware = 'uefi'\nfirmware-vars = 'old'";
        let vm = create("--volume root", file).unwrap();
        assert_eq!((vm.firmware, vm.firmware_vars.as_deref()), (Firmware::Uefi, Some("old")), "from the file");
        assert_eq!(create("--volume root --firmware bios --secure-boot", file).unwrap_err().exit, CliExit::Usage);
    }

    #[test]
    fn nic_takes_bridge_and_optional_mac() {
        assert_eq!(nic("br0"), Ok(CreateNic { bridge: "br0".into(), ..CreateNic::default() }));
        assert_eq!(nic("br0,mac=52:54:00:00:00:0a").unwrap().mac.as_deref(), Some("52:54:00:00:00:0a"));
        assert!(nic("br0,mac=52:54").unwrap_err().message.contains("52:54 is not an Ethernet address"));
        assert!(nic("br0,model=e1000").unwrap_err().message.contains("model=e1000"));
        assert!(nic("mac=52:54:00:00:00:0a").unwrap_err().message.contains("bridge comes first"));
        assert!(nic("").is_err());
    }

    #[test]
    fn nic_accepts_a_jumbo_mtu() {
        let parsed = nic("br0,mtu=9000,mac=52:54:00:00:00:0a").unwrap();
        assert_eq!((parsed.mtu, parsed.mac.as_deref()), (Some(9000), Some("52:54:00:00:00:0a")));
        for wrong in ["br0,mtu=", "br0,mtu=9k", "br0,mtu"] {
            assert!(nic(wrong).is_err(), "{wrong} was accepted");
        }
        assert!(nic("br0,mtu=1500,mtu=9000").unwrap_err().message.contains("twice"));

        assert_eq!(mtus(&create("--nic br0 --nic br1,mtu=1400 --mtu 9000", "").unwrap()), [Some(9000), Some(1400)]);
        let failure = create("--mtu 9000", "").unwrap_err();
        assert_eq!(failure.exit, CliExit::Usage);
        assert!(failure.todo.contains("--nic"), "{failure:?}");
    }
}
