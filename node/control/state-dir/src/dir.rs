//! A node's state directory.
//!
//! ```text
//!   identity/      this node's certificate and key, and the cluster's CA certificate
//!   authority/     the CA key; on the first node, and on nodes that have received a copy
//!   node.json      the node's address, and the rest of `NodeConfigFile`
//!   founding.json  the bootstrap log entry; only on the first node, until it is committed
//!   joining-*.pem  the key of a pending join request
//!   log/           the Raft store, and the record of poisonous entries
//!   dropped.json   the report of `cluster drop-entry`, until it has become an event
//!   away.json      the end of an injected kill; exists only until then
//!   history/       a month of usage of VMs and hosts
//!   making/        journals of VMs that are being created
//!   pool-failures/ the number of times that each pool's file system has failed
//!   standby/       markers of standbys that have never run
//!   succession/    identity, authority and log for another cluster, until they replace those above
//!   former/        the replaced ones, by cluster
//!   lock           held by the running daemon
//! ```

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    net::SocketAddr,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use pollux_link::JoinToken;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// A state directory that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    /// A file or directory in it cannot be read or written.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// A file in it is malformed.
    #[error("{path} is malformed: {source}")]
    Malformed { path: PathBuf, source: serde_json::Error },
    /// Another daemon uses it.
    #[error("{0} is in use by another daemon; stop that one first")]
    InUse(PathBuf),
}

/// A state directory.
#[derive(Debug, Clone)]
pub struct StateDir {
    path: PathBuf,
}

/// The content of `node.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeConfigFile {
    /// Version of this file's format.
    pub version: u8,
    /// The address at which the daemon listens and the other nodes reach it.
    pub listen: SocketAddr,
    /// The id of the log's store, once there is one: the consensus layer accepts no other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    /// The loss, if the log has lost entries that this node had acknowledged. The node then no longer takes part in the
    /// cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forgot: Option<String>,
    /// New addresses of other nodes, by the old addresses that the log may still hold.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub moved: BTreeMap<SocketAddr, SocketAddr>,
    /// The cluster after which this node's pools and control groups are named, if it is not the current one. They
    /// differ after a recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
}

impl NodeConfigFile {
    /// The file of a node that has not run yet.
    #[must_use]
    pub fn new(listen: SocketAddr) -> Self {
        Self { version: NODE_FILE_VERSION, listen, log: None, forgot: None, moved: BTreeMap::new(), origin: None }
    }
}

/// The version of `node.json` that this program writes.
const NODE_FILE_VERSION: u8 = 1;

/// File name prefix of the keys of pending join requests.
const JOINING: &str = "joining-";

