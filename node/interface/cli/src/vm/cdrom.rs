//! `pollux vm insert` and `eject`: changing CD-ROM media.

use std::path::Path;

use clap::Args;
use pollux_api::{
    ApiError, DeleteVolume, EjectDisc, ErrorCode, ErrorKind, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportVolume,
    InsertDisc, VmView, iso_volume_name,
};
use pollux_http::client::Client;
use pollux_state::limits::{CDROM_DRIVES, REPLICAS_MAX};

use super::super::{
    CliContext,
    exit::{CliError, CliExit},
    output::{note, show},
    pool_selection,
    remote::upload_if_remote,
    suggest,
    volume::{absolute, follow},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm insert win virtio-win.iso   # a file on this node becomes a volume
  pollux vm eject win                   # the volume stays, for the next VM
  pollux vm insert win2 virtio-win
  pollux vm eject win2 --delete

A VM with a screen has two CD-ROM drives. It boots from an ISO while its first disk is empty, or if you press Esc on its screen while it starts.";

/// Arguments of `vm insert`.
#[derive(Debug, Args)]
pub(crate) struct InsertIsoArgs {
    /// Name of the VM.
    name: String,
    /// ISO image on this node, or an ISO volume that no VM uses.
    #[arg(value_name = "FILE|VOLUME")]
    disc: String,
    /// Pool for a replica of the file's volume; up to three [default: those of the VM's first disk].
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
}

/// Arguments of `vm eject`.
#[derive(Debug, Args)]
pub(crate) struct EjectArgs {
    /// Name of the VM.
    name: String,
    /// Volume of the ISO [default: all ISOs].
    #[arg(value_name = "VOLUME")]
    disc: Option<String>,
    /// Eject even if the guest has locked the tray.
    #[arg(long)]
    force: bool,
    /// Delete its volume as well.
    #[arg(long)]
    delete: bool,
}

/// Resolves an ISO argument to a volume name or an absolute path. An existing file wins, and volume names contain no
/// dot or slash.
pub(super) fn iso_source(disc: &str) -> Result<String, CliError> {
    let path = Path::new(disc);
    if path.is_file() || disc.contains(['.', '/']) { absolute(path) } else { Ok(disc.to_owned()) }
}

pub(super) async fn insert(
    context: &CliContext,
    InsertIsoArgs { name, disc, pools }: InsertIsoArgs,
) -> Result<(), CliError> {
    let client = &context.client;
    let (vm, disc) = (suggest::find_vm(client, &name).await?, iso_source(&disc)?);
    let is_file = disc.starts_with('/');
    let volume = if is_file { import(client, &vm, disc, &pools).await? } else { disc };
    match client.insert_disc(&name, &InsertDisc { volume: volume.clone() }).await {
        Ok(vm) => show(context.format, &vm, |_| format!("inserted ISO {volume} into VM {name}\n")),
        Err(error) => {
            if is_file {
                note(&format!("the image is in volume {volume}; to try again: `pollux vm insert {name} {volume}`"));
            }
            Err(suggest::for_volume(client, &volume, error).await)
        }
    }
}

/// Imports an ISO image into a volume next to the VM's disk, and returns its name.
async fn import(client: &Client, vm: &VmView, path: String, pools: &[String]) -> Result<String, CliError> {
    let name = &vm.name;
    // Check before the slow copy.
    if !vm.screen {
        return Err(ApiError::new(
            ErrorCode::InvalidVmState,
            format!("VM {name} has no CD-ROM drive; only VMs with a screen do"),
        )
        .vm(&vm.name)
        .todo(format!("run `pollux vm set {name} --screen yes`, and restart it if it runs"))
        .into());
    }
    if vm.discs.len() >= CDROM_DRIVES.into() {
        return Err(ApiError::new(
            ErrorCode::LimitExceeded,
            format!("all {CDROM_DRIVES} CD-ROM drives of VM {name} are in use"),
        )
        .vm(&vm.name)
        .todo(format!("eject one first: `pollux vm eject {name} VOLUME`"))
        .into());
    }
    let volumes = client.volumes().await?;
    let first = volumes.iter().find(|volume| vm.disks.first().is_some_and(|disk| disk.volume == volume.name));
    let pools = match first {
        _ if !pools.is_empty() => pool_selection::select_pools(client, pools).await?,
        Some(first) => {
            let in_sync = first.replicas.iter().filter(|replica| replica.in_sync);
            in_sync.take(REPLICAS_MAX - 1).map(|replica| replica.place.clone()).collect()
        }
        None => {
            return Err(CliError::usage(format!("VM {name} has no disk whose pools could hold the ISO"))
                .todo("add --pool NODE:POOL"));
        }
    };
    let volume = iso_volume_name(&path, |name| volumes.iter().any(|volume| volume.name == name));
    let path = upload_if_remote(client, path).await?;
    let (format, bytes_max) = (Some(ImageFormat::Iso), IMPORT_BYTES_MAX_DEFAULT);
    let request = ImportVolume { path, format, changes: Vec::new(), pools, size_bytes: None, bytes_max };
    match follow(client, client.import_volume(&volume, &request).await?).await?.error {
        None => Ok(volume),
        Some(error) if error.kind == ErrorKind::Unknown => Err(error.into()),
        Some(error) => Err(CliError::wrap(CliExit::Failed, format!("cannot insert the ISO into VM {name}"), error)),
    }
}

pub(super) async fn eject(
    context: &CliContext,
    EjectArgs { name, disc, force, delete }: EjectArgs,
) -> Result<(), CliError> {
    let client = &context.client;
    let mut vm = suggest::find_vm(client, &name).await?;
    let all = || vm.discs.iter().map(|disc| disc.volume.clone()).collect();
    let isos: Vec<String> = disc.map_or_else(all, |disc| vec![disc]);
    let mut message = if isos.is_empty() { format!("VM {name} has no ISO\n") } else { String::new() };
    for volume in isos {
        vm = client.eject_disc(&name, &EjectDisc { volume: volume.clone(), force }).await?;
        let outcome = if delete {
            let generation = client.volume(&volume).await?.generation;
            client.delete_volume(&volume, &DeleteVolume { generation }).await?;
            "is deleted".to_owned()
        } else {
            format!("stays, for another VM or `pollux volume delete {volume}`")
        };
        message += &format!("ejected ISO {volume} from VM {name}; its volume {outcome}\n");
    }
    show(context.format, &vm, |_| message)
}
