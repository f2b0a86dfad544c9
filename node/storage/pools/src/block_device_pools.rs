//! Block devices as pools. Each device gets a dedicated file system, mounted in a directory of this daemon:
//!
//! ```text
//!   /dev/disk/by-id/...  --mkfs, once-->  XFS, labelled `pollux`  --mount-->  DIR/pools/NAME
//!                                           its UUID: cluster and node
//! ```
//!
//! A device is formatted only if nothing at all is recognised on it. A former pool of this node is mounted as it is;
//! its marker identifies it. Another host's pool is never mounted ([`super::device_owner_node`]): that host may have it
//! mounted, and two writers destroy a file system. A mount left by an earlier incarnation is reused if it is writable.
//! The device is unmounted when the pool is removed and when the daemon exits.

use std::{
    collections::BTreeSet,
    fmt, fs, io,
    os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    time::SystemTime,
};

use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
};
use parking_lot::Mutex;
use rustix::fs::{StatVfsMountFlags, statfs, statvfs};

use super::{
    device_owner_node::PoolDeviceOwnerNode,
    pool_name_locks::{PoolNameLockGuard, PoolNameLocks},
};

/// Label of the file system.
const LABEL: &str = "pollux";
/// Type of the file system. XFS supports non-blocking writes into the page cache; ext4 does not. A replica on XFS
/// handles 50% more small writes (docs/performance.md).
const FS_TYPE: &str = "xfs";
/// The kernel's number for that type (`XFS_SUPER_MAGIC`).
const XFS_MAGIC: i64 = 0x5846_5342;
/// Length of the beginning of a device that is read, in bytes. On an empty device it has only zeros, because all
/// formats begin there.
const HEAD_BYTES: usize = 1 << 20;
/// Length of the beginning of an XFS that is read, in bytes: its magic, its UUID at 32 and its label at 108 (`struct
/// xfs_dsb`).
const SUPERBLOCK_BYTES: usize = 512;
/// Maximum number of file systems that are unmounted from one mount point, where they may lie on top of each other.
const LAYERS_MAX: usize = 16;
/// Maximum length of a tool's error message that is reported, in bytes.
const STDERR_BYTES_MAX: usize = 300;

/// The reason why a block device cannot be a pool.
#[derive(Debug, thiserror::Error)]
pub enum PoolDeviceError {
    /// The device is not empty.
    #[error("{device} already holds {what} and was left untouched")]
    Occupied {
        device: PathBuf,
        /// The recognised content.
        what: String,
    },
    /// The device is empty, although it should be a pool.
    #[error("{device} holds no pool file system; is it the right device?")]
    Empty { device: PathBuf },
    /// A required program failed.
    #[error("`{program}` failed on {device}: {reason}")]
    Tool {
        program: &'static str,
        device: PathBuf,
        /// Its error message, or the reason why it could not be started.
        reason: String,
    },
    /// The kernel refused an operation.
    #[error("{what} {path}")]
    Io {
        /// The operation.
        what: &'static str,
        /// The device or directory.
        path: PathBuf,
        source: io::Error,
    },
}

/// Mounted devices of this node, by the name of the pool.
#[derive(Debug)]
pub(super) struct PoolDevices {
    base: PathBuf,
    owner: PoolDeviceOwnerNode,
    /// Names of pools that are being added. The cluster may not know them yet.
    adding: Mutex<BTreeSet<String>>,
    locks: PoolNameLocks,
    /// Number of calls of [`Self::retain`].
    retained: AtomicU64,
}

impl PoolDevices {
    /// Devices that belong to `owner`, mounted in directories of `base`.
    pub(super) fn new(base: PathBuf, owner: PoolDeviceOwnerNode) -> Self {
        Self { base, owner, adding: Mutex::default(), locks: PoolNameLocks::default(), retained: AtomicU64::new(0) }
    }

    /// The directory of all mount points.
    pub(super) fn base(&self) -> &Path {
        &self.base
    }

    /// The mount point for a pool of this name.
    pub(super) fn mount_point(&self, name: &str) -> PathBuf {
        self.base.join(name)
    }

