//! Test helpers for pools, volumes and the guest's disk workload.

use std::{
    collections::BTreeSet,
    fs,
    io::Read as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

pub use pollux_chaos::cluster_status::cli_json::{Compared, Replica, Volume};
use serde::Deserialize;

use crate::{ADDRESS, SETTLE, SMALL_POOL, TestCluster, TestGuestClient, in_sync_nodes, wait_for};

/// The default pool of each node.
pub const POOL: &str = "fast";
/// Buffer size for comparing files, in bytes.
const COMPARED_BYTES: u64 = 1 << 20;

/// `pool add`, `pool list`.
#[derive(Clone, Debug, Deserialize)]
pub struct PoolListCliRow {
    /// `ready`, `failed` or `unknown`.
    pub state: String,
    /// Size of its file system.
    pub size_bytes: Option<u64>,
}

/// The result of `volume verify`.
#[derive(Clone, Debug, Deserialize)]
pub struct VolumeVerifyOutput {
    /// The node that compared.
    pub node: String,
    /// `equal`, `different` or `incomplete`.
    pub result: String,
    /// Bytes of the volume that were compared.
    pub compared_bytes: u64,
    /// Each replica.
    pub replicas: Vec<VerifiedReplica>,
}

/// A replica that was compared.
#[derive(Clone, Debug, Deserialize)]
pub struct VerifiedReplica {
    /// Its pool, as `NODE:POOL`.
    pub place: String,
    /// It was in sync.
    pub compared: bool,
    /// Bytes of the pieces in which it differs.
    pub differs_bytes: u64,
    /// Bytes of those that were repaired.
    pub repaired_bytes: u64,
    /// The ranges that differ.
    pub places: Vec<ByteRange>,
}

/// A range of bytes.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct ByteRange {
    /// Inclusive.
    pub start: u64,
    /// Exclusive.
    pub end: u64,
}

/// Statistics of the guest's disk workload.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskWorkloadStats {
    /// Completed writes.
    pub writes: u64,
    /// Requests that failed, as the guest sees it.
    pub errors: u64,
    /// The longest that one request took, in milliseconds.
    pub longest_ms: u64,
}

impl TestCluster {
    /// The directory of a node's pool.
    ///
    /// # Panics
    /// If there is no such node.
    #[track_caller]
    #[must_use]
    pub fn pool_dir(&self, node: &str) -> PathBuf {
        self.dir(node).join("pool")
    }

    /// The directory of a pool, by `NODE:POOL`.
    ///
    /// # Panics
    /// If there is no such node.
    #[track_caller]
    #[must_use]
    pub fn pool_dir_at(&self, place: &str) -> PathBuf {
        let (node, name) = place.split_once(':').expect("a node and a pool");
        if name == POOL { self.pool_dir(node) } else { self.pool_dir(node).with_file_name(format!("pool-{name}")) }
    }

    /// Gives a node one pool more.
    ///
    /// # Panics
    /// If that is refused.
    #[track_caller]
    pub fn add_pool(&self, node: &str, name: &str) {
        let path = self.pool_dir_at(&format!("{node}:{name}"));
        fs::create_dir(&path).expect("a directory can be made");
        let path = path.to_string_lossy();
        let mut words = vec!["pool", "add", name, &*path];
        // The previous release does not know the option.
        words.extend((self.program() == Self::current_binary()).then_some("--allow-unsafe-storage"));
        let _: serde_json::Value = self.pollux(node, &words).json();
    }

    /// Gives every node a pool.
    ///
    /// # Panics
    /// If that is refused.
    #[track_caller]
    pub fn add_pools(&self) {
        for node in self.nodes() {
            self.add_pool(node, POOL);
        }
    }

    /// Makes a volume with a replica on each of these nodes.
    ///
    /// # Panics
    /// If that is refused.
    #[track_caller]
    pub fn create_volume(&self, name: &str, size: &str, nodes: &[&str]) {
        self.create_volume_in(POOL, name, size, nodes);
    }

