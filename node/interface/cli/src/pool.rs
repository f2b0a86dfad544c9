//! `pollux pool`: the directories, block devices and shared storage that hold the replicas of volumes.

mod ceph_files;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use pollux_api::{AddPool, PoolState, PoolView, SetPoolUrl, is_shared_pool_url};
use pollux_display::natural_order::naturally_sorted;

use self::ceph_files::CephArgs;
use super::{
    CliContext,
    exit::CliError,
    output::{bytes, show, table},
    suggest,
    volume::absolute,
};

const EXAMPLES: &str = "Examples:
  pollux pool add fast /srv/fast              # on this node
  pollux pool add n2:fast /srv/fast           # on n2
  pollux pool add n2:fast /dev/disk/by-id/nvme-SAMSUNG_MZ_S4X9  # a whole device
  pollux pool add ceph rbd://vms --conf ceph.conf --keyring pollux.keyring
  pollux pool add nas nfs://10.0.5.2/tank/vms
  pollux volume create data --size 10G --pool n1:fast --pool n2:fast

A pool is a directory on ext4, XFS or btrfs, used for nothing else. If it has a file system of its own, mount that \
first. A marker file, .pollux-pool, ensures that an empty mount point is never mistaken for the pool.

An empty block device gets an XFS file system, and the node's daemon mounts it. Give a device name that is the same \
after a reboot. A device that was a pool before keeps its content.

A pool on Ceph or NFS is shared: it belongs to no node, and every host can run its VMs. Ceph needs librbd on the \
hosts; NFS needs version 4.1 or 4.2 on the server, and no mount. Before the pool is added, the hosts prove that the \
storage refuses the writes of a host that was fenced.";

/// Pool commands.
#[derive(Debug, Subcommand)]
pub(crate) enum PoolSubcommand {
    /// Add a directory or a whole block device of a node as a pool, or Ceph or NFS storage for all nodes.
    #[command(after_help = EXAMPLES)]
    Add(AddPoolArgs),
    /// List all pools with their size, free and used space, and faults.
    List,
    /// Change the monitors, the user or the key of a pool on Ceph, or the URL of one on NFS.
    Set {
        /// Name of the shared pool.
        name: String,
        /// The new URL of a pool on NFS. If its address or path changes, the old one must have stopped working.
        #[arg(long, conflicts_with_all = ["conf", "monitors", "keyring", "ceph_user"], required_unless_present = "keyring")]
        url: Option<String>,
        #[command(flatten)]
        ceph: CephArgs,
    },
    /// Remove a pool that has no replicas, or a failed one that holds only snapshots with another replica. Its
    /// directory stays; a device is unmounted. Deleted volumes that only it has must be purged first.
    Remove {
        /// The pool, as NODE:POOL, or the name of a shared one.
        #[arg(value_name = "NODE:POOL")]
        place: String,
    },
}

/// Arguments of `pool add`.
#[derive(Debug, Args)]
pub(crate) struct AddPoolArgs {
    /// Name of the pool: 1 to 40 characters of `a-z 0-9 -`, starting with a letter. Put the node's name first unless it
    /// is this node.
    #[arg(value_name = "[NODE:]NAME")]
    name: String,
    /// Absolute path of the directory or block device on that node, `rbd://POOL[/NAMESPACE]`, or
    /// `nfs://SERVER[:PORT]/PATH[?uid=N&gid=N]`.
    path: PathBuf,
    /// Accept a directory in memory, as on tmpfs. Its data is lost when the host goes down.
    #[arg(long)]
    allow_unsafe_storage: bool,
    #[command(flatten)]
    ceph: CephArgs,
}

pub(crate) async fn run(context: &CliContext, verb: PoolSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    match verb {
        PoolSubcommand::Add(verb) => add(context, verb).await,
        PoolSubcommand::List => context.show_read(&client.pools().await?, |pools| {
            pool_table(&naturally_sorted(pools.as_slice(), |pool| &pool.place))
        }),
        PoolSubcommand::Set { name, url: Some(url), .. } => {
            let pool = client.set_pool_url(&name, &SetPoolUrl { url }).await?;
            show(context.format, &pool, |pool| format!("pool {} is now at {}\n", pool.place, pool.path))
        }
        PoolSubcommand::Set { name, url: None, ceph } => {
            let pool = client.set_pool_login(&name, &ceph.login()?).await?;
            show(context.format, &pool, |pool| format!("the hosts now use this login for pool {}\n", pool.place))
        }
        PoolSubcommand::Remove { place } => match client.remove_pool(&place).await {
            Ok(pool) => show(context.format, &pool, |pool| {
                format!(
                    "pool {} is removed, with any deleted volumes in it; {} still exists\n",
                    pool.place,
                    storage_of(pool)
                )
            }),
            Err(error) => Err(suggest::for_pool(client, &place, error).await),
        },
    }
}

async fn add(context: &CliContext, verb: AddPoolArgs) -> Result<(), CliError> {
    let client = &context.client;
    if client.is_remote() && !verb.name.contains(':') && shared_url(&verb).is_none() {
        let hint = format!("name the node: NODE:{}", verb.name);
        return Err(CliError::usage("with --cluster any node may answer").hint(hint));
    }

    let request = request(verb)?;
    let response = client.add_pool(&request).await;
    let added = match &request.node {
        Some(node) => suggest::or_similar_node(client, node, response).await?,
        None => response?,
    };
    show(context.format, &added, |pool| {
        let free = pool.free_bytes.map(|free| format!(", {} free", bytes(free))).unwrap_or_default();
        let why = pool.why.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
        format!("{} is pool {}{free}{why}\n", storage_of(pool), pool.place)
    })
}

