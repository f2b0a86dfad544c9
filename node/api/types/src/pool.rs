//! Pools: storage for the replicas of volumes, on a node or shared by all.

use serde::{Deserialize, Serialize};

use crate::repository::SecretText;

/// State of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PoolState {
    /// Its node can use it.
    Ready,
    /// Its node cannot use it.
    Failed,
    /// Its node does not respond.
    #[serde(other)]
    Unknown,
}

/// A pool. Some fields come from its node, and are `null` if it does not respond or cannot use the pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PoolView {
    /// Full name, as `NODE:POOL`. That of a shared pool has no node.
    pub place: String,
    /// Empty for a shared pool.
    pub node: String,
    /// Its name on that node.
    pub name: String,
    /// Path of its directory or device on that node, or the URL of a shared pool.
    pub path: String,
    pub state: PoolState,
    /// Reason for a fault or an unknown state, or a warning.
    pub why: Option<String>,
    /// Size of its file system, in bytes.
    pub size_bytes: Option<u64>,
    /// Free space, in bytes.
    pub free_bytes: Option<u64>,
    /// Space used by replicas in bytes, excluding holes. Data shared by snapshots and clones counts once.
    pub used_bytes: Option<u64>,
    /// Provisioned space in bytes: the full size of all its replicas.
    pub promised_bytes: u64,
    /// Number of its replicas.
    pub replicas: u64,
    /// Time at which it was added.
    pub since: u64,
    /// The rack of its node.
    #[serde(default)]
    pub rack: Option<String>,
    /// True if its file system can take snapshots, as XFS and btrfs can. Absent while that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub supports_snapshots: Option<bool>,
    /// True if it has the name of the cluster's default pool.
    #[serde(default)]
    pub is_default: bool,
    /// True if it belongs to the cluster, so that every host can use its volumes.
    #[serde(default)]
    pub is_shared: bool,
    /// True if it is in its host's memory, as on tmpfs.
    #[serde(default)]
    pub in_memory: bool,
    /// True if it has too little space to keep the replica of a volume that is deleted now.
    #[serde(default)]
    pub purges_deleted: bool,
}

impl PoolView {
    /// Those of `pools` that get replicas without being named: none in memory, unless there are no others.
    pub fn eligible(pools: &[Self]) -> impl Iterator<Item = &Self> + Clone {
        let has_others = pools.iter().any(|pool| !pool.in_memory);
        pools.iter().filter(move |pool| !pool.in_memory || !has_others)
    }

    /// How well it suits a new volume: its free space, discounted by what its volumes may still write. Free space alone
    /// would send all new volumes to one pool, because they start empty.
    #[must_use]
    pub fn placement_score(&self) -> u128 {
        let size = u128::from(self.size_bytes.unwrap_or_default());
        let free = u128::from(self.free_bytes.unwrap_or_default());
        let used = u128::from(self.used_bytes.unwrap_or_default());
        let unwritten = u128::from(self.promised_bytes).saturating_sub(used);
        (free * size).checked_div(size + unwritten).unwrap_or(free)
    }

    /// The best usable pool for another replica of a volume that has replicas in `taken`: on another node and, if
    /// possible, in another rack. Next it should have the name of one of those, since a name stands for a storage tier.
    /// The cluster's default pools come before all others, unless the volume is in another pool already.
    /// A replica in a shared pool is all that a volume needs, so it gets none beside it. Such a pool is chosen only
    /// as the default, or for want of another.
    pub fn best_beside<'a>(pools: impl IntoIterator<Item = &'a Self>, taken: &[&Self]) -> Option<&'a Self> {
        let fits_beside = |pool: &Self, other: &Self| !pool.is_shared && !other.is_shared && other.node != pool.node;
        let usable =
            |pool: &&Self| pool.state == PoolState::Ready && taken.iter().all(|other| fits_beside(pool, other));
        let shares_rack = |pool: &Self| pool.rack.is_some() && taken.iter().any(|other| other.rack == pool.rack);
        let has_other_name = |pool: &Self| taken.iter().all(|other| other.name != pool.name);
        let leaves_default = |pool: &Self| !pool.is_default && taken.iter().all(|other| other.is_default);
        pools.into_iter().filter(usable).min_by_key(|pool| {
            (
                leaves_default(pool),
                pool.is_shared,
                shares_rack(pool),
                has_other_name(pool),
                std::cmp::Reverse(pool.placement_score()),
                &pool.place,
            )
        })
    }
}

/// Request for a new pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddPool {
    /// Its name, unique on its node.
    pub name: String,
    /// Absolute path of the directory or device, without symbolic links: their targets could change. For a shared
    /// pool, `rbd://POOL[/NAMESPACE]` or `nfs://SERVER[:PORT]/PATH[?uid=N&gid=N]`.
    pub path: String,
    /// Its node; by default the responding node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Required for a pool on Ceph.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ceph: Option<CephLogin>,
    /// Accept a directory in memory, as on tmpfs, whose data is lost when its host goes down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_unsafe_storage: bool,
}

/// Request for another URL of a pool on NFS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetPoolUrl {
    /// As `nfs://SERVER[:PORT]/PATH[?uid=N&gid=N]`. It must lead to the pool's files.
    pub url: String,
}

/// True if this path of a pool stands for shared storage.
#[must_use]
pub fn is_shared_pool_url(path: &str) -> bool {
    path.starts_with("rbd://") || path.starts_with("nfs://")
}

/// The monitors of a Ceph cluster, and a user of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CephLogin {
    /// As `mon_host` in `ceph.conf` lists them.
    pub monitors: String,
    /// With or without `client.`. It needs `profile rbd` on the monitors and on the pool.
    pub user: String,
    /// The user's key, in Base64. Only the hosts store it.
    pub key: SecretText,
}
