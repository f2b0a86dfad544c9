//! `pollux vm insert` and `eject`: discs that come and go.

use std::path::Path;

use clap::Args;
use pollux_api::{
    ApiError, DeleteVolume, EjectDisc, ErrorCode, ErrorKind, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportVolume,
    InsertDisc, VmView, disc_name,
};
use pollux_http::client::Client;
use pollux_state::limits::{DISC_DRIVES, REPLICAS_MAX};

use super::super::{
    Context,
    afar::for_daemon,
    choosing,
    exit::{Exit, Failure},
    output::{note, show},
    suggest,
    volume::{absolute, follow},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm insert win virtio-win.iso   # a file on this node becomes a volume
  pollux vm eject win                   # the volume stays, for the next VM
  pollux vm insert win2 virtio-win
  pollux vm eject win2 --delete

A VM with a screen has two drives. It boots from a disc while its first disk is empty, or if you press Esc on its screen while it starts.";

/// Arguments of `vm insert`.
#[derive(Debug, Args)]
pub(crate) struct Insert {
    /// Name of the VM.
    name: String,
    /// ISO image on this node, or a volume with one that no VM has.
    #[arg(value_name = "FILE|VOLUME")]
    disc: String,
    /// Pool for a replica of the file's volume; up to three [default: those of the VM's first disk].
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
}

/// Arguments of `vm eject`.
#[derive(Debug, Args)]
pub(crate) struct Eject {
    /// Name of the VM.
    name: String,
    /// Volume of the disc [default: all discs].
    #[arg(value_name = "VOLUME")]
    disc: Option<String>,
    /// Take it also from a guest that has locked the tray.
    #[arg(long)]
    force: bool,
    /// Delete its volume as well.
    #[arg(long)]
    delete: bool,
}

/// A disc as the API takes it: the name of a volume, or the absolute path of a file. A file comes first, and no volume has a dot or a slash.
pub(super) fn source(disc: &str) -> Result<String, Failure> {
    let path = Path::new(disc);
    if path.is_file() || disc.contains(['.', '/']) { absolute(path) } else { Ok(disc.to_owned()) }
}

pub(super) async fn insert(context: &Context, Insert { name, disc, pools }: Insert) -> Result<(), Failure> {
    let client = &context.client;
    let (vm, disc) = (suggest::vm_named(client, &name).await?, source(&disc)?);
    let is_file = disc.starts_with('/');
    let volume = if is_file { import(client, &vm, disc, &pools).await? } else { disc };
    match client.insert_disc(&name, &InsertDisc { volume: volume.clone() }).await {
        Ok(vm) => show(context.format, &vm, |_| format!("VM {name} has disc {volume} now\n")),
        Err(error) => {
            if is_file {
                note(&format!("the image is in volume {volume}; to try again: `pollux vm insert {name} {volume}`"));
            }
            Err(suggest::for_volume(client, &volume, error).await)
        }
    }
}

/// Makes a volume of an ISO image beside the VM's disk, and returns its name.
async fn import(client: &Client, vm: &VmView, path: String, pools: &[String]) -> Result<String, Failure> {
    let name = &vm.name;
    // The copy takes long.
    if !vm.screen {
        return Err(ApiError::new(
            ErrorCode::InvalidVmState,
            format!("VM {name} has no drive for discs, which come with a screen"),
        )
        .vm(&vm.name)
        .todo(format!("run `pollux vm set {name} --screen yes`, and restart it if it runs"))
        .into());
    }
    if vm.discs.len() >= DISC_DRIVES.into() {
        return Err(ApiError::new(
            ErrorCode::LimitExceeded,
            format!("each of the {DISC_DRIVES} drives of VM {name} has a disc"),
        )
        .vm(&vm.name)
        .todo(format!("take one out first: `pollux vm eject {name} VOLUME`"))
        .into());
    }
    let volumes = client.volumes().await?;
    let first = volumes.iter().find(|volume| vm.disks.first().is_some_and(|disk| disk.volume == volume.name));
    let pools = match first {
        _ if !pools.is_empty() => choosing::places(client, pools).await?,
        Some(first) => {
            let in_sync = first.replicas.iter().filter(|replica| replica.in_sync);
            in_sync.take(REPLICAS_MAX - 1).map(|replica| replica.place.clone()).collect()
        }
        None => {
            return Err(Failure::usage(format!("VM {name} has no disk beside which the disc could be kept"))
                .todo("add --pool NODE:POOL"));
        }
    };
    let volume = disc_name(&path, |name| volumes.iter().any(|volume| volume.name == name));
    let path = for_daemon(client, path).await?;
    let (format, bytes_max) = (Some(ImageFormat::Iso), IMPORT_BYTES_MAX_DEFAULT);
    let request = ImportVolume { path, format, changes: Vec::new(), pools, size_bytes: None, bytes_max };
    match follow(client, client.import_volume(&volume, &request).await?).await?.error {
        None => Ok(volume),
        Some(error) if error.kind == ErrorKind::Unknown => Err(error.into()),
        Some(error) => Err(Failure::wrap(Exit::Failed, format!("VM {name} did not get the disc"), error)),
    }
}

pub(super) async fn eject(context: &Context, Eject { name, disc, force, delete }: Eject) -> Result<(), Failure> {
    let client = &context.client;
    let mut vm = suggest::vm_named(client, &name).await?;
    let all = || vm.discs.iter().map(|disc| disc.volume.clone()).collect();
    let discs: Vec<String> = disc.map_or_else(all, |disc| vec![disc]);
    let mut told = if discs.is_empty() { format!("VM {name} has no disc\n") } else { String::new() };
    for volume in discs {
        vm = client.eject_disc(&name, &EjectDisc { volume: volume.clone(), force }).await?;
        let fate = if delete {
            let generation = client.volume(&volume).await?.generation;
            client.delete_volume(&volume, &DeleteVolume { generation }).await?;
            "is deleted".to_owned()
        } else {
            format!("stays, for another VM or `pollux volume delete {volume}`")
        };
        told += &format!("VM {name} has disc {volume} no more; its volume {fate}\n");
    }
    show(context.format, &vm, |_| told)
}
