//! Temporary files for the data that guests overwrite during a backup, and for measurements.

use std::{
    fs::File,
    io,
    path::PathBuf,
    sync::{Arc, atomic::AtomicU64},
};

use pollux_disk::Pool;
use pollux_volume::ScratchFile;
use rustix::fs::{MemfdFlags, Mode, OFlags};

use crate::{NodeStorage, local_pools::PoolOpenError};

/// The share of a pool's free space that one backup may use.
const FREE_SPACE_DIVISOR: u64 = 4;
/// The memory that it may use instead if no pool has more, in bytes.
const MEMORY_BYTES_MAX: u64 = 256 << 20;

impl NodeStorage {
    /// Creates a file for each of these volume sizes, in the pool with the most free space. They have no names, so
    /// nothing is left after a crash.
    ///
    /// # Errors
    /// Those of the operating system.
    pub async fn scratch_files(&self, sizes: Vec<u64>) -> io::Result<Vec<ScratchFile>> {
        let pool = self.emptiest_pool().await;
        tokio::task::spawn_blocking(move || {
            if let Some(pool) = pool
                && let Some(files) = create_in_pool(&pool, &sizes)
            {
                return Ok(files);
            }
            create(&sizes, MEMORY_BYTES_MAX, || rustix::fs::memfd_create("scratch", MemfdFlags::CLOEXEC))
        })
        .await?
    }

    /// The directory in which a pool of this node keeps its files.
    ///
    /// # Errors
    /// The reason why the pool is not open.
    pub fn pool_directory(&self, pool: &pollux_state::volume::Pool) -> Result<PathBuf, Arc<PoolOpenError>> {
        Ok(self.inner.pools.try_get(pool)?.path().to_owned())
    }

    /// The working pool on a disk that has the most free space.
    async fn emptiest_pool(&self) -> Option<Pool> {
        let state = self.state();
        let mut candidates = Vec::new();
        for usage in self.usage().await {
            if let Ok(space) = usage.space
                && !space.in_memory
            {
                candidates.push((space.free, usage.pool));
            }
        }
        let (_, id) = candidates.into_iter().max()?;
        self.inner.pools.try_get(state.pools.get(&id)?).ok()
    }
}

/// `None`: the pool offers no more room than memory does, or has failed.
fn create_in_pool(pool: &Pool, sizes: &[u64]) -> Option<Vec<ScratchFile>> {
    // Unlike the pool's reported usage, this leaves out the space of deleted volumes.
    let room = pool.usage().ok()?.free / FREE_SPACE_DIVISOR;
    if room <= MEMORY_BYTES_MAX {
        return None;
    }
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    create(sizes, room, || rustix::fs::open(pool.path(), flags, Mode::RUSR | Mode::WUSR)).ok()
}

fn create(
    sizes: &[u64],
    room: u64,
    open: impl Fn() -> rustix::io::Result<rustix::fd::OwnedFd>,
) -> io::Result<Vec<ScratchFile>> {
    let room = Arc::new(AtomicU64::new(room));
    let create = |size: &u64| {
        let file = File::from(open()?);
        file.set_len(*size)?;
        Ok(ScratchFile::new(file, room.clone()))
    };
    sizes.iter().map(create).collect()
}
