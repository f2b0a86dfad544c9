//! `pollux volume`: virtual disks that belong to the cluster.

mod accept;
mod following;
mod moving;
pub(crate) mod redundancy;
mod second_node;
mod transfer;
mod verify;
mod view;
mod wait;

use std::time::Duration;

use clap::{Args, Subcommand};
use pollux_api::{
    AddReplica, ApiError, AttachVolume, CreateVolume, DeleteVolume, ErrorCode, ErrorKind, GrowVolume, RenameVolume,
    SetVolume, VolumeHealth, VolumeView, size::size,
};
use pollux_state::limits::REPLICAS_AT_FIRST_MAX;

pub(crate) use transfer::{absolute, follow, image_format};
pub(crate) use view::serial;

use super::{
    Context, choosing,
    confirm::confirm,
    exit::Failure,
    exposed::Paired,
    output::{bytes, note, now_ms, show},
    suggest,
};

const EXAMPLES: &str = "Examples:
  pollux volume create data --size 10G --pool n1:fast --pool n2:fast
  pollux vm create web --volume root --volume data --nic br0

Each named pool gets one replica. Volumes are sparse: they take space as the guest writes. `pollux pool list` shows the free space, and
the space that all volumes would need when full (PROMISED).";

const GROWN: &str = "The guest sees the new size at once, also while it runs. It has to enlarge its partition and file system itself: `growpart /dev/vda 1`, \
then `resize2fs /dev/vda1` (ext4) or `xfs_growfs /` (XFS).";

const ATTACHED: &str = "A running guest sees the disk at once. With --boot, which needs a stopped VM, the volume becomes its first disk, from which \
the firmware boots if the VM has no kernel.";

const DETACHED: &str = "Unmount its file systems first if the VM is running: the guest loses the disk at once.";

/// Verbs about volumes.
#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// Create a volume with one to three replicas, and wait until they exist.
    #[command(after_help = EXAMPLES)]
    Create(Create),
    /// Import a disk image on this node as a new volume: raw, qcow2, VMDK, VHD or OVA.
    #[command(after_help = transfer::EXAMPLES)]
    Import(transfer::Import),
    /// Export a volume or a snapshot to an image on this node. No VM may be running with it.
    #[command(after_help = transfer::EXPORT_EXAMPLES)]
    Export(transfer::Export),
    /// List all volumes.
    List,
    /// Show one volume: its VM, and the state of each replica.
    Show {
        /// Name of the volume.
        name: String,
    },
    /// Continue with an older copy of a volume whose newest copies are lost for good.
    #[command(long_about = accept::DANGER)]
    Accept(accept::Accept),
    /// Rename a volume. Its VM may be running.
    Rename {
        /// Current name.
        name: String,
        /// New name.
        new: String,
    },
    /// Set the serial number of a volume. No VM may be running with it.
    Set {
        /// Name of the volume.
        name: String,
        /// Serial number in the guest, as in /dev/disk/by-id/virtio-SERIAL: 1 to 20 letters, digits, `-`, `_` and `.`.
        #[arg(long, value_name = "SERIAL")]
        serial: String,
    },
    /// Enlarge a volume. Its VM may be running.
    #[command(after_help = GROWN)]
    Grow(Grow),
    /// Delete a volume and its data. It must not be attached to a VM.
    Delete {
        /// Name of the volume.
        name: String,
        /// Skip the confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Attach a volume to a VM. The VM may be running.
    #[command(after_help = ATTACHED)]
    Attach(Attach),
    /// Detach a volume from its VM. The VM may be running.
    #[command(after_help = DETACHED)]
    Detach {
        /// Name of the volume.
        name: String,
    },
    /// Move a replica to another pool or node. The VM may be running.
    #[command(after_help = moving::EXAMPLES)]
    Move(moving::Move),
    /// Compare the replicas of a volume. The VM may be running.
    #[command(after_help = verify::EXAMPLES)]
    Verify(verify::Verify),
    /// Add or remove replicas of a volume.
    #[command(subcommand, arg_required_else_help = true)]
    Replica(Replica),
}

