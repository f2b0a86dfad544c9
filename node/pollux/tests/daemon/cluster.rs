//! A cluster whose daemons run in this process, each with a runtime of its own.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use pollux_daemon::{self as daemon, RunConfig, RunError, ScrubSettings, Told};
use pollux_http::client::Client;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use crate::machines::{Rules, Stage};

/// Longest wait for anything.
pub(crate) const LONG: Duration = Duration::from_secs(30);
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The port on which the first nodes listen, each at an address of its own. There they show their metrics to anybody, too, over TCP.
const PORT: u16 = 7700;

/// Daemons `n1`, `n2` and so on. They end with this.
pub(crate) struct Cluster {
    dir: TempDir,
    stage: Stage,
    nodes: Vec<Node>,
    runtime: Runtime,
}

struct Node {
    name: String,
    told: Told,
    killed: CancellationToken,
    daemon: Option<JoinHandle<Result<(), RunError>>>,
}

impl Cluster {
    /// So many nodes, which know each other.
    pub(crate) fn of(count: u8) -> Self {
        let mut cluster = Self::founded_by("n1");
        for number in 2..=count {
            cluster.admit(&format!("n{number}"), &[]);
        }
        cluster.is_well();
        cluster
    }

    /// A node of this name, alone. Its name is a letter and its number.
    pub(crate) fn founded_by(name: &str) -> Self {
        // Shown where a test fails.
        let _ = tracing_subscriber::fmt().with_writer(std::io::stderr).try_init();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let mut cluster = Self { dir: tempfile::tempdir().unwrap(), stage: Stage::new(), nodes: Vec::new(), runtime };
        let (listen, dir) = (address_of(name).to_string(), cluster.state_of(name).display().to_string());
        cluster.on(name, &["cluster", "init", "--name", name, "--listen", &listen, "--dir", &dir]).done();
        cluster.start(name);
        cluster
    }

    /// Waits until each node says that the whole cluster is well.
    pub(crate) fn is_well(&self) {
        self.nodes.iter().for_each(|node| self.is_well_for(&node.name));
    }

    /// Waits until this node says so.
    pub(crate) fn is_well_for(&self, name: &str) {
        until("a cluster that is well", || {
            let view = self.on(name, &["-o", "json", "cluster", "status"]);
            if view.out.contains("\"healthy\": true") { Ok(()) } else { Err(format!("{view:?}")) }
        });
    }

    /// One node, and a VM that runs there.
    pub(crate) fn with_web() -> Self {
        let cluster = Self::of(1);
        cluster.run("vm create web --kernel /boot/vmlinuz --wait").done();
        cluster
    }

    /// Has another node join, with a token made with these flags, and starts it. Its name is a letter and its number.
    pub(crate) fn admit(&mut self, name: &str, flags: &[&str]) -> Said {
        let joined = self.join(name, flags);
        self.start(name);
        joined
    }

    /// The same without starting it.
    pub(crate) fn join(&self, name: &str, flags: &[&str]) -> Said {
        let token = self.pollux(&[&["cluster", "token", "--node", name][..], flags].concat()).done().out;
        let (listen, dir) = (address_of(name).to_string(), self.state_of(name).display().to_string());
        self.pollux(&["node", "join", "--token", token.trim(), "--listen", &listen, "--dir", &dir]).done()
    }

