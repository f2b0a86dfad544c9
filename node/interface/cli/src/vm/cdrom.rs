//! `pollux vm insert` and `eject`: changing CD-ROM media.

use std::path::Path;

use clap::Args;
use pollux_api::{
    ApiError, DeleteVolume, EjectIso, ErrorCode, ErrorKind, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportVolume,
    InsertIso, PlanDevices, VmView, VolumeView, iso_volume_name,
};
use pollux_http::client::ApiClient;
use pollux_state::limits::{CDROM_DRIVES, REPLICAS_MAX};

use crate::{
    CliContext,
    dry_run::{is_unsupported, preview_devices},
    exit::{CliError, CliExit},
    output::{note, show},
    remote::upload_if_remote,
    suggest,
    volume::{absolute, follow},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm insert win virtio-win.iso   # a file on this node becomes a volume
  pollux vm eject win                   # the volume stays, for the next VM
  pollux vm insert win2 virtio-win
  pollux vm eject win2 --delete

A VM with a screen has two CD-ROM drives. It boots from an ISO while its first disk is empty, or if you press Esc on \
its screen while it starts.";

/// Arguments of `vm insert`.
#[derive(Debug, Args)]
pub(crate) struct InsertIsoArgs {
    /// Name of the VM.
    name: String,
    /// ISO file on this node, an ISO volume that no VM uses, or an ISO of `pollux image list`.
    #[arg(value_name = "FILE|VOLUME")]
    iso: String,
    /// Pool for a replica of the file's volume; up to three [default: those of the VM's first disk].
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
    /// Validate the change and show its effect, but change nothing. A file and its pools are not checked.
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `vm eject`.
#[derive(Debug, Args)]
pub(crate) struct EjectArgs {
    /// Name of the VM.
    name: String,
    /// Volume of the ISO [default: all ISOs].
    #[arg(value_name = "VOLUME")]
    iso: Option<String>,
    /// Eject even if the guest has locked the tray.
    #[arg(long)]
    force: bool,
    /// Delete its volume as well.
    #[arg(long)]
    delete: bool,
    /// Validate the change and show its effect, but change nothing.
    #[arg(long, conflicts_with = "delete")]
    dry_run: bool,
}

/// Resolves an ISO argument to a volume name or an absolute path. An existing file wins, and volume names contain no
/// dot or slash.
pub(super) fn iso_source(iso: &str) -> Result<String, CliError> {
    let path = Path::new(iso);
    if path.is_file() || iso.contains(['.', '/']) { absolute(path) } else { Ok(iso.to_owned()) }
}

pub(super) async fn insert(context: &CliContext, verb: InsertIsoArgs) -> Result<(), CliError> {
    let InsertIsoArgs { name, iso, pools, dry_run } = verb;
    let client = &context.client;
    let vm = suggest::find_vm(client, &name).await?;

    let iso = iso_source(&iso)?;
    let is_file = iso.starts_with('/');
    let is_image = !is_file && client.volume(&iso).await.is_err() && client.image(&iso).await.is_ok();
    // A file or an image needs a new volume first.
    let is_new = is_file || is_image;
    let volumes = if is_new { client.volumes().await? } else { Vec::new() };
    let is_taken = |name: &str| name == iso || volumes.iter().any(|volume| volume.name == name);
    let volume = if is_new { iso_volume_name(&iso, is_taken) } else { iso.clone() };

    let planned = if is_new {
        PlanDevices { insert_new: Some(volume.clone()), ..PlanDevices::default() }
    } else {
        PlanDevices { insert: Some(volume.clone()), ..PlanDevices::default() }
    };
    if dry_run {
        return preview_devices(context, &name, planned).await;
    }

    if is_new {
        // Check before the slow copy.
        match client.plan_devices(&name, &planned).await {
            Ok(_) => {}
            Err(error) if is_unsupported(&error) => check_free_drive(&vm)?,
            Err(error) => return Err(error.into()),
        }
        let pools = iso_pools(&vm, &volumes, &pools)?;
        if is_image {
            let request = pollux_api::VolumeFromImage { name: volume.clone(), size_bytes: None, pools };
            client.volume_from_image(&iso, &request).await?;
        } else {
            import(client, &name, &volume, iso, pools).await?;
        }
    }

    match client.insert_iso(&name, &InsertIso { volume: volume.clone() }).await {
        Ok(vm) => show(context.format, &vm, |_| format!("inserted ISO {volume} into VM {name}\n")),
        Err(error) => {
            if is_new {
                note(&format!("the image is in volume {volume}; to try again: `pollux vm insert {name} {volume}`"));
            }
            Err(suggest::for_volume(client, &volume, error).await)
        }
    }
}

/// For a daemon without dry runs, which would refuse only after the copy, and leave its volume behind.
fn check_free_drive(vm: &VmView) -> Result<(), CliError> {
    let name = &vm.name;
    let error = if !vm.screen {
        ApiError::new(ErrorCode::InvalidVmState, format!("VM {name} has no CD-ROM drive; only VMs with a screen do"))
            .hint(format!("run `pollux vm set {name} --screen yes`, and restart it if it runs"))
    } else if vm.discs.len() >= CDROM_DRIVES.into() {
        ApiError::new(ErrorCode::LimitExceeded, format!("all {CDROM_DRIVES} CD-ROM drives of VM {name} are in use"))
            .hint(format!("eject one first: `pollux vm eject {name} VOLUME`"))
    } else {
        return Ok(());
    };
    Err(error.vm(name).into())
}

/// The pools for a new ISO volume: the `named` ones, or those of the VM's first disk.
fn iso_pools(vm: &VmView, volumes: &[VolumeView], named: &[String]) -> Result<Vec<String>, CliError> {
    if !named.is_empty() {
        return Ok(named.to_vec());
    }
    let is_first_disk = |volume: &&VolumeView| vm.disks.first().is_some_and(|disk| disk.volume == volume.name);
    let Some(first_disk) = volumes.iter().find(is_first_disk) else {
        let why = format!("VM {} has no disk whose pools could hold the ISO", vm.name);
        return Err(CliError::usage(why).hint("add --pool NODE:POOL"));
    };
    let in_sync = first_disk.replicas.iter().filter(|replica| replica.in_sync);
    Ok(in_sync.take(REPLICAS_MAX - 1).map(|replica| replica.place.clone()).collect())
}

async fn import(client: &ApiClient, vm: &str, volume: &str, path: String, pools: Vec<String>) -> Result<(), CliError> {
    let path = upload_if_remote(client, path).await?;
    let format = Some(ImageFormat::Iso);
    let bytes_max = IMPORT_BYTES_MAX_DEFAULT;
    let request =
        ImportVolume { path, format, changes: Vec::new(), pools, size_bytes: None, bytes_max, streamed_bytes: None };
    let job = client.import_volume(volume, &request).await?;
    match follow(client, job).await?.error {
        None => Ok(()),
        Some(error) if error.kind == ErrorKind::Unknown => Err(error.into()),
        Some(error) => Err(CliError::wrap(CliExit::Failed, format!("cannot insert the ISO into VM {vm}"), error)),
    }
}

pub(super) async fn eject(context: &CliContext, verb: EjectArgs) -> Result<(), CliError> {
    let EjectArgs { name, iso, force, delete, dry_run } = verb;
    let client = &context.client;
    let mut vm = suggest::find_vm(client, &name).await?;
    let isos: Vec<String> = match iso {
        Some(iso) => vec![iso],
        None => vm.discs.iter().map(|iso| iso.volume.clone()).collect(),
    };
    if dry_run {
        return preview_devices(context, &name, PlanDevices { eject: isos, ..PlanDevices::default() }).await;
    }

    let mut message = if isos.is_empty() { format!("VM {name} has no ISO\n") } else { String::new() };
    for volume in isos {
        vm = client.eject_iso(&name, &EjectIso { volume: volume.clone(), force }).await?;
        let outcome = if delete {
            let generation = client.volume(&volume).await?.generation;
            client.delete_volume(&volume, &DeleteVolume { generation, now: false }).await?;
            "is deleted".to_owned()
        } else {
            format!("stays, for another VM or `pollux volume delete {volume}`")
        };
        message += &format!("ejected ISO {volume} from VM {name}; its volume {outcome}\n");
    }
    show(context.format, &vm, |_| message)
}
