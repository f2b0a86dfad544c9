//! Gives all users of a shared pool on this host the same client, so that they share its connections.

use std::{
    path::PathBuf,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use pollux_failpoints::safeguard_switches::{DisableableSafeguard, is_off};
use pollux_nfs::{NfsAccess, NfsClient};
use pollux_state::{
    id::NodeId,
    shared_pool::{NfsPool, SharedStorage},
};

use super::{
    ceph_client::{CephClient, PoolKeySource},
    image_names::image_prefix,
    storage_client::StorageClient,
};

pub(crate) struct ClientCache {
    me: NodeId,
    /// This build of `pollux`.
    program: PathBuf,
    keys: Arc<dyn PoolKeySource>,
    /// A pool's task keeps its client alive.
    clients: Mutex<Vec<(SharedStorage, Weak<dyn StorageClient>)>>,
}

impl ClientCache {
    pub(crate) fn new(me: NodeId, program: PathBuf, keys: Arc<dyn PoolKeySource>) -> Self {
        Self { me, program, keys, clients: Mutex::default() }
    }

    pub(super) fn get(&self, storage: &SharedStorage) -> Arc<dyn StorageClient> {
        let mut clients = self.clients.lock();
        clients.retain(|(_, client)| client.strong_count() > 0);
        if let Some(client) = clients.iter().find(|(known, _)| known == storage).and_then(|(_, weak)| weak.upgrade()) {
            return client;
        }
        let client = self.create(storage);
        clients.push((storage.clone(), Arc::downgrade(&client)));
        client
    }

    fn create(&self, storage: &SharedStorage) -> Arc<dyn StorageClient> {
        let is_unfenced = is_off(DisableableSafeguard::StorageFence);
        match storage {
            SharedStorage::Ceph(ceph) => {
                Arc::new(CephClient::new(ceph.clone(), self.program.clone(), Arc::clone(&self.keys), is_unfenced))
            }
            SharedStorage::Nfs(NfsPool { server, path, uid, gid, .. }) => Arc::new(NfsClient::new(NfsAccess {
                server: *server,
                path: path.clone(),
                uid: *uid,
                gid: *gid,
                host_name: format!("{}host-{}", image_prefix(storage), self.me.0),
                marker: format!("{}pool", image_prefix(storage)),
                is_unfenced,
            })),
        }
    }
}