/// Arguments of `volume create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the volume: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
    name: String,
    /// Size that the guest sees, such as 512M, 10G or 2T.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    size: u64,
    /// Pool for a replica; repeatable, one to three. A name without its node, such as `fast`, means the pools of that name on two nodes.
    #[arg(long = "pool", value_name = "NODE:POOL", required = true)]
    pools: Vec<String>,
    /// Do not wait until the replicas exist.
    #[arg(long)]
    detach: bool,
    /// Longest wait.
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Arguments of `volume grow`.
#[derive(Debug, Args)]
pub(crate) struct Grow {
    /// Name of the volume.
    name: String,
    /// New size, larger than the current one.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    size: u64,
}

/// Arguments of `volume attach`.
#[derive(Debug, Args)]
pub(crate) struct Attach {
    /// Name of the volume.
    name: String,
    /// VM that gets the volume.
    #[arg(long, value_name = "VM")]
    vm: String,
    /// Attach it as the first disk.
    #[arg(long)]
    boot: bool,
}

/// Verbs about replicas.
#[derive(Debug, Subcommand)]
pub(crate) enum Replica {
    /// Add a replica in another pool. It is filled in the background, and protects the data once it is in sync.
    Add(Place),
    /// Delete a replica and its data. The last replica in sync cannot be removed.
    Remove(Place),
}

/// A volume and a pool.
#[derive(Debug, Args)]
pub(crate) struct Place {
    /// Name of the volume.
    name: String,
    /// Pool of the replica.
    #[arg(value_name = "NODE:POOL")]
    pool: String,
}

pub(crate) async fn run(context: &Context, verb: Volume) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        Volume::Create(verb) => create(context, verb).await,
        Volume::Import(verb) => transfer::import(context, verb).await,
        Volume::Export(verb) => transfer::export(context, verb).await,
        Volume::List => context.show_read(&client.volumes().await?, |volumes| view::many(volumes)),
        Volume::Show { name } => match client.volume(&name).await {
            Ok(volume) => context.show_read(&volume, |volume| view::single(volume, now_ms())),
            Err(error) => Err(suggest::for_volume(client, &name, error).await),
        },
        Volume::Grow(Grow { name, size }) => {
            let grown = client.grow_volume(&name, &GrowVolume { size_bytes: size }).await;
            grown.iter().flat_map(|volume| &volume.trouble).for_each(|why| note(&format!("warning: {why}")));
            told(context, &name, grown, |volume| {
                format!("volume {} has grown to {}\n", volume.name, bytes(volume.size_bytes))
            })
            .await
        }
        Volume::Accept(verb) => accept::run(context, verb).await,
        Volume::Rename { name, new } => {
            let renamed = client.rename_volume(&name, &RenameVolume { name: new }).await;
            told(context, &name, renamed, |volume| format!("volume {name} is renamed to {}\n", volume.name)).await
        }
        Volume::Set { name, serial } => {
            let set = client.set_volume(&name, &SetVolume { serial }).await;
            told(context, &name, set, |volume| format!("volume {name} has the serial number {}\n", volume.serial)).await
        }
        Volume::Delete { name, yes } => delete(context, &name, yes).await,
        Volume::Attach(Attach { name, vm, boot }) => {
            redundancy::warn(client, &name, redundancy::Change::Attach(&vm)).await;
            let request = AttachVolume { vm, boot };
            match client.attach_volume(&name, &request).await {
                // Either name may be the one that does not exist.
                Err(error) if error.kind == ErrorKind::NotFound && client.volume(&name).await.is_ok() => {
                    Err(suggest::for_vm(client, &request.vm, error).await)
                }
                attached => {
                    told(context, &name, attached, |volume| {
                        format!(
                            "volume {} is attached to VM {}; in the guest it is /dev/disk/by-id/virtio-{}\n",
                            volume.name,
                            request.vm,
                            view::serial(volume)
                        )
                    })
                    .await
                }
            }
        }
        Volume::Detach { name } => {
            let detached = client.detach_volume(&name).await;
            told(context, &name, detached, |volume| format!("volume {} is detached\n", volume.name)).await
        }
        Volume::Move(verb) => moving::run(context, verb).await,
        Volume::Verify(verb) => verify::run(context, verb).await,
        Volume::Replica(Replica::Add(Place { name, pool })) => {
            let added = client.add_replica(&name, &AddReplica { pool: pool.clone() }).await;
            told_of_place(context, &name, &pool, added, |volume| {
                format!(
                    "volume {0} gets a replica in {pool}; see the progress of the copy with `pollux volume \
                     show {0}`\n",
                    volume.name
                )
            })
            .await
        }
        Volume::Replica(Replica::Remove(Place { name, pool })) => {
            redundancy::warn(client, &name, redundancy::Change::Remove(&pool)).await;
            let paired = Paired::now(context).await;
            second_node::relieve(client, &name, &pool).await?;
            let removed = client.remove_replica(&name, &pool).await;
            paired.tell_of_losses(context).await;
            told_of_place(context, &name, &pool, removed, |volume| {
                format!("the replica of volume {} in {pool} is removed; {} left\n", volume.name, volume.replicas.len())
            })
            .await
        }
    }
}

