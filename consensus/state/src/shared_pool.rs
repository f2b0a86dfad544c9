//! Pools that belong to the whole cluster, and the gateways of their replicas (safety rule 39).
//!
//! A shared replica is on no node, and is lost with none. One node at a time, its [`Gateway`], has it open
//! and serves it like one of its own.

use alloc::{format, string::String};
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{
    backup_ids::SecretsId,
    id::{Generation, NodeId},
};

/// The port of an NFS server, unless its URL names another.
pub const NFS_PORT: u16 = 2049;

/// The storage behind a shared pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SharedStorage {
    Ceph(CephPool),
    Nfs(NfsPool),
}

/// A directory on an NFS server, and the user as whom the hosts access it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NfsPool {
    /// All hosts use this one address, since some servers keep the clients of each of theirs apart.
    pub server: SocketAddr,
    /// From the server's NFS 4 root.
    pub path: String,
    pub uid: u32,
    pub gid: u32,
    /// A random number in the names of this pool's files and clients, so that others can use the same server.
    pub image_tag: u32,
}

/// A pool of a Ceph cluster, and the user as whom the hosts connect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CephPool {
    /// As `mon_host` in `ceph.conf` lists them.
    pub monitors: String,
    /// Ceph's name of the pool.
    pub pool: String,
    /// The RADOS namespace; empty for the default one.
    pub namespace: String,
    /// Without `client.`.
    pub user: String,
    /// The user's key, which only the hosts have.
    pub key: SecretsId,
    /// A random number in the names of this cluster's images, so that other clusters can use the same pool.
    pub image_tag: u32,
}

/// The one node that may open a shared replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    pub node: NodeId,
    /// The fencing token. It rises whenever another node becomes the gateway.
    pub generation: Generation,
    /// True if the previous gateway is expected to release the replica. That is worth a short wait, since fencing
    /// leaves an entry in Ceph's blocklist.
    pub expects_release: bool,
}

impl SharedStorage {
    /// The pool as users write it.
    #[must_use]
    pub fn url(&self) -> String {
        match self {
            Self::Ceph(ceph) => ceph.url(),
            Self::Nfs(nfs) => nfs.url(),
        }
    }

    /// The random number in the names of this pool's images.
    #[must_use]
    pub fn image_tag(&self) -> u32 {
        match self {
            Self::Ceph(ceph) => ceph.image_tag,
            Self::Nfs(nfs) => nfs.image_tag,
        }
    }

    /// `None` for another kind.
    #[must_use]
    pub fn as_ceph(&self) -> Option<&CephPool> {
        if let Self::Ceph(ceph) = self { Some(ceph) } else { None }
    }

    /// True if both are in the same place, whoever accesses them.
    #[must_use]
    pub fn is_same_place(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ceph(one), Self::Ceph(other)) => one.monitors == other.monitors && one.url() == other.url(),
            (Self::Nfs(one), Self::Nfs(other)) => one.server == other.server && one.path == other.path,
            (Self::Ceph(_), Self::Nfs(_)) | (Self::Nfs(_), Self::Ceph(_)) => false,
        }
    }
}

impl NfsPool {
    fn url(&self) -> String {
        let Self { server, path, uid, gid, .. } = self;
        let server = format!("{server}");
        let server = server.strip_suffix(&format!(":{NFS_PORT}")).unwrap_or(&server);
        if *uid == 0 && *gid == 0 {
            format!("nfs://{server}{path}")
        } else {
            format!("nfs://{server}{path}?uid={uid}&gid={gid}")
        }
    }
}

impl CephPool {
    fn url(&self) -> String {
        if self.namespace.is_empty() {
            format!("rbd://{}", self.pool)
        } else {
            format!("rbd://{}/{}", self.pool, self.namespace)
        }
    }
}
