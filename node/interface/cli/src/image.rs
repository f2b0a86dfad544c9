//! `pollux image`: cloud images, ISOs and templates.

use clap::{ArgGroup, Args, Subcommand};
use pollux_api::{AddImage, CreateVm, DiskBus, Firmware, GuestWatchdogAction, ImageKind, ImageView};
use pollux_display::vm::describe_nic_request;
use pollux_http::client::ApiClient;
use pollux_provision::ImageSource;

use crate::{
    CliContext,
    confirm::confirm,
    exit::CliError,
    output::{age, bytes, list, mib, note, now_ms, printable, show, table},
    vm::{FirmwareKind, describe_firmware, needs_uefi, note_dropped_settings},
    volume::send_and_follow,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux image add debian-13 debian-13-genericcloud-amd64.qcow2
  pollux vm create web --from debian-13 --nic br0 \\
      --ssh-key ~/.ssh/id_ed25519.pub
  pollux image add win2025 windows-server-2025.iso
  pollux vm create dc1 --from win2025 --windows --nic br0
  pollux image add golden --vm prepared        # a stopped VM becomes a template

A VM gets a clone of the image, and does not depend on it afterwards. On XFS and btrfs the two share their data.";

/// Image commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ImageSubcommand {
    /// Add a disk image or an ISO, or turn a VM into a template.
    Add(AddImageArgs),
    /// List all images.
    List,
    /// Show one image.
    Show {
        /// Name of the image.
        name: String,
    },
    /// Delete an image. The VMs that were made from it stay.
    Delete {
        /// Name of the image.
        name: String,
        /// Skip the confirmation.
        #[arg(long)]
        yes: bool,
    },
}

/// Arguments of `image add`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("source").required(true).args(["file", "vm", "volume"])))]
pub(crate) struct AddImageArgs {
    /// Name of the new image.
    name: String,
    /// A disk image in any format of qemu-img, or an ISO; on this machine, or as ssh://HOST/PATH. It may be compressed.
    #[arg(value_name = "FILE")]
    file: Option<String>,
    /// A stopped VM, which becomes a template and no longer exists.
    #[arg(long, value_name = "VM")]
    vm: Option<String>,
    /// An unattached volume, which becomes read-only.
    #[arg(long, value_name = "VOLUME")]
    volume: Option<String>,
    /// The volume holds an ISO.
    #[arg(long, conflicts_with = "vm")]
    iso: bool,
    /// Take the file as a raw disk, whatever its content.
    #[arg(long, requires = "file", value_name = "raw", value_parser = ["raw"])]
    format: Option<String>,
    /// The firmware of the VMs from it [default: as an OVA describes; else bios].
    #[arg(long, value_enum, value_name = "FIRMWARE", conflicts_with = "vm")]
    firmware: Option<FirmwareKind>,
    /// Pool for a replica of the file; up to three [default: those with the most room on two nodes].
    #[arg(long = "pool", value_name = "NODE:POOL", requires = "file")]
    pools: Vec<String>,
    /// Notes on the image.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    notes: String,
    /// Turn the VM or volume into an image without a confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(context: &CliContext, verb: ImageSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    match verb {
        ImageSubcommand::Add(verb) => add(context, verb).await,
        ImageSubcommand::List => show(context.format, &client.images().await?, |images| image_table(images, now_ms())),
        ImageSubcommand::Show { name } => show(context.format, &client.image(&name).await?, details),
        ImageSubcommand::Delete { name, yes } => delete(context, &name, yes).await,
    }
}

async fn add(context: &CliContext, verb: AddImageArgs) -> Result<(), CliError> {
    let client = &context.client;
    let AddImageArgs { name, file, vm, volume, iso, format, firmware, pools, notes, yes } = verb;
    if !yes {
        if let Some(vm) = &vm {
            confirm_conversion("VM", vm)?;
        } else if let Some(volume) = &volume {
            confirm_conversion("volume", volume)?;
        }
    }
    // The VM no longer exists afterwards, so its volumes are listed first.
    let volumes_of_vm = match &vm {
        Some(vm) => client.volumes().await?.into_iter().filter(|volume| volume.vm.as_ref() == Some(vm)).collect(),
        None => Vec::new(),
    };

    let uefi = firmware == Some(FirmwareKind::Uefi);
    let request = AddImage { name: name.clone(), volume, iso, vm, notes, uefi, ..AddImage::default() };
    if let Some(file) = file {
        import_file(client, request, &file, format.is_some(), firmware, &pools).await?;
    } else {
        client.add_image(&request).await?;
    }

    let image = client.image(&name).await?;
    for volume in volumes_of_vm.iter().map(|volume| &volume.name).filter(|volume| !image.volumes.contains(volume)) {
        note(&format!("volume {volume} is not part of it; delete it with `pollux volume delete {volume}`"));
    }
    show(context.format, &image, |_| {
        format!("image {name} is added; create a VM from it with `pollux vm create NAME --from {name}`\n")
    })
}