    /// Locks a pool's name: nobody else mounts or unmounts a pool of this name until the result is dropped. Waits until
    /// the name is free, for as long as storage hangs.
    pub(super) fn lock(&self, name: &str) -> PoolNameLockGuard<'_> {
        self.locks.lock(name)
    }

    /// Locks a pool's name without waiting. If it is not free, returns the time at which it was locked.
    pub(super) fn try_lock(&self, name: &str) -> Result<PoolNameLockGuard<'_>, SystemTime> {
        self.locks.try_lock(name)
    }

    /// Returns the pool's directory: `path` itself, or the mount point if it is a device, which is mounted if
    /// necessary. The device then belongs to this node, and its marker identifies the pool. `guard` is the lock on the
    /// pool's name.
    pub(super) fn ensure_mounted(
        &self,
        guard: &PoolNameLockGuard<'_>,
        path: &Path,
    ) -> Result<PathBuf, PoolDeviceError> {
        let Some(device) = device_number(path) else { return Ok(path.to_owned()) };
        let at = self.mount_point(guard.name());
        if is_mounted(device, &at) {
            return Ok(at);
        }

        // Another device that had the name before, or a read-only mount: one that hung, and that the kernel completed
        // after its daemon was gone.
        self.unmount(guard);
        // A link may lead elsewhere by the time of the mount.
        let path = &fs::canonicalize(path).map_err(io_error("resolving the device path", path))?;
        match pool_uuid(path)? {
            // Another host may have its own pool mounted, and two writers destroy a file system.
            Some(uuid) => self.check_owner(path, &uuid)?,
            None => match probe_signature(path)? {
                Some(found) => return Err(occupied(path, found.to_string())),
                None => return Err(PoolDeviceError::Empty { device: path.clone() }),
            },
        }

        fs::create_dir_all(&at).map_err(io_error("creating the directory", &at))?;
        let flags = MsFlags::MS_NOATIME | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID;
        mount(Some(path), &at, Some(FS_TYPE), flags, None::<&str>)
            .map_err(|error| io_error("mounting the device", path)(error.into()))?;
        Ok(at)
    }

    /// All other devices of this host that are pools of this node.
    pub(super) fn other_devices(&self, path: &Path) -> Vec<PathBuf> {
        // Without the kernel's list no device can be found.
        let Ok(all) = fs::read_dir("/sys/class/block") else { return Vec::new() };
        let all = all.flatten().map(|entry| Path::new("/dev").join(entry.file_name()));
        let ours = |device: &PathBuf| matches!(pool_uuid(device), Ok(Some(uuid)) if self.owner.owns(&uuid));
        all.filter(|device| device != path && ours(device)).collect()
    }

    /// Checks that a file system belongs to this node. Others are not touched.
    fn check_owner(&self, device: &Path, uuid: &str) -> Result<(), PoolDeviceError> {
        if self.owner.owns(uuid) {
            return Ok(());
        }
        Err(occupied(device, format!("a pool of another node or cluster ({uuid})")))
    }

    /// Unmounts everything from the mount point of a pool: it is the wrong device, or no longer needed. Open files
    /// remain usable until they are closed.
    pub(super) fn unmount(&self, guard: &PoolNameLockGuard<'_>) {
        let at = self.mount_point(guard.name());
        for _ in 0..LAYERS_MAX {
            // Neither another file system that somebody mounted there nor the target of a link is a pool's.
            if !statfs(&at).is_ok_and(|stat| stat.f_type == XFS_MAGIC) {
                break;
            }
            match umount2(&at, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
                // Another mount may lie below.
                Ok(()) => {}
                // Nothing is mounted there.
                Err(Errno::EINVAL | Errno::ENOENT) => break,
                Err(error) => {
                    tracing::warn!(path = %at.display(), %error, "cannot unmount the device of a pool");
                    break;
                }
            }
        }
        if let Err(error) = fs::remove_dir(&at) {
            tracing::debug!(path = %at.display(), %error, "cannot remove a pool's mount point");
        }
    }

    /// Records that a pool of this name is being added: [`Self::retain`] keeps it mounted.
    pub(super) fn begin_add(&self, name: &str) {
        self.adding.lock().insert(name.to_owned());
    }

    /// Records that the pool was added, or will not be.
    pub(super) fn end_add(&self, name: &str) {
        self.adding.lock().remove(name);
    }

    /// Records that no pool is being added any more: the daemon ends.
    pub(super) fn cancel_adds(&self) {
        self.adding.lock().clear();
    }

    /// Makes a file system on an empty device. A directory, and a device with a file system of this node, stay as they
    /// are.
    pub(super) fn prepare(&self, guard: &PoolNameLockGuard<'_>, path: &Path) -> Result<(), PoolDeviceError> {
        let Some(device) = device_number(path) else { return Ok(()) };
        if is_mounted(device, &self.mount_point(guard.name())) {
            return Ok(());
        }
        // A link may lead elsewhere by the time the tools run.
        let path = &fs::canonicalize(path).map_err(io_error("resolving the device path", path))?;

        // Only a device that is certainly empty is formatted.
        let head = read_head(path)?;
        if let Some(uuid) = pool_uuid(path)? {
            return self.check_owner(path, &uuid);
        }
        if let Some(found) = probe_signature(path)? {
            return Err(occupied(path, found.to_string()));
        }
        if head.iter().any(|byte| *byte != 0) {
            return Err(occupied(path, "unrecognised data".into()));
        }
        self.format(path)
    }

    fn format(&self, device: &Path) -> Result<(), PoolDeviceError> {
        let uuid = format!("uuid={}", self.owner.uuid(rand::random()));
        let mut mkfs = Command::new("mkfs.xfs");
        // `-K` discards no blocks: that takes long, and a user who wiped the device had a reason to.
        mkfs.args(["-q", "-K", "-L", LABEL, "-m", &uuid]).arg(device);
        let output = run("mkfs.xfs", device, &mut mkfs)?;
        if !output.status.success() {
            return Err(tool_error("mkfs.xfs", device, &output));
        }
        Ok(())
    }

    /// Unmounts all devices except those of pools with `known` names. Open files remain usable until they are closed. A
    /// name that somebody else has locked is left to the holder of the lock.
    pub(super) fn retain(&self, known: impl Fn(&str) -> bool) {
        let mut calls = self.retained.fetch_add(1, Ordering::SeqCst) + 1;
        loop {
            self.unmount_unknown(&known);
            // Another call may have found a name locked by this one, and may know more.
            let latest = self.retained.load(Ordering::SeqCst);
            if latest == calls {
                return;
            }
            calls = latest;
        }
    }

    fn unmount_unknown(&self, known: &impl Fn(&str) -> bool) {
        // Without any device there is no directory.
        let Ok(entries) = fs::read_dir(&self.base) else { return };
        for name in entries.flatten().map(|entry| entry.file_name()) {
            let name = name.to_string_lossy();
            let Ok(guard) = self.try_lock(&name) else { continue };
            // Checked under the lock: the name may have become known, and its device mounted, before that.
            if !known(&name) && !self.adding.lock().contains(&*name) {
                self.unmount(&guard);
            }
        }
    }
}

