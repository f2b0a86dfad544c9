//! A Ceph of one monitor and one OSD, in a network namespace of the test's own.

use std::{
    fs,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use bytes::Bytes;
use nix::sched::{CloneFlags, unshare};
use pollux_disk::{DiskError, DiskOp, ReadSegment, perform};
use pollux_gateway::GatewayClaim;
use pollux_rbd::{CephAccess, CephKey, RbdControl, RbdError, RbdReplica, RbdWorker};
use pollux_wire::id::{Generation, NodeId};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

pub(crate) const IMAGE: &str = "disk";
pub(crate) const SIZE: u64 = 16 << 20;
pub(crate) const BLOCK: usize = 4096;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
const FSID: &str = "6f1d2c0e-8a54-4d0b-9c43-5e7a1b2c3d4e";
const OSD_UUID: &str = "0b7e9f52-3c61-4a8d-b2f0-7d6c5e4f3a21";

pub(crate) struct TestCeph {
    directory: TempDir,
    /// The monitor, then the OSD.
    daemons: Vec<Child>,
    pub(crate) access: CephAccess,
}

/// A worker with an open image.
pub(crate) struct Gateway {
    pub(crate) replica: RbdReplica,
    pub(crate) control: RbdControl,
    pub(crate) pid: u32,
}

impl TestCeph {
    /// Starts a cluster with the pool `vms` and the empty image [`IMAGE`].
    pub(crate) async fn start() -> Self {
        Self::start_at("127.0.0.1", "[v2:127.0.0.1:3300]").await
    }

    /// The same, with the OSD at this loopback address.
    pub(crate) async fn start_at(address: &str, monitor: &str) -> Self {
        // Only this thread enters the namespace, with the threads and processes that it starts from here on.
        unshare(CloneFlags::CLONE_NEWNET).expect("the test runs as root");
        let access = CephAccess {
            monitors: monitor.into(),
            user: "pollux".into(),
            key: CephKey(String::new()),
            pool: "vms".into(),
            namespace: String::new(),
            is_unfenced: false,
        };
        let mut ceph = Self { directory: tempfile::tempdir().unwrap(), daemons: Vec::new(), access };
        ceph.run("ip link set lo up");
        ceph.configure(address);
        ceph.access.key = CephKey(ceph.run("ceph-authtool keyring --print-key -n client.pollux").trim().to_owned());

        ceph.run(&format!("monmaptool --create --fsid {FSID} --addv a {monitor} monmap"));
        ceph.run("ceph-mon -i a --mkfs --monmap monmap --keyring keyring");
        ceph.start_daemon("ceph-mon -i a -f");
        ceph.run(&format!("ceph osd create {OSD_UUID}"));
        ceph.run("ceph osd crush add 0 1.0 root=default");
        ceph.run("ceph osd pool create vms 4");
        ceph.run(&format!("ceph-osd -i 0 --mkfs --osd-uuid {OSD_UUID} --no-mon-config"));
        ceph.start_daemon("ceph-osd -i 0 -f");

        ceph.worker().await.create(IMAGE, SIZE).await.unwrap();
        ceph
    }

    fn configure(&self, address: &str) {
        let monitor = &self.access.monitors;
        let is_ipv6 = address.contains(':');
        let is_ipv4 = !is_ipv6;
        let directory = self.directory.path().display();
        let configuration = format!(
            "[global]
             fsid = {FSID}
             mon host = {monitor}
             public addr = {address}
             cluster addr = {address}
             ms bind ipv4 = {is_ipv4}
             ms bind ipv6 = {is_ipv6}
             keyring = {directory}/keyring
             run dir = {directory}
             crash dir = {directory}
             mon data = {directory}/mon
             osd data = {directory}/osd
             admin socket =
             log file =
             log to stderr = false
             err to stderr = false
             mon cluster log to file = false
             osd objectstore = memstore
             memstore device bytes = 1073741824
             osd pool default size = 1
             osd pool default pg autoscale mode = off
             osd crush chooseleaf type = 0
             osd crush update on start = false
             osd class update on start = false
             rbd cache = false\n"
        );
        fs::write(self.directory.path().join("ceph.conf"), configuration).unwrap();
        self.run("mkdir mon osd");

        self.run("ceph-authtool --create-keyring keyring");
        for (name, on_monitors, on_osds) in [
            ("mon.", "allow *", "allow *"),
            ("client.admin", "allow *", "allow *"),
            ("osd.0", "allow profile osd", "allow *"),
            ("client.pollux", "profile rbd", "profile rbd pool=vms"),
            ("client.no-blocklist", "allow r", "profile rbd pool=vms"),
        ] {
            let mut command = self.command("ceph-authtool keyring --gen-key");
            command.args(["-n", name, "--cap", "mon", on_monitors, "--cap", "osd", on_osds]);
            assert!(command.status().unwrap().success());
        }
    }

    /// A command as Ceph's administrator. It dies with the test.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).args(line.split(' ')).stdin(Stdio::null());
        command.current_dir(self.directory.path()).env("CEPH_CONF", self.directory.path().join("ceph.conf"));
        command
    }

    pub(crate) fn try_run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// The output of a command that must succeed.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        let output = self.try_run(line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn start_daemon(&mut self, line: &str) {
        let daemon = self.command(line).spawn().unwrap();
        self.daemons.push(daemon);
    }

    pub(crate) fn osd_pid(&self) -> u32 {
        self.daemons[1].id()
    }

    /// The addresses on the blocklist, each with its expiry.
    pub(crate) fn blocklist(&self) -> Vec<(String, String)> {
        let listed = self.run("ceph osd blocklist ls");
        let entries = listed.lines().filter_map(|line| line.split_once(' '));
        entries.map(|(address, until)| (address.to_owned(), until.to_owned())).collect()
    }

    /// Removes the lock of [`IMAGE`] as an administrator would, which blocklists its owner for an hour.
    pub(crate) fn remove_lock(&self) {
        let locks = self.run(&format!("rbd lock list vms/{IMAGE}"));
        let lock: Vec<&str> = locks.lines().last().unwrap().split_whitespace().collect();
        let mut remove = self.command(&format!("rbd lock remove vms/{IMAGE}"));
        assert!(remove.arg(lock[1..3].join(" ")).arg(lock[0]).status().unwrap().success());
    }

    pub(crate) async fn worker(&self) -> RbdWorker {
        RbdWorker::start(worker_command(), self.access.clone()).await.unwrap()
    }

    /// Opens [`IMAGE`] for the node whose number is `generation`.
    pub(crate) async fn try_open(&self, generation: u64) -> Result<Gateway, RbdError> {
        let worker = self.worker().await;
        let pid = worker.pid();
        let (replica, control) = worker.open(IMAGE, claim(generation)).await?;
        Ok(Gateway { replica, control, pid })
    }

    pub(crate) async fn open(&self, generation: u64) -> Gateway {
        self.try_open(generation).await.unwrap()
    }
}

impl Drop for TestCeph {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}

impl Gateway {
    /// Fills the first block with a letter.
    pub(crate) async fn write(&mut self, letter: u8) -> Result<(), DiskError> {
        perform(&mut self.replica, write_of(letter)).await.map(drop)
    }

    pub(crate) async fn read(&mut self, offset: u64, bytes: u64) -> Vec<u8> {
        ReadSegment::concat(&pollux_disk::read(&mut self.replica, offset, bytes.try_into().unwrap()).await.unwrap())
    }

    /// The letter in the first block.
    pub(crate) async fn letter(&mut self) -> char {
        self.read(0, 512).await[0].into()
    }
}

pub(crate) fn write_of(letter: u8) -> DiskOp {
    DiskOp::Write { offset: 0, data: Bytes::from(vec![letter; BLOCK]), durable: false }
}

pub(crate) fn worker_command() -> tokio::process::Command {
    tokio::process::Command::new(env!("CARGO_BIN_EXE_rbd-test-worker"))
}

pub(crate) fn claim(generation: u64) -> GatewayClaim {
    GatewayClaim { generation: Generation(generation), node: NodeId(generation) }
}

pub(crate) fn signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal).unwrap();
}

pub(crate) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