async fn create(context: &Context, verb: Create) -> Result<(), Failure> {
    let client = &context.client;
    if verb.pools.len() > REPLICAS_AT_FIRST_MAX {
        let why = format!(
            "{} pools are given, and a new volume can have at most {REPLICAS_AT_FIRST_MAX} replicas",
            verb.pools.len()
        );
        return Err(Failure::usage(why));
    }
    let pools = choosing::places(client, &verb.pools).await?;
    let request = CreateVolume { name: verb.name, size_bytes: verb.size, pools };
    let mut volume = match client.create_volume(&request).await {
        Ok(volume) => volume,
        Err(error) => return Err(suggest::for_pools(client, &request.pools, error).await),
    };
    if !verb.detach {
        volume = wait::until_made(client, volume, verb.timeout).await?;
    }
    show(context.format, &volume, |volume| {
        let places: Vec<&str> = volume.replicas.iter().map(|replica| replica.place.as_str()).collect();
        let how = if volume.health == VolumeHealth::Making { "is being created" } else { "is ready" };
        format!("volume {} of {} {how}, in {}\n", volume.name, bytes(volume.size_bytes), places.join(" and "))
    })
}

async fn delete(context: &Context, name: &str, yes: bool) -> Result<(), Failure> {
    let client = &context.client;
    let volume = match client.volume(name).await {
        Ok(volume) => volume,
        Err(error) => return Err(suggest::for_volume(client, name, error).await),
    };
    if let Some(vm) = &volume.vm {
        // A request that must fail is refused before the confirmation.
        let why = format!("volume {name} is attached to VM {vm}");
        let todo = format!("detach it first: `pollux volume detach {name}`");
        return Err(ApiError::new(ErrorCode::InvalidVolumeState, why).volume(name).vm(vm.as_str()).todo(todo).into());
    }
    if !yes {
        let what = format!(
            "Volume {name} ({}) and its data will be deleted, on {} replica{}. This cannot be undone.",
            bytes(volume.size_bytes),
            volume.replicas.len(),
            if volume.replicas.len() == 1 { "" } else { "s" }
        );
        confirm(&what, "volume", name, "if you are sure")?;
    }
    let mut generation = volume.generation;
    let deleted = loop {
        let deleted = client.delete_volume(name, &DeleteVolume { generation }).await;
        // A replica that comes or goes changes the generation, too. Whoever said --yes has not looked at that.
        let changed = async {
            let now = client.volume(name).await.ok()?;
            (now.id == volume.id && now.vm.is_none() && now.generation > generation).then_some(now.generation)
        };
        match &deleted {
            Err(error) if yes && error.kind == ErrorKind::Conflict => match changed.await {
                Some(now) => generation = now,
                None => break deleted,
            },
            Ok(_) | Err(_) => break deleted,
        }
    };
    told(context, name, deleted, |volume| format!("volume {} is deleted\n", volume.name)).await
}

/// Prints the answer to a request about volume `name`.
async fn told(
    context: &Context,
    name: &str,
    answer: Result<VolumeView, ApiError>,
    text: impl FnOnce(&VolumeView) -> String,
) -> Result<(), Failure> {
    match answer {
        Ok(volume) => show(context.format, &volume, text),
        Err(error) => Err(suggest::for_volume(&context.client, name, error).await),
    }
}

/// The same for a request with a pool. The lists of names tell which of the two does not exist; the error's text may not.
async fn told_of_place(
    context: &Context,
    name: &str,
    pool: &str,
    answer: Result<VolumeView, ApiError>,
    text: impl FnOnce(&VolumeView) -> String,
) -> Result<(), Failure> {
    let client = &context.client;
    match answer {
        Err(error) if error.kind == ErrorKind::NotFound && client.volume(name).await.is_ok() => {
            Err(suggest::for_pool(client, pool, error).await)
        }
        answer => told(context, name, answer, text).await,
    }
}
