//! The test harness: a cluster whose daemons run in this process, each on its own runtime.
//!
//! Most tests use `n1` and `n2`, so `n3` leads, and the others apply its entries late. In a smaller cluster, `n1` is late
//! although it leads.

use std::{
    fmt::Debug,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use pollux_daemon::{self as daemon, DaemonRunConfig, DaemonRunError, ScrubSettings, ShutdownSignal};
use pollux_failpoints::consensus_hooks::{ConsensusHooks, usual_apply_delay};
use pollux_http::client::ApiClient;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use crate::fake_hypervisor::{FakeHostState, FakeHosts};

/// Timeout for every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The port of the first nodes, each on its own address. They also serve metrics there, over TCP.
const PORT: u16 = 7700;

/// A public SSH key whose private key was discarded.
pub(crate) const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIENEO3g8Ufs9qUS06L2KMlhLLE+88JbRb3mZVldkr10Z me@desk\n";

/// Daemons `n1`, `n2` and so on, stopped on drop.
pub(crate) struct TestCluster {
    dir: TempDir,
    hosts: FakeHosts,
    nodes: Vec<TestNode>,
    runtime: Runtime,
    /// The `--stop-guests` of daemons that start from now on.
    pub(crate) stop_guests: Duration,
}

struct TestNode {
    name: String,
    shutdown: ShutdownSignal,
    killed: CancellationToken,
    wall: daemon::WallClock,
    daemon: Option<JoinHandle<Result<(), DaemonRunError>>>,
}

impl TestCluster {
    /// Starts a healthy cluster of `count` nodes.
    pub(crate) fn new(count: u8) -> Self {
        Self::with_stop_guests(count, Duration::ZERO)
    }

    /// The same, with daemons that give their guests this much time to shut down.
    pub(crate) fn with_stop_guests(count: u8, stop_guests: Duration) -> Self {
        let mut cluster = Self::bootstrap_with("n1", stop_guests);
        cluster.grow_to(count.min(3));
        if count >= 3 {
            cluster.elect("n3");
        }
        cluster.grow_to(count);
        cluster.wait_healthy();
        cluster
    }

    /// Starts a healthy cluster for a test about the leader.
    pub(crate) fn led_by_n1(count: u8) -> Self {
        let mut cluster = Self::bootstrap("n1");
        cluster.grow_to(count);
        cluster.wait_healthy();
        cluster
    }

    fn grow_to(&mut self, count: u8) {
        for number in self.nodes.len() + 1..=count.into() {
            self.admit(&format!("n{number}"), &[]);
        }
    }

    /// Starts a single-node cluster. The name is a letter followed by the node's number.
    pub(crate) fn bootstrap(name: &str) -> Self {
        Self::bootstrap_with(name, Duration::ZERO)
    }

    fn bootstrap_with(name: &str, stop_guests: Duration) -> Self {
        // Shown if a test fails.
        let _ = tracing_subscriber::fmt().with_writer(std::io::stderr).try_init();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let mut cluster = Self {
            dir: tempfile::tempdir().unwrap(),
            hosts: FakeHosts::default(),
            nodes: Vec::new(),
            runtime,
            stop_guests,
        };
        let listen = address_of(name).to_string();
        let dir = cluster.state_dir(name).display().to_string();
        cluster.on(name, &["cluster", "init", "--name", name, "--listen", &listen, "--dir", &dir]).success();
        cluster.start(name);
        // A test says so if it wants a VM that is restarted elsewhere, and pauses without a quorum.
        wait_until(
            "the setting",
            || cluster.run_on(name, "cluster set --default-protection none"),
            |set| set.code == 0,
        );
        cluster
    }

    /// Makes one of three voters the leader. Only the old leader grants its vote at once, so five would not do.
    pub(crate) fn elect(&self, name: &str) {
        self.wait_json("cluster status", |status| status["may_lose"].as_u64() > Some(0));
        let leader = || {
            self.hooks(name).request_campaign().unwrap();
            self.json_on(name, "cluster status")["leader"].clone()
        };
        wait_until("the election", leader, |leader| leader == name);
        // A request that is left would start an election later in the test.
        let _ = self.hooks(name).take_campaign_request();
    }

    fn hooks(&self, name: &str) -> ConsensusHooks {
        ConsensusHooks::of(&self.state_dir(name)).unwrap()
    }

    /// Waits until every node reports a healthy cluster.
    pub(crate) fn wait_healthy(&self) {
        self.nodes.iter().for_each(|node| self.wait_healthy_on(&node.name));
    }

    /// Waits until this node reports a healthy cluster.
    pub(crate) fn wait_healthy_on(&self, name: &str) {
        let status = || self.run_on(name, "-o json cluster status");
        wait_until("a healthy cluster", status, |status| status.out.contains("\"healthy\": true"));
    }

    /// One node, and a VM that runs there.
    pub(crate) fn with_web() -> Self {
        let cluster = Self::new(1);
        cluster.run("vm create web --kernel /boot/vmlinuz --wait").success();
        cluster
    }

    /// One node with the pool `fast`.
    pub(crate) fn with_pool() -> Self {
        let cluster = Self::new(1);
        cluster.pool("n1", "fast");
        cluster
    }

    /// Joins and starts another node, with these token flags. The name is a letter followed by its number.
    pub(crate) fn admit(&mut self, name: &str, flags: &[&str]) -> CliOutput {
        let joined = self.join(name, flags);
        self.start(name);
        joined
    }

    /// The same without starting it.
    pub(crate) fn join(&self, name: &str, flags: &[&str]) -> CliOutput {
        let token = self.pollux(&[&["cluster", "token", "--node", name][..], flags].concat()).success().out;
        let listen = address_of(name).to_string();
        let dir = self.state_dir(name).display().to_string();
        self.pollux(&["node", "join", "--token", token.trim(), "--listen", &listen, "--dir", &dir]).success()
    }

    /// Starts the daemon of a node, which may have run before.
    pub(crate) fn start(&mut self, name: &str) {
        self.launch(name);
        let daemon = self.nodes.last().and_then(|node| node.daemon.as_ref()).unwrap();
        let client = self.client(name);
        wait_for("the daemon to answer", || {
            assert!(!daemon.is_finished(), "{name} does not start");
            self.runtime.block_on(client.metrics()).map_err(|error| error.to_string())
        });
    }

    /// The same, without waiting for it to answer.
    pub(crate) fn launch(&mut self, name: &str) {
        self.hooks(name).set_apply_delay(usual_apply_delay(name[1..].parse().unwrap())).unwrap();
        let port = daemon::HttpsSettings { web_ui: pollux_web::WEB_UI, listen: https_address(name), certificate: None };
        let config = DaemonRunConfig {
            metrics: Some(address_of(name)),
            port: Some(port),
            stop_guests: self.stop_guests,
            ..config(self.state_dir(name), self.socket(name))
        };
        let wall = config.wall.clone();
        let shutdown = ShutdownSignal::default();
        let killed = CancellationToken::new();
        let host = self.hosts.host(name);
        let on_shutdown = shutdown.clone();
        let until_killed = killed.clone();
        let daemon = thread::spawn(move || {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
            let running = Box::pin(daemon::run_with(config, on_shutdown, move |_| Ok(host)));
            let ended = runtime.block_on(until_killed.run_until_cancelled(running));
            runtime.shutdown_timeout(TIMEOUT);
            ended.unwrap_or(Ok(())).inspect_err(|error| tracing::error!(%error, "the daemon has failed"))
        });
        self.nodes.retain(|node| node.name != name);
        self.nodes.push(TestNode { name: name.to_owned(), shutdown, killed, wall, daemon: Some(daemon) });
    }

    /// Sets the wall clock of a daemon ahead, until it stops.
    pub(crate) fn set_clock_ahead(&self, name: &str, hours: i64) {
        let node = self.nodes.iter().find(|node| node.name == name).unwrap();
        node.wall.inject_skew(hours * 3_600_000, (Instant::now() + Duration::from_hours(1)).into());
    }

    /// Asks a daemon to exit and keep its guests for the next one. [`Self::stop`] waits for that.
    pub(crate) fn stop_keeping_guests(&self, name: &str) {
        let node = self.nodes.iter().find(|node| node.name == name).unwrap();
        node.shutdown.restarting.cancel();
        node.shutdown.requested.cancel();
    }

    /// Asks a daemon to exit. [`Self::stop`] waits for that.
    pub(crate) fn begin_stop(&self, name: &str) {
        self.nodes.iter().find(|node| node.name == name).unwrap().shutdown.requested.cancel();
    }

    /// Stops a node's daemon gracefully.
    pub(crate) fn stop(&mut self, name: &str) {
        let node = self.nodes.iter_mut().find(|node| node.name == name).unwrap();
        node.shutdown.requested.cancel();
        node.daemon.take().unwrap().join().unwrap().unwrap();
    }

    /// Waits until a daemon exits by itself, and returns its error.
    pub(crate) fn wait_failure(&mut self, name: &str) -> DaemonRunError {
        let node = self.nodes.iter_mut().find(|node| node.name == name).unwrap();
        let daemon = node.daemon.take().unwrap();
        wait_until("the daemon to exit", || daemon.is_finished(), |finished| *finished);
        daemon.join().unwrap().unwrap_err()
    }

    /// Simulates a power loss. The node cannot be restarted, because this process keeps its port; use
    /// [`crate::process_harness::DaemonProcess`] for that.
    pub(crate) fn kill(&mut self, name: &str) {
        let node = self.nodes.iter_mut().find(|node| node.name == name).unwrap();
        node.killed.cancel();
        node.daemon.take().unwrap().join().unwrap().unwrap();
    }

    pub(crate) fn set_fakes<T>(&self, change: impl FnOnce(&mut FakeHostState) -> T) {
        self.hosts.change(|state| drop(change(state)));
    }

    /// The fake hosts' configured behaviour and recorded calls.
    pub(crate) fn fake_state(&self) -> FakeHostState {
        self.hosts.state()
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn state_dir(&self, node: &str) -> PathBuf {
        self.dir.path().join(node)
    }

    pub(crate) fn socket(&self, node: &str) -> PathBuf {
        self.dir.path().join(format!("{node}.sock"))
    }

    pub(crate) fn client(&self, node: &str) -> ApiClient {
        ApiClient::new(self.socket(node))
    }

    /// Runs a client request to completion.
    pub(crate) fn block_on<T>(&self, response: impl Future<Output = T>) -> T {
        self.runtime.block_on(response)
    }

    /// Gives a node another pool, and returns its directory.
    pub(crate) fn pool(&self, node: &str, name: &str) -> PathBuf {
        let dir = self.dir.path().join(format!("{node}-{name}"));
        std::fs::create_dir(&dir).unwrap();
        // A node's API is up slightly before its storage.
        wait_for("a pool", || {
            let added = self.pollux(&[
                "pool",
                "add",
                &format!("{node}:{name}"),
                dir.to_str().unwrap(),
                "--allow-unsafe-storage",
            ]);
            if added.code == 5 { Err(added.err) } else { Ok(added.success()) }
        });
        dir
    }

    /// Gives every node a pool of this name.
    pub(crate) fn add_pools(&self, name: &str) {
        self.nodes.iter().for_each(|node| drop(self.pool(&node.name, name)));
    }

    /// Waits until the cluster considers a node down.
    pub(crate) fn wait_down(&self, name: &str) {
        let is_down = |node: &Value| node["name"] == name && node["health"] == "down";
        self.wait_json("node list", |nodes| nodes.as_array().unwrap().iter().any(is_down));
    }

    /// Runs `pollux` against the first node.
    pub(crate) fn run(&self, words: &str) -> CliOutput {
        self.run_on("n1", words)
    }

    pub(crate) fn run_on(&self, node: &str, words: &str) -> CliOutput {
        self.on(node, &words.split_whitespace().collect::<Vec<_>>())
    }

    /// The JSON output of a command that must succeed.
    pub(crate) fn json(&self, words: &str) -> Value {
        self.json_on("n1", words)
    }

    pub(crate) fn json_on(&self, node: &str, words: &str) -> Value {
        self.run_on(node, &format!("{words} -o json")).success().json()
    }

    /// The names of the objects that a command lists.
    pub(crate) fn names(&self, words: &str) -> Vec<String> {
        self.json(words).as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Repeats a command until its JSON output meets a condition.
    #[track_caller]
    pub(crate) fn wait_json(&self, words: &str, condition: impl Fn(&Value) -> bool) -> Value {
        wait_until(&format!("the output of `{words}`"), || self.json(words), condition)
    }

    /// Repeats a command until it succeeds.
    #[track_caller]
    pub(crate) fn retry(&self, words: &str) -> CliOutput {
        wait_until(&format!("`{words}` to succeed"), || self.run(words), |output| output.code == 0)
    }

    pub(crate) fn pollux(&self, words: &[&str]) -> CliOutput {
        self.on("n1", words)
    }

    pub(crate) fn on(&self, node: &str, words: &[&str]) -> CliOutput {
        CliOutput::capture(command(&self.socket(node), words))
    }

    /// Runs `pollux` in the background.
    pub(crate) fn spawn(&self, words: &str) -> JoinHandle<CliOutput> {
        self.spawn_on("n1", words)
    }

    /// The same, against this node.
    pub(crate) fn spawn_on(&self, node: &str, words: &str) -> JoinHandle<CliOutput> {
        let command = command(&self.socket(node), &words.split_whitespace().collect::<Vec<_>>());
        thread::spawn(move || CliOutput::capture(command))
    }

    /// Sends a raw HTTP request to the first node, and returns the full response.
    pub(crate) fn raw(&self, head: &str, body: &str) -> String {
        exchange(UnixStream::connect(self.socket("n1")).unwrap(), head, body)
    }

    /// The same, to its metrics port.
    pub(crate) fn scrape(&self, head: &str) -> String {
        exchange(TcpStream::connect(address(1)).unwrap(), head, "")
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for node in &self.nodes {
            node.shutdown.forced.cancel();
            node.shutdown.requested.cancel();
        }
        for node in &mut self.nodes {
            let ended = node.daemon.take().map(JoinHandle::join);
            if !thread::panicking() {
                assert!(matches!(ended, None | Some(Ok(Ok(())))), "{}: {ended:?}", node.name);
            }
        }
    }
}

/// Settings of a daemon with fake guests.
pub(crate) fn config(dir: PathBuf, socket: PathBuf) -> DaemonRunConfig {
    DaemonRunConfig {
        ioeventfd: None,
        numa: true,
        direct_io: false,
        backup_worker: pollux_daemon::WorkerProgram {
            path: env!("CARGO_BIN_EXE_pollux").into(),
            memory_bytes: 1 << 30,
        },
        dir,
        socket,
        qemu: PathBuf::new(),
        firmware: PathBuf::new(),
        bulk_bandwidth: None,
        metrics: None,
        port: None,
        users: Default::default(),
        cgroup: None,
        scrub: ScrubSettings { bytes_per_s: 8_000_000, pool_bytes_per_s: 32_000_000, interval: Duration::ZERO },
        stop_guests: Duration::ZERO,
        keep_guests: Duration::ZERO,
        reset_by: None,
        wall: daemon::WallClock::default(),
    }
}

fn exchange(mut stream: impl Read + Write, head: &str, body: &str) -> String {
    let length = body.len();
    write!(stream, "{head} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// An address of this machine that belongs to this process alone: tests run at the same time.
pub(crate) fn address(node: u8) -> SocketAddr {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    // Process ids have 22 bits, which leaves two for the node. Ports tell apart those for which that is not enough.
    SocketAddr::from(([127, (high << 2) | (node % 4), middle, low], PORT + u16::from(node / 4)))
}

fn address_of(name: &str) -> SocketAddr {
    address(name[1..].parse().unwrap())
}

/// The address of a node's HTTPS API.
pub(crate) fn https_address(name: &str) -> SocketAddr {
    let address = address_of(name);
    SocketAddr::new(address.ip(), address.port() + 100)
}

/// A `pollux` command for the daemon on `socket`.
pub(crate) fn command(socket: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pollux"));
    command.env_clear().env("POLLUX_SOCKET", socket).args(words).stdin(Stdio::null());
    command
}

/// The path of one of the programs of `deploy/tool`.
pub(crate) fn tool(name: &str) -> PathBuf {
    let mut install = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/tool"));
    install.arg(name);
    CliOutput::capture(install).success().out.trim().into()
}

/// Runs a shell script in a directory, and returns its output.
#[track_caller]
pub(crate) fn shell(dir: &Path, script: &str) -> String {
    let mut bash = Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", script]).current_dir(dir);
    CliOutput::capture(bash).success().out
}

/// The program's output and exit code.
#[derive(Debug)]
pub(crate) struct CliOutput {
    words: String,
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CliOutput {
    pub(crate) fn capture(mut command: Command) -> Self {
        let output = command.output().unwrap();
        let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        Self { words: format!("{command:?}"), code: output.status.code().unwrap(), out, err }
    }

    /// Asserts success.
    #[track_caller]
    pub(crate) fn success(self) -> Self {
        assert_eq!(self.code, 0, "{}: {self:?}", self.words);
        self
    }

    /// Asserts this exit code, and that standard error contains all these texts.
    #[track_caller]
    pub(crate) fn failed(self, code: i32, texts: &[&str]) -> Self {
        assert_eq!(self.code, code, "{}: {self:?}", self.words);
        // Lines are broken to fit the terminal.
        let text = self.err.split_whitespace().collect::<Vec<_>>().join(" ");
        texts.iter().for_each(|part| assert!(text.contains(part), "{part:?} is missing: {self:?}"));
        self
    }

    #[track_caller]
    pub(crate) fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// The code and subjects of an error in JSON, such as `vm_not_found vms=web`.
#[track_caller]
pub(crate) fn reason(json: &str) -> String {
    let error: Value = serde_json::from_str(json).unwrap_or_else(|error| panic!("{error}: {json}"));
    let mut words = vec![error["code"].as_str().unwrap().to_owned()];
    for kind in ["nodes", "vms", "volumes", "pools"] {
        let names = error["subjects"][kind].as_array().unwrap();
        words.extend(names.iter().map(|name| format!("{kind}={}", name.as_str().unwrap())));
    }
    words.join(" ")
}

/// Asserts that a raw HTTP response has this status, and contains all these texts.
#[track_caller]
pub(crate) fn assert_response(response: &str, status: u16, texts: &[&str]) {
    assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "expected {status}: {response}");
    texts.iter().for_each(|text| assert!(response.contains(text), "{text:?} is missing: {response}"));
}

/// Reads a value until it meets a condition, and returns it.
#[track_caller]
pub(crate) fn wait_until<T: Debug>(what: &str, mut read: impl FnMut() -> T, condition: impl Fn(&T) -> bool) -> T {
    wait_for(what, || {
        let value = read();
        if condition(&value) { Ok(value) } else { Err(format!("{value:?}")) }
    })
}

/// Polls until `poll` succeeds, and returns its value.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let end = Instant::now() + TIMEOUT;
    loop {
        match poll() {
            Ok(found) => return found,
            Err(instead) if Instant::now() > end => panic!("timed out waiting for {what}; last seen: {instead}"),
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}
