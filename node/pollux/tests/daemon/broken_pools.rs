//! Pools whose storage is broken without being absent: read-only, decaying, shut down or hung.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{TestCluster, shell, wait_for, wait_until};

/// A file system on a loop device. Create it before the cluster, so that it outlives the daemons.
pub(crate) struct Disk {
    dir: TempDir,
    device: String,
}

impl Disk {
    fn blank() -> Self {
        Self::blank_in(&std::env::temp_dir())
    }

    fn blank_in(parent: &Path) -> Self {
        let dir = tempfile::tempdir_in(parent).unwrap();
        let device = shell(dir.path(), "truncate --size=320M image; mkdir mount; losetup --find --show image");
        Self { dir, device: device.trim().to_owned() }
    }

    pub(crate) fn mounted(file_system: &str) -> Self {
        let disk = Self::blank();
        disk.run(&format!("mkfs.{file_system} -q $DEVICE; mount $DEVICE mount"));
        disk
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("mount")
    }

    pub(crate) fn run(&self, script: &str) -> String {
        shell(self.dir.path(), &format!("DEVICE={}; {script}", self.device))
    }

    pub(crate) fn add_as(&self, cluster: &TestCluster, pool: &str) {
        cluster.retry(&format!("pool add {pool} {}", self.path().display()));
    }

    /// Unmounts it as soon as the daemon has closed all files.
    fn unmount(&self) {
        wait_for("the daemon to release the file system", || {
            let error = self.run("umount mount 2>&1 || true");
            if error.is_empty() { Ok(()) } else { Err(error) }
        });
    }

    /// Blocks all writes until the result is dropped, or this process dies.
    fn freeze(&self) -> Frozen {
        let script = "fsfreeze --freeze mount && echo frozen && read -r _; fsfreeze --unfreeze mount";
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(self.dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "frozen\n");
        Frozen(child)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // `mountpoint` cannot tell: it fails on a file system that has shut down.
        self.run("umount --lazy mount 2> /dev/null || true; losetup --detach $DEVICE");
    }
}

struct Frozen(Child);

impl Drop for Frozen {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        self.0.wait().unwrap();
    }
}

/// The row of a pool in `pool list`.
fn pool_row(cluster: &TestCluster, pool: &str) -> String {
    let list = cluster.run("pool list").out;
    list.lines().find(|line| line.starts_with(pool)).unwrap_or_default().to_owned()
}

fn wait_pool(cluster: &TestCluster, pool: &str, state: &str) {
    wait_until("the pool's state", || pool_row(cluster, pool), |row| row.split_whitespace().nth(1) == Some(state));
}

/// The pools of a volume's in-sync replicas.
fn synced_pools(volume: &Value) -> Vec<&str> {
    let replicas = volume["replicas"].as_array().unwrap().iter();
    replicas.filter(|replica| replica["state"] == "insync").map(|replica| replica["place"].as_str().unwrap()).collect()
}

/// Imports the volume `data`, and returns its content.
fn import(cluster: &TestCluster, pool: &str) -> Vec<u8> {
    let content: Vec<u8> = (0..1u32 << 18).flat_map(u32::to_le_bytes).collect();
    let image = cluster.dir().join("image");
    fs::write(&image, &content).unwrap();
    cluster.run(&format!("volume import data --from {} --format raw --pool {pool}", image.display())).success();
    content
}

fn export(cluster: &TestCluster) -> Vec<u8> {
    let copy = cluster.dir().join("copy");
    cluster.run(&format!("volume export data --to {}", copy.display())).success();
    fs::read(copy).unwrap()
}

#[test]
fn outvoted_replica_is_neither_read_nor_cloned() {
    let disks = [(); 3].map(|()| Disk::mounted("xfs"));
    let cluster = TestCluster::new(1);
    for (disk, pool) in disks.iter().zip(["n1:a", "n1:b", "n1:c"]) {
        disk.add_as(&cluster, pool);
    }
    let content = import(&cluster, "n1:a --pool n1:b --pool n1:c");
    disks[0].run("printf decay | dd of=$(echo mount/*/data) bs=1 seek=70000 conv=notrunc status=none");
    assert!(cluster.volume_content("data") != content, "the damaged replica is the first choice");

    cluster.run("volume verify data").failed(10, &["the data in n1:a differs"]);
    assert!(cluster.volume_content("data") == content);

    cluster.run("snapshot create --volume data later").success();
    assert_eq!(synced_pools(&cluster.json("volume show data@later")), ["n1:b", "n1:c"]);
    cluster.run("snapshot clone --volume data later --to copy").success();
    cluster.run("snapshot rollback --volume data later --yes").success();
    // The other two are not known to be equal everywhere, and neither are their clones.
    for volume in ["data@later", "copy", "data"] {
        assert!(cluster.volume_content(volume) == content, "{volume}");
        let remedy = format!("volume verify {volume}");
        let status = cluster.run("cluster status").out;
        assert!(status.contains(&format!("`pollux {remedy}`")), "{status}");
        cluster.run(&remedy).success();
    }
    assert!(!cluster.problem_codes().contains(&"replicas_differ".to_owned()));
}