fn confirm_conversion(kind: &str, name: &str) -> Result<(), CliError> {
    let what = format!("The {kind} {name} will become a read-only image. This cannot be undone.");
    confirm(&what, kind, name, "if you are sure")
}

/// Reads a disk image or an ISO, and sends it to the daemon as a new image.
async fn import_file(
    client: &ApiClient,
    mut request: AddImage,
    file: &str,
    is_raw: bool,
    firmware: Option<FirmwareKind>,
    pools: &[String],
) -> Result<(), CliError> {
    let pools = pools.to_vec();
    let source = ImageSource::find(file, is_raw).await?;
    // An explicit BIOS overrides the firmware that an OVA describes.
    if matches!(firmware, None | Some(FirmwareKind::Uefi)) {
        request = source.with_firmware(request);
    }
    if let Some(described) = &source.described {
        note_dropped_settings(described);
    }

    let (request, disk) = source.open(request, pools).await?;
    for warning in &disk.warnings {
        note(&printable(warning));
    }
    let gets_bios = firmware.is_none() && !request.image.uefi && !request.image.iso;
    if gets_bios && needs_uefi(&disk, false).await? {
        note("a BIOS cannot boot this disk; create its VMs with `--firmware uefi`");
    }

    let job = client.import_image(&request).await?;
    Box::pin(send_and_follow(client, job, &[Some(disk)])).await.map(drop)
}

async fn delete(context: &CliContext, name: &str, yes: bool) -> Result<(), CliError> {
    // An unknown name is refused before the confirmation.
    context.client.image(name).await?;
    if !yes {
        confirm(&format!("Image {name} will be deleted. This cannot be undone."), "image", name, "if you are sure")?;
    }
    let deleted = context.client.delete_image(name).await?;
    show(context.format, &deleted, |_| format!("image {name} is deleted\n"))
}

fn kind(image: &ImageView) -> String {
    match image.kind {
        ImageKind::Disk => "disk",
        ImageKind::Iso => "ISO",
        ImageKind::Template => "template",
    }
    .to_owned()
}

fn image_table(images: &[ImageView], now: u64) -> String {
    let rows = images.iter().map(|image| {
        let note = image.notes.lines().next().unwrap_or_default().to_owned();
        [
            image.name.clone(),
            kind(image),
            bytes(image.size_bytes),
            image.pools.len().to_string(),
            age(now, image.created),
            note,
        ]
    });
    table(["NAME", "KIND", "SIZE", "POOLS", "AGE", "NOTES"], &[2, 3, 4], rows)
}

fn details(image: &ImageView) -> String {
    let mut rows = vec![
        ("name", image.name.clone()),
        ("kind", kind(image)),
        ("size", bytes(image.size_bytes)),
        ("volumes", image.volumes.join(", ")),
        ("pools", image.pools.join(", ")),
    ];
    if let Some(vm) = &image.template {
        rows.extend(template_rows(vm));
    } else if image.uefi {
        rows.push(("firmware", describe_firmware(true, image.secure_boot).to_owned()));
    }
    if !image.managed_by.is_empty() {
        rows.push(("managed by", image.managed_by.clone()));
    }
    if !image.notes.is_empty() {
        rows.push(("notes", image.notes.clone()));
    }
    list(rows)
}

fn template_rows(vm: &CreateVm) -> Vec<(&'static str, String)> {
    let mut rows = vec![
        ("firmware", describe_firmware(vm.firmware() == Firmware::Uefi, vm.has_secure_boot()).to_owned()),
        ("memory", mib(vm.memory_mib())),
        ("vcpus", vm.vcpus().to_string()),
    ];
    for (position, volume) in vm.volumes.iter().enumerate() {
        let bus = match vm.bus(position) {
            DiskBus::Virtio => "virtio",
            DiskBus::Sata => "SATA",
        };
        rows.push(("disk", format!("{volume}, {bus}")));
    }
    rows.extend(vm.nics.iter().map(|nic| ("nic", describe_nic_request(nic))));
    if vm.watchdog == GuestWatchdogAction::Restart {
        rows.push(("watchdog", "restart".to_owned()));
    }
    rows
}
