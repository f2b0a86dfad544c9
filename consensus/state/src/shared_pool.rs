//! Pools that belong to the whole cluster, and the gateways of their replicas (safety rule 39).
//!
//! A shared replica is on no node, and is lost with none. One node at a time, its [`Gateway`], has it open
//! and serves it like one of its own.

use alloc::{format, string::String};

use serde::{Deserialize, Serialize};

use crate::{
    backup_ids::SecretsId,
    id::{Generation, NodeId},
};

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

impl CephPool {
    /// The pool as users write it.
    #[must_use]
    pub fn url(&self) -> String {
        if self.namespace.is_empty() {
            format!("rbd://{}", self.pool)
        } else {
            format!("rbd://{}/{}", self.pool, self.namespace)
        }
    }
}
