//! This node's pools: directories that got a marker file when they were added, or block devices with such a directory
//! ([`super::block_device_pools`]).
//!
//! The marker distinguishes a pool from another node's, and from the empty directory that remains when its file system
//! is not mounted.
//!
//! Each pool is opened on its own thread, because `mount` never returns if storage hangs. Callers choose their timeout,
//! and other pools are not held up.

use std::{
    collections::HashMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use pollux_disk::{Pool, PoolDirectoryError};
use pollux_state::id::{NodeId, PoolId};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};

use super::{
    block_device_pools::{PoolDeviceError, PoolDevices},
    device_owner_node::PoolDeviceOwnerNode,
    failure_counts::PoolFailureCounts,
    incarnations::{PoolIncarnation, PoolIncarnations},
    pool_health::PoolHealth,
    pool_name_locks::PoolNameLockGuard,
    pool_thread,
};

/// Delay before another attempt to open a pool after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The marker file in the pool's directory.
pub(super) const MARKER: &str = ".pollux-pool";
/// The marker that replaces it once the pool's transfer to another node is committed.
const PENDING_MARKER: &str = ".pollux-pool-expected";

/// The content of the marker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PoolMarker {
    cluster: String,
    node: NodeId,
    name: String,
}

/// The reason why a directory cannot be used as a pool.
#[derive(Debug, thiserror::Error)]
pub enum PoolOpenError {
    /// It cannot hold replicas.
    #[error(transparent)]
    Pool(#[from] PoolDirectoryError),
    /// The block device cannot be a pool.
    #[error(transparent)]
    Device(#[from] PoolDeviceError),
    /// The directory has no marker.
    #[error("{path} is not marked as pool {name}; is its file system mounted?")]
    Unmarked {
        /// The directory.
        path: PathBuf,
        /// The name of the expected pool.
        name: String,
    },
    /// The directory has another pool's marker.
    #[error(
        "{path} is already pool {name} of {node} in cluster {cluster}; mount the right file system there, or use an \
         empty directory for a new pool"
    )]
    Taken {
        /// The directory.
        path: PathBuf,
        /// The name in the marker.
        name: String,
        /// The node in the marker.
        node: NodeId,
        /// The cluster in the marker.
        cluster: String,
    },
    /// The directory is among the mount points of this node's devices.
    #[error("{path} is in {base}, where this node mounts the devices of its pools")]
    InsideMountDir {
        /// The directory.
        path: PathBuf,
        /// The directory of the mount points.
        base: PathBuf,
    },
    /// The directory is on tmpfs or ramfs.
    #[error("{0} is in memory: its data would be lost when the host goes down")]
    InMemory(PathBuf),
    /// The pool is still being opened.
    #[error("{path} is still being mounted (since {})", humantime::format_rfc3339_seconds(*.since))]
    Opening {
        /// Its directory or device.
        path: PathBuf,
        /// The time at which that began.
        since: SystemTime,
    },
    /// The marker cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        source: io::Error,
    },
}

impl PoolOpenError {
    /// True if the pool is being opened, and that began less than `within` ago.
    pub(super) fn is_recently_opening(&self, within: Duration) -> bool {
        // If the clock was set back, the age is unknown, and the pool counts as unusable until it is open.
        matches!(self, Self::Opening { since, .. } if since.elapsed().is_ok_and(|elapsed| elapsed < within))
    }
}

/// Marks `path`, a directory of `node`, as its pool `name`. Marking it again changes nothing.
pub(crate) fn init_pool(cluster: &str, node: NodeId, name: &str, path: &Path) -> Result<Pool, PoolOpenError> {
    let pool = Pool::open(path)?;
    let mark = PoolMarker { cluster: cluster.to_owned(), node, name: name.to_owned() };
    match read_marker(path, MARKER)? {
        Some(found) if found == mark => {}
        Some(found) => return Err(taken_error(path, found)),
        None => write_marker(path, MARKER, &mark)?,
    }
    Ok(pool)
}

/// Writes a second marker next to that of another node's pool: `path` becomes pool `name` of `node` once that is
/// committed.
pub(super) fn write_pending_marker(cluster: &str, node: NodeId, name: &str, path: &Path) -> Result<(), PoolOpenError> {
    write_marker(path, PENDING_MARKER, &PoolMarker { cluster: cluster.to_owned(), node, name: name.to_owned() })
}

