//! `pollux volume`: virtual disks that belong to the cluster.

mod accept_stale_replica;
pub(crate) mod import_export;
mod migrate;
pub(crate) mod progress;
pub(crate) mod redundancy_warnings;
mod replace_lockstep_secondary;
mod verify;
mod view;
mod wait;

use std::time::Duration;

use clap::{Args, Subcommand};
use pollux_api::{
    AddReplica, ApiError, AttachVolume, CreateVolume, DeleteVolume, ErrorCode, ErrorKind, GrowVolume, PlanDevices,
    RenameVolume, SetVolume, VolumeHealth, VolumeView, size::size,
};
use pollux_display::natural_order::naturally_sorted;
use pollux_http::client::ApiClient;
use pollux_state::limits::INITIAL_REPLICAS_MAX;

pub(crate) use import_export::{absolute, follow, image_format, send_and_follow};
pub(crate) use view::serial;

use super::{
    CliContext,
    dry_run::preview_devices,
    exit::CliError,
    output::{bytes, note, now_ms, pluralize, show},
    protection_loss::LockstepVmsBeforeCommand,
    suggest, undelete,
};

const EXAMPLES: &str = "Examples:
  pollux volume create data --size 10G --pool n1:fast --pool n2:fast
  pollux vm create web --volume root --volume data --nic br0

Each named pool gets one replica. Volumes are sparse: they take space as the guest writes. `pollux pool list` shows \
the free space, and the space that all volumes would need when full (PROVISIONED).";

const GROW_HELP: &str = "\
The guest sees the new size immediately, even while it runs. It has to enlarge its partition and file system itself: \
`growpart /dev/vda 1`, then `resize2fs /dev/vda1` (ext4) or `xfs_growfs /` (XFS).";

const ATTACH_HELP: &str = "\
A running guest sees the disk immediately. With --boot, which needs a stopped VM, the volume becomes its first disk, \
from which the firmware boots if the VM has no kernel.";

const DETACH_HELP: &str = "Unmount its file systems first if the VM is running: the guest loses the disk immediately.";