impl StateDir {
    /// Opens the directory, or creates it, accessible to root only.
    ///
    /// # Errors
    /// [`StateDirError`].
    pub fn create(path: &Path) -> Result<Self, StateDirError> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|source| io_error(path, source))?;
        Ok(Self { path: path.to_owned() })
    }

    /// The directory at `path`, which may not exist.
    #[must_use]
    pub fn open(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    /// Path of a part of it.
    #[must_use]
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Directory for the node's certificate and key.
    #[must_use]
    pub fn identity(&self) -> PathBuf {
        self.join("identity")
    }

    /// Directory for the CA's key.
    #[must_use]
    pub fn authority(&self) -> PathBuf {
        self.join("authority")
    }

    /// Path of `node.json`, a [`NodeConfigFile`].
    #[must_use]
    pub fn node_file(&self) -> PathBuf {
        self.join("node.json")
    }

    /// Path of the log's first entry.
    #[must_use]
    pub fn bootstrap_file(&self) -> PathBuf {
        self.join("founding.json")
    }

    /// Path of the marker that delays the next daemon after an injected kill.
    #[must_use]
    pub fn restart_delay_file(&self) -> PathBuf {
        self.join("away.json")
    }

    /// Path of the report of a dropped log entry, which the next daemon turns into an event.
    #[must_use]
    pub fn entry_drop_file(&self) -> PathBuf {
        self.join("dropped.json")
    }

    /// Deletes the bootstrap entry's file once it is in the log.
    ///
    /// # Errors
    /// [`StateDirError`].
    pub fn remove_bootstrap_file(&self) -> Result<(), StateDirError> {
        let path = self.bootstrap_file();
        ignore_not_found(fs::remove_file(&path)).map_err(|source| io_error(&path, source))
    }

    /// Path of the key with which the holder of this token asks to join.
    #[must_use]
    pub(crate) fn joining_key(&self, token: &JoinToken) -> PathBuf {
        let name: String = token.secret_hash().iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        self.join(&format!("{JOINING}{name}.pem"))
    }

    /// Deletes the keys of all requests to join: the node has joined, and its key is part of its identity.
    ///
    /// # Errors
    /// [`StateDirError`].
    pub(crate) fn remove_join_keys(&self) -> Result<(), StateDirError> {
        let entries = fs::read_dir(&self.path).map_err(|source| io_error(&self.path, source))?;
        for entry in entries {
            let path = entry.map_err(|source| io_error(&self.path, source))?.path();
            let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
            if name.starts_with(JOINING) {
                ignore_not_found(fs::remove_file(&path)).map_err(|source| io_error(&path, source))?;
            }
        }
        Ok(())
    }

    /// Removes the remains of an unfinished bootstrap, recognised by the CA, which only the first node has. No daemon
    /// has run on them, and no other node knows their cluster.
    ///
    /// # Errors
    /// [`StateDirError`].
    pub(crate) fn clear_unfinished_bootstrap(&self) -> Result<(), StateDirError> {
        if self.authority().exists() && !self.is_initialized() {
            for path in [self.identity(), self.authority()] {
                ignore_not_found(fs::remove_dir_all(&path)).map_err(|source| io_error(&path, source))?;
            }
            self.remove_bootstrap_file()?;
        }
        Ok(())
    }

    /// Staging directory for a switch to another cluster.
    #[must_use]
    pub(crate) fn staging(&self) -> PathBuf {
        self.join("succession")
    }

    /// Directory for this node's identity, log and keys in a former cluster.
    #[must_use]
    pub(crate) fn former(&self, cluster: &str) -> PathBuf {
        self.join("former").join(cluster)
    }

    /// Directory for the identities that a recovered cluster's founder made for the other survivors.
    #[must_use]
    pub fn survivors(&self) -> PathBuf {
        self.join("survivors")
    }

    /// Directory for the consensus layer's store.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.join("log")
    }

    /// Directory for the usage history.
    #[must_use]
    pub fn usage_history(&self) -> PathBuf {
        self.join("history")
    }

    /// Directory for the journals of VMs that are being created.
    #[must_use]
    pub fn creation_journals(&self) -> PathBuf {
        self.join("making")
    }

    /// Directory for the markers of standbys that have never run.
    #[must_use]
    pub fn standby(&self) -> PathBuf {
        self.join("standby")
    }

    /// Directory for the guests that a daemon leaves to its next incarnation.
    #[must_use]
    pub fn guests(&self) -> PathBuf {
        self.join("guests")
    }

    /// Directory for the mount points of block devices that are pools.
    #[must_use]
    pub fn pools(&self) -> PathBuf {
        self.join("pools")
    }

    /// The directory with the failure counts of pools.
    #[must_use]
    pub fn pool_failures(&self) -> PathBuf {
        self.join("pool-failures")
    }

    /// The HTTPS key and certificate.
    #[must_use]
    pub fn credential(&self) -> PathBuf {
        self.join("port.json")
    }

    /// The keys and credentials of backup repositories.
    #[must_use]
    pub fn repository_secrets(&self) -> PathBuf {
        self.join("repositories")
    }

    /// The passwords and URLs of notification channels, and the client secret of single sign-on.
    #[must_use]
    pub fn secrets(&self) -> PathBuf {
        self.join("secrets")
    }

    /// Copies of the repositories' indexes and catalogs.
    #[must_use]
    pub fn backup_cache(&self) -> PathBuf {
        self.join("backup-cache")
    }

    /// Files that clients have sent, until they are imported.
    #[must_use]
    pub fn uploads(&self) -> PathBuf {
        self.join("uploads")
    }

    /// True if the directory belongs to a node. A log alone is enough, because its node has voted.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        self.node_file().exists() || self.log().exists()
    }

    /// Locks the directory for this process until the returned file is dropped.
    ///
    /// # Errors
    /// [`StateDirError::InUse`]: another process has it.
    pub fn lock(&self) -> Result<File, StateDirError> {
        let path = self.join("lock");
        let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = opened.map_err(|source| io_error(&path, source))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(StateDirError::InUse(self.path.clone())),
            Err(error) => Err(io_error(&path, error.into())),
        }
    }
}

/// Writes a file atomically, readable only by root.
///
/// # Errors
/// [`StateDirError`]; the file is unchanged.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<(), StateDirError> {
    let text =
        serde_json::to_vec_pretty(value).map_err(|source| StateDirError::Malformed { path: path.into(), source })?;

    let fresh = path.with_extension("new");
    let write = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&fresh)?;
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(&fresh, path)?;
        // The rename is durable only once the directory is synced.
        match path.parent() {
            Some(parent) => File::open(parent)?.sync_all(),
            None => Ok(()),
        }
    };
    write().map_err(|source| io_error(path, source))
}

/// Reads a file that [`write_json`] has written.
///
/// # Errors
/// [`StateDirError`]: it is not there, or malformed.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, StateDirError> {
    let text = fs::read(path).map_err(|source| io_error(path, source))?;
    serde_json::from_slice(&text).map_err(|source| StateDirError::Malformed { path: path.into(), source })
}

/// Accepts the removal of a file that never existed.
///
/// # Errors
/// All others.
pub fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The error for a failed access to `path`.
#[must_use]
pub fn io_error(path: &Path, source: io::Error) -> StateDirError {
    StateDirError::Io { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_serves_one_daemon_at_a_time() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let dir = StateDir::create(&temporary.path().join("state")).expect("made");
        let held = dir.lock().expect("the first daemon has it");
        assert!(matches!(dir.lock(), Err(StateDirError::InUse(_))));
        drop(held);
        dir.lock().expect("the next daemon has it");
    }

    #[test]
    fn json_round_trips_and_errors_name_the_file() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let path = temporary.path().join("node.json");
        let node = NodeConfigFile::new("10.0.0.1:7700".parse().expect("an address"));
        write_json(&path, &node).expect("written");
        assert_eq!(read_json::<NodeConfigFile>(&path).expect("read"), node);

        fs::write(&path, "{").expect("written");
        let error = read_json::<NodeConfigFile>(&path).expect_err("half a file");
        assert!(error.to_string().contains("node.json"), "{error}");
    }
}