    /// Starts the daemon of a node, which may have run before.
    pub(crate) fn start(&mut self, name: &str) {
        let port = daemon::PortSettings { listen: port_of(name), certificate: None };
        let config = RunConfig {
            metrics: Some(address_of(name)),
            port: Some(port),
            ..config(self.state_of(name), self.socket(name))
        };
        let (told, killed, host) = (Told::default(), CancellationToken::new(), self.stage.host(name));
        let (until_told, until_killed) = (told.clone(), killed.clone());
        let daemon = thread::spawn(move || {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
            let lives = Box::pin(daemon::run_with(config, until_told, move |_| Ok(host)));
            let ended = runtime.block_on(until_killed.run_until_cancelled(lives));
            runtime.shutdown_timeout(LONG);
            let ended = ended.unwrap_or(Ok(()));
            if let Err(error) = &ended {
                tracing::error!(%error, "the daemon has failed");
            }
            ended
        });
        let client = self.client(name);
        until("the daemon to answer", || {
            assert!(!daemon.is_finished(), "{name} does not start");
            self.runtime.block_on(client.metrics()).map_err(|error| error.to_string())
        });
        self.nodes.retain(|node| node.name != name);
        self.nodes.push(Node { name: name.to_owned(), told, killed, daemon: Some(daemon) });
    }

    /// Tells the daemon of a node to leave its guests to the next one, and to end. [`Self::stop`] waits for that.
    pub(crate) fn leave(&self, name: &str) {
        let node = self.nodes.iter().find(|node| node.name == name).unwrap();
        node.told.next_follows.cancel();
        node.told.once.cancel();
    }

    /// Has the daemon of a node end in order.
    pub(crate) fn stop(&mut self, name: &str) {
        let node = self.nodes.iter_mut().find(|node| node.name == name).unwrap();
        node.told.once.cancel();
        node.daemon.take().unwrap().join().unwrap().unwrap();
    }

    /// Its host loses power: nobody hears of it any more. It cannot be started again, for this process keeps its port:
    /// [`crate::process::Process`] can.
    pub(crate) fn kill(&mut self, name: &str) {
        let node = self.nodes.iter_mut().find(|node| node.name == name).unwrap();
        node.killed.cancel();
        node.daemon.take().unwrap().join().unwrap().unwrap();
    }

    pub(crate) fn machines(&self, change: impl FnOnce(&mut Rules)) {
        self.stage.change(change);
    }

