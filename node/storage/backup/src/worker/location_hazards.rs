//! Finds the reasons why a repository's directory would be lost together with the VMs that it protects.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use crate::protocol::LocationHazard;

/// The kernel's numbers for tmpfs and ramfs, from `linux/magic.h`.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// The time after which the pools that have not responded are left out.
const POOL_TIMEOUT: Duration = Duration::from_secs(2);

/// A directory without symbolic links, and its file system.
struct Place {
    path: PathBuf,
    device: u64,
}

impl Place {
    fn of(directory: &Path) -> io::Result<Self> {
        Ok(Self { path: fs::canonicalize(directory)?, device: fs::metadata(directory)?.dev() })
    }
}

pub(super) fn find(repository: &Path, pools: Vec<(String, PathBuf)>) -> io::Result<Vec<LocationHazard>> {
    let mut hazards = Vec::new();
    let file_system = rustix::fs::statfs(repository)?.f_type;
    if u32::try_from(file_system).is_ok_and(|number| MEMORY_FILE_SYSTEMS.contains(&number)) {
        hazards.push(LocationHazard::InMemory);
    }

    let repository = Place::of(repository)?;
    let pools = locate(pools)?;
    if let Some((name, _)) = pools.iter().find(|(_, pool)| repository.path.starts_with(&pool.path)) {
        hazards.push(LocationHazard::InsidePool(name.clone()));
    } else if let Some((name, _)) = pools.iter().find(|(_, pool)| pool.device == repository.device) {
        hazards.push(LocationHazard::BesidePool(name.clone()));
    }
    Ok(hazards)
}

/// Each pool gets a thread, so that one that hangs does not make the repository look unreachable.
fn locate(pools: Vec<(String, PathBuf)>) -> io::Result<Vec<(String, Place)>> {
    let mut pending = Vec::new();
    for (name, directory) in pools {
        let (sender, receiver) = mpsc::sync_channel(1);
        thread::Builder::new().spawn(move || drop(sender.send(Place::of(&directory))))?;
        pending.push((name, receiver));
    }

    let deadline = Instant::now() + POOL_TIMEOUT;
    let mut places = Vec::new();
    for (name, receiver) in pending {
        if let Ok(Ok(place)) = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            places.push((name, place));
        }
    }
    Ok(places)
}