    /// The same, in the nodes' pools of this name.
    ///
    /// # Panics
    /// If that is refused.
    #[track_caller]
    pub fn create_volume_in(&self, pool: &str, name: &str, size: &str, nodes: &[&str]) {
        let places: Vec<String> = nodes.iter().map(|node| format!("{node}:{pool}")).collect();
        let mut words = vec!["volume", "create", name, "--size", size];
        words.extend(places.iter().flat_map(|place| ["--pool", place]));
        let _: Volume = self.pollux(nodes[0], &words).json();
    }

    /// Adds pools, creates volume `data` with replicas on `nodes`, and boots VM `web` with it on n1. Returns a client
    /// and the boot ID.
    #[track_caller]
    pub fn boot_with_volume(&self, size: &str, nodes: &[&str]) -> (TestGuestClient, String) {
        self.add_pools();
        self.create_volume("data", size, nodes);
        let guest = self.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
        let boot = guest.boot_id();
        (guest, boot)
    }

    /// A volume, as a node sees it.
    ///
    /// # Panics
    /// If it does not answer.
    #[track_caller]
    #[must_use]
    pub fn volume(&self, via: &str, name: &str) -> Volume {
        self.pollux(via, &["volume", "show", name]).json()
    }

    /// Waits until the replicas on exactly these nodes are the in-sync set and lack nothing.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    pub fn wait_in_sync(&self, via: &str, name: &str, nodes: &[&str]) {
        let wanted: BTreeSet<&str> = nodes.iter().copied().collect();
        wait_for(&format!("{name} in sync on {wanted:?}"), SETTLE, || {
            let seen: Volume = self.pollux(via, &["volume", "show", name]).try_json()?;
            let lacks = |replica: &Replica| replica.in_sync && replica.lacks_bytes.is_some_and(|bytes| bytes > 0);
            let is_in_sync = in_sync_nodes(&seen) == wanted && !seen.replicas.iter().any(lacks);
            if is_in_sync { Ok(()) } else { Err(format!("{seen:?}")) }
        });
    }

    /// Waits until a node's pool holds no replica.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    pub fn wait_pool_empty(&self, node: &str) {
        wait_for(&format!("the pool of {node} to be empty"), SETTLE, || {
            let entries = fs::read_dir(self.pool_dir(node)).map_err(|error| error.to_string())?;
            let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
            let found: Vec<String> = names.filter(|name| name.starts_with("volume-")).collect();
            if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
        });
    }

    /// The path of a replica's data file.
    #[must_use]
    pub fn replica_data_path(&self, volume: &Volume, replica: &Replica) -> PathBuf {
        let pool = if replica.place.ends_with(&format!(":{SMALL_POOL}")) {
            self.small_pool_dir(&replica.node)
        } else {
            self.pool_dir_at(&replica.place)
        };
        pool.join(format!("volume-{}-replica-{}", volume.id, replica.id)).join("data")
    }

    /// Simulates bit rot by inverting eight bytes at `offset` in a node's replica.
    ///
    /// # Panics
    /// If there is no such replica.
    #[track_caller]
    pub fn corrupt_replica(&self, via: &str, name: &str, node: &str, offset: u64) {
        let path = self.replica_file(via, name, node);
        let file = fs::File::options().read(true).write(true).open(&path).expect("its file can be opened");
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, offset).expect("its file can be read");
        file.write_all_at(&bytes.map(|byte| !byte), offset).expect("its file can be written");
    }

    /// Compares the replicas of a volume that nobody uses, byte for byte.
    ///
    /// # Panics
    /// If they differ.
    #[track_caller]
    pub fn assert_replicas_equal(&self, via: &str, name: &str) {
        if let Err(differs) = self.compare_replicas(via, name) {
            panic!("{differs}");
        }
    }

    /// The same.
    ///
    /// # Errors
    /// Two replicas differ: the error says which, and where.
    ///
    /// # Panics
    /// If one cannot be read.
    #[track_caller]
    pub fn compare_replicas(&self, via: &str, name: &str) -> Result<(), String> {
        let volume = self.volume(via, name);
        let (first, others) = volume.replicas.split_first().expect("a volume has replicas");
        let wanted = self.replica_data_path(&volume, first);
        for other in others {
            if let Some(at) = first_difference(&wanted, &self.replica_data_path(&volume, other)) {
                return Err(format!("{name} differs between {} and {} at byte {at}", first.place, other.place));
            }
        }
        Ok(())
    }
}

