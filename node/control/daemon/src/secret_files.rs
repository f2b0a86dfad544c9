//! Secrets that each host keeps in its state directory, and gets from another.
//!
//! The log has only their random names, so witnesses, which hold a copy of the log, never see them.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use pollux_api::ApiError;
use pollux_http::blocking;
use pollux_state::{backup::SecretsId, id::NodeId};
use pollux_state_dir::dir;
use serde::{Serialize, de::DeserializeOwned};

use crate::cluster_handle::ClusterHandle;

/// The age at which a file that nothing needs is deleted. A new one is written before its entry commits.
const UNUSED_AFTER: Duration = Duration::from_secs(120);
/// Hosts that are asked at the same time.
const QUERIES_MAX: usize = 4;

pub(crate) fn path(directory: &Path, id: SecretsId) -> PathBuf {
    directory.join(format!("{:016x}.json", id.0))
}

/// The secrets of this name, if this host has them.
pub(crate) async fn read<T: DeserializeOwned + Send + 'static>(directory: PathBuf, id: SecretsId) -> Option<T> {
    blocking(move || dir::read_json(&path(&directory, id)).ok()).await.ok()?
}

/// `what` names the secrets in an error.
pub(crate) async fn write<T: Serialize + Send + 'static>(
    directory: PathBuf,
    id: SecretsId,
    secrets: T,
    what: &str,
) -> Result<(), ApiError> {
    let write = move || {
        // Two writers would share the temporary file.
        static WRITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _writing = WRITING.lock();
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)
            .map_err(|error| dir::io_error(&directory, error))?;
        dir::write_json(&path(&directory, id), &secrets)
    };
    blocking(write).await?.map_err(|error| ApiError::internal(format!("cannot store {what}: {error}")))
}

/// The first reply of another host that has the secrets.
pub(crate) async fn ask_other_hosts<T, F: Future<Output = Option<Option<T>>>>(
    cluster: &ClusterHandle,
    ask: impl Fn(NodeId) -> F,
) -> Option<T> {
    let state = cluster.applied();
    let others = state.hosts().map(|node| node.id).filter(|node| !state.recorded_availability.down.contains(node));
    let others: Vec<_> = others.filter(|node| *node != cluster.identity.node()).collect();
    // `ask` yields `None` if a host does not respond, and `Some(None)` if it lacks the secrets. Both are skipped.
    let replies = stream::iter(others).map(ask).buffer_unordered(QUERIES_MAX);
    Box::pin(replies.filter_map(|reply| std::future::ready(reply.flatten()))).next().await
}

/// Deletes the files and directories that are not `needed`. Blocks.
pub(crate) fn delete_unused(directory: &Path, needed: &BTreeSet<PathBuf>) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        let modified = fs::metadata(&path).and_then(|metadata| metadata.modified());
        // A new secret is written before the entry that names it commits, so a young file may be needed soon.
        let is_old = modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > UNUSED_AFTER));
        if needed.contains(&path) || !is_old {
            continue;
        }

        let deleted = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        if let Err(error) = deleted {
            tracing::warn!(path = %path.display(), %error, "cannot delete a file that is no longer needed");
        }
    }
}
