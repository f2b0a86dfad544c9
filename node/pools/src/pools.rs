//! This node's pools: directories that were marked when they were added, or block devices with such a directory on them
//! ([`super::device`]).
//!
//! The mark distinguishes a pool from another node's, and from the empty directory that remains when its file system is
//! not mounted.
//!
//! Each pool is opened by a thread of its own, for as long as that takes, because `mount` never returns if storage
//! hangs. Callers wait no longer than they want to, and other pools are not held up.

use std::{
    collections::HashMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use pollux_disk::{Pool, PoolError};
use pollux_state::id::{NodeId, PoolId};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};

use super::{
    device::{DeviceFault, Devices},
    lives::{Life, Lives},
    origin::Origin,
    places::Place,
};

/// Delay before another attempt to open a pool after a failure, in milliseconds.
const AGAIN_MS: u64 = 2_000;

/// The mark, a file in the pool's directory.
pub(super) const MARK: &str = ".pollux-pool";
/// The mark that replaces it once the log says that the pool has moved to another node.
const EXPECTED: &str = ".pollux-pool-expected";

/// The content of the mark.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    cluster: String,
    node: NodeId,
    name: String,
}

/// The reason why a directory cannot be used as a pool.
#[derive(Debug, thiserror::Error)]
pub enum PoolFault {
    /// It is no place for replicas.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// The block device cannot be a pool.
    #[error(transparent)]
    Device(#[from] DeviceFault),
    /// The directory has no mark.
    #[error("{path} is not marked as pool {name}; is its file system mounted?")]
    Unmarked {
        /// The directory.
        path: PathBuf,
        /// The name of the expected pool.
        name: String,
    },
    /// The directory has the mark of another pool.
    #[error("{path} is pool {found} of {node} in cluster {cluster} already; use an empty directory")]
    Taken {
        /// The directory.
        path: PathBuf,
        /// The name in the mark.
        found: String,
        /// The node in the mark.
        node: NodeId,
        /// The cluster in the mark.
        cluster: String,
    },
    /// The directory is among the mount points of this node's devices.
    #[error("{path} is in {base}, where this node mounts the devices of its pools")]
    Within {
        /// The directory.
        path: PathBuf,
        /// The directory of the mount points.
        base: PathBuf,
    },
    /// The pool is still being opened.
    #[error("{path} is still being mounted since {}", moment(.since))]
    Opening {
        /// Its directory or device.
        path: PathBuf,
        /// The time at which that began.
        since: SystemTime,
    },
    /// The mark cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

fn moment(at: &SystemTime) -> impl std::fmt::Display + use<> {
    humantime::format_rfc3339_seconds(*at)
}

impl PoolFault {
    /// True if the pool is being opened, and that began less than `within` ago.
    pub(super) fn is_new(&self, within: Duration) -> bool {
        // If the clock was set back, the age is unknown, and the pool counts as unusable until it is open.
        matches!(self, Self::Opening { since, .. } if since.elapsed().is_ok_and(|elapsed| elapsed < within))
    }
}

/// Marks `path`, a directory of `node`, as its pool `name`. Marking it again changes nothing.
pub(crate) fn found(cluster: &str, node: NodeId, name: &str, path: &Path) -> Result<Pool, PoolFault> {
    let pool = Pool::open(path)?;
    let mark = Mark { cluster: cluster.to_owned(), node, name: name.to_owned() };
    match read(path, MARK)? {
        Some(found) if found == mark => {}
        Some(found) => return Err(taken(path, found)),
        None => write(path, MARK, &mark)?,
    }
    Ok(pool)
}

/// Writes a second mark beside that of another node's pool: `path` becomes pool `name` of `node` if the log says so.
pub(super) fn expect(cluster: &str, node: NodeId, name: &str, path: &Path) -> Result<(), PoolFault> {
    write(path, EXPECTED, &Mark { cluster: cluster.to_owned(), node, name: name.to_owned() })
}

/// Writes a mark as a whole or not at all. It is on stable storage before the log has the pool.
fn write(path: &Path, name: &str, mark: &Mark) -> Result<(), PoolFault> {
    let failed = |source| PoolFault::Io { path: path.join(name), source };
    let text = serde_json::to_vec(mark).map_err(|error| failed(error.into()))?;
    let new = path.join(format!("{name}.new"));
    let written = fs::write(&new, text)
        .and_then(|()| fs::File::open(&new)?.sync_all())
        .and_then(|()| fs::rename(&new, path.join(name)))
        .and_then(|()| fs::File::open(path)?.sync_all());
    written.map_err(failed)
}

fn read(path: &Path, name: &str) -> Result<Option<Mark>, PoolFault> {
    let failed = |source| PoolFault::Io { path: path.join(name), source };
    match fs::read(path.join(name)) {
        Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| failed(error.into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(error)),
    }
}

fn taken(path: &Path, Mark { cluster, node, name }: Mark) -> PoolFault {
    PoolFault::Taken { path: path.to_owned(), found: name, node, cluster }
}

/// The function that opens a pool.
type Open = Box<dyn Fn(&Devices, &Place<'_>, &Mark, &Path) -> Result<Pool, PoolFault> + Send + Sync>;

/// The known pools of this node: open, being opened, or failed.
pub(super) struct Pools {
    cluster: String,
    node: NodeId,
    devices: Devices,
    open: Open,
    all: Mutex<HashMap<PoolId, Known>>,
    lives: Lives,
    /// Rises whenever an attempt to open a pool ends.
    opened: watch::Sender<u64>,
}

struct Known {
    name: String,
    state: State,
}

enum State {
    Open { pool: Pool, life: Life },
    Opening { since: SystemTime },
    Failed { fault: Arc<PoolFault>, at: Instant },
}

impl Pools {
    /// The pools of `node`. Block devices are mounted in directories of `mounts`.
    pub(super) fn new(cluster: String, node: NodeId, mounts: PathBuf) -> Self {
        Self::opened_by(cluster, node, mounts, Box::new(open))
    }

    fn opened_by(cluster: String, node: NodeId, mounts: PathBuf, open: Open) -> Self {
        let (devices, opened) = (Devices::new(mounts, Origin::new(&cluster, node)), watch::Sender::new(0));
        Self { cluster, node, devices, open, all: Mutex::default(), lives: Lives::default(), opened }
    }

    fn all(&self) -> MutexGuard<'_, HashMap<PoolId, Known>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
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
        mark: impl FnOnce(&Path) -> Result<(), PoolFault>,
    ) -> Result<(), PoolFault> {
        if path.starts_with(self.devices.base()) {
            return Err(PoolFault::Within { path: path.to_owned(), base: self.devices.base().to_owned() });
        }
        // An earlier pool of this name that hangs is not waited for.
        let place = self.devices.try_enter(name);
        let place = place.map_err(|since| PoolFault::Opening { path: self.devices.at(name), since })?;
        self.devices.prepare(&place, path)?;
        self.devices.is_added(name);
        let directory = self.devices.directory(&place, path).map_err(PoolFault::from);
        let marked = directory.and_then(|directory| self.lives.begin(&directory, mark));
        drop(place);
        if marked.is_err() {
            self.give_up(name);
        }
        marked
    }

    /// Gives up a pool that could not be added, or will not be. Waits for the storage.
    pub(super) fn give_up(&self, name: &str) {
        self.devices.was_added(name);
        self.unmount_unknown();
    }

    /// Unmounts the devices of all pools that are not known.
    fn unmount_unknown(&self) {
        // The pools are locked only for each look-up: storage that hangs must not block callers that look for another
        // pool.
        self.devices.retain(|name| self.all().values().any(|known| known.name == name));
    }

    /// Returns a pool of this node. Opens it if necessary, and waits for that for at most `patience`.
    pub(super) async fn get(
        self: &Arc<Self>,
        pool: &pollux_state::volume::Pool,
        patience: Duration,
    ) -> Result<Pool, Arc<PoolFault>> {
        let (mut opened, until) = (self.watch(), Instant::now() + patience);
        loop {
            match self.try_get(pool) {
                Err(fault) if matches!(*fault, PoolFault::Opening { .. }) => {
                    // The sender is part of `self`, so the channel does not close.
                    if tokio::time::timeout_at(until, opened.changed()).await.is_err() {
                        return Err(fault);
                    }
                }
                got => return got,
            }
        }
    }

    /// Like [`Self::get`], but without waiting.
    pub(super) fn try_get(self: &Arc<Self>, pool: &pollux_state::volume::Pool) -> Result<Pool, Arc<PoolFault>> {
        let path = PathBuf::from(&pool.path);
        let mut all = self.all();
        match all.get(&pool.id).map(|known| &known.state) {
            Some(State::Open { pool, .. }) => return Ok(pool.clone()),
            Some(State::Opening { since }) => return Err(Arc::new(PoolFault::Opening { path, since: *since })),
            Some(State::Failed { fault, at }) if at.elapsed() < Duration::from_millis(AGAIN_MS) => {
                return Err(Arc::clone(fault));
            }
            Some(State::Failed { .. }) | None => {}
        }
        let since = SystemTime::now();
        let (this, id, at) = (Arc::clone(self), pool.id, path.clone());
        let wanted = Mark { cluster: self.cluster.clone(), node: self.node, name: pool.name.clone() };
        // Not a thread of the runtime: the daemon waits for those when it ends.
        let begun = std::thread::Builder::new().name("pool".into()).spawn(move || {
            let opened = {
                let place = this.devices.enter(&wanted.name);
                let opened = (this.open)(&this.devices, &place, &wanted, &at);
                // Once the name is free, the directory may become the next pool.
                opened.map(|pool| (this.lives.current(pool.path()), pool))
            };
            this.has_opened(id, since, opened);
        });
        let (state, fault) = match begun {
            Ok(_) => (State::Opening { since }, Arc::new(PoolFault::Opening { path, since })),
            Err(source) => {
                let fault = Arc::new(PoolFault::Io { path, source });
                (State::Failed { fault: Arc::clone(&fault), at: Instant::now() }, fault)
            }
        };
        all.insert(pool.id, Known { name: pool.name.clone(), state });
        Err(fault)
    }

    /// The pools that are open.
    pub(super) fn in_use(&self) -> Vec<Pool> {
        let open = |known: &Known| match &known.state {
            State::Open { pool, .. } => Some(pool.clone()),
            State::Opening { .. } | State::Failed { .. } => None,
        };
        self.all().values().filter_map(open).collect()
    }

    /// Records the result of an attempt to open a pool that began at `began`.
    fn has_opened(&self, id: PoolId, began: SystemTime, opened: Result<(Life, Pool), PoolFault>) {
        let state = match opened {
            Ok((life, pool)) => State::Open { pool, life },
            Err(fault) => State::Failed { fault: Arc::new(fault), at: Instant::now() },
        };
        let awaited = {
            let mut all = self.all();
            let known = all.get_mut(&id);
            let known = known.filter(|known| matches!(known.state, State::Opening { since } if since == began));
            let awaited = known.is_some();
            if let Some(known) = known {
                known.state = state;
            }
            awaited
        };
        if !awaited {
            // The pool was removed meanwhile.
            self.unmount_unknown();
        }
        self.opened.send_modify(|times| *times += 1);
    }

    /// Forgets pools that are no longer this node's, and unmounts their devices. `removed` pools lose their mark: a
    /// directory that is empty because nothing is mounted there must not pass for a pool.
    pub(super) fn retain(self: &Arc<Self>, known: impl Fn(PoolId) -> bool, removed: impl Fn(PoolId) -> bool) {
        let Some(over) = self.forget(known, removed) else { return };
        // Closing the last handle of a pool that hangs may block, so a separate thread unmounts it.
        let this = Arc::clone(self);
        let begun = std::thread::Builder::new().name("pool".into()).spawn(move || this.clean_up(&over));
        if let Err(error) = begun {
            tracing::error!(%error, "cannot unmount the device of a removed pool");
        }
    }

    /// Returns the lives of the `removed` ones among the forgotten pools; `None`: all pools are known.
    fn forget(&self, known: impl Fn(PoolId) -> bool, removed: impl Fn(PoolId) -> bool) -> Option<Vec<Life>> {
        // Dropped after the lock is released: closing a pool that hangs may block.
        let forgotten: Vec<(PoolId, Known)> = self.all().extract_if(|id, _| !known(*id)).collect();
        let over = forgotten.iter().filter(|(id, _)| removed(*id)).filter_map(|(_, pool)| match &pool.state {
            State::Open { life, .. } => Some(life.clone()),
            State::Opening { .. } | State::Failed { .. } => None,
        });
        let over: Vec<Life> = over.collect();
        (!forgotten.is_empty()).then_some(over)
    }

    /// Removes what is left of forgotten pools. Their directories and names may belong to new pools by now.
    fn clean_up(&self, over: &[Life]) {
        for life in over {
            self.lives.end(life, |directory| {
                let mark = directory.join(MARK);
                if let Err(error) = fs::remove_file(&mark) {
                    tracing::warn!(%error, mark = %mark.display(), "cannot remove the mark of a removed pool");
                }
            });
        }
        self.unmount_unknown();
    }

    /// Forgets all pools, and unmounts their devices. A mount in progress is left to the kernel.
    pub(super) fn close(&self) {
        let closed: Vec<_> = self.all().extract_if(|_, known| !matches!(known.state, State::Opening { .. })).collect();
        // After the lock is released: closing a pool that hangs may block.
        drop(closed);
        self.devices.none_is_added();
        self.unmount_unknown();
    }
}

/// Opens a pool at its path. If that is a device and it fails, tries the other devices: a disk may have another name
/// after each boot.
fn open(devices: &Devices, place: &Place<'_>, wanted: &Mark, path: &Path) -> Result<Pool, PoolFault> {
    let fault = match open_at(devices, place, wanted, path) {
        Err(fault) if path.starts_with("/dev") => fault,
        opened => return opened,
    };
    for device in devices.others(path) {
        if let Ok(pool) = open_at(devices, place, wanted, &device) {
            tracing::info!(pool = wanted.name, was = %path.display(), is = %device.display(), "the device of a pool has a new name");
            return Ok(pool);
        }
    }
    Err(fault)
}

/// Opens a directory, or the file system on a device, if it is the pool `wanted`.
fn open_at(devices: &Devices, place: &Place<'_>, wanted: &Mark, path: &Path) -> Result<Pool, PoolFault> {
    let at = devices.directory(place, path)?;
    let is_it = match read(&at, MARK) {
        Ok(Some(mark)) if mark == *wanted => Ok(()),
        // The log says by now that the pool is this node's; otherwise it would not be wanted.
        Ok(Some(_)) if read(&at, EXPECTED)?.is_some_and(|mark| mark == *wanted) => {
            fs::rename(at.join(EXPECTED), at.join(MARK)).map_err(|source| PoolFault::Io { path: at.join(MARK), source })
        }
        Ok(Some(mark)) => Err(taken(path, mark)),
        Ok(None) => Err(PoolFault::Unmarked { path: path.to_owned(), name: wanted.name.clone() }),
        Err(fault) => Err(fault),
    };
    if at != path && is_it.is_err() {
        // This is another device than before.
        devices.leave(place);
    }
    is_it?;
    devices.was_added(&wanted.name);
    Ok(Pool::open(&at)?)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::{super::device::tests::Loop, *};

    /// Longer than any working storage takes.
    const PATIENCE: Duration = Duration::from_secs(30);

    fn pool(id: u64, name: &str, path: &Path) -> pollux_state::volume::Pool {
        let path = path.to_string_lossy().into_owned();
        pollux_state::volume::Pool { id: PoolId(id), node: NodeId(1), name: name.into(), path, since: 0 }
    }

    #[tokio::test]
    async fn a_pool_whose_storage_hangs_is_in_nobodys_way() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory");
        let (fast, slow) = (dir.path().join("fast"), dir.path().join("slow"));
        for (name, path) in [("fast", &fast), ("slow", &slow)] {
            fs::create_dir(path)
                .and_then(|()| found("c1", NodeId(1), name, path).map(drop).map_err(io::Error::other))
                .expect(name);
        }
        let (answers, hangs) = mpsc::sync_channel::<()>(1);
        let hangs = Mutex::new(hangs);
        let opens = move |devices: &Devices, place: &Place<'_>, wanted: &Mark, path: &Path| {
            if wanted.name == "slow" {
                // Waits until the other end sends something, or is gone.
                let _ = hangs.lock().unwrap_or_else(PoisonError::into_inner).recv();
            }
            open(devices, place, wanted, path)
        };
        let pools = Pools::opened_by("c1".into(), NodeId(1), dir.path().join("none"), Box::new(opens));
        let pools = Arc::new(pools);
        let is_told = |told: Result<Pool, Arc<PoolFault>>| told.err().map(|fault| fault.to_string());
        let hanging = is_told(pools.get(&pool(2, "slow", &slow), Duration::from_millis(10)).await);
        assert!(hanging.as_ref().is_some_and(|why| why.contains("still being mounted since 2")), "{hanging:?}");
        pools.get(&pool(1, "fast", &fast), PATIENCE).await.expect("another one is opened meanwhile");
        assert_eq!(is_told(pools.try_get(&pool(2, "slow", &slow))), hanging, "it is not begun a second time");

        answers.send(()).expect("it hangs");
        pools.get(&pool(2, "slow", &slow), PATIENCE).await.expect("it is there in the end");

        // A pool that hangs does not keep the daemon from ending, and its late result does no harm.
        pools.retain(|_| false, |_| false);
        assert!(pools.try_get(&pool(3, "slow", &slow)).is_err());
        pools.close();
        pools.retain(|_| false, |_| false);
        let mut over = pools.watch();
        drop(answers);
        over.changed().await.expect("the thread ends");
        assert!(pools.all().is_empty());
    }