/// The position at which two files differ first, also by one being longer.
///
/// # Panics
/// If one cannot be read.
#[track_caller]
#[must_use]
pub fn first_difference(one: &Path, other: &Path) -> Option<u64> {
    let open = |path: &Path| fs::File::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let mut files = [open(one), open(other)];
    let mut at = 0_u64;
    let mut buffers = [Vec::new(), Vec::new()];
    loop {
        for (file, buffer) in files.iter_mut().zip(&mut buffers) {
            buffer.clear();
            let read = file.take(COMPARED_BYTES).read_to_end(buffer);
            read.unwrap_or_else(|error| panic!("{} or {}: {error}", one.display(), other.display()));
        }
        let [one, other] = &buffers;
        if one != other {
            let same = one.iter().zip(other).take_while(|(one, other)| one == other).count();
            return Some(at + same as u64);
        }
        if one.is_empty() {
            return None;
        }
        at += one.len() as u64;
    }
}

impl TestGuestClient {
    /// Has the guest write, flush and read back the first `blocks` blocks of its first disk, `rate` times a second.
    ///
    /// # Panics
    /// If it cannot.
    #[track_caller]
    pub fn start_disk_workload(&self, blocks: u32, rate: u32) {
        self.request(&format!("DISK /dev/vda {blocks} {rate}"));
    }

    /// Returns the disk workload's statistics.
    ///
    /// # Panics
    /// If the guest reports a failure.
    #[track_caller]
    #[must_use]
    pub fn disk_stats(&self) -> DiskWorkloadStats {
        let reply = self.request("DISK");
        let words: Vec<&str> = reply.split_whitespace().collect();
        let number = |name: &str| {
            let at = words.iter().position(|word| *word == name).unwrap_or_else(|| panic!("no {name} in {reply}"));
            words[at + 1].parse().unwrap_or_else(|_| panic!("{name} is no number in {reply}"))
        };
        DiskWorkloadStats { writes: number("writes"), errors: number("errors"), longest_ms: number("longest_ms") }
    }

    /// Has the guest verify what it wrote to its first disk.
    ///
    /// # Panics
    /// On a mismatch or any earlier I/O error.
    #[track_caller]
    pub fn check_disk(&self) {
        self.request("DISKCHECK");
        assert_eq!(self.disk_stats().errors, 0);
    }

    /// Has a rebooted guest adopt the contents of these blocks. Returns the highest sequence number found.
    ///
    /// # Panics
    /// If it cannot.
    #[track_caller]
    #[must_use]
    pub fn adopt_disk(&self, blocks: u32) -> u64 {
        self.number(&format!("DISKADOPT /dev/vda {blocks}"))
    }

    /// Has the guest flush its first disk. Returns the highest sequence number that is now durable.
    ///
    /// # Panics
    /// If it cannot.
    #[track_caller]
    #[must_use]
    pub fn flush_disk(&self) -> u64 {
        self.number("DISKFLUSH")
    }

    #[track_caller]
    fn number(&self, request: &str) -> u64 {
        let reply = self.request(request);
        let number = reply.split_whitespace().nth(1).and_then(|word| word.parse().ok());
        number.unwrap_or_else(|| panic!("no number in {reply}"))
    }

    /// Waits for the disk workload to make progress.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_disk_progress(&self, limit: Duration) {
        let before = self.disk_stats().writes;
        wait_for("the guest's writes to make progress", limit, || {
            let now = self.disk_stats().writes;
            if now > before + 5 { Ok(()) } else { Err(format!("{before}, then {now}")) }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_difference_finds_changed_byte_and_truncation() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = |name: &str, bytes: &[u8]| {
            let path = dir.path().join(name);
            fs::write(&path, bytes).expect("it can be written");
            path
        };
        let whole = vec![7; 3 << 20];
        let mut other = whole.clone();
        other[(2 << 20) + 5] = 8;
        let one = file("one", &whole);
        let same = file("same", &whole);
        assert_eq!(first_difference(&one, &same), None);
        assert_eq!(first_difference(&one, &file("other", &other)), Some((2 << 20) + 5));
        assert_eq!(first_difference(&one, &file("short", &whole[1..])), Some((3 << 20) - 1));
    }
}
