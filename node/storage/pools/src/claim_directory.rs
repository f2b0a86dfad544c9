//! Turns a directory into a pool of this node, even if it was another pool before.

use std::{fs, io, path::Path};

use pollux_disk::MEMORY_FS_TYPES;
use pollux_state::{ClusterState, id::PoolId};
use rustix::fs::statfs;

use super::{
    NodeStorage,
    local_pools::{MARKER, PoolOpenError, init_pool, write_pending_marker},
};

impl NodeStorage {
    /// Marks a directory, or the file system on a block device, as this node's pool `name`. Replaces the marker of a
    /// removed pool of this node. Blocks on storage.
    ///
    /// Returns the existing pool if it is another node's, whose storage was moved to this host. Its marker changes only
    /// once the committed state assigns the pool to this node.
    ///
    /// # Errors
    /// [`PoolOpenError`]: it cannot become this pool.
    pub fn claim_pool(&self, name: &str, path: &Path, allows_memory: bool) -> Result<Option<PoolId>, PoolOpenError> {
        let state = self.state();
        let mut adopted = None;
        self.inner.pools.prepare(name, path, |directory| {
            // A directory that cannot be examined gets a better error from the next step.
            if !allows_memory && statfs(directory).is_ok_and(|found| MEMORY_FS_TYPES.contains(&found.f_type)) {
                return Err(PoolOpenError::InMemory(directory.to_owned()));
            }
            adopted = self.mark_directory(&state, name, directory)?;
            Ok(())
        })?;
        Ok(adopted)
    }

    /// Writes the marker for [`Self::claim_pool`], and returns the pool that is adopted, if any.
    fn mark_directory(&self, state: &ClusterState, name: &str, path: &Path) -> Result<Option<PoolId>, PoolOpenError> {
        let cluster = &self.inner.cluster;
        let me = self.inner.me.node;
        let error = match init_pool(cluster, me, name, path) {
            Ok(_) => return Ok(None),
            Err(error) => error,
        };
        let PoolOpenError::Taken { cluster: marked_cluster, node: marked_node, name: marked_name, .. } = &error else {
            return Err(error);
        };

        // Another cluster's pool is never touched. This cluster's former identities count as its own.
        let mut identities = state.cluster.iter().chain(state.former_clusters.iter().map(|former| &former.cluster));
        if !identities.any(|identity| identity.to_string() == *marked_cluster) {
            return Err(error);
        }

        match state.pools.values().find(|pool| pool.is_on(*marked_node) && pool.name == *marked_name) {
            // The marker is left over from a removed pool of this node.
            None if *marked_node == me => {
                remove_marker(path)?;
                init_pool(cluster, me, name, path)?;
                Ok(None)
            }
            // Another node's storage was moved to this host.
            Some(pool) if *marked_node != me && marked_name == name => {
                write_pending_marker(cluster, me, name, path)?;
                Ok(Some(pool.id))
            }
            Some(_) | None => Err(error),
        }
    }

    /// Gives up a directory that was claimed and will not become a pool. Waits for the storage.
    pub fn unclaim_pool(&self, name: &str) {
        self.inner.pools.abort_add(name);
    }
}

/// Removes the pool marker from a directory, and nothing else.
fn remove_marker(path: &Path) -> Result<(), PoolOpenError> {
    match fs::remove_file(path.join(MARKER)) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(PoolOpenError::Io { path: path.join(MARKER), source })
        }
        _ => Ok(()),
    }
}
