//! The Debian test guest: its boot volume, its data volume and its disk workloads.

use std::{
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use crate::{ADDRESS, POOL, SETTLE, TestCluster, TestGuestClient, Vm, guest_image, wait_for};

/// Guest memory.
const MEMORY: &str = "512M";
/// A boot takes half a minute without KVM, and minutes on busy CPUs.
const BOOT_TIMEOUT: Duration = Duration::from_secs(400);
/// Longest wait for an ordinary command in it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause between two checks of a workload. Each starts a shell in the guest, which is expensive under emulation.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a graceful shutdown.
const SHUTDOWN_TIMEOUT: &str = "150s";

/// Kernel messages that indicate a disk error.
const DISK_FAULTS: &str =
    "I/O error|EXT4-fs error|EXT4-fs warning|Buffer I/O|Remounting filesystem read-only|critical medium";

/// One pass of random direct writes, each read back and verified. Repeated with new data until stopped or a block
/// mismatches.
const FIO_PASS: &str = "fio --name=pass --filename=/data/fio --size=8M --rw=randwrite --bs=4k --direct=1 --ioengine=libaio --iodepth=8 \
                        --fsync=64 --end_fsync=1 --verify=crc32c --do_verify=1 --verify_fatal=1";
/// Writes blocks that are read back by `FIO_SEALED --verify_only`, much later.
const FIO_CANARY: &str = "fio --name=sealed --filename=/data/sealed --size=16M --rw=randwrite --bs=4k --direct=1 --ioengine=libaio \
                          --iodepth=8 --end_fsync=1 --verify=crc32c --verify_fatal=1";

/// The Debian guest's data disk, as it sees it.
#[derive(Clone, Debug)]
pub struct DebianGuestDataDisk {
    device: String,
}

impl TestCluster {
    /// Puts the Debian guest's disk, a raw image, into a node's directory.
    ///
    /// # Panics
    /// If it cannot be made.
    #[track_caller]
    #[must_use]
    pub fn debian_image(&self, node: &str) -> PathBuf {
        let at = self.dir(node).join("debian.img");
        guest_image::debian_disk(&at, &format!("pollux.ip={ADDRESS}/24 pollux.hostname=web"));
        at
    }

    /// Imports an image from the first of `nodes` as a volume, with a replica on each.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn import(&self, name: &str, image: &Path, nodes: &[&str]) {
        let pools: Vec<String> = nodes.iter().map(|node| format!("{node}:{POOL}")).collect();
        let image = image.to_string_lossy();
        let mut args = vec!["volume", "import", name, "--from", &image];
        args.extend(pools.iter().flat_map(|pool| ["--pool", pool]));
        let _: serde_json::Value = self.pollux(nodes[0], &args).json();
    }

    /// Creates VM `web` with `volumes`, the first being the Debian disk, and waits for it to boot. Returns a client and
    /// the boot ID.
    ///
    /// # Panics
    /// If it does not boot.
    #[track_caller]
    pub fn boot_debian(&self, node: &str, volumes: &[&str]) -> (TestGuestClient, String) {
        let mut args = vec!["vm", "create", "web", "--node", node, "--memory", MEMORY, "--vcpus", "2", "--nic", "br0"];
        args.extend(volumes.iter().flat_map(|volume| ["--volume", volume]));
        let _: Vm = self.pollux(node, &args).json();
        let client = TestGuestClient::at(self, ADDRESS);
        let boot = client.wait_for_boot();
        (client, boot)
    }

    /// Shuts VM `web` down gracefully with the power button.
    ///
    /// # Panics
    /// If it does not react.
    #[track_caller]
    pub fn shut_down_vm(&self, via: &str) {
        let _: Vm = self.pollux(via, &["vm", "stop", "web", "--timeout", SHUTDOWN_TIMEOUT]).json();
    }

    /// A volume as the guest's disk.
    ///
    /// # Panics
    /// If there is no such volume.
    #[track_caller]
    #[must_use]
    pub fn data_disk(&self, via: &str, name: &str) -> DebianGuestDataDisk {
        DebianGuestDataDisk { device: format!("/dev/disk/by-id/virtio-volume-{}", self.volume(via, name).id) }
    }

    /// The file in which a node keeps its replica of a volume.
    ///
    /// # Panics
    /// If it has none.
    #[track_caller]
    #[must_use]
    pub fn replica_file(&self, via: &str, name: &str, node: &str) -> PathBuf {
        let volume = self.volume(via, name);
        let replica = volume.replicas.iter().find(|replica| replica.node == node);
        self.replica_data_path(&volume, replica.unwrap_or_else(|| panic!("{name} has no replica on {node}")))
    }
}