#[test]
fn read_only_pool_gets_no_replicas_until_it_is_writable() {
    let disk = Disk::mounted("xfs");
    let cluster = TestCluster::new(2);
    cluster.pool("n1", "fast");
    disk.add_as(&cluster, "n2:fast");
    cluster.run("volume create data --size 1M --pool n1:fast").success();

    // The daemon's own checks open a file for a moment.
    disk.run("until mount -o remount,ro mount; do sleep 0.1; done");
    wait_pool(&cluster, "n2:fast", "failed");
    wait_until("the reason", || cluster.run("cluster status").out, |status| status.contains("is read-only"));
    cluster.run("volume set data --replicas 2").failed(4, &["no other healthy node has a usable pool"]);

    disk.run("mount -o remount,rw mount");
    wait_pool(&cluster, "n2:fast", "ready");
    cluster.run("volume set data --replicas 2").success();
    cluster.wait_json("volume show data", |volume| synced_pools(volume) == ["n1:fast", "n2:fast"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn failed_pool_is_removed_with_the_snapshots_that_have_another_replica() {
    let sound = Disk::mounted("xfs");
    let dying = Disk::mounted("xfs");
    let cluster = TestCluster::new(2);
    sound.add_as(&cluster, "n1:fast");
    dying.add_as(&cluster, "n2:fast");
    let content = import(&cluster, "n1:fast --pool n2:fast");
    cluster.wait_healthy();
    cluster.run("snapshot create --volume data mirrored").success();
    cluster.run("snapshot create --volume data single").success();
    cluster.run("volume replica remove data@single n1:fast").success();
    cluster.run("pool remove n2:fast").failed(4, &["holds replicas of"]);
    let trouble = |name: &str| {
        let snapshots = cluster.json("snapshot list");
        snapshots.as_array().unwrap().iter().find(|snapshot| snapshot["name"] == name).unwrap()["trouble"].clone()
    };
    assert!(trouble("mirrored").is_null() && trouble("single") == "one copy");

    dying.run("xfs_io -x -c shutdown mount");
    wait_pool(&cluster, "n2:fast", "failed");
    cluster.run("pool remove n2:fast").failed(4, &["the last replica of snapshot data@single"]);
    cluster.run("snapshot delete --volume data single --yes").success();
    cluster.run("pool remove n2:fast").failed(4, &["holds replicas of data;"]);
    assert_eq!(cluster.json("volume show data@mirrored")["replicas"].as_array().unwrap().len(), 2);

    cluster.run("volume replica remove data n2:fast").success();
    cluster.run("pool remove n2:fast").success();
    cluster.wait_healthy();
    cluster.run("snapshot rollback --volume data mirrored --yes").success();
    assert!(export(&cluster) == content);
}

fn assert_recovers_when_mounted_again(file_system: &str, failure: &str) {
    let disk = Disk::mounted(file_system);
    let cluster = TestCluster::new(1);
    disk.add_as(&cluster, "n1:fast");
    let content = import(&cluster, "n1:fast");

    disk.run(failure);
    disk.unmount();
    cluster.wait_json("volume show data", |volume| synced_pools(volume).is_empty());

    disk.run("mount $DEVICE mount");
    wait_pool(&cluster, "n1:fast", "ready");
    cluster.wait_healthy();
    assert!(export(&cluster) == content);
}

#[test]
fn xfs_that_has_shut_down_recovers_when_mounted_again() {
    assert_recovers_when_mounted_again("xfs", "xfs_io -x -c shutdown mount");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn ext4_that_has_made_itself_read_only_recovers_when_mounted_again() {
    let failure = "mount -o remount,errors=remount-ro mount; echo test > /sys/fs/ext4/${DEVICE##*/}/trigger_fs_error";
    assert_recovers_when_mounted_again("ext4", failure);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn block_device_is_mounted_again_after_a_failure() {
    let disk = Disk::blank();
    let cluster = TestCluster::new(1);
    cluster.retry(&format!("pool add n1:fast {}", disk.device));
    let content = import(&cluster, "n1:fast");

    shell(&cluster.state_dir("n1"), "xfs_io -x -c shutdown pools/fast");
    wait_pool(&cluster, "n1:fast", "failed");
    wait_pool(&cluster, "n1:fast", "ready");
    cluster.wait_healthy();
    assert!(export(&cluster) == content);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn hung_pool_is_reported_and_holds_up_no_other() {
    let disk = Disk::mounted("xfs");
    let cluster = TestCluster::with_pool();
    disk.add_as(&cluster, "n1:slow");
    cluster.run("volume create old --size 1M --pool n1:slow").success();

    // Creating this replica blocks for as long as the disk hangs.
    let frozen = disk.freeze();
    let creating = cluster.spawn("volume create stuck --size 1M --pool n1:slow");
    wait_until("the volume", || cluster.names("volume list"), |names| names.len() == 2);
    let content = import(&cluster, "n1:fast");
    assert!(export(&cluster) == content);

    let status = || cluster.run("cluster status").out;
    let is_reported = |status: &String| status.contains("pool n1:slow cannot be used: its disk has not responded");
    wait_until("the problem", status, is_reported);
    wait_pool(&cluster, "n1:fast", "ready");

    drop(frozen);
    creating.join().unwrap();
    cluster.wait_healthy();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn device_whose_mount_hangs_is_used_once_it_responds() {
    // A loop device hangs while the file system under it is frozen.
    let below = Disk::mounted("xfs");
    let disk = Disk::blank_in(&below.path());
    let mut cluster = TestCluster::with_pool();
    cluster.retry(&format!("pool add n1:slow {}", disk.device));
    let content = import(&cluster, "n1:slow");

    cluster.stop("n1");
    let frozen = below.freeze();
    cluster.start("n1");
    wait_until("the reason", || cluster.run("pool list").out, |list| list.contains("is still being mounted"));
    wait_pool(&cluster, "n1:fast", "ready");
    cluster.run("volume create other --size 1M --pool n1:fast").success();

    drop(frozen);
    wait_pool(&cluster, "n1:slow", "ready");
    assert!(export(&cluster) == content);
}