/// The beginning of a device. A device that cannot be read, or that is in use, does not count as empty.
fn read_head(device: &Path) -> Result<Vec<u8>, PoolDeviceError> {
    let flags = nix::fcntl::OFlag::O_EXCL.bits();
    let file = fs::File::options().read(true).custom_flags(flags).open(device);
    let file = file.map_err(io_error("exclusively opening the device", device))?;
    let mut bytes = vec![0; HEAD_BYTES];
    file.read_exact_at(&mut bytes, 0).map_err(io_error("reading the device", device))?;
    Ok(bytes)
}

/// True if the device is mounted there and writable: files on a device's file system have the device's number.
fn is_mounted(device: u64, at: &Path) -> bool {
    let writable = |at| statvfs(at).is_ok_and(|stat| !stat.f_flag.contains(StatVfsMountFlags::RDONLY));
    fs::metadata(at).is_ok_and(|stat| stat.dev() == device) && writable(at)
}

/// The device's number, if `path` is one.
fn device_number(path: &Path) -> Option<u64> {
    let stat = fs::metadata(path).ok()?;
    if stat.file_type().is_block_device() { Some(stat.rdev()) } else { None }
}

/// The content of a device.
#[derive(Debug)]
struct BlockDeviceSignature {
    kind: String,
    /// Empty: it has no label.
    label: String,
}

impl fmt::Display for BlockDeviceSignature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.label.is_empty() { f.write_str(&self.kind) } else { write!(f, "{} ({})", self.kind, self.label) }
    }
}

/// The UUID of the pool's file system on a device, if there is one. Read from the superblock itself: `blkid` also looks
/// at places that hold replicas' data here, and a guest may have written the signature of another format there.
fn pool_uuid(device: &Path) -> Result<Option<String>, PoolDeviceError> {
    let mut bytes = [0; SUPERBLOCK_BYTES];
    let read = fs::File::open(device).and_then(|file| file.read_exact_at(&mut bytes, 0));
    read.map_err(io_error("reading the device", device))?;
    let label = bytes[108..120].split(|byte| *byte == 0).next();
    if !bytes.starts_with(b"XFSB") || label != Some(LABEL.as_bytes()) {
        return Ok(None);
    }

    // The 16 bytes of the UUID, in its five groups.
    let hex = |range: std::ops::Range<usize>| bytes[range].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    Ok(Some([32..36, 36..38, 38..40, 40..42, 42..48].map(hex).join("-")))
}

