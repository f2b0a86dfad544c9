//! A small pool that a test can fill and free.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{SETTLE, TestCluster, disk_ballast_file, frozen_file_system::FrozenFileSystem, wait_for};

/// A pool on a loop device. It is mounted only in the daemon's namespace, until the daemon exits.
#[derive(Debug)]
pub struct FillableTestPool {
    image: PathBuf,
    /// Its directory as seen from here.
    directory: PathBuf,
    /// The same as the daemon sees it.
    mount_point: PathBuf,
    /// The process ID of that daemon.
    daemon: i32,
}

/// Its name.
pub const SMALL_POOL: &str = "small";

impl TestCluster {
    /// The directory of a node's small pool, as seen from here.
    pub(crate) fn small_pool_dir(&self, node: &str) -> PathBuf {
        let at = self.dir(node).join(SMALL_POOL);
        let daemon = self.daemon_pid(node);
        Path::new(&format!("/proc/{daemon}/root")).join(at.strip_prefix("/").expect("an absolute path"))
    }

    /// Gives a node a pool of so many bytes.
    ///
    /// # Panics
    /// If it cannot be made.
    #[track_caller]
    #[must_use]
    pub fn small_pool(&self, node: &str, bytes: u64) -> FillableTestPool {
        self.loop_pool(node, bytes, &["mkfs.ext4", "-q", "-F", "-m", "0"])
    }

    /// Adds a pool on XFS, which supports reflinks.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    #[must_use]
    pub fn reflink_pool(&self, node: &str) -> FillableTestPool {
        // The smallest that XFS takes.
        self.loop_pool(node, 300 << 20, &["mkfs.xfs", "-q"])
    }

    #[track_caller]
    fn loop_pool(&self, node: &str, bytes: u64, format: &[&str]) -> FillableTestPool {
        let dir = self.dir(node);
        let image = dir.join("small.img");
        let at = dir.join(SMALL_POOL);
        fs::create_dir(&at).expect("a directory can be made");
        fs::File::create(&image).and_then(|file| file.set_len(bytes)).expect("a file can be made");
        run_program(format[0], &[&format[1..], &[&image.to_string_lossy()]].concat());
        let daemon = self.daemon_pid(node);
        let namespace = format!("--mount=/proc/{daemon}/ns/mnt");
        let from = image.to_string_lossy();
        let to = at.to_string_lossy();
        // The loop device goes with the mount, and that with the namespace.
        run_program("nsenter", &[&namespace, "mount", "-o", "loop", &from, &to]);
        let _: serde_json::Value = self.pollux(node, &["pool", "add", SMALL_POOL, &to]).json();
        FillableTestPool { image, directory: self.small_pool_dir(node), mount_point: at.clone(), daemon }
    }
}

impl FillableTestPool {
    /// Its directory, as seen from here.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Allocates all free space.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn fill(&self) {
        disk_ballast_file::fill(&self.directory);
    }

    /// Frees the allocated space.
    ///
    /// # Panics
    /// If the pool was not filled.
    #[track_caller]
    pub fn free_space(&self) {
        disk_ballast_file::free_space(&self.directory);
    }

    /// Shuts its file system down, as after an I/O error. Unflushed writes are lost.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn shut_down(&self) {
        run_program("xfs_io", &["-x", "-c", "shutdown", &self.directory.to_string_lossy()]);
    }

    /// Blocks all writes to it until the result is dropped, or this process dies.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    #[must_use]
    pub fn freeze(&self) -> FrozenFileSystem {
        FrozenFileSystem::at(&self.directory)
    }

    /// Unmounts it once the daemon has closed all its files, and mounts it again.
    ///
    /// # Panics
    /// On timeout, or if it cannot be mounted.
    #[track_caller]
    pub fn mount_again(&self) {
        let namespace = format!("--mount=/proc/{}/ns/mnt", self.daemon);
        let at = self.mount_point.to_string_lossy();
        wait_for("the daemon to release the pool", SETTLE, || {
            let output = Command::new("nsenter")
                .args([&namespace, "umount", &*at])
                .output()
                .map_err(|error| error.to_string())?;
            if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
        });
        run_program("nsenter", &[&namespace, "mount", "-o", "loop", &self.image.to_string_lossy(), &at]);
    }

    /// Waits for the loop device to disappear. Call it after the lab is down.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_detached(&self) {
        let image = self.image.to_string_lossy();
        wait_for("the loop device to be gone", SETTLE, || {
            let devices = fs::read_dir("/sys/block").map_err(|error| error.to_string())?.flatten();
            let files = devices.filter_map(|device| fs::read_to_string(device.path().join("loop/backing_file")).ok());
            files.filter(|file| file.contains(&*image)).map(Err).next().unwrap_or(Ok(()))
        });
    }
}

/// Runs a program of the host.
#[track_caller]
pub(crate) fn run_program(program: &str, args: &[&str]) {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program} cannot be started: {error}"));
    assert!(output.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
}
