//! The testbed of all benchmarks: one lab and a temporary directory, both always cleaned up.
//!
//! All systems take turns on the same three namespaces, bridges and links: guests on `br0` of n1 and n2, the client in
//! `lan`, migration traffic on `cluster0`. Pollux's daemons always run, and are idle while a peer is measured; n3
//! completes the quorum.

use std::{
    env,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use pollux_chaos::lab::teardown_watchdog::TeardownWatchdog;
use pollux_lab::{Lab, LabConfig, LabDaemonProgram, LabName, LabNamespaceHost, leftovers};
use pollux_probe::guest_connection::{GuestHelloReply, GuestProbeConnection, TCP_PORT, UDP_PORT};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Handle;

/// Nodes of the lab: source, target, and one more for the quorum.
const NODES: u8 = 3;
/// The guest's address on the clients' network.
pub(crate) const GUEST: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
/// The guest's MAC address, the same for every system.
pub(crate) const MAC: &str = "52:54:00:be:7c:10";
/// Longest wait for the guest to boot. Debian takes minutes if it is emulated on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_mins(10);
const SWEEP: &str = r#""$0" lab down --name "$1"; rm -rf "$2""#;

/// The programs and files that are used.
#[derive(Debug, Clone)]
pub(crate) struct BenchProgramPaths {
    pub(crate) pollux: PathBuf,
    pub(crate) probe: PathBuf,
    pub(crate) qemu: PathBuf,
    pub(crate) kernel: PathBuf,
    pub(crate) initrd: PathBuf,
}

impl BenchProgramPaths {
    /// Checks that all exist, before anything is created.
    pub(crate) fn find(pollux: Option<PathBuf>, probe: Option<PathBuf>, qemu: PathBuf, guest: &Path) -> Result<Self> {
        let given_or_sibling = |given: Option<PathBuf>, name: &str| -> Result<PathBuf> {
            if let Some(path) = given {
                return Ok(path);
            }
            let own = env::current_exe().context("cannot determine the path of this program")?;
            Ok(own.parent().unwrap_or(Path::new("/")).join(name))
        };
        let resolve = |path: PathBuf, hint: &str| -> Result<PathBuf> {
            path.canonicalize().with_context(|| format!("there is no {}; {hint}", path.display()))
        };
        let build = "build it: cargo build --release -p pollux -p pollux-probe";
        Ok(Self {
            pollux: resolve(given_or_sibling(pollux, "pollux")?, build)?,
            probe: resolve(given_or_sibling(probe, "pollux-probe")?, build)?,
            qemu: resolve(qemu, "install it: deploy/packages")?,
            kernel: resolve(guest.join("vmlinuz"), "build the guest: deploy/guest/build")?,
            initrd: resolve(guest.join("initrd.img"), "build the guest: deploy/guest/build")?,
        })
    }
}

/// The lab name and directory of a run.
#[derive(Debug, Clone)]
pub(crate) struct BenchWorkspace {
    lab: LabName,
    pub(crate) files: PathBuf,
    pub(crate) programs: BenchProgramPaths,
    runtime: Handle,
}

/// Cleans up a workspace. Owned by the main thread.
#[derive(Debug)]
pub(crate) struct BenchWorkspaceCleanup {
    lab: LabName,
    files: TempDir,
    sweeper: TeardownWatchdog,
}

impl BenchWorkspace {
    pub(crate) fn create(programs: BenchProgramPaths, runtime: Handle) -> Result<(Self, BenchWorkspaceCleanup)> {
        let lab: LabName = format!("bench{}", std::process::id()).parse()?;
        let files = TempDir::with_prefix("pollux-bench.").context("cannot create a temporary directory")?;
        let path = files.path().to_owned();
        let sweeper =
            TeardownWatchdog::spawn(SWEEP, &[programs.pollux.as_ref(), lab.as_str().as_ref(), path.as_ref()])?;
        let workspace = Self { lab: lab.clone(), files: path, programs, runtime };
        let cleanup = BenchWorkspaceCleanup { lab, files, sweeper };
        Ok((workspace, cleanup))
    }

    /// Brings up the lab, by default with its files in `/run`.
    pub(crate) fn lab_up(&self, nodes: u8, links: u8, dir: Option<PathBuf>) -> Result<Lab> {
        let daemon = LabDaemonProgram::Pollux(self.programs.pollux.clone());
        Ok(Lab::up(&LabConfig { name: self.lab.clone(), nodes, links, daemon, dir })?)
    }
}

impl BenchWorkspaceCleanup {
    /// Tears down whatever exists.
    pub(crate) fn clear(mut self) -> Result<()> {
        Lab::down(&self.lab)?;
        self.files.close().context("cannot remove the temporary directory")?;
        self.sweeper.dismiss();
        let left = leftovers(&self.lab);
        ensure!(left.is_empty(), "this was left behind: {}", left.join(", "));
        Ok(())
    }
}

/// A running testbed.
#[derive(Debug)]
pub(crate) struct BenchTestbed {
    pub(crate) lab: Lab,
    pub(crate) source: LabNamespaceHost,
    pub(crate) target: LabNamespaceHost,
    /// For the quorum.
    pub(crate) third: LabNamespaceHost,
    pub(crate) client: LabNamespaceHost,
    pub(crate) files: PathBuf,
    pub(crate) programs: BenchProgramPaths,
    pub(crate) runtime: Handle,
    /// Guests run a guest agent.
    pub(crate) with_agent: bool,
    /// Links between the nodes.
    pub(crate) links: u8,
}

impl BenchTestbed {
    pub(crate) fn set_up(workspace: &BenchWorkspace) -> Result<Self> {
        Self::with_links(workspace, 1)
    }

    pub(crate) fn with_links(workspace: &BenchWorkspace, links: u8) -> Result<Self> {
        let BenchWorkspace { files, programs, runtime, .. } = workspace.clone();
        let lab = workspace.lab_up(NODES, links, None)?;
        let source = lab.host("n1")?;
        let target = lab.host("n2")?;
        let third = lab.host("n3")?;
        let client = lab.host("lan")?;
        Ok(Self { lab, source, target, third, client, files, programs, runtime, with_agent: true, links })
    }

    pub(crate) fn nodes(&self) -> [&LabNamespaceHost; 3] {
        [&self.source, &self.target, &self.third]
    }

    pub(crate) fn node(&self, name: &str) -> Result<&LabNamespaceHost> {
        let found = self.nodes().into_iter().find(|node| node.name() == name);
        found.with_context(|| format!("there is no node {name:?}"))
    }

    /// The command line of the guest's kernel. It skips the timer check, which fails if a busy host delays the guest.
    pub(crate) fn kernel_cmdline() -> String {
        format!("console=ttyS0 quiet no_timer_check pollux.ip={GUEST}/24 pollux.hostname=bench")
    }

    pub(crate) fn udp() -> SocketAddr {
        SocketAddr::from((GUEST, UDP_PORT))
    }

    /// Connects the client to the guest.
    pub(crate) fn connect(&self, timeout: Duration) -> Result<GuestProbeConnection> {
        let address = SocketAddr::from((GUEST, TCP_PORT));
        let guest = self.client.in_netns(|| GuestProbeConnection::connect(address, timeout))?;
        guest.with_context(|| format!("the guest does not answer at {address}"))
    }

    /// Sends the guest one request, which must succeed, and returns the response.
    pub(crate) fn request_ok(&self, request: &str, timeout: Duration) -> Result<String> {
        let response = self.connect(timeout)?.request(request);
        let response = response.with_context(|| format!("the guest did not answer {request}"))?;
        ensure!(response.starts_with("OK"), "unexpected guest response to {request}: {response:?}");
        Ok(response)
    }

    /// Waits until the guest has booted.
    pub(crate) fn wait_booted(&self) -> Result<GuestHelloReply> {
        let address = SocketAddr::from((GUEST, TCP_PORT));
        let hello = self.client.in_netns(|| GuestProbeConnection::wait(address, BOOT_TIMEOUT))?;
        hello.with_context(|| format!("no guest answered at {address} within {} s", BOOT_TIMEOUT.as_secs()))
    }

    /// Runs `pollux` on the source and returns its JSON output.
    pub(crate) fn pollux(&self, args: &[&str]) -> Result<Value> {
        self.pollux_on(&self.source, args)
    }

    pub(crate) fn pollux_on(&self, node: &LabNamespaceHost, args: &[&str]) -> Result<Value> {
        let program = self.programs.pollux.to_string_lossy();
        let mut argv: Vec<&str> = vec![&*program];
        argv.extend_from_slice(args);
        argv.extend(["-o", "json"]);
        let json = Self::run_on(node, &argv)?;
        serde_json::from_str(&json).with_context(|| format!("unexpected output from pollux: {json:?}"))
    }

    /// Runs a command on a host, and returns its output if it succeeds.
    pub(crate) fn run_on(host: &LabNamespaceHost, argv: &[&str]) -> Result<String> {
        let output = host.exec(argv)?;
        ensure!(output.code == Some(0), "`{}` on {} failed: {}", argv.join(" "), host.name(), output.stderr.trim());
        Ok(output.stdout)
    }
}

/// The address of a node on the network between the nodes.
pub(crate) fn node_address(host: &LabNamespaceHost) -> Result<String> {
    let output = BenchTestbed::run_on(host, &["ip", "-brief", "-4", "address", "show", "cluster0"])?;
    let address = output.split_whitespace().nth(2).and_then(|network| network.split('/').next());
    Ok(address.with_context(|| format!("{} has no address: {output:?}", host.name()))?.to_owned())
}
