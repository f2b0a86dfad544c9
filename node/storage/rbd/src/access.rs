//! The address of a Ceph pool, and the credentials for it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Everything that a worker needs to connect. It reads none of the host's Ceph files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CephAccess {
    /// The monitors, as `mon_host` in `ceph.conf` lists them.
    pub monitors: String,
    /// The user, without `client.`. It needs `profile rbd` on the monitors and on the pool.
    pub user: String,
    pub key: CephKey,
    pub pool: String,
    /// The RADOS namespace; empty for the default one.
    pub namespace: String,
    /// A negative control, which only tests set: a former gateway loses its lock, but is not blocklisted.
    pub is_unfenced: bool,
}

/// A user's secret, in Base64. It reaches a worker through its socket, and is never printed.
#[derive(Clone, Serialize, Deserialize)]
pub struct CephKey(pub String);

impl fmt::Debug for CephKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CephKey(..)")
    }
}
