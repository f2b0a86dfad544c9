//! One cluster in a lab of its own, and what a story does with it.

use std::{
    env, fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use pollux_chaos::{guests::MEMORY, own_lab::OwnLab};
use pollux_lab::{Cable, DaemonState, Host, Lab, LabConfig, LabError};
use pollux_probe::owners::Watched;

use crate::{
    census,
    cli::{Answer, exit},
    client::Client,
    console::Console,
    following::Following,
    image::{Image, KERNEL_OPTIONS},
    small_pool::SMALL,
    stacks,
    views::{Cluster, Ended, Event, Happened, Node, Operation, Problem, ProblemCode, Vm},
    waiting::{SETTLE, until},
    watching::{PATIENCE, Watch},
};

/// The address of VM `web`.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
/// Lines of a daemon's log that a failed test shows.
const TAIL_LINES: usize = 60;

/// The cluster. When it is dropped, everything that was started is gone.
#[derive(Debug)]
pub struct World {
    lab: OwnLab,
    nodes: Vec<String>,
    pollux: PathBuf,
    image: Image,
}

impl World {
    /// Brings up a cluster of nodes n1, n2, ... and waits until it is well.
    ///
    /// # Panics
    /// If `pollux` is not built, or the cluster does not come up.
    #[track_caller]
    #[must_use]
    pub fn start(nodes: u8) -> Self {
        Self::start_of(&Self::newest(), nodes)
    }

    /// The same of another build of Pollux.
    ///
    /// # Panics
    /// If the cluster does not come up.
    #[track_caller]
    #[must_use]
    pub fn start_of(pollux: &Path, nodes: u8) -> Self {
        let world = Self::make(pollux, nodes, None, Lab::up);
        world.healthy();
        world
    }

    /// Hosts whose daemons are off, with their state directories, which are empty, in this directory.
    ///
    /// # Panics
    /// If `pollux` is not built, or the directory is not empty.
    #[track_caller]
    #[must_use]
    pub fn prepare(dir: &Path, nodes: u8) -> Self {
        Self::make(&Self::newest(), nodes, Some(dir.to_owned()), Lab::prepare)
    }

    #[track_caller]
    fn make(pollux: &Path, nodes: u8, dir: Option<PathBuf>, make: fn(&LabConfig) -> Result<Lab, LabError>) -> Self {
        let image = Image::ready();
        let lab = OwnLab::make(pollux, nodes, dir, make);
        let lab = lab.unwrap_or_else(|error| panic!("the lab does not come up: {error:#}"));
        stacks::print_on_sigterm(lab.name().clone());
        let nodes = (1..=nodes).map(|number| format!("n{number}")).collect();
        Self { lab, nodes, pollux: pollux.to_owned(), image }
    }

    /// The nodes' names.
    #[must_use]
    pub fn nodes(&self) -> Vec<&str> {
        self.nodes.iter().map(String::as_str).collect()
    }

    /// The lab, for whoever has to go on when one of its verbs fails.
    #[must_use]
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// A place in the lab.
    ///
    /// # Panics
    /// If there is none of that name.
    #[track_caller]
    #[must_use]
    pub fn host(&self, name: &str) -> Host {
        self.lab.host(name).unwrap_or_else(|error| panic!("{error}"))
    }

    /// This version's program.
    ///
    /// # Panics
    /// If it is not built.
    #[must_use]
    #[track_caller]
    pub fn newest() -> PathBuf {
        built("pollux")
    }

    /// The program that the nodes run, unless they were given another.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.pollux
    }

    /// Gives a node another build of Pollux, which it runs from its next start on.
    ///
    /// # Panics
    /// If there is none.
    #[track_caller]
    pub fn install(&self, node: &str, pollux: &Path) {
        self.lab
            .install(node, pollux)
            .unwrap_or_else(|error| panic!("{node} cannot be given another program: {error}"));
    }

    /// The boot files of the test guest.
    #[must_use]
    pub fn image(&self) -> &Image {
        &self.image
    }

    /// A `pollux` that will run on a node.
    #[must_use]
    #[track_caller]
    pub fn command(&self, node: &str, words: &[&str]) -> Command {
        let mut command = self.host(node).command(&["pollux"]);
        command.args(words);
        command
    }

    /// Runs `pollux WORDS -o json` on a node, as a user there would.
    ///
    /// # Panics
    /// If it cannot be started; how it ends is the caller's to judge.
    #[track_caller]
    #[must_use]
    pub fn pollux(&self, node: &str, words: &[&str]) -> Answer {
        let asked = format!("{node}# pollux {}", words.join(" "));
        let output = self.command(node, words).args(["-o", "json"]).output();
        Answer::new(asked.clone(), &output.unwrap_or_else(|error| panic!("`{asked}` cannot be started: {error}")))
    }

    /// Creates a VM and starts it on a node, with more words for `vm create`. It may not have booted when this returns.
    ///
    /// # Panics
    /// If that is refused.
    #[track_caller]
    pub fn create(&self, name: &str, node: &str, address: Ipv4Addr, more: &[&str]) -> Client {
        let append = format!("{KERNEL_OPTIONS} pollux.ip={address}/24 pollux.hostname={name}");
        let (kernel, initrd) = (self.image.kernel.to_string_lossy(), self.image.initrd.to_string_lossy());
        let mut words = vec!["vm", "create", name, "--node", node, "--nic", "br0"];
        if !more.contains(&"--memory") {
            words.extend(["--memory", MEMORY]);
        }
        words.extend(["--kernel", &kernel, "--initrd", &initrd, "--append", &append]);
        words.extend(more);
        let _: Vm = self.pollux(node, &words).json();
        Client::new(self.host("lan"), address)
    }

    /// Creates VM `web` on a node and waits until its guest answers. Returns the guest and which boot it is.
    ///
    /// # Panics
    /// If it does not come up.
    #[track_caller]
    pub fn boot(&self, node: &str) -> (Client, String) {
        let client = self.create("web", node, ADDRESS, &[]);
        let boot = client.boot();
        (client, boot)
    }

    /// Begins a move and follows it, asking `via`.
    #[track_caller]
    #[must_use]
    pub fn begin_move(&self, via: &str, to: &str, more: &[&str]) -> Following {
        let mut words = vec!["vm", "migrate", "web", "--to", to, "-o", "json"];
        words.extend(more);
        Following::start(format!("{via}# pollux {}", words.join(" ")), self.command(via, &words))
    }

    /// Begins a move without following it, and returns the operation's id.
    ///
    /// # Panics
    /// If it is refused.
    #[track_caller]
    #[must_use]
    pub fn begin_detached(&self, via: &str, to: &str) -> String {
        let begun: Ended = self.pollux(via, &["vm", "migrate", "web", "--to", to, "--detach"]).json();
        begun.operation
    }

    /// An operation has ended.
    ///
    /// # Errors
    /// The operation has not ended: the error shows it.
    pub fn has_ended(&self, via: &str, operation: &str) -> Result<Operation, String> {
        let operation: Operation = self.pollux(via, &["op", "show", operation]).try_json()?;
        if operation.result.is_some() { Ok(operation) } else { Err(format!("{operation:?}")) }
    }

    /// Waits until an operation has ended, and returns how.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    #[must_use]
    pub fn ended(&self, via: &str, operation: &str) -> Operation {
        until("the operation to end", SETTLE, || self.has_ended(via, operation))
    }

    /// The first of these nodes whose daemon answers with a quorum.
    ///
    /// # Panics
    /// If none does for long.
    #[track_caller]
    #[must_use]
    pub fn somebody(&self, nodes: &[&str]) -> String {
        until("a node that answers", SETTLE, || {
            let answers = |node: &&&str| {
                let cluster: Result<Cluster, String> = self.pollux(node, &["cluster", "status"]).try_json();
                cluster.is_ok_and(|cluster| cluster.quorum)
            };
            nodes.iter().find(answers).map(|node| (*node).to_owned()).ok_or_else(|| "nobody".to_owned())
        })
    }

    /// Stops a node in its tracks: its daemon and everything it started.
    ///
    /// # Panics
    /// If it does not run.
    #[track_caller]
    pub fn pause(&self, node: &str) {
        self.lab.pause(node, true).unwrap_or_else(|error| panic!("{node} cannot be paused: {error}"));
    }

    /// Lets a node go on.
    ///
    /// # Panics
    /// If it does not run.
    #[track_caller]
    pub fn resume(&self, node: &str) {
        self.lab.resume(node).unwrap_or_else(|error| panic!("{node} cannot go on: {error}"));
    }

    /// Holds the guest to its word, and counts who emits, from now on.
    #[must_use]
    pub fn watch(&self, client: &Client) -> Watch {
        self.watch_with(client, PATIENCE)
    }

    /// The same with clients that wait so long for an answer before they give their connection up.
    #[must_use]
    pub fn watch_with(&self, client: &Client, patience: Duration) -> Watch {
        let watched =
            self.nodes.iter().map(|node| Watched { node: node.clone(), netns: census::netns(&self.host(node)) });
        Watch::start(client, &watched.collect::<Vec<_>>(), patience)
    }

    /// A client of a node's API, for what no command tells, and a runtime for its requests.
    ///
    /// # Panics
    /// If that is no node.
    #[track_caller]
    pub fn api(&self, via: &str) -> (pollux_http::client::Client, tokio::runtime::Runtime) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
        (pollux_http::client::Client::new(self.host(via).socket().expect("a node has a socket")), runtime)
    }

    /// A node's view of a VM.
    ///
    /// # Panics
    /// If it says nothing.
    #[track_caller]
    #[must_use]
    pub fn vm(&self, via: &str, name: &str) -> Vm {
        self.pollux(via, &["vm", "show", name]).json()
    }

    /// A node's view of an operation.
    ///
    /// # Panics
    /// If it says nothing.
    #[track_caller]
    #[must_use]
    pub fn operation(&self, via: &str, id: &str) -> Operation {
        self.pollux(via, &["op", "show", id]).json()
    }

    /// All operations, newest first.
    ///
    /// # Panics
    /// If the node does not say.
    #[track_caller]
    #[must_use]
    pub fn operations(&self, via: &str) -> Vec<Operation> {
        self.pollux(via, &["op", "list"]).json()
    }

    /// The newest operation.
    ///
    /// # Panics
    /// If there is none.
    #[track_caller]
    #[must_use]
    pub fn last_operation(&self, via: &str) -> Operation {
        self.operations(via).into_iter().next().expect("there was an operation")
    }

    /// The target of this operation won the switchover, whatever came after.
    #[track_caller]
    #[must_use]
    pub fn switched_over(&self, via: &str, operation: &str) -> bool {
        let found: Happened = self.pollux(via, &["events"]).json();
        let about = |event: &Event| event.operation.as_deref() == Some(operation);
        found.events.iter().any(|event| about(event) && event.text.contains("switches over"))
    }

    /// Sits down at a VM's console, asking `via`.
    #[track_caller]
    #[must_use]
    pub fn console(&self, via: &str, name: &str, more: &[&str]) -> Console {
        Console::attach(self.command(via, &[&["vm", "console", name], more].concat()))
    }

    /// A node's view of the cluster.
    ///
    /// # Panics
    /// If it says nothing.
    #[track_caller]
    #[must_use]
    pub fn cluster(&self, via: &str) -> Cluster {
        self.pollux(via, &["cluster", "status"]).json()
    }

    /// The node that leads.
    ///
    /// # Panics
    /// If there is none for long.
    #[track_caller]
    #[must_use]
    pub fn leader(&self, via: &str) -> String {
        until("a leader", SETTLE, || self.cluster(via).leader.ok_or_else(|| "none".to_owned()))
    }

    /// A node's view of a node.
    ///
    /// # Panics
    /// If it says nothing.
    #[track_caller]
    #[must_use]
    pub fn node(&self, via: &str, name: &str) -> Node {
        self.pollux(via, &["node", "show", name]).json()
    }

    /// Waits until every node says that the whole cluster is well, however little room the disk of this machine has left.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    pub fn healthy(&self) {
        self.see("a healthy cluster", |cluster| {
            let of_machine = |Problem { code, subjects, what, .. }: &Problem| {
                if *code == ProblemCode::Unknown {
                    // Release 8b0ef7f7 sends no codes. The tests that run it have no small pool.
                    return what.starts_with("pool ") && what.contains(" is nearly full ");
                }
                let is_small = subjects.pools.iter().any(|pool| pool.ends_with(&format!(":{SMALL}")));
                *code == ProblemCode::PoolSpaceLow && !is_small
            };
            cluster.problems.iter().all(of_machine)
        });
    }

    /// Waits until every node says that all of them live, whatever else it says.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    pub fn complete(&self) {
        self.see("all nodes alive", |_| true);
    }

    #[track_caller]
    fn see(&self, what: &str, good: fn(&Cluster) -> bool) {
        for node in self.nodes() {
            until(&format!("{node} to see {what}"), SETTLE, || {
                let cluster: Cluster = self.pollux(node, &["cluster", "status"]).try_json()?;
                let alive = cluster.nodes.iter().all(|node| node.health == "alive");
                if good(&cluster) && cluster.quorum && alive && cluster.nodes.len() == self.nodes.len() {
                    Ok(())
                } else {
                    Err(format!("{cluster:?}"))
                }
            });
        }
    }

    /// Waits until nothing is under way any more: every VM runs or is stopped, each running one has one QEMU and one TAP on
    /// the node that owns it, and there are no others anywhere. Returns `web`.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    pub fn settled(&self, via: &str) -> Vm {
        until("every VM to be in one place", SETTLE, || {
            let vms: Vec<Vm> = self.pollux(via, &["vm", "list"]).try_json()?;
            let at_rest = |vm: &Vm| match vm.phase.as_str() {
                "running" => vm.runtime == "running" && vm.desired == "running",
                "stopped" => vm.runtime == "none" && vm.desired == "stopped",
                _ => false,
            };
            if let Some(vm) = vms.iter().find(|vm| !at_rest(vm) || vm.operation.is_some()) {
                return Err(format!("{vm:?}"));
            }
            for node in &self.nodes {
                let expected = vms.iter().filter(|vm| vm.node.as_ref() == Some(node)).count();
                self.has(node, expected)?;
            }
            let web = vms.into_iter().find(|vm| vm.name == "web");
            web.ok_or_else(|| "there is no VM web".to_owned())
        })
    }

    /// So many VMs are on this node, and nothing of any other.
    ///
    /// # Errors
    /// The node has something else: the error names it.
    pub fn has(&self, node: &str, vms: usize) -> Result<(), String> {
        let host = self.lab.host(node).map_err(|error| error.to_string())?;
        let qemus = census::qemus(&host).map_err(|error| error.to_string())?;
        let taps = census::taps(&host).map_err(|error| error.to_string())?;
        if (qemus.len(), taps.len()) == (vms, vms) {
            Ok(())
        } else {
            let command_line = |pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let qemus: Vec<_> = qemus.iter().map(|pid| (pid, command_line(pid).replace('\0', " "))).collect();
            Err(format!("{node} has the QEMUs {qemus:?} and the TAPs {taps:?}, and should have {vms} of each"))
        }
    }

    /// Kills a node's daemon, without warning, and waits until nothing of it runs any more.
    ///
    /// # Panics
    /// If it did not run.
    #[track_caller]
    pub fn kill(&self, node: &str) {
        self.ends(node, |lab| lab.kill(node));
    }

    /// Kills the one QEMU of a node, and waits until nothing holds its files any more: its daemon hears of it then.
    ///
    /// # Panics
    /// If there is none, or another.
    #[track_caller]
    pub fn kill_qemu(&self, node: &str) {
        wait_for_exit(self.kill_qemu_without_waiting(node));
    }

    /// Sends SIGKILL to the one QEMU of a node, and returns its process id.
    #[track_caller]
    pub(crate) fn kill_qemu_without_waiting(&self, node: &str) -> i32 {
        let qemus = census::qemus(&self.host(node)).expect("its processes can be listed");
        let [qemu] = qemus[..] else { panic!("one QEMU on {node}, and not {qemus:?}") };
        let process = nix::unistd::Pid::from_raw(qemu);
        nix::sys::signal::kill(process, nix::sys::signal::Signal::SIGKILL).expect("it can be killed");
        qemu
    }

    /// Tells a node's daemon to end, as a shutdown of its host does, and waits until it has.
    ///
    /// # Panics
    /// If it does not run, or does not end.
    #[track_caller]
    pub fn stop(&self, node: &str) {
        self.ends(node, |lab| lab.stop(node));
    }

    #[track_caller]
    fn ends(&self, node: &str, how: impl FnOnce(&Lab) -> Result<(), LabError>) {
        let pid = self.daemon(node);
        how(&self.lab).unwrap_or_else(|error| panic!("{node} cannot be ended: {error}"));
        wait_for_exit(pid);
    }

    /// Starts a node's daemon again.
    ///
    /// # Panics
    /// If it does not start.
    #[track_caller]
    pub fn start_again(&self, node: &str) {
        self.lab.start(node).unwrap_or_else(|error| panic!("{node} cannot be started: {error}"));
    }

    /// The same without waiting for it.
    ///
    /// # Panics
    /// If it runs already.
    #[track_caller]
    pub fn launch(&self, node: &str) {
        self.lab.launch(node).unwrap_or_else(|error| panic!("{node} cannot be started: {error}"));
    }

    /// Restarts a node's daemon under its guests, as `pollux lab restart` does.
    ///
    /// # Panics
    /// If it does not run, or the next one does not start.
    #[track_caller]
    pub fn restart_under_guests(&self, node: &str) {
        self.lab.restart(node).unwrap_or_else(|error| panic!("{node} cannot be restarted: {error}"));
    }

    /// Kills a node's daemon and starts it again, and waits until the cluster has its new life.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    pub fn restart(&self, node: &str) {
        let before = self.node(node, node).incarnation;
        self.kill(node);
        self.start_again(node);
        until(&format!("the new life of {node}"), SETTLE, || {
            let now: Node = self.pollux(node, &["node", "show", node]).try_json()?;
            if now.incarnation > before { Ok(()) } else { Err(format!("{now:?}")) }
        });
    }

    /// Kills a node's daemon and starts it again with more words for `node run`.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    pub fn run_with(&self, node: &str, words: &[&str]) {
        self.host(node).run_with(words).unwrap_or_else(|error| panic!("{node}: {error}"));
        self.restart(node);
    }

    /// The process of a node's daemon.
    ///
    /// # Panics
    /// If it does not run.
    #[track_caller]
    #[must_use]
    pub fn daemon(&self, node: &str) -> i32 {
        match self.daemon_state(node) {
            Some(DaemonState::Running { pid }) => pid,
            other => panic!("the daemon of {node} does not run: {other:?}"),
        }
    }

    /// A node's daemon runs.
    #[must_use]
    pub fn runs(&self, node: &str) -> bool {
        matches!(self.daemon_state(node), Some(DaemonState::Running { .. }))
    }

    fn daemon_state(&self, node: &str) -> Option<DaemonState> {
        let status = self.lab.status().unwrap_or_else(|error| panic!("{error}"));
        status.nodes.iter().find(|status| status.name == node).map(|status| status.daemon)
    }

    /// Cuts cables of the cluster's network: `n1`, `n1:n2` or `n1>n2`.
    ///
    /// # Panics
    /// If that is not possible.
    #[track_caller]
    pub fn cut(&self, cable: &str) {
        let cable: Cable = cable.parse().unwrap_or_else(|error| panic!("{error}"));
        self.lab.cut(cable).unwrap_or_else(|error| panic!("the cable cannot be cut: {error}"));
    }

    /// Mends every cable.
    ///
    /// # Panics
    /// If that is not possible.
    #[track_caller]
    pub fn heal(&self) {
        self.lab.heal(None).unwrap_or_else(|error| panic!("the cables cannot be mended: {error}"));
    }

    /// Waits until a move of `web` has ended, and returns how.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    #[must_use]
    pub fn move_ended(&self, via: &str) -> Operation {
        until("the move to end", SETTLE, || {
            let all: Vec<Operation> = self.pollux(via, &["op", "list"]).try_json()?;
            let last = all.into_iter().next().ok_or("no operation")?;
            if last.result.is_some() { Ok(last) } else { Err(format!("{last:?}")) }
        })
    }

    /// Moves `web` and expects it to succeed.
    ///
    /// # Panics
    /// If it does not.
    #[track_caller]
    pub fn moves(&self, via: &str, to: &str) {
        self.moves_with(via, to, &[]);
    }

    /// The same, with more words for `vm migrate`.
    ///
    /// # Panics
    /// If it does not.
    #[track_caller]
    pub fn moves_with(&self, via: &str, to: &str, more: &[&str]) {
        let answer = self.pollux(via, &[&["vm", "migrate", "web", "--to", to], more].concat()).code(exit::OK);
        let ended: Ended = answer.value();
        assert_eq!(ended.result.as_deref(), Some("succeeded"), "{ended:?}");
        assert!(ended.report.is_some(), "a move that succeeded says what it cost: {ended:?}");
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if thread::panicking() {
            stacks::print(&self.lab);
            for node in &self.nodes {
                if let Ok(host) = self.lab.host(node) {
                    eprintln!("--- the daemon of {node} logged last:\n{}", host.log_tail(TAIL_LINES));
                }
                // Whoever runs it knows what it wrote; a daemon that is dead or paused does not answer.
                let asked = self.command(node, &["vm", "log", "web"]).output();
                if let Some(log) = asked.ok().filter(|log| log.status.success() && !log.stdout.is_empty()) {
                    let text = String::from_utf8_lossy(&log.stdout).into_owned();
                    let lines: Vec<&str> = text.lines().collect();
                    let last = &lines[lines.len().saturating_sub(TAIL_LINES)..];
                    eprintln!("--- the guest wrote last, says {node}:\n{}", last.join("\n"));
                }
            }
        }
        let down = self.lab.take_down();
        // A second panic would hide the first.
        if thread::panicking() {
            eprintln!("--- the lab went down: {down:?}");
        } else {
            assert!(down.is_ok(), "{down:?}");
        }
    }
}

/// Waits until a process has closed its files. Its first thread may exit before the others, which keep its locks and sockets open.
#[track_caller]
fn wait_for_exit(pid: i32) {
    until("the last thread of a process to exit", SETTLE, || match (census::threads(pid), census::files(pid)) {
        (0 | 1, 0) => Ok(()),
        (threads, files) => Err(format!("{threads} threads and {files} files of {pid}")),
    });
}

/// A program of this workspace, as it was built beside the test that runs.
#[must_use]
pub fn built(program: &str) -> PathBuf {
    let test = env::current_exe().expect("a test knows its own path");
    // target/debug/deps/TEST -> target/debug/PROGRAM
    let beside = test.ancestors().skip(1).take(2).map(|directory| directory.join(program));
    let found = beside.clone().find(|path| path.is_file());
    found.unwrap_or_else(|| {
        let places: Vec<String> = beside.map(|path| path.display().to_string()).collect();
        panic!("{program} is not built (not at {}); run: cargo build -p {program}", places.join(", "))
    })
}