/// Writes a marker atomically. It is on stable storage before the log has the pool.
fn write_marker(path: &Path, name: &str, mark: &PoolMarker) -> Result<(), PoolOpenError> {
    let failed = |source| PoolOpenError::Io { path: path.join(name), source };
    let text = serde_json::to_vec(mark).map_err(|error| failed(error.into()))?;
    let new = path.join(format!("{name}.new"));
    fs::write(&new, text).map_err(failed)?;
    sync(&new).map_err(failed)?;
    fs::rename(&new, path.join(name)).map_err(failed)?;
    sync(path).map_err(failed)
}

fn sync(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

fn read_marker(path: &Path, name: &str) -> Result<Option<PoolMarker>, PoolOpenError> {
    let failed = |source| PoolOpenError::Io { path: path.join(name), source };
    match fs::read(path.join(name)) {
        Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| failed(error.into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(error)),
    }
}

fn taken_error(path: &Path, PoolMarker { cluster, node, name }: PoolMarker) -> PoolOpenError {
    PoolOpenError::Taken { path: path.to_owned(), name, node, cluster }
}

/// The function that opens a pool.
type PoolOpener =
    Box<dyn Fn(&PoolDevices, &PoolNameLockGuard<'_>, &PoolMarker, &Path) -> Result<Pool, PoolOpenError> + Send + Sync>;

/// The known pools of this node: open, being opened, or failed.
pub(super) struct LocalPools {
    cluster: String,
    node: NodeId,
    devices: PoolDevices,
    open: PoolOpener,
    all: Mutex<HashMap<PoolId, PoolNameAndOpenState>>,
    incarnations: PoolIncarnations,
    failure_counts: PoolFailureCounts,
    /// Rises whenever an attempt to open a pool ends.
    opened: watch::Sender<u64>,
}

struct PoolNameAndOpenState {
    name: String,
    state: PoolOpenState,
}

enum PoolOpenState {
    Ready {
        pool: Pool,
        incarnation: PoolIncarnation,
        health: Arc<PoolHealth>,
    },
    Opening {
        since: SystemTime,
    },
    /// Its file system has failed, and files in it are still open.
    Closing {
        error: Arc<PoolOpenError>,
        is_device: bool,
    },
    Failed {
        error: Arc<PoolOpenError>,
        retry_at: Instant,
    },
}

impl LocalPools {
    /// The pools of `node`. Block devices are mounted in directories of `mounts`.
    pub(super) fn new(cluster: String, node: NodeId, mounts: PathBuf, failure_counts: PoolFailureCounts) -> Self {
        Self {
            devices: PoolDevices::new(mounts, PoolDeviceOwnerNode::new(&cluster, node)),
            cluster,
            node,
            open: Box::new(open),
            all: Mutex::default(),
            incarnations: PoolIncarnations::default(),
            failure_counts,
            opened: watch::Sender::new(0),
        }
    }

    /// Changes whenever an attempt to open a pool ends.
    pub(super) fn watch(&self) -> watch::Receiver<u64> {
        self.opened.subscribe()
    }

    /// Prepares `path` to become the pool `name`, and calls `mark` for its directory. A directory is ready; a device
    /// may have to be formatted. Another node's pool is not touched.
    pub(super) fn prepare(
        &self,
        name: &str,
        path: &Path,
        mark: impl FnOnce(&Path) -> Result<(), PoolOpenError>,
    ) -> Result<(), PoolOpenError> {
        if path.starts_with(self.devices.base()) {
            return Err(PoolOpenError::InsideMountDir { path: path.to_owned(), base: self.devices.base().to_owned() });
        }

        // An earlier pool of this name that hangs is not waited for.
        let guard = self.devices.try_lock(name);
        let guard = guard.map_err(|since| PoolOpenError::Opening { path: self.devices.mount_point(name), since })?;
        self.devices.prepare(&guard, path)?;

        // Until the log has the pool, this keeps its device from being unmounted as unknown.
        self.devices.begin_add(name);
        let directory = self.devices.ensure_mounted(&guard, path).map_err(PoolOpenError::from);
        let marked = directory.and_then(|directory| self.incarnations.begin(&directory, mark));
        drop(guard);

        // A locked name is not unmounted, so the lock has to be released first.
        if marked.is_err() {
            self.abort_add(name);
        }
        marked
    }

    /// Gives up a pool that could not be added, or will not be. Waits for the storage.
    pub(super) fn abort_add(&self, name: &str) {
        self.devices.end_add(name);
        self.unmount_unknown();
    }

    /// Unmounts the devices of all pools that are not known.
    fn unmount_unknown(&self) {
        // The pools are locked only for each look-up: storage that hangs must not block callers that look for another
        // pool.
        self.devices.retain(|name| self.all.lock().values().any(|known| known.name == name));
    }

    /// Returns a pool of this node. Opens it if necessary, and waits for that for at most `timeout`.
    pub(super) async fn get(
        self: &Arc<Self>,
        pool: &pollux_state::volume::Pool,
        timeout: Duration,
    ) -> Result<Pool, Arc<PoolOpenError>> {
        let mut opened = self.watch();
        let until = Instant::now() + timeout;
        loop {
            match self.try_get(pool) {
                Err(error) if matches!(*error, PoolOpenError::Opening { .. }) => {
                    // The sender is part of `self`, so the channel does not close.
                    if tokio::time::timeout_at(until, opened.changed()).await.is_err() {
                        return Err(error);
                    }
                }
                got => return got,
            }
        }
    }

    /// Like [`Self::get`], but without waiting.
    pub(super) fn try_get(self: &Arc<Self>, pool: &pollux_state::volume::Pool) -> Result<Pool, Arc<PoolOpenError>> {
        let path = PathBuf::from(&pool.path);
        let mut all = self.all.lock();
        match all.get(&pool.id).map(|known| &known.state) {
            Some(PoolOpenState::Ready { pool, .. }) => return Ok(pool.clone()),
            Some(PoolOpenState::Opening { since }) => {
                return Err(Arc::new(PoolOpenError::Opening { path, since: *since }));
            }
            Some(PoolOpenState::Closing { error, .. }) => return Err(Arc::clone(error)),
            Some(PoolOpenState::Failed { error, retry_at }) if Instant::now() < *retry_at => {
                return Err(Arc::clone(error));
            }
            Some(PoolOpenState::Failed { .. }) | None => {}
        }

        // The pools stay locked, so that the thread cannot finish before its attempt is recorded.
        let since = SystemTime::now();
        let (state, error) = match self.spawn_open(pool, since) {
            Ok(()) => (PoolOpenState::Opening { since }, Arc::new(PoolOpenError::Opening { path, since })),
            Err(source) => {
                let error = Arc::new(PoolOpenError::Io { path, source });
                (PoolOpenState::Failed { error: Arc::clone(&error), retry_at: Instant::now() + RETRY_DELAY }, error)
            }
        };
        all.insert(pool.id, PoolNameAndOpenState { name: pool.name.clone(), state });
        Err(error)
    }

    /// Begins the attempt to open a pool that is identified by the time `since`.
    fn spawn_open(self: &Arc<Self>, pool: &pollux_state::volume::Pool, since: SystemTime) -> io::Result<()> {
        let this = Arc::clone(self);
        let id = pool.id;
        let path = PathBuf::from(&pool.path);
        let wanted = PoolMarker { cluster: self.cluster.clone(), node: self.node, name: pool.name.clone() };
        pool_thread::spawn(move || {
            let opened = this.open_blocking(id, &wanted, &path);
            this.finish_open(id, since, opened);
        })
    }

    fn open_blocking(
        &self,
        id: PoolId,
        wanted: &PoolMarker,
        path: &Path,
    ) -> Result<(PoolIncarnation, Pool), PoolOpenError> {
        let guard = self.devices.lock(&wanted.name);
        let pool = (self.open)(&self.devices, &guard, wanted, path)?;
        let pool = pool.with_failure_count(self.failure_counts.get(id));
        // This is read under the lock: once the name is free, the directory may become the next pool.
        let incarnation = self.incarnations.current(pool.path());
        Ok((incarnation, pool))
    }

    /// The pools that are open, among these.
    pub(super) fn open_pools(&self, among: impl Fn(PoolId) -> bool) -> Vec<Pool> {
        let open = |known: &PoolNameAndOpenState| match &known.state {
            PoolOpenState::Ready { pool, .. } => Some(pool.clone()),
            PoolOpenState::Opening { .. } | PoolOpenState::Closing { .. } | PoolOpenState::Failed { .. } => None,
        };
        self.all.lock().iter().filter(|(id, _)| among(**id)).filter_map(|(_, known)| open(known)).collect()
    }

    /// A pool with its health, if it is open. Does not try to open it.
    pub(super) fn if_open(&self, id: PoolId) -> Option<(Pool, Arc<PoolHealth>)> {
        let all = self.all.lock();
        let PoolOpenState::Ready { pool, health, .. } = &all.get(&id)?.state else { return None };
        Some((pool.clone(), Arc::clone(health)))
    }

    /// Refuses a pool to everybody until [`Self::finish_closing`], because its file system has failed. Returns its
    /// handle: dropping that may block.
    pub(super) fn begin_closing(&self, id: PoolId, failure: PoolDirectoryError) -> Option<Pool> {
        let mut all = self.all.lock();
        let known = all.get_mut(&id)?;
        let PoolOpenState::Ready { pool, .. } = &known.state else { return None };
        let pool = pool.clone();
        let is_device = pool.path().starts_with(self.devices.base());
        known.state = PoolOpenState::Closing { error: Arc::new(failure.into()), is_device };
        Some(pool)
    }

    /// Counts the failure of a pool whose files are closed, and allows it to be opened again. A device is unmounted,
    /// and left alone for `remount_delay`. Blocks on storage.
    pub(super) fn finish_closing(&self, id: PoolId, remount_delay: Duration) {
        let (name, error, is_device) = {
            let all = self.all.lock();
            let Some(PoolNameAndOpenState { name, state: PoolOpenState::Closing { error, is_device } }) = all.get(&id)
            else {
                return;
            };
            (name.clone(), Arc::clone(error), *is_device)
        };

        // The new count tells writers that its replicas may have lost unflushed writes (safety rule 12).
        self.failure_counts.increment(id);
        let mut delay = RETRY_DELAY;
        if is_device {
            self.devices.unmount(&self.devices.lock(&name));
            delay = remount_delay;
        }

        let mut all = self.all.lock();
        if let Some(known) = all.get_mut(&id) {
            known.state = PoolOpenState::Failed { error, retry_at: Instant::now() + delay };
        }
    }

    /// Records the result of an attempt to open a pool that began at `began`.
    fn finish_open(&self, id: PoolId, began: SystemTime, opened: Result<(PoolIncarnation, Pool), PoolOpenError>) {
        let state = match opened {
            Ok((incarnation, pool)) => PoolOpenState::Ready { pool, incarnation, health: Arc::new(PoolHealth::new()) },
            Err(error) => PoolOpenState::Failed { error: Arc::new(error), retry_at: Instant::now() + RETRY_DELAY },
        };
        let is_this_attempt =
            |known: &PoolNameAndOpenState| matches!(known.state, PoolOpenState::Opening { since } if since == began);
        let mut all = self.all.lock();
        let is_awaited = match all.get_mut(&id) {
            Some(known) if is_this_attempt(known) => {
                known.state = state;
                true
            }
            Some(_) | None => false,
        };
        drop(all);

        if !is_awaited {
            // The pool was removed meanwhile.
            self.unmount_unknown();
        }
        self.opened.send_modify(|times| *times += 1);
    }

    /// Forgets pools that are no longer this node's, and unmounts their devices. `removed` pools lose their marker: a
    /// directory that is empty because nothing is mounted there must not pass for a pool.
    pub(super) fn retain(self: &Arc<Self>, known: impl Fn(PoolId) -> bool, removed: impl Fn(PoolId) -> bool) {
        let Some(ended) = self.forget(known, removed) else { return };
        // Closing the last handle of a pool that hangs may block, so a separate thread unmounts it.
        let this = Arc::clone(self);
        let spawned = pool_thread::spawn(move || this.clean_up(&ended));
        if let Err(error) = spawned {
            tracing::error!(%error, "cannot unmount the device of a removed pool");
        }
    }

    /// Returns the incarnations of the forgotten pools that were `removed`; `None`: all pools are known.
    fn forget(&self, known: impl Fn(PoolId) -> bool, removed: impl Fn(PoolId) -> bool) -> Option<Vec<PoolIncarnation>> {
        // Dropped after the lock is released: closing a pool that hangs may block.
        let forgotten: Vec<(PoolId, PoolNameAndOpenState)> = self.all.lock().extract_if(|id, _| !known(*id)).collect();
        if forgotten.is_empty() {
            return None;
        }

        let mut ended = Vec::new();
        for (id, pool) in &forgotten {
            if removed(*id)
                && let PoolOpenState::Ready { incarnation, .. } = &pool.state
            {
                ended.push(incarnation.clone());
            }
        }
        Some(ended)
    }

    /// Removes what is left of forgotten pools. Their directories and names may belong to new pools by now.
    fn clean_up(&self, ended: &[PoolIncarnation]) {
        for incarnation in ended {
            self.incarnations.end(incarnation, |directory| {
                let mark = directory.join(MARKER);
                if let Err(error) = fs::remove_file(&mark) {
                    tracing::warn!(%error, mark = %mark.display(), "cannot delete the marker of a removed pool");
                }
            });
        }
        self.unmount_unknown();
    }

    /// Forgets all pools, and unmounts their devices. A mount in progress is left to the kernel.
    pub(super) fn close(&self) {
        let closed: Vec<_> =
            self.all.lock().extract_if(|_, known| !matches!(known.state, PoolOpenState::Opening { .. })).collect();
        // After the lock is released: closing a pool that hangs may block.
        drop(closed);
        self.devices.cancel_adds();
        self.unmount_unknown();
    }
}

/// Opens a pool at its path. If that is a device and it fails, tries the other devices: a disk may have another name
/// after each boot.
fn open(
    devices: &PoolDevices,
    guard: &PoolNameLockGuard<'_>,
    wanted: &PoolMarker,
    path: &Path,
) -> Result<Pool, PoolOpenError> {
    let error = match open_at(devices, guard, wanted, path) {
        Err(error) if path.starts_with("/dev") => error,
        opened => return opened,
    };
    for device in devices.other_devices(path) {
        if let Ok(pool) = open_at(devices, guard, wanted, &device) {
            tracing::info!(
                pool = wanted.name,
                was = %path.display(),
                is = %device.display(),
                "the device of a pool has a new name"
            );
            return Ok(pool);
        }
    }
    Err(error)
}

/// Opens a directory, or the file system on a device, if it is the pool `wanted`.
fn open_at(
    devices: &PoolDevices,
    guard: &PoolNameLockGuard<'_>,
    wanted: &PoolMarker,
    path: &Path,
) -> Result<Pool, PoolOpenError> {
    let at = devices.ensure_mounted(guard, path)?;
    let checked = check_marker(&at, wanted, path);
    let is_device = at != path;
    if is_device && checked.is_err() {
        // The path leads to another device than before.
        devices.unmount(guard);
    }
    checked?;

    devices.end_add(&wanted.name);
    Ok(Pool::open(&at)?)
}

/// Checks that the directory `at` is the pool `wanted`. Errors name `path`, which is what the user has configured.
fn check_marker(at: &Path, wanted: &PoolMarker, path: &Path) -> Result<(), PoolOpenError> {
    let Some(marker) = read_marker(at, MARKER)? else {
        return Err(PoolOpenError::Unmarked { path: path.to_owned(), name: wanted.name.clone() });
    };
    if marker == *wanted {
        return Ok(());
    }
    if read_marker(at, PENDING_MARKER)?.as_ref() != Some(wanted) {
        return Err(taken_error(path, marker));
    }

    // The committed state now assigns the pool to this node; otherwise it would not be requested.
    fs::rename(at.join(PENDING_MARKER), at.join(MARKER))
        .map_err(|source| PoolOpenError::Io { path: at.join(MARKER), source })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::block_device_pools::tests::{LoopDevice, temp_dir};

    /// Longer than any working storage takes.
    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    fn pool(id: u64, name: &str, path: &Path) -> pollux_state::volume::Pool {
        let path = path.to_string_lossy().into_owned();
        pollux_state::volume::Pool::local(PoolId(id), NodeId(1), name, &path, 0)
    }

    fn local_pools(cluster: &str, node: NodeId, mounts: PathBuf) -> LocalPools {
        let failure_counts = PoolFailureCounts::new(mounts.with_file_name("failures"));
        LocalPools::new(cluster.into(), node, mounts, failure_counts)
    }

    fn marked(path: PathBuf, name: &str) -> PathBuf {
        fs::create_dir(&path).expect("it can be made");
        init_pool("c1", NodeId(1), name, &path).expect("it can be marked");
        path
    }

    /// Opening the pool at `hanging` blocks until the sender sends something, or is gone.
    fn hanging_at(hanging: PathBuf) -> (Arc<LocalPools>, mpsc::SyncSender<()>) {
        let (release, hangs) = mpsc::sync_channel::<()>(1);
        let hangs = Mutex::new(hangs);
        let mounts = hanging.with_file_name("none");
        let opens = move |devices: &PoolDevices, guard: &PoolNameLockGuard<'_>, wanted: &PoolMarker, path: &Path| {
            if *path == hanging {
                let _ = hangs.lock().recv();
            }
            open(devices, guard, wanted, path)
        };
        (Arc::new(LocalPools { open: Box::new(opens), ..local_pools("c1", NodeId(1), mounts) }), release)
    }

    #[tokio::test]
    async fn hanging_pool_does_not_block_others() {
        let dir = temp_dir();
        let fast = marked(dir.path().join("fast"), "fast");
        let slow = marked(dir.path().join("slow"), "slow");
        let (pools, release) = hanging_at(slow.clone());
        let error_text = |result: Result<Pool, Arc<PoolOpenError>>| result.err().map(|error| error.to_string());
        let hanging = error_text(pools.get(&pool(2, "slow", &slow), Duration::from_millis(10)).await);
        assert!(hanging.as_ref().is_some_and(|why| why.contains("still being mounted (since 2")), "{hanging:?}");
        pools.get(&pool(1, "fast", &fast), TEST_TIMEOUT).await.expect("another one is opened meanwhile");
        assert_eq!(error_text(pools.try_get(&pool(2, "slow", &slow))), hanging, "it is not begun a second time");

        release.send(()).expect("it hangs");
        pools.get(&pool(2, "slow", &slow), TEST_TIMEOUT).await.expect("it is there in the end");

        // A pool that hangs does not keep the daemon from ending, and its late result does no harm.
        pools.retain(|_| false, |_| false);
        assert!(pools.try_get(&pool(3, "slow", &slow)).is_err());
        pools.close();
        pools.retain(|_| false, |_| false);
        let mut ended = pools.watch();
        drop(release);
        ended.changed().await.expect("the thread ends");
        assert!(pools.all.lock().is_empty());
    }

    #[tokio::test]
    async fn pools_with_the_same_name_open_in_turn() {
        let dir = temp_dir();
        let [first, second] = ["first", "second"].map(|name| marked(dir.path().join(name), "fast"));
        let (pools, release) = hanging_at(first.clone());
        let is_opening = |result: Result<Pool, Arc<PoolOpenError>>| {
            matches!(result.as_ref().map_err(|error| &**error), Err(PoolOpenError::Opening { .. }))
        };
        assert!(is_opening(pools.try_get(&pool(1, "fast", &first))));
        while pools.devices.try_lock("fast").is_ok() {
            tokio::task::yield_now().await;
        }
        // The pool hangs and is removed; another one gets its name.
        pools.retain(|_| false, |_| false);
        let refused = pools.prepare("fast", &second, |_| Ok(())).expect_err("the first is still there");
        assert!(matches!(refused, PoolOpenError::Opening { .. }), "{refused}");
        assert!(is_opening(pools.get(&pool(2, "fast", &second), Duration::from_millis(50)).await));
        release.send(()).expect("it hangs");
        pools.get(&pool(2, "fast", &second), TEST_TIMEOUT).await.expect("it has its turn");
        assert!(pools.devices.try_lock("fast").is_ok());
    }

    #[tokio::test]
    async fn a_late_clean_up_leaves_a_pool_alone_that_was_added_again() {
        let dir = temp_dir();
        let path = dir.path().join("fast");
        fs::create_dir(&path).expect("it can be made");
        let daemon = || Arc::new(local_pools("c1", NodeId(1), dir.path().join("none")));
        let pools = daemon();
        let add = || {
            let marked = pools.prepare("fast", &path, |path| init_pool("c1", NodeId(1), "fast", path).map(drop));
            marked.expect("it is free");
        };
        add();
        pools.get(&pool(1, "fast", &path), TEST_TIMEOUT).await.expect("it is the pool");

        let removed = pools.forget(|_| false, |_| true).expect("it was known");
        add();
        pools.clean_up(&removed);

        pools.get(&pool(2, "fast", &path), TEST_TIMEOUT).await.expect("it is the pool again");
        daemon().get(&pool(2, "fast", &path), TEST_TIMEOUT).await.expect("also after the next start");

        // An attempt to make another pool of it changes nothing.
        let refused = pools.prepare("slow", &path, |path| init_pool("c1", NodeId(1), "slow", path).map(drop));
        assert!(matches!(refused, Err(PoolOpenError::Taken { .. })), "{refused:?}");

        let removed = pools.forget(|_| false, |_| true).expect("it was known");
        pools.clean_up(&removed);
        let refused = daemon().get(&pool(2, "fast", &path), TEST_TIMEOUT).await.expect_err("it is no pool any more");
        assert!(matches!(*refused, PoolOpenError::Unmarked { .. }), "{refused}");
    }

    #[tokio::test]
    async fn swapped_device_names_are_resolved() {
        let dir = temp_dir();
        let pools = || Arc::new(local_pools("swapped", NodeId(1), dir.path().join("pools")));
        let first = LoopDevice::new();
        let second = LoopDevice::new();
        let before = pools();
        for (name, device) in [("fast", &first), ("slow", &second)] {
            let mark = |path: &Path| init_pool("swapped", NodeId(1), name, path).map(drop);
            before.prepare(name, &device.device, mark).expect("it is empty");
        }
        before.close();

        // After the next boot.
        let after = pools();
        for (id, name, device) in [(1, "fast", &second), (2, "slow", &first)] {
            after.get(&pool(id, name, &device.device), TEST_TIMEOUT).await.expect("it is found");
            let mark = read_marker(&dir.path().join("pools").join(name), MARKER).expect("it can be read");
            assert_eq!(mark.expect("it is there").name, name);
        }
        let gone = after.get(&pool(3, "gone", &first.device), TEST_TIMEOUT).await.expect_err("nothing is marked so");
        assert!(matches!(*gone, PoolOpenError::Taken { .. }), "{gone}");
        after.close();
    }

    #[tokio::test]
    async fn unmounted_and_foreign_pools_are_rejected() {
        let dir = temp_dir();
        let pools = |node| Arc::new(local_pools("c1", node, dir.path().join("none")));
        let pool = |name: &str| pool(1, name, dir.path());
        let refused = pools(NodeId(1)).get(&pool("fast"), TEST_TIMEOUT).await.expect_err("nobody marked it");
        assert!(matches!(*refused, PoolOpenError::Unmarked { .. }), "{refused}");
        init_pool("c1", NodeId(1), "fast", dir.path()).expect("it can be marked");
        init_pool("c1", NodeId(1), "fast", dir.path()).expect("and again");
        pools(NodeId(1)).get(&pool("fast"), TEST_TIMEOUT).await.expect("it is the pool");
        for (cluster, node, name) in [("c2", NodeId(1), "fast"), ("c1", NodeId(2), "fast"), ("c1", NodeId(1), "slow")] {
            let refused = init_pool(cluster, node, name, dir.path());
            assert!(matches!(refused, Err(PoolOpenError::Taken { .. })), "{cluster} {node} {name}");
        }
        let refused = pools(NodeId(2)).get(&pool("fast"), TEST_TIMEOUT).await.expect_err("it is another node's");
        assert!(matches!(*refused, PoolOpenError::Taken { .. }), "{refused}");
    }
}