    /// The behaviour of the machines, and everything that they have seen.
    pub(crate) fn seen(&self) -> Rules {
        self.stage.rules()
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The state directory of a node.
    pub(crate) fn state_of(&self, node: &str) -> PathBuf {
        self.dir.path().join(node)
    }

    pub(crate) fn socket(&self, node: &str) -> PathBuf {
        self.dir.path().join(format!("{node}.sock"))
    }

    pub(crate) fn client(&self, node: &str) -> Client {
        Client::new(self.socket(node))
    }

    /// The answer of a client.
    pub(crate) fn wait<T>(&self, answer: impl Future<Output = T>) -> T {
        self.runtime.block_on(answer)
    }

    /// Gives a node another pool, and returns its directory.
    pub(crate) fn pool(&self, node: &str, name: &str) -> PathBuf {
        let dir = self.dir.path().join(format!("{node}-{name}"));
        std::fs::create_dir(&dir).unwrap();
        // A node answers for its cluster a moment before it has storage.
        until("a pool", || {
            let added = self.pollux(&["pool", "add", &format!("{node}:{name}"), dir.to_str().unwrap()]);
            if added.code == 5 { Err(added.err) } else { Ok(added.done()) }
        });
        dir
    }

    /// Waits until a node is silent to the others.
    pub(crate) fn silent(&self, name: &str) {
        until("a silent node", || {
            let nodes: Vec<Value> = self.run("node list -o json").done().json();
            let health = nodes.iter().find(|node| node["name"] == name).map(|node| &node["health"]);
            if health.is_some_and(|health| health == "down") { Ok(()) } else { Err(format!("{health:?}")) }
        });
    }

    /// `pollux` with these words, asked of the first node.
    pub(crate) fn run(&self, words: &str) -> Said {
        self.pollux(&words.split_whitespace().collect::<Vec<_>>())
    }

    /// Its JSON output.
    pub(crate) fn json(&self, words: &str) -> Value {
        self.run(&format!("{words} -o json")).done().json()
    }

    pub(crate) fn pollux(&self, words: &[&str]) -> Said {
        self.on("n1", words)
    }

    pub(crate) fn on(&self, node: &str, words: &[&str]) -> Said {
        Said::by(command(&self.socket(node), words))
    }

    /// `pollux` with these words, while the test goes on.
    pub(crate) fn begin(&self, words: &str) -> JoinHandle<Said> {
        self.begin_on("n1", words)
    }

    /// The same, asked of this node.
    pub(crate) fn begin_on(&self, node: &str, words: &str) -> JoinHandle<Said> {
        let command = command(&self.socket(node), &words.split_whitespace().collect::<Vec<_>>());
        thread::spawn(move || Said::by(command))
    }

    /// One HTTP request to the first node as another program would write it; the whole answer as text.
    pub(crate) fn raw(&self, head: &str, body: &str) -> String {
        exchange(UnixStream::connect(self.socket("n1")).unwrap(), head, body)
    }

    /// The same, where it shows its metrics.
    pub(crate) fn scraped(&self, head: &str) -> String {
        exchange(TcpStream::connect(address(1)).unwrap(), head, "")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.iter().for_each(|node| node.told.once.cancel());
        for node in &mut self.nodes {
            let ended = node.daemon.take().map(JoinHandle::join);
            if !thread::panicking() {
                assert!(matches!(ended, None | Some(Ok(Ok(())))), "{}: {ended:?}", node.name);
            }
        }
    }
}

/// Settings of a daemon whose guests are those of the tests.
pub(crate) fn config(dir: PathBuf, socket: PathBuf) -> RunConfig {
    RunConfig {
        ioeventfd: None,
        dir,
        socket,
        qemu: PathBuf::new(),
        firmware: PathBuf::new(),
        bulk_bandwidth: None,
        metrics: None,
        port: None,
        users: Default::default(),
        cgroup: None,
        scrub: ScrubSettings { bytes_per_s: 8_000_000, every: Duration::ZERO },
        stop_guests: Duration::ZERO,
        keep_guests: Duration::ZERO,
        reset_by: None,
    }
}

fn exchange(mut stream: impl Read + Write, head: &str, body: &str) -> String {
    let length = body.len();
    write!(stream, "{head} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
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

/// The address of a node's port for users.
pub(crate) fn port_of(name: &str) -> SocketAddr {
    let address = address_of(name);
    SocketAddr::new(address.ip(), address.port() + 100)
}

/// The program with these words, for the daemon on `socket`.
pub(crate) fn command(socket: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pollux"));
    command.env_clear().env("POLLUX_SOCKET", socket).args(words).stdin(Stdio::null());
    command
}

/// The program's output and exit code.
#[derive(Debug)]
pub(crate) struct Said {
    words: String,
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Said {
    pub(crate) fn by(mut command: Command) -> Self {
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Self {
            words: format!("{command:?}"),
            code: output.status.code().unwrap(),
            out: text(output.stdout),
            err: text(output.stderr),
        }
    }

    /// It did what it was told.
    #[track_caller]
    pub(crate) fn done(self) -> Self {
        assert_eq!(self.code, 0, "{}: {self:?}", self.words);
        self
    }

    /// It ended with this code, and said all of this about it.
    #[track_caller]
    pub(crate) fn failed(self, code: i32, told: &[&str]) -> Self {
        assert_eq!(self.code, code, "{}: {self:?}", self.words);
        // Lines are broken to fit the terminal.
        let text = self.err.split_whitespace().collect::<Vec<_>>().join(" ");
        told.iter().for_each(|part| assert!(text.contains(part), "{part:?} is missing: {self:?}"));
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

/// Looks until `look` finds what it looks for, and returns it.
#[track_caller]
pub(crate) fn until<T>(what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let end = Instant::now() + LONG;
    loop {
        match look() {
            Ok(found) => return found,
            Err(instead) if Instant::now() > end => panic!("waited in vain for {what}; instead: {instead}"),
            Err(_) => thread::sleep(LOOK_EVERY),
        }
    }
}