/// Volume commands.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeSubcommand {
    /// Create a volume with one to three replicas, and wait until they exist.
    #[command(after_help = EXAMPLES)]
    Create(CreateVolumeArgs),
    /// Import a disk image on this node as a new volume: raw, qcow2, VMDK, VHD, VHDX, VDI, OVA and others.
    #[command(after_help = import_export::EXAMPLES)]
    Import(import_export::ImportVolumeArgs),
    /// Export a volume or a snapshot to an image on this node. No VM may be running with it.
    #[command(after_help = import_export::EXPORT_EXAMPLES)]
    Export(import_export::ExportVolumeArgs),
    /// List all volumes.
    List(crate::list_filter::ListFilterArgs),
    /// Show one volume: its VM, and the state of each replica.
    Show {
        /// Name of the volume.
        name: String,
    },
    /// Continue with a stale replica of a volume whose current replicas are permanently lost.
    #[command(long_about = accept_stale_replica::LONG_HELP)]
    Accept(accept_stale_replica::AcceptStaleReplicaArgs),
    /// Rename a volume. Its VM may be running.
    Rename {
        /// Current name.
        name: String,
        /// New name.
        new: String,
    },
    /// Set the number of replicas of a volume, its serial number or its tags.
    Set {
        /// Name of the volume.
        name: String,
        /// Serial number in the guest, as in /dev/disk/by-id/virtio-SERIAL: 1 to 20 letters, digits, `-`, `_` and `.`.
        /// No VM may be running with the volume.
        #[arg(long, value_name = "SERIAL", required_unless_present_any = ["replicas", "tags", "managed_by"])]
        serial: Option<String>,
        /// Number of replicas, 1 to 3. The cluster chooses pools for new ones; `volume replica remove` deletes one.
        #[arg(long, value_name = "N")]
        replicas: Option<u32>,
        /// Replace its tags; `--tags ""` removes them. An attached volume also has the tags of its VM.
        #[arg(long, value_name = "TAG,...", value_delimiter = ',')]
        tags: Option<Vec<String>>,
        /// Hand it over to this site of `pollux apply`; '': to none, so that no site prunes it.
        #[arg(long, value_name = "SITE")]
        managed_by: Option<String>,
    },
    /// Enlarge a volume. Its VM may be running.
    #[command(after_help = GROW_HELP)]
    Grow(GrowVolumeArgs),
    /// Delete a volume and its data. It must not be attached to a VM.
    Delete {
        /// Name of the volume.
        name: String,
        /// Delete permanently, without a day for `pollux volume undelete`.
        #[arg(long)]
        now: bool,
        /// Skip the confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Bring back a volume that was deleted within the last day.
    Undelete(undelete::UndeleteArgs),
    /// Remove the data of a deleted volume now. Neither it nor a deleted VM that had it can be undeleted afterwards.
    Purge {
        /// The name that it had, or its ID if several had that name.
        #[arg(value_name = "OLD")]
        name: String,
    },
    /// Attach a volume to a VM. The VM may be running.
    #[command(after_help = ATTACH_HELP)]
    Attach(AttachVolumeArgs),
    /// Detach a volume from its VM. The VM may be running.
    #[command(after_help = DETACH_HELP)]
    Detach {
        /// Name of the volume.
        name: String,
        /// Validate the change and show its effect, but change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Migrate a replica to another pool or node (storage migration). The VM may be running.
    #[command(after_help = migrate::EXAMPLES)]
    Move(migrate::MoveVolumeArgs),
    /// Compare the replicas of a volume. The VM may be running.
    #[command(after_help = verify::EXAMPLES)]
    Verify(verify::VerifyVolumeArgs),
    /// Add or remove replicas of a volume.
    #[command(subcommand, arg_required_else_help = true)]
    Replica(ReplicaSubcommand),
}

/// Arguments of `volume create`.
#[derive(Debug, Args)]
pub(crate) struct CreateVolumeArgs {
    /// Name of the volume: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
    name: String,
    /// Size that the guest sees, such as 512M, 10G or 2T.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    size: u64,
    /// Pool for a replica; repeatable, one to three. A name without its node, such as `fast`, means the pools of that
    /// name on two nodes [default: the cluster's default pool, or those with the most room, on two nodes].
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
    /// Do not wait until the replicas exist.
    #[arg(long)]
    detach: bool,
    /// Maximum time to wait.
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Arguments of `volume grow`.
#[derive(Debug, Args)]
pub(crate) struct GrowVolumeArgs {
    /// Name of the volume.
    name: String,
    /// New size, larger than the current one.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    size: u64,
}

/// Arguments of `volume attach`.
#[derive(Debug, Args)]
pub(crate) struct AttachVolumeArgs {
    /// Name of the volume.
    name: String,
    /// VM that gets the volume.
    #[arg(long, value_name = "VM")]
    vm: String,
    /// Attach it as the first disk.
    #[arg(long)]
    boot: bool,
    /// Validate the change and show its effect, but change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// Replica commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ReplicaSubcommand {
    /// Add a replica in another pool. It is filled in the background, and protects the data once it is in sync.
    Add(ReplicaArgs),
    /// Delete a replica and its data. The last in-sync replica cannot be removed.
    Remove(ReplicaArgs),
}

/// A volume and a pool.
#[derive(Debug, Args)]
pub(crate) struct ReplicaArgs {
    /// Name of the volume.
    name: String,
    /// Pool of the replica.
    #[arg(value_name = "NODE:POOL")]
    pool: String,
}

pub(crate) async fn run(context: &CliContext, verb: VolumeSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    match verb {
        VolumeSubcommand::Create(verb) => create(context, verb).await,
        VolumeSubcommand::Import(verb) => import_export::import(context, verb).await,
        VolumeSubcommand::Export(verb) => import_export::export(context, verb).await,
        VolumeSubcommand::List(filter) => context.show_read(&client.list_volumes(&filter.into()).await?, |volumes| {
            view::volume_table(&naturally_sorted(volumes.as_slice(), |volume| &volume.name))
        }),
        VolumeSubcommand::Show { name } => {
            let volume = suggest::or_similar_volume(client, &name, client.volume(&name).await).await?;
            context.show_read(&volume, |volume| view::volume_details(volume, now_ms()))
        }
        VolumeSubcommand::Grow(verb) => grow(context, verb).await,
        VolumeSubcommand::Accept(verb) => accept_stale_replica::run(context, verb).await,
        VolumeSubcommand::Rename { name, new } => {
            let renamed = client.rename_volume(&name, &RenameVolume { name: new }).await;
            let volume = suggest::or_similar_volume(client, &name, renamed).await?;
            show(context.format, &volume, |volume| format!("volume {name} is renamed to {}\n", volume.name))
        }
        VolumeSubcommand::Set { name, serial, replicas, tags, managed_by } => {
            // `--tags ""` arrives as one empty tag.
            let tags = tags.map(|tags| tags.into_iter().filter(|tag| !tag.is_empty()).collect());
            set(context, &name, &SetVolume { serial, replicas, tags, managed_by }).await
        }
        VolumeSubcommand::Delete { name, now, yes } => delete(context, &name, now, yes).await,
        VolumeSubcommand::Undelete(verb) => undelete::volume(context, verb).await,
        VolumeSubcommand::Purge { name } => undelete::purge_volume(context, &name).await,
        VolumeSubcommand::Attach(verb) => attach(context, verb).await,
        VolumeSubcommand::Detach { name, dry_run } => detach(context, name, dry_run).await,
        VolumeSubcommand::Move(verb) => migrate::run(context, verb).await,
        VolumeSubcommand::Verify(verb) => verify::run(context, verb).await,
        VolumeSubcommand::Replica(ReplicaSubcommand::Add(verb)) => add_replica(context, verb).await,
        VolumeSubcommand::Replica(ReplicaSubcommand::Remove(verb)) => remove_replica(context, verb).await,
    }
}

async fn grow(context: &CliContext, GrowVolumeArgs { name, size }: GrowVolumeArgs) -> Result<(), CliError> {
    let client = &context.client;
    let response = client.grow_volume(&name, &GrowVolume { size_bytes: size }).await;
    let volume = suggest::or_similar_volume(client, &name, response).await?;
    if let Some(trouble) = &volume.trouble {
        note(&format!("warning: {trouble}"));
    }
    show(context.format, &volume, |volume| {
        format!("volume {} has grown to {}\n", volume.name, bytes(volume.size_bytes))
    })
}

async fn set(context: &CliContext, name: &str, request: &SetVolume) -> Result<(), CliError> {
    let client = &context.client;
    let response = client.set_volume(name, request).await;
    let volume = suggest::or_similar_volume(client, name, response).await?;
    show(context.format, &volume, |volume| {
        let places: Vec<&str> = volume.replicas.iter().map(|replica| replica.place.as_str()).collect();
        format!("volume {name} has the serial number {}, and replicas in {}\n", volume.serial, places.join(", "))
    })
}

async fn attach(context: &CliContext, verb: AttachVolumeArgs) -> Result<(), CliError> {
    let client = &context.client;
    let AttachVolumeArgs { name, vm, boot, dry_run } = verb;
    if dry_run {
        return preview_devices(context, &vm, PlanDevices { attach: Some(name), boot, ..PlanDevices::default() }).await;
    }

    let request = AttachVolume { vm, boot };
    let volume = match client.attach_volume(&name, &request).await {
        // Either name may be the one that does not exist.
        Err(error) if error.kind == ErrorKind::NotFound && client.volume(&name).await.is_ok() => {
            return Err(suggest::for_vm(client, &request.vm, error).await);
        }
        attached => suggest::or_similar_volume(client, &name, attached).await?,
    };

    let vm = client.vm(&request.vm).await;
    let is_sata = vm.is_ok_and(|vm| vm.disks.iter().any(|disk| disk.volume == name && disk.sata));
    let prefix = if is_sata { "ata-QEMU_HARDDISK_" } else { "virtio-" };
    let device = format!("/dev/disk/by-id/{prefix}{}", view::serial(&volume));
    show(context.format, &volume, |_| {
        format!("volume {name} is attached to VM {}; in the guest it is {device}\n", request.vm)
    })
}

async fn detach(context: &CliContext, name: String, dry_run: bool) -> Result<(), CliError> {
    let client = &context.client;
    if dry_run {
        let Some(vm) = client.volume(&name).await?.vm else {
            let message = format!("volume {name} is not attached to a VM");
            return Err(ApiError::new(ErrorCode::InvalidVolumeState, message).volume(name).into());
        };
        return preview_devices(context, &vm, PlanDevices { detach: Some(name), ..PlanDevices::default() }).await;
    }

    let volume = suggest::or_similar_volume(client, &name, client.detach_volume(&name).await).await?;
    show(context.format, &volume, |volume| format!("volume {} is detached\n", volume.name))
}

async fn add_replica(context: &CliContext, ReplicaArgs { name, pool }: ReplicaArgs) -> Result<(), CliError> {
    let client = &context.client;
    let response = client.add_replica(&name, &AddReplica { pool: pool.clone() }).await;
    let volume = or_similar_volume_or_pool(client, &name, &pool, response).await?;
    let next = format!("see the progress of the copy with `pollux volume show {name}`");
    show(context.format, &volume, |_| format!("volume {name} gets a replica in {pool}; {next}\n"))
}

async fn remove_replica(context: &CliContext, ReplicaArgs { name, pool }: ReplicaArgs) -> Result<(), CliError> {
    let client = &context.client;
    redundancy_warnings::warn(client, &name, redundancy_warnings::VolumeReplicaChange::Remove(&pool)).await;
    let paired = LockstepVmsBeforeCommand::capture(context).await;

    Box::pin(replace_lockstep_secondary::before_replica_removal(client, &name, &pool)).await?;
    let response = client.remove_replica(&name, &pool).await;
    paired.warn_of_losses(context).await;

    let volume = or_similar_volume_or_pool(client, &name, &pool, response).await?;
    let left = volume.replicas.len();
    show(context.format, &volume, |_| format!("the replica of volume {name} in {pool} is removed; {left} left\n"))
}

async fn create(context: &CliContext, verb: CreateVolumeArgs) -> Result<(), CliError> {
    let client = &context.client;
    let count = verb.pools.len();
    if count > INITIAL_REPLICAS_MAX {
        let why = format!("{count} pools are given, and a new volume can have at most {INITIAL_REPLICAS_MAX} replicas");
        return Err(CliError::usage(why));
    }

    let request = CreateVolume { name: verb.name, size_bytes: verb.size, pools: verb.pools, managed_by: String::new() };
    let mut volume = match client.create_volume(&request).await {
        Ok(volume) => volume,
        Err(error) => return Err(suggest::for_pools(client, &request.pools, error).await),
    };
    if !verb.detach {
        volume = wait::until_created(client, volume, verb.timeout).await?;
    }

    show(context.format, &volume, |volume| {
        let places: Vec<&str> = volume.replicas.iter().map(|replica| replica.place.as_str()).collect();
        let how = if volume.health == VolumeHealth::Making { "is being created" } else { "is ready" };
        format!("volume {} of {} {how}, in {}\n", volume.name, bytes(volume.size_bytes), places.join(" and "))
    })
}

async fn delete(context: &CliContext, name: &str, now: bool, yes: bool) -> Result<(), CliError> {
    let client = &context.client;
    let volume = suggest::or_similar_volume(client, name, client.volume(name).await).await?;
    if let Some(vm) = &volume.vm {
        // A request that must fail is refused before the confirmation.
        let why = format!("volume {name} is attached to VM {vm}");
        let hint = format!("detach it first: `pollux volume detach {name}`");
        return Err(ApiError::new(ErrorCode::InvalidVolumeState, why).volume(name).vm(vm.as_str()).hint(hint).into());
    }

    // An older daemon would refuse `now`, and always deletes permanently.
    let now_if_supported = now && undelete::is_supported(context).await?;
    let size = bytes(volume.size_bytes);
    let replicas = pluralize(volume.replicas.len() as u64, "replica");
    let what = format!("Volume {name} ({size}) and its data will be deleted, on {replicas}.");
    undelete::Outlook::of(context, &[name], now).await.confirm(&what, "volume", name, yes)?;

    let mut generation = volume.generation;
    let response = loop {
        let response = client.delete_volume(name, &DeleteVolume { generation, now: now_if_supported }).await;
        // Adding or removing a replica also changes the generation. With --yes the user never saw it, so retry.
        let may_retry = yes && response.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict);
        if !may_retry {
            break response;
        }
        let Ok(current) = client.volume(name).await else { break response };
        let is_same_unattached_volume = current.id == volume.id && current.vm.is_none();
        if !is_same_unattached_volume || current.generation <= generation {
            break response;
        }
        generation = current.generation;
    };
    let deleted = suggest::or_similar_volume(client, name, response).await?;
    show(context.format, &deleted, |volume| format!("volume {} is deleted\n", volume.name))
}

/// Passes on a response about a volume and a pool. The lists of names tell which of the two does not exist; the error's
/// text may not.
async fn or_similar_volume_or_pool(
    client: &ApiClient,
    name: &str,
    pool: &str,
    response: Result<VolumeView, ApiError>,
) -> Result<VolumeView, CliError> {
    match response {
        Err(error) if error.kind == ErrorKind::NotFound && client.volume(name).await.is_ok() => {
            Err(suggest::for_pool(client, pool, error).await)
        }
        response => suggest::or_similar_volume(client, name, response).await,
    }
}