    #[tokio::test]
    async fn two_of_one_name_are_opened_one_after_the_other() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory");
        let (first, second) = (dir.path().join("first"), dir.path().join("second"));
        for path in [&first, &second] {
            fs::create_dir(path)
                .and_then(|()| found("c1", NodeId(1), "fast", path).map(drop).map_err(io::Error::other))
                .expect("it can be made");
        }
        let (answers, hangs) = mpsc::sync_channel::<()>(1);
        let hangs = Mutex::new(hangs);
        let hanging = first.clone();
        let opens = move |devices: &Devices, place: &Place<'_>, wanted: &Mark, path: &Path| {
            if *path == hanging {
                let _ = hangs.lock().unwrap_or_else(PoisonError::into_inner).recv();
            }
            open(devices, place, wanted, path)
        };
        let pools = Arc::new(Pools::opened_by("c1".into(), NodeId(1), dir.path().join("none"), Box::new(opens)));
        let is_opening = |told: Result<Pool, Arc<PoolFault>>| {
            matches!(told.as_ref().map_err(|it| &**it), Err(PoolFault::Opening { .. }))
        };
        assert!(is_opening(pools.try_get(&pool(1, "fast", &first))));
        while pools.devices.try_enter("fast").is_ok() {
            tokio::task::yield_now().await;
        }
        // The pool hangs and is removed; another one gets its name.
        pools.retain(|_| false, |_| false);
        let refused = pools.prepare("fast", &second, |_| Ok(())).expect_err("the first is still there");
        assert!(matches!(refused, PoolFault::Opening { .. }), "{refused}");
        assert!(is_opening(pools.get(&pool(2, "fast", &second), Duration::from_millis(50)).await));
        answers.send(()).expect("it hangs");
        pools.get(&pool(2, "fast", &second), PATIENCE).await.expect("it has its turn");
        assert!(pools.devices.try_enter("fast").is_ok());
    }

    #[tokio::test]
    async fn a_late_clean_up_leaves_a_pool_alone_that_was_added_again() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory");
        let path = dir.path().join("fast");
        fs::create_dir(&path).expect("it can be made");
        let daemon = || Arc::new(Pools::new("c1".into(), NodeId(1), dir.path().join("none")));
        let pools = daemon();
        let add = || {
            let marked = pools.prepare("fast", &path, |path| found("c1", NodeId(1), "fast", path).map(drop));
            marked.expect("it is free");
        };
        add();
        pools.get(&pool(1, "fast", &path), PATIENCE).await.expect("it is the pool");

        let removed = pools.forget(|_| false, |_| true).expect("it was known");
        add();
        pools.clean_up(&removed);

        pools.get(&pool(2, "fast", &path), PATIENCE).await.expect("it is the pool again");
        daemon().get(&pool(2, "fast", &path), PATIENCE).await.expect("also after the next start");

        // An attempt to make another pool of it changes nothing.
        let refused = pools.prepare("slow", &path, |path| found("c1", NodeId(1), "slow", path).map(drop));
        assert!(matches!(refused, Err(PoolFault::Taken { .. })), "{refused:?}");

        let removed = pools.forget(|_| false, |_| true).expect("it was known");
        pools.clean_up(&removed);
        let refused = daemon().get(&pool(2, "fast", &path), PATIENCE).await.expect_err("it is no pool any more");
        assert!(matches!(*refused, PoolFault::Unmarked { .. }), "{refused}");
    }

    #[tokio::test]
    async fn devices_that_changed_places_are_told_apart() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory");
        let pools = || Arc::new(Pools::new("swapped".into(), NodeId(1), dir.path().join("pools")));
        let (first, second) = (Loop::new(), Loop::new());
        let before = pools();
        for (name, device) in [("fast", &first), ("slow", &second)] {
            let mark = |path: &Path| found("swapped", NodeId(1), name, path).map(drop);
            before.prepare(name, &device.device, mark).expect("it is empty");
        }
        before.close();

        // After the next boot.
        let after = pools();
        for (id, name, device) in [(1, "fast", &second), (2, "slow", &first)] {
            after.get(&pool(id, name, &device.device), PATIENCE).await.expect("it is found");
            let mark = read(&dir.path().join("pools").join(name), MARK).expect("it can be read").expect("it is there");
            assert_eq!(mark.name, name);
        }
        let gone = after.get(&pool(3, "gone", &first.device), PATIENCE).await.expect_err("nothing is marked so");
        assert!(matches!(*gone, PoolFault::Taken { .. }), "{gone}");
        after.close();
    }

    #[tokio::test]
    async fn an_unmounted_pool_and_another_ones_are_told_apart_from_this_one() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory");
        let pools = |node| Arc::new(Pools::new("c1".into(), node, dir.path().join("none")));
        let pool = |name: &str| pool(1, name, dir.path());
        let refused = pools(NodeId(1)).get(&pool("fast"), PATIENCE).await.expect_err("nobody marked it");
        assert!(matches!(*refused, PoolFault::Unmarked { .. }), "{refused}");
        found("c1", NodeId(1), "fast", dir.path()).expect("it can be marked");
        found("c1", NodeId(1), "fast", dir.path()).expect("and again");
        pools(NodeId(1)).get(&pool("fast"), PATIENCE).await.expect("it is the pool");
        for (cluster, node, name) in [("c2", NodeId(1), "fast"), ("c1", NodeId(2), "fast"), ("c1", NodeId(1), "slow")] {
            let refused = found(cluster, node, name, dir.path());
            assert!(matches!(refused, Err(PoolFault::Taken { .. })), "{cluster} {node} {name}");
        }
        let refused = pools(NodeId(2)).get(&pool("fast"), PATIENCE).await.expect_err("it is another node's");
        assert!(matches!(*refused, PoolFault::Taken { .. }), "{refused}");
    }
}