fn storage_of(pool: &PoolView) -> String {
    if pool.is_shared { pool.path.clone() } else { format!("{} on {}", pool.path, pool.node) }
}

fn shared_url(verb: &AddPoolArgs) -> Option<String> {
    verb.path.to_str().filter(|path| is_shared_pool_url(path)).map(str::to_owned)
}

fn request(verb: AddPoolArgs) -> Result<AddPool, CliError> {
    let shared_url = shared_url(&verb);
    let allow_unsafe_storage = verb.allow_unsafe_storage;
    let (node, name) = match verb.name.split_once(':') {
        Some((node, name)) => (Some(node.to_owned()), name.to_owned()),
        None => (None, verb.name),
    };
    let text = verb.path.to_string_lossy();
    let is_ceph = text.starts_with("rbd://");
    if !is_ceph && verb.ceph != CephArgs::default() {
        return Err(CliError::usage(format!("{text} is not the URL of a Ceph pool"))
            .hint("write rbd://POOL, or leave the options for Ceph out"));
    }
    if let Some(path) = shared_url {
        let ceph = if is_ceph { Some(verb.ceph.login()?) } else { None };
        return Ok(AddPool { name, path, node, ceph, allow_unsafe_storage });
    }
    if verb.path.is_relative()
        && !verb.path.exists()
        && let Some((server, path)) = text.split_once(":/")
    {
        let hint = if path.starts_with('/') {
            "shared pools are rbd://POOL and nfs://SERVER/PATH; other shared storage is not supported".to_owned()
        } else {
            format!("for NFS, write nfs://{server}/{path}")
        };
        return Err(CliError::usage(format!("{text} is neither a path nor the URL of a pool")).hint(hint));
    }
    // The working directory is only meaningful on this host.
    if verb.path.is_relative() && node.is_some() {
        return Err(CliError::usage(format!("{} is not an absolute path", verb.path.display()))
            .hint("give the absolute path on that node"));
    }
    Ok(AddPool { name, path: absolute(&verb.path)?, node, ceph: None, allow_unsafe_storage })
}

/// All pools, one per line.
fn pool_table(pools: &[PoolView]) -> String {
    let amount = |count: Option<u64>| count.map_or_else(|| "unknown".to_owned(), bytes);
    let rows = pools.iter().map(|pool| {
        [
            pool.place.clone(),
            state(pool.state).to_owned(),
            amount(pool.size_bytes),
            amount(pool.free_bytes),
            amount(pool.used_bytes),
            bytes(pool.promised_bytes),
            pool.replicas.to_string(),
            pool.path.clone(),
            pool.why.clone().unwrap_or_default(),
        ]
    });
    table(["POOL", "STATE", "SIZE", "FREE", "USED", "PROVISIONED", "REPLICAS", "PATH", "WHY"], &[2, 3, 4, 5, 6], rows)
}

fn state(state: PoolState) -> &'static str {
    match state {
        PoolState::Ready => "ready",
        PoolState::Failed => "failed",
        PoolState::Unknown => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::api_views::pool;

    use super::*;

    #[test]
    fn what_a_node_does_not_tell_is_said_to_be_unknown() {
        let unresponsive = PoolView {
            state: PoolState::Unknown,
            why: Some("n2 does not answer".into()),
            size_bytes: None,
            free_bytes: None,
            used_bytes: None,
            ..pool("n2", "fast")
        };
        let unmounted = PoolView {
            state: PoolState::Failed,
            why: Some("/srv/slow is not marked as pool slow; is its file system mounted?".into()),
            replicas: 0,
            promised_bytes: 0,
            ..unresponsive.clone()
        };
        let unmounted = PoolView { place: "n3:slow".into(), path: "/srv/slow".into(), ..unmounted };
        insta::assert_snapshot!(pool_table(&[pool("n1", "fast"), unresponsive, unmounted]), @r"
        POOL     STATE       SIZE      FREE     USED  PROVISIONED  REPLICAS  PATH       WHY
        n1:fast  ready    100 GiB  60.0 GiB  2.0 GiB     10.0 GiB         1  /srv/fast  -
        n2:fast  unknown  unknown   unknown  unknown     10.0 GiB         1  /srv/fast  n2 does not answer
        n3:slow  failed   unknown   unknown  unknown          0 B         0  /srv/slow  /srv/slow is not marked as pool slow; is its file system mounted?
        ");
    }

    #[test]
    fn remote_pool_path_must_be_absolute() {
        let add = |name: &str, path: &str| {
            request(AddPoolArgs {
                allow_unsafe_storage: false,
                name: name.into(),
                path: path.into(),
                ceph: CephArgs::default(),
            })
        };
        let remote = add("n2:fast", "/srv/fast").unwrap();
        assert_eq!(
            remote,
            AddPool {
                name: "fast".into(),
                path: "/srv/fast".into(),
                node: Some("n2".into()),
                ceph: None,
                allow_unsafe_storage: false
            }
        );
        assert_eq!(add("fast", "/srv/fast").unwrap().node, None);
        assert_eq!(add("nas", "nfs://nas/vms").unwrap().path, "nfs://nas/vms");
        for wrong in ["nas:/vms", "iscsi://nas/1"] {
            assert_eq!(add("nas", wrong).unwrap_err().exit, crate::exit::CliExit::Usage, "{wrong}");
        }
        assert!(add("fast", "fast").unwrap().path.ends_with("/fast"), "relative to the working directory");
        assert_eq!(add("n2:fast", "fast").unwrap_err().exit, crate::exit::CliExit::Usage);
    }
}