/// Recognises the content of a device. Every known signature counts, including partition tables.
fn probe_signature(device: &Path) -> Result<Option<BlockDeviceSignature>, PoolDeviceError> {
    let probe = |tag: &str| {
        let mut probe = Command::new("blkid");
        probe.args(["-p", "-o", "value", "-s", tag]).arg(device);
        run("blkid", device, &mut probe)
    };
    let value = |output: &Output| String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let unlabelled = |kind: String| Ok(Some(BlockDeviceSignature { kind, label: String::new() }));

    // A file system or another format first, then a partition table.
    for tag in ["TYPE", "PTTYPE"] {
        let output = probe(tag)?;
        match output.status.code() {
            Some(0) if value(&output).is_empty() => {}
            Some(0) if tag == "TYPE" => {
                let label = value(&probe("LABEL")?);
                return Ok(Some(BlockDeviceSignature { kind: value(&output), label }));
            }
            Some(0) => return unlabelled(format!("a partition table ({})", value(&output))),
            // Nothing was recognised.
            Some(2) => {}
            // 8: the signatures are ambiguous.
            Some(8) => return unlabelled("signatures of several file systems".into()),
            Some(_) | None => return Err(tool_error("blkid", device, &output)),
        }
    }
    Ok(None)
}

fn run(program: &'static str, device: &Path, command: &mut Command) -> Result<Output, PoolDeviceError> {
    // A fixed language, because the output is shown as it is.
    let ran = command.env("LC_ALL", "C").stdin(Stdio::null()).output();
    ran.map_err(|error| PoolDeviceError::Tool { program, device: device.to_owned(), reason: error.to_string() })
}

fn tool_error(program: &'static str, device: &Path, output: &Output) -> PoolDeviceError {
    let text = String::from_utf8_lossy(&output.stderr);
    let text = text.trim();
    let text = text.get(..STDERR_BYTES_MAX.min(text.len())).unwrap_or("its output is unreadable");
    let reason = if text.is_empty() { output.status.to_string() } else { text.replace('\n', "; ") };
    PoolDeviceError::Tool { program, device: device.to_owned(), reason }
}

fn occupied(device: &Path, what: String) -> PoolDeviceError {
    PoolDeviceError::Occupied { device: device.to_owned(), what }
}

fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PoolDeviceError + use<> {
    let path = path.to_owned();
    move |source| PoolDeviceError::Io { what, path, source }
}

#[cfg(test)]
pub(super) mod tests {
    use std::cell::Cell;

    use pollux_state::id::NodeId;

    use super::*;

    /// The tools of XFS refuse less than 300 MiB.
    const LOOP_BYTES: u64 = 320 << 20;

    /// A loop device over a file. Dropping it detaches the device.
    pub(crate) struct LoopDevice {
        pub(crate) device: PathBuf,
        _dir: tempfile::TempDir,
    }

    impl LoopDevice {
        pub(crate) fn new() -> Self {
            let dir = temp_dir();
            let file = dir.path().join("disk");
            fs::File::create(&file).and_then(|file| file.set_len(LOOP_BYTES)).expect("a file");
            let output = Command::new("losetup").args(["--find", "--show"]).arg(&file).output().expect("losetup");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            Self { device: String::from_utf8_lossy(&output.stdout).trim().into(), _dir: dir }
        }
    }

    impl Drop for LoopDevice {
        fn drop(&mut self) {
            let _ = Command::new("losetup").arg("--detach").arg(&self.device).status();
        }
    }

    pub(crate) fn temp_dir() -> tempfile::TempDir {
        tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory")
    }

    fn devices(dir: &tempfile::TempDir) -> PoolDevices {
        PoolDevices::new(dir.path().join("pools"), PoolDeviceOwnerNode::new("c1", NodeId(1)))
    }

    /// A newly formatted device that is mounted as pool `fast`, and its mount point.
    fn mounted() -> (LoopDevice, tempfile::TempDir, PoolDevices, PathBuf) {
        let device = LoopDevice::new();
        let dir = temp_dir();
        let devices = devices(&dir);
        devices.prepare(&devices.lock("fast"), &device.device).expect("it is empty");
        let at = devices.ensure_mounted(&devices.lock("fast"), &device.device).expect("it is mounted");
        (device, dir, devices, at)
    }