impl TestGuestClient {
    /// Waits until the Debian guest responds, and returns its boot ID.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_for_boot(&self) -> String {
        self.hello_within(BOOT_TIMEOUT).boot
    }

    /// Runs a command in the guest and returns its output.
    ///
    /// # Panics
    /// If it fails.
    #[track_caller]
    pub fn run_ok(&self, command: &str) -> String {
        let ran = self.run(command, COMMAND_TIMEOUT);
        assert_eq!(ran.code, 0, "`{command}` in the guest: {}", ran.output);
        ran.output.trim_end().to_owned()
    }

    /// Checks the guest's kernel log for disk errors.
    ///
    /// # Panics
    /// If there are any.
    #[track_caller]
    pub fn assert_no_disk_errors(&self) {
        let dmesg = self.run(&format!("dmesg | grep -E '{DISK_FAULTS}'"), COMMAND_TIMEOUT);
        assert_eq!((dmesg.code, dmesg.output.as_str()), (1, ""), "the guest's kernel logged disk errors");
    }

    /// Makes a file system on the data disk, and has PostgreSQL keep everything there.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn set_up_data_disk(&self, disk: &DebianGuestDataDisk) {
        let device = &disk.device;
        self.run_ok(&format!("udevadm settle && mkfs.ext4 -q {device} && mkdir -p /data && mount {device} /data"));
        self.run_ok("systemctl stop 'postgresql@*' && cp -a /var/lib/postgresql /data/postgresql && sync");
        self.start_postgresql();
    }

    /// After a boot: checks the data disk's file system, and has PostgreSQL use it again. Whatever its journal holds is replayed; nothing
    /// else may be wrong.
    ///
    /// # Panics
    /// If something is.
    #[track_caller]
    pub fn remount_data_disk(&self, disk: &DebianGuestDataDisk) {
        let device = &disk.device;
        self.run_ok("systemctl stop 'postgresql@*'");
        let replayed = self.run(&format!("udevadm settle && e2fsck -p {device}"), COMMAND_TIMEOUT);
        assert!(replayed.code <= 1, "e2fsck found more than a journal to replay: {}", replayed.output);
        self.fsck(disk);
        self.run_ok(&format!("mkdir -p /data && mount {device} /data"));
        self.start_postgresql();
    }

    #[track_caller]
    fn start_postgresql(&self) {
        self.run_ok("mount --bind /data/postgresql /var/lib/postgresql && systemctl start postgresql@$(ls /etc/postgresql)-main");
    }

    /// Unmounts the data disk, and finds its file system without a fault.
    ///
    /// # Panics
    /// If there is one.
    #[track_caller]
    pub fn unmount_and_check(&self, disk: &DebianGuestDataDisk) {
        self.run_ok("systemctl stop 'postgresql@*' && umount /var/lib/postgresql && umount /data");
        self.fsck(disk);
    }

    #[track_caller]
    fn fsck(&self, disk: &DebianGuestDataDisk) {
        self.run_ok(&format!("e2fsck -f -n {}", disk.device));
    }

    /// Starts a fio write-and-verify loop on the data disk.
    ///
    /// # Panics
    /// If it cannot be started.
    #[track_caller]
    pub fn start_fio(&self) {
        let pass =
            format!("{FIO_PASS} --randseed=$n > /run/fio.log 2>&1 || {{ mv /run/fio.log /run/fio.failed; break; }}");
        self.start_workload("fio", &pass);
    }

    /// Waits for fio to finish the current pass and one more.
    ///
    /// # Panics
    /// On a mismatch, or after `limit`.
    #[track_caller]
    pub fn wait_fio_progress(&self, limit: Duration) {
        self.wait_workload_progress("fio", 2, limit);
    }

    /// Stops fio after the current pass.
    ///
    /// # Panics
    /// If it found a mismatch.
    #[track_caller]
    pub fn stop_fio(&self) {
        self.stop_workload("fio");
    }

    /// Starts a pgbench loop in the guest.
    ///
    /// # Panics
    /// If it cannot be started.
    #[track_caller]
    pub fn start_pgbench(&self) {
        self.run_ok("cd / && su postgres -c \"pgbench --initialize --quiet postgres\" 2>&1");
        let run = "su postgres -c \"pgbench --client=2 --transactions=50 --no-vacuum postgres\" > /run/pgbench.log 2>&1 \
                   || { mv /run/pgbench.log /run/pgbench.failed; break; }";
        self.start_workload("pgbench", run);
    }

    /// Waits for pgbench to finish the current run and one more.
    ///
    /// # Panics
    /// If a run fails, or after `limit`.
    #[track_caller]
    pub fn wait_pgbench_progress(&self, limit: Duration) {
        self.wait_workload_progress("pgbench", 2, limit);
    }

    /// Stops pgbench after the current run. Returns whether its table sums agree, as they do if every transaction was
    /// atomic.
    ///
    /// # Panics
    /// If a run failed.
    #[track_caller]
    #[must_use]
    pub fn stop_and_check_pgbench(&self) -> bool {
        self.stop_workload("pgbench");
        let sums = ["accounts", "tellers", "branches"].map(|table| {
            let balance = &table[..1];
            format!("(SELECT sum({balance}balance) FROM pgbench_{table})")
        });
        let [accounts, tellers, branches] = sums;
        let query = format!(
            "SELECT {accounts} = {tellers} AND {tellers} = {branches} AND {branches} = (SELECT sum(delta) FROM pgbench_history)"
        );
        self.run_ok(&format!("cd / && su postgres -c \"psql --no-align --tuples-only --command='{query}' postgres\""))
            == "t"
    }

    /// Starts a loop that writes and flushes new files on the data disk.
    ///
    /// # Panics
    /// If it cannot be started.
    #[track_caller]
    pub fn start_file_writes(&self) {
        self.run_ok("mkdir -p /data/files");
        let write = "dd if=/dev/urandom of=/data/files/$n bs=64k count=16 conv=fsync status=none 2> /run/files.log \
                     || { mv /run/files.log /run/files.failed; break; }";
        self.start_workload("files", &format!("{write}; sha256sum /data/files/$n >> /run/files.sums"));
    }

    /// Waits until some more of them are there.
    ///
    /// # Panics
    /// If one could not be written, or it takes longer than `limit`.
    #[track_caller]
    pub fn wait_file_progress(&self, limit: Duration) {
        self.wait_workload_progress("files", 4, limit);
    }

    /// Stops writing files, and reads them all back from the disk.
    ///
    /// # Panics
    /// If one is corrupt.
    #[track_caller]
    pub fn verify_files(&self) {
        self.stop_workload("files");
        self.run_ok("sync && echo 3 > /proc/sys/vm/drop_caches && sha256sum --quiet -c /run/files.sums");
    }

    /// Writes blocks that are flushed when this returns.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn write_canary(&self) {
        self.run_ok(&format!("{FIO_CANARY} --do_verify=0"));
    }

    /// Verifies the canary blocks.
    ///
    /// # Panics
    /// If one is corrupt.
    #[track_caller]
    pub fn verify_canary(&self) {
        self.run_ok(&format!("{FIO_CANARY} --verify_only"));
    }

    /// Repeats `work` in the guest until stopped, counting passes in `$n`. The count file is replaced atomically. A
    /// reboot clears the files under `/run`.
    #[track_caller]
    fn start_workload(&self, name: &str, work: &str) {
        let counted = format!("echo $n > /run/{name}.new; mv /run/{name}.new /run/{name}.passes");
        let script = format!(
            "n=0; while [ ! -e /run/{name}.stop ]; do n=$((n+1)); {work}; {counted}; done; touch /run/{name}.over"
        );
        self.run_ok(&format!("cd / && setsid sh -c '{script}' < /dev/null > /dev/null 2>&1 &"));
    }

    #[track_caller]
    fn passes(&self, name: &str) -> u64 {
        let output = self.run_ok(&format!(
            "[ -e /run/{name}.failed ] && cat /run/{name}.failed && exit 9; \
             n=0; [ -e /run/{name}.passes ] && read n < /run/{name}.passes; echo $n"
        ));
        output.parse().unwrap_or_else(|_| panic!("no number of passes: {output}"))
    }

    #[track_caller]
    fn wait_workload_progress(&self, name: &str, passes: u64, limit: Duration) {
        let before = self.passes(name);
        wait_for(&format!("{name} to make progress in the guest"), limit, || {
            thread::sleep(POLL_INTERVAL);
            let now = self.passes(name);
            if now >= before + passes { Ok(()) } else { Err(format!("pass {before}, then {now}")) }
        });
    }

    #[track_caller]
    fn stop_workload(&self, name: &str) {
        self.run_ok(&format!("touch /run/{name}.stop"));
        wait_for(&format!("{name} to end in the guest"), SETTLE, || {
            thread::sleep(POLL_INTERVAL);
            let over = self.run(&format!("test -e /run/{name}.over"), COMMAND_TIMEOUT);
            if over.code == 0 { Ok(()) } else { Err("still running".to_owned()) }
        });
        assert!(self.passes(name) > 0, "{name} never did anything");
    }
}
