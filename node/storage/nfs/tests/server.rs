//! An NFS server that exports a small XFS as `/vms`, in namespaces of the test's own.

use std::{
    env, fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use bytes::Bytes;
use nix::sched::{CloneFlags, unshare};
use pollux_disk::{DiskError, DiskOp, ReadSegment, perform};
use pollux_gateway::GatewayClaim;
use pollux_nfs::{NfsAccess, NfsClient, NfsControl, NfsError, NfsOpenRequest, NfsReplica};
use pollux_wire::id::{Generation, NodeId};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

/// nfsd does not recognise a client whose name has fewer than eight bytes after a restart.
pub(crate) const REPLICA: &str = "the-disk";
pub(crate) const SIZE: u64 = 64 << 20;
pub(crate) const BLOCK: usize = 4096;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The server's configuration.
#[derive(Clone, Copy)]
pub(crate) struct ServerSettings {
    /// The newest minor version of NFS 4 that it speaks.
    pub(crate) minor_version: u8,
    pub(crate) squashes_root: bool,
    pub(crate) lease_seconds: u32,
}

pub(crate) struct TestServer {
    directory: TempDir,
    settings: ServerSettings,
    daemons: Vec<Child>,
}

/// A host with an open replica.
pub(crate) struct Gateway {
    pub(crate) replica: NfsReplica,
    pub(crate) control: NfsControl,
}

impl Default for ServerSettings {
    fn default() -> Self {
        Self { minor_version: 2, squashes_root: false, lease_seconds: 90 }
    }
}

/// True if the server is Linux's own.
pub(crate) fn is_nfsd() -> bool {
    env::var_os("POLLUX_EMULATED_HOST").is_some()
}

impl TestServer {
    pub(crate) async fn start() -> Self {
        Self::start_with(ServerSettings::default()).await
    }

    pub(crate) async fn start_with(settings: ServerSettings) -> Self {
        // Only this thread enters the namespaces, with the threads and processes that it starts from here on.
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("the test runs as root");
        let mut server = Self { directory: tempfile::tempdir().unwrap(), settings, daemons: Vec::new() };
        server.run("ip link set lo up && mount --make-rprivate / && mkdir -p root/vms state");
        server.run("truncate -s 320M disk && mkfs.xfs -q disk && mount -o loop disk root/vms");
        if is_nfsd() {
            server.run("mount -t tmpfs none /var/lib/nfs && mkdir /var/lib/nfs/rpc_pipefs && touch /var/lib/nfs/etab");
            server.run("mount -t nfsd none /proc/fs/nfsd && mount -t rpc_pipefs none /var/lib/nfs/rpc_pipefs");
        } else {
            server.run("mount -t tmpfs none /run && mkdir /run/ganesha");
        }
        server.boot().await;
        server
    }

    /// Starts the server's processes, and waits until a client can use it.
    pub(crate) async fn boot(&mut self) {
        if is_nfsd() {
            self.boot_nfsd()
        } else {
            self.boot_ganesha()
        }
        let client = client(0);
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error @ (NfsError::Unreachable(_) | NfsError::SessionLost)) = client.probe().await {
            assert!(Instant::now() < deadline, "{error}: {}", self.run("tail log"));
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn boot_ganesha(&mut self) {
        let ServerSettings { minor_version, squashes_root, lease_seconds } = self.settings;
        let minor_versions = ["0", "0, 1", "0, 1, 2"][usize::from(minor_version)];
        let squash = if squashes_root { "Root_Squash" } else { "No_Root_Squash" };
        let directory = self.directory.path().display();
        let configuration = format!(
            "NFS_CORE_PARAM {{ Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; }}
             NFS_KRB5 {{ Active_krb5 = false; }}
             NFSv4 {{
                 Minor_Versions = {minor_versions}; Lease_Lifetime = {lease_seconds};
                 RecoveryRoot = {directory}/state; Only_Numeric_Owners = true; DomainName = test;
             }}
             EXPORT {{
                 Export_Id = 1; Path = {directory}/root/vms; Pseudo = /vms; Access_Type = RW; Squash = {squash};
                 SecType = sys; PrivilegedPort = true; FSAL {{ Name = VFS; }}
             }}\n"
        );
        fs::write(self.directory.path().join("ganesha.conf"), configuration).unwrap();
        self.spawn(&format!("ganesha.nfsd -F -f {directory}/ganesha.conf -L {directory}/log -p {directory}/pid"));
    }

    fn boot_nfsd(&mut self) {
        let ServerSettings { minor_version, squashes_root, lease_seconds } = self.settings;
        let squash = if squashes_root { "root_squash" } else { "no_root_squash" };
        self.run("exportfs -i -o ro,fsid=0,no_subtree_check \"*:$PWD/root\"");
        self.run(&format!("exportfs -i -o rw,sync,fsid=1,no_subtree_check,{squash} \"*:$PWD/root/vms\""));
        self.spawn("rpc.mountd --foreground --no-nfs-version 3 --no-tcp --no-udp");
        self.spawn("nfsdcld --foreground --pipefsdir /var/lib/nfs/rpc_pipefs --storagedir state");
        // Without that daemon, nfsd remembers no client across a restart.
        self.run(&format!("until ls -l /proc/{}/fd | grep -q inotify; do sleep 0.1; done", self.daemons[1].id()));
        let versions = ["-N 4.1 -N 4.2", "-N 4.2", ""][usize::from(minor_version)];
        self.run(&format!(
            "rpc.nfsd -N 3 -V 4.0 {versions} --lease-time {lease_seconds} --grace-time {lease_seconds} 4"
        ));
    }

    /// Ends the server without notice to its clients.
    pub(crate) fn crash(&mut self) {
        if is_nfsd() {
            let _ = self.shell("rpc.nfsd 0; exportfs -ua").status();
        }
        for mut daemon in self.daemons.drain(..) {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }

    /// The daemon dies with the test.
    fn spawn(&mut self, line: &str) {
        self.daemons.push(self.shell(&format!("exec setpriv --pdeathsig KILL {line}")).spawn().unwrap());
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", line]).current_dir(self.directory.path()).stdin(Stdio::null());
        command
    }

    /// The output of a shell command that must succeed. The export is `root/vms`.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        let output = self.shell(line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// The path of a file in the export.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join("root/vms").join(name)
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        let _ = self.shell("fsfreeze --unfreeze root/vms 2> /dev/null").status();
        self.crash();
        let _ = self.shell("umount --lazy root/vms").status();
    }
}

impl Gateway {
    /// Opens [`REPLICA`] as the host whose number is `generation`.
    pub(crate) async fn open(generation: u64) -> Self {
        Self::try_open(&client(generation), generation).await.unwrap()
    }

    pub(crate) async fn try_open(client: &NfsClient, generation: u64) -> Result<Self, NfsError> {
        let (replica, control) = client.open(request(REPLICA, generation)).await?;
        Ok(Self { replica, control })
    }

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

pub(crate) fn access(host: u64) -> NfsAccess {
    NfsAccess {
        marker: "pool".into(),
        server: "127.0.0.1:2049".parse().unwrap(),
        path: "/vms".into(),
        uid: 0,
        gid: 0,
        host_name: format!("host-{host}"),
        is_unfenced: false,
    }
}

pub(crate) fn client(host: u64) -> NfsClient {
    NfsClient::new(access(host))
}

pub(crate) fn claim(generation: u64) -> GatewayClaim {
    GatewayClaim { generation: Generation(generation), node: NodeId(generation) }
}

pub(crate) fn request(name: &str, generation: u64) -> NfsOpenRequest<'_> {
    NfsOpenRequest { name, claim: claim(generation), size: SIZE, creates: true }
}

pub(crate) fn write_of(letter: u8) -> DiskOp {
    DiskOp::Write { offset: 0, data: Bytes::from(vec![letter; BLOCK]), durable: false }
}

pub(crate) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        sleep(Duration::from_millis(20)).await;
    }
}