    #[test]
    fn a_device_is_formatted_once_and_only_when_nothing_is_on_it() {
        let (device, dir, devices, at) = mounted();
        assert_eq!(at, dir.path().join("pools/fast"));
        fs::write(at.join("kept"), "word").expect("it can be written to");

        // Again, mounted or not: nothing is lost.
        assert_eq!(devices.ensure_mounted(&devices.lock("fast"), &device.device).expect("it is mounted"), at);
        devices.retain(|_| false);
        assert!(!at.exists(), "nothing is left of the mount");
        devices.prepare(&devices.lock("fast"), &device.device).expect("it is one of ours");
        let again = devices.ensure_mounted(&devices.lock("other"), &device.device).expect("it is mounted");
        assert_eq!(fs::read_to_string(again.join("kept")).expect("it is there"), "word");
        devices.retain(|name| name == "other");
        assert!(again.join("kept").exists(), "what is known stays");
        devices.retain(|_| false);
    }

    #[test]
    fn a_device_with_anything_on_it_is_left_alone() {
        let dir = temp_dir();
        let devices = devices(&dir);
        let device = LoopDevice::new();
        let result = Command::new("mkfs.ext4").args(["-q", "-L", "photos"]).arg(&device.device).status();
        assert!(result.expect("mkfs").success());
        let refused = devices.prepare(&devices.lock("fast"), &device.device).expect_err("somebody's photos");
        assert!(refused.to_string().contains("already holds ext4 (photos)"), "{refused}");

        let device = LoopDevice::new();
        fs::write(&device.device, [7; 4096]).expect("it can be written to");
        let refused = devices.prepare(&devices.lock("fast"), &device.device).expect_err("something");
        assert!(refused.to_string().contains("unrecognised data"), "{refused}");

        let device = LoopDevice::new();
        let mut table = [0_u8; 512];
        // A Linux partition from sector 1 on: the minimum for an old partition table.
        table[446 + 4] = 0x83;
        table[446 + 8..446 + 16].copy_from_slice(&[1, 0, 0, 0, 100, 0, 0, 0]);
        table[510..].copy_from_slice(&[0x55, 0xaa]);
        fs::write(&device.device, table).expect("it can be written to");
        let refused = devices.prepare(&devices.lock("fast"), &device.device).expect_err("a partition table");
        assert!(refused.to_string().contains("a partition table (dos)"), "{refused}");
    }

    #[test]
    fn another_nodes_device_is_never_mounted_and_nothing_on_it_changes() {
        let device = LoopDevice::new();
        let dir = temp_dir();
        let refused =
            devices(&dir).ensure_mounted(&devices(&dir).lock("fast"), &device.device).expect_err("nothing is on it");
        assert!(refused.to_string().contains("holds no pool file system"), "{refused}");
        for (cluster, node) in [("c1", 2), ("c2", 1)] {
            let others = PoolDevices::new(dir.path().join("others"), PoolDeviceOwnerNode::new(cluster, NodeId(node)));
            others.prepare(&others.lock("fast"), &device.device).expect("it is empty, or that node's");
            let before = fs::read(&device.device).expect("it can be read");
            let refused = devices(&dir).prepare(&devices(&dir).lock("fast"), &device.device).expect_err("another's");
            assert!(refused.to_string().contains("holds a pool of another node or cluster ("), "{refused}");
            devices(&dir).ensure_mounted(&devices(&dir).lock("fast"), &device.device).expect_err("another's");
            assert!(!dir.path().join("pools/fast").exists(), "it was mounted");
            assert!(fs::read(&device.device).expect("it can be read") == before, "it was written to");
            fs::write(&device.device, vec![0; HEAD_BYTES]).expect("it can be written to");
        }
    }

    #[test]
    fn guest_data_does_not_confuse_pool_detection() {
        let (device, _dir, devices, at) = mounted();
        // The second header of LUKS2, in each place where `blkid` looks for one.
        let mut block = [0; 4096];
        block[..8].copy_from_slice(b"SKUL\xba\xbe\0\x02");
        let replica = fs::File::create(at.join("replica")).expect("it can be written to");
        for offset in [0x4000, 0x8000, 0x1_0000, 0x2_0000, 0x4_0000, 0x8_0000, 0x10_0000, 0x20_0000, 0x40_0000_u64] {
            block[256..264].copy_from_slice(&offset.to_be_bytes());
            for at in 0..2048 {
                if at * 4096 % offset == 0 || offset == 0x20_0000 {
                    replica.write_all_at(&block, at * 4096).expect("it can be written to");
                }
            }
        }
        replica.sync_all().expect("it can be synced");
        drop(replica);
        devices.retain(|_| false);
        assert!(!at.exists(), "nothing is mounted");
        devices.prepare(&devices.lock("fast"), &device.device).expect("it is one of ours");
        let again = devices.ensure_mounted(&devices.lock("fast"), &device.device).expect("it is mounted");
        assert!(again.join("replica").exists());
        devices.retain(|_| false);
    }

    #[test]
    fn foreign_mounts_are_left_alone() {
        let (_device, dir, devices, _) = mounted();
        let theirs = dir.path().join("pools/theirs");
        fs::create_dir(&theirs).expect("it can be made");
        mount(Some("none"), &theirs, Some("tmpfs"), MsFlags::empty(), None::<&str>).expect("it can be mounted");
        fs::write(theirs.join("kept"), "word").expect("it can be written to");
        devices.retain(|_| false);
        let kept = theirs.join("kept").exists();
        umount2(&theirs, MntFlags::MNT_DETACH).expect("it is mounted");
        assert!(kept && !dir.path().join("pools/fast").exists());
    }

    #[test]
    fn pool_being_added_stays_mounted() {
        let device = LoopDevice::new();
        let dir = temp_dir();
        let devices = devices(&dir);
        devices.prepare(&devices.lock("fast"), &device.device).expect("it is empty");
        devices.begin_add("fast");
        let at = devices.ensure_mounted(&devices.lock("fast"), &device.device).expect("it is mounted");
        devices.retain(|_| false);
        fs::write(at.join("kept"), "word").expect("it is there");
        assert_eq!(device_number(&device.device), Some(fs::metadata(&at).expect("it is there").dev()));
        devices.end_add("fast");
        devices.retain(|_| false);
        assert!(!at.exists());
    }

    #[test]
    fn read_only_or_wrong_mount_is_replaced() {
        let first = LoopDevice::new();
        let second = LoopDevice::new();
        let dir = temp_dir();
        let devices = devices(&dir);
        let guard = devices.lock("fast");
        for device in [&first, &second] {
            devices.prepare(&guard, &device.device).expect("it is empty");
        }
        // A mount that an earlier incarnation left.
        let at = dir.path().join("pools/fast");
        fs::create_dir_all(&at).expect("it can be made");
        mount(Some(&first.device), &at, Some(FS_TYPE), MsFlags::MS_RDONLY, None::<&str>).expect("it can be mounted");
        for (device, word) in [(&first, "first"), (&second, "second")] {
            assert_eq!(devices.ensure_mounted(&guard, &device.device).expect("it is mounted"), at);
            assert_eq!(fs::metadata(&at).expect("it is there").dev(), device_number(&device.device).expect("a device"));
            fs::write(at.join(word), word).expect("it can be written to");
        }
        assert!(!at.join("first").exists());
        drop(guard);
        devices.retain(|_| false);
        assert!(!at.exists(), "nothing else was mounted there");
    }

    #[test]
    fn locked_name_is_not_unmounted() {
        let (_device, _dir, devices, at) = mounted();
        let guard = devices.lock("fast");
        devices.retain(|_| false);
        fs::write(at.join("kept"), "word").expect("it is mounted");
        drop(guard);
        devices.retain(|_| false);
        assert!(!at.exists());
    }

    #[test]
    fn concurrent_retain_is_not_lost() {
        let dir = temp_dir();
        let devices = devices(&dir);
        let at = dir.path().join("pools/fast");
        fs::create_dir_all(&at).expect("it can be made");
        let removed = Cell::new(false);
        devices.retain(|_| {
            // The pool is removed during this decision, and the call that reports this finds the name locked.
            let known = !removed.replace(true);
            if known {
                devices.retain(|_| false);
                assert!(at.exists());
            }
            known
        });
        assert!(!at.exists(), "the mount point was leaked");
    }

    #[test]
    fn directory_pool_is_not_mounted() {
        let dir = temp_dir();
        let devices = devices(&dir);
        devices.prepare(&devices.lock("fast"), dir.path()).expect("nothing to do");
        assert_eq!(devices.ensure_mounted(&devices.lock("fast"), dir.path()).expect("itself"), dir.path());
        assert!(!dir.path().join("pools").exists(), "nothing was made");
    }
}
