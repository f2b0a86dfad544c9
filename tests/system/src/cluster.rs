//! The test cluster: nodes in a private lab, and the actions that tests perform on them.

use std::{
    env, fs,
    net::Ipv4Addr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use pollux_chaos::lab::{guest_definitions::MEMORY, temp_lab::TempLab};
use pollux_failpoints::consensus_hooks::{ConsensusHooks, usual_apply_delay};
use pollux_lab::{Lab, LabConfig, LabDaemonState, LabError, LabLinkSelector, LabNamespaceHost};
use pollux_probe::split_brain::SplitBrainWatchedNode;

use crate::{
    CliOutput, Operation, OperationResultJson, Problem, SETTLE, SMALL_POOL, TestGuestClient, Vm,
    cli_json::{ClusterStatusJson, Event, Happened, Node, ProblemCode},
    console::ConsoleCliProcess,
    daemon_stack_dumps, exit,
    guest_image::{KERNEL_OPTIONS, TestGuestBootFiles},
    guest_safety_monitor::{CLIENT_TIMEOUT, RunningGuestSafetyProbes},
    migration_progress::RunningMigrateCommand,
    node_resource_counts, wait_for, wait_until,
};

/// The address of VM `web`.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
/// Lines of a daemon's log that a failed test shows.
const TAIL_LINES: usize = 60;

/// A cluster under test. Dropping it stops everything it started.
#[derive(Debug)]
pub struct TestCluster {
    lab: TempLab,
    nodes: Vec<String>,
    pollux: PathBuf,
    image: TestGuestBootFiles,
}

impl TestCluster {
    /// Starts nodes n1, n2, ... and waits until the cluster is healthy. Most tests use n1 and n2, so n3 leads, and the
    /// others apply its entries late.
    ///
    /// # Panics
    /// If `pollux` is not built, or the cluster does not come up.
    #[track_caller]
    #[must_use]
    pub fn start(nodes: u8) -> Self {
        let cluster = Self::start_with(&Self::current_binary(), nodes);
        for (number, node) in (1..).zip(&cluster.nodes) {
            cluster.hooks(node).set_apply_delay(usual_apply_delay(number)).expect("its directory is writable");
        }
        if matches!(nodes, 3 | 4) {
            cluster.elect("n3");
        }
        cluster
    }

    /// Makes one of three voters the leader, and waits until all nodes follow it. Only the old leader grants its vote at
    /// once, so five would not do.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn elect(&self, node: &str) {
        let leader = || {
            self.hooks(node).request_campaign().expect("its directory is writable");
            self.leader(node)
        };
        wait_until(&format!("{node} to be elected"), leader, |leader| leader == node);
        // A request that is left would start an election later in the test.
        let _ = self.hooks(node).take_campaign_request();
        self.wait_all_alive();
    }

    fn hooks(&self, node: &str) -> ConsensusHooks {
        ConsensusHooks::of(&self.dir(node)).expect("this package enables the hooks")
    }

    /// Starts a cluster with another build of Pollux.
    ///
    /// # Panics
    /// If it does not come up.
    #[track_caller]
    #[must_use]
    pub fn start_with(pollux: &Path, nodes: u8) -> Self {
        let cluster = Self::build(pollux, nodes, None, Lab::up);
        cluster.wait_healthy();
        if pollux == Self::current_binary() {
            cluster.protect_only_on_request();
        }
        cluster
    }

    /// Starts a cluster whose nodes have a second link.
    ///
    /// # Panics
    /// If it does not come up.
    #[track_caller]
    #[must_use]
    pub fn start_with_two_links(nodes: u8) -> Self {
        let cluster = Self::build(&Self::current_binary(), nodes, None, |config| {
            Lab::up(&LabConfig { links: 2, ..config.clone() })
        });
        cluster.wait_healthy();
        cluster.protect_only_on_request();
        cluster
    }

    /// A test says so if it wants a VM that is restarted elsewhere, and pauses without a quorum.
    #[track_caller]
    fn protect_only_on_request(&self) {
        let _ = self.run("n1", "cluster set --default-protection none").code(crate::exit::OK);
    }

    /// Creates hosts with empty state directories under `dir`, without starting their daemons.
    ///
    /// # Panics
    /// If `pollux` is not built, or the directory is not empty.
    #[track_caller]
    #[must_use]
    pub fn prepare(dir: &Path, nodes: u8) -> Self {
        Self::build(&Self::current_binary(), nodes, Some(dir.to_owned()), Lab::prepare)
    }

    #[track_caller]
    fn build(pollux: &Path, nodes: u8, dir: Option<PathBuf>, make: fn(&LabConfig) -> Result<Lab, LabError>) -> Self {
        let image = TestGuestBootFiles::build();
        let lab = TempLab::create(pollux, nodes, 1, dir, make);
        let lab = lab.unwrap_or_else(|error| panic!("the lab does not come up: {error:#}"));
        daemon_stack_dumps::print_on_sigterm(lab.name().clone());
        let nodes = (1..=nodes).map(|number| format!("n{number}")).collect();
        Self { lab, nodes, pollux: pollux.to_owned(), image }
    }

    /// The nodes' names.
    #[must_use]
    pub fn nodes(&self) -> Vec<&str> {
        self.nodes.iter().map(String::as_str).collect()
    }

    /// The lab, for callers that handle its errors themselves.
    #[must_use]
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// A host or namespace of the lab.
    ///
    /// # Panics
    /// If there is none of that name.
    #[track_caller]
    #[must_use]
    pub fn host(&self, name: &str) -> LabNamespaceHost {
        self.lab.host(name).unwrap_or_else(|error| panic!("{error}"))
    }

    /// A node's state directory, which is removed with the lab.
    ///
    /// # Panics
    /// If there is no such node.
    #[track_caller]
    pub fn dir(&self, node: &str) -> PathBuf {
        self.host(node).dir().expect("a node has a directory").to_owned()
    }

    /// This version's program.
    ///
    /// # Panics
    /// If it is not built.
    #[must_use]
    #[track_caller]
    pub fn current_binary() -> PathBuf {
        built_binary("pollux")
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
    pub fn image(&self) -> &TestGuestBootFiles {
        &self.image
    }

    /// A `pollux` that will run on a node.
    #[must_use]
    #[track_caller]
    pub fn command(&self, node: &str, args: &[&str]) -> Command {
        let mut command = self.host(node).command(&["pollux"]);
        command.args(args);
        command
    }

    /// Runs `pollux ARGS -o json` on a node. The caller checks the exit code.
    ///
    /// # Panics
    /// If it cannot be started.
    #[track_caller]
    #[must_use]
    pub fn pollux(&self, node: &str, args: &[&str]) -> CliOutput {
        let asked = format!("{node}# pollux {}", args.join(" "));
        let output = self.command(node, args).args(["-o", "json"]).output();
        CliOutput::new(asked.clone(), &output.unwrap_or_else(|error| panic!("`{asked}` cannot be started: {error}")))
    }

    /// Like [`Self::pollux`], with the arguments separated by spaces.
    #[track_caller]
    #[must_use]
    pub fn run(&self, node: &str, line: &str) -> CliOutput {
        self.pollux(node, &line.split(' ').collect::<Vec<_>>())
    }

    /// Creates and starts a VM, with extra arguments for `vm create`. Does not wait for the boot.
    ///
    /// # Panics
    /// If that is refused.
    #[track_caller]
    pub fn create_vm(&self, name: &str, node: &str, address: Ipv4Addr, extra: &[&str]) -> TestGuestClient {
        let append = format!("{KERNEL_OPTIONS} pollux.ip={address}/24 pollux.hostname={name}");
        let kernel = self.image.kernel.to_string_lossy();
        let initrd = self.image.initrd.to_string_lossy();
        let mut args = vec!["vm", "create", name, "--node", node, "--nic", "br0"];
        if !extra.contains(&"--memory") {
            args.extend(["--memory", MEMORY]);
        }
        args.extend(["--kernel", &kernel, "--initrd", &initrd, "--append", &append]);
        args.extend(extra);
        let _: Vm = self.pollux(node, &args).json();
        TestGuestClient::at(self, address)
    }

    /// Creates VM `web` and waits until its guest responds. Returns a client and the boot ID.
    ///
    /// # Panics
    /// If it does not boot.
    #[track_caller]
    pub fn boot_vm(&self, node: &str) -> (TestGuestClient, String) {
        let client = self.create_vm("web", node, ADDRESS, &[]);
        let boot = client.boot_id();
        (client, boot)
    }

    /// Starts a migration through node `via` and follows it.
    #[track_caller]
    #[must_use]
    pub fn start_migration(&self, via: &str, to: &str, extra: &[&str]) -> RunningMigrateCommand {
        let mut args = vec!["vm", "migrate", "web", "--to", to, "-o", "json"];
        args.extend(extra);
        RunningMigrateCommand::start(format!("{via}# pollux {}", args.join(" ")), self.command(via, &args))
    }

    /// Starts a detached migration and returns the operation ID.
    ///
    /// # Panics
    /// If it is refused.
    #[track_caller]
    #[must_use]
    pub fn migrate_detached(&self, via: &str, to: &str) -> String {
        let begun: OperationResultJson = self.pollux(via, &["vm", "migrate", "web", "--to", to, "--detach"]).json();
        begun.operation
    }

    /// Returns an operation if it has finished.
    ///
    /// # Errors
    /// It is still running; the error shows its state.
    pub fn poll_operation(&self, via: &str, operation: &str) -> Result<Operation, String> {
        let operation: Operation = self.pollux(via, &["op", "show", operation]).try_json()?;
        if operation.result.is_some() { Ok(operation) } else { Err(format!("{operation:?}")) }
    }

    /// Waits until an operation has ended, and returns how.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    #[must_use]
    pub fn wait_operation(&self, via: &str, operation: &str) -> Operation {
        wait_for("the operation to end", SETTLE, || self.poll_operation(via, operation))
    }

    /// The first of these nodes whose daemon answers with a quorum.
    ///
    /// # Panics
    /// If none does for long.
    #[track_caller]
    #[must_use]
    pub fn node_with_quorum(&self, nodes: &[&str]) -> String {
        wait_for("a node that answers", SETTLE, || {
            let answers = |node: &&&str| {
                let cluster: Result<ClusterStatusJson, String> = self.run(node, "cluster status").try_json();
                cluster.is_ok_and(|cluster| cluster.quorum)
            };
            nodes.iter().find(answers).map(|node| (*node).to_owned()).ok_or_else(|| "nobody".to_owned())
        })
    }

    /// Freezes a node's daemon and all its children.
    ///
    /// # Panics
    /// If it is not running.
    #[track_caller]
    pub fn pause(&self, node: &str) {
        self.lab.pause(node, true).unwrap_or_else(|error| panic!("{node} cannot be paused: {error}"));
    }

    /// Unfreezes a node.
    ///
    /// # Panics
    /// If it is not running.
    #[track_caller]
    pub fn resume(&self, node: &str) {
        self.lab.resume(node).unwrap_or_else(|error| panic!("cannot resume {node}: {error}"));
    }

    /// Starts recording the guest's acknowledgements and which nodes send its frames.
    #[must_use]
    pub fn monitor(&self, client: &TestGuestClient) -> RunningGuestSafetyProbes {
        self.monitor_with(client, CLIENT_TIMEOUT)
    }

    /// Starts monitoring with a custom client timeout.
    #[must_use]
    pub fn monitor_with(&self, client: &TestGuestClient, timeout: Duration) -> RunningGuestSafetyProbes {
        let watch = |node: &String| SplitBrainWatchedNode {
            node: node.clone(),
            netns: node_resource_counts::netns(&self.host(node)),
        };
        RunningGuestSafetyProbes::start(client, &self.nodes.iter().map(watch).collect::<Vec<_>>(), timeout)
    }

    /// An API client and its runtime, for data that no command prints.
    ///
    /// # Panics
    /// If `via` is not a node.
    #[track_caller]
    pub fn api(&self, via: &str) -> (pollux_http::client::ApiClient, tokio::runtime::Runtime) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
        (pollux_http::client::ApiClient::new(self.host(via).socket().expect("a node has a socket")), runtime)
    }

    /// A node's view of a VM.
    ///
    /// # Panics
    /// If the command fails.
    #[track_caller]
    #[must_use]
    pub fn vm(&self, via: &str, name: &str) -> Vm {
        self.pollux(via, &["vm", "show", name]).json()
    }

    /// Waits until a node's view of `web` meets a condition, and returns it.
    #[track_caller]
    pub fn wait_vm(&self, via: &str, what: &str, condition: impl Fn(&Vm) -> bool) -> Vm {
        wait_until(what, || self.vm(via, "web"), condition)
    }

    /// A node's view of an operation.
    ///
    /// # Panics
    /// If the command fails.
    #[track_caller]
    #[must_use]
    pub fn operation(&self, via: &str, id: &str) -> Operation {
        self.pollux(via, &["op", "show", id]).json()
    }

    /// All operations, newest first.
    ///
    /// # Panics
    /// If the command fails.
    #[track_caller]
    #[must_use]
    pub fn operations(&self, via: &str) -> Vec<Operation> {
        self.run(via, "op list").json()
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
    pub fn has_switched_over(&self, via: &str, operation: &str) -> bool {
        let found: Happened = self.run(via, "events").json();
        let about = |event: &Event| event.operation.as_deref() == Some(operation);
        found.events.iter().any(|event| about(event) && event.text.contains("switches over"))
    }

    /// Attaches to a VM's console through node `via`.
    #[track_caller]
    #[must_use]
    pub fn console(&self, via: &str, name: &str, extra: &[&str]) -> ConsoleCliProcess {
        ConsoleCliProcess::attach(self.command(via, &[&["vm", "console", name], extra].concat()))
    }

    /// A node's view of the cluster.
    ///
    /// # Panics
    /// If the command fails.
    #[track_caller]
    #[must_use]
    pub fn status(&self, via: &str) -> ClusterStatusJson {
        self.run(via, "cluster status").json()
    }

    /// The node that leads.
    ///
    /// # Panics
    /// If there is none for long.
    #[track_caller]
    #[must_use]
    pub fn leader(&self, via: &str) -> String {
        wait_for("a leader", SETTLE, || self.status(via).leader.ok_or_else(|| "none".to_owned()))
    }

    /// A node's view of a node.
    ///
    /// # Panics
    /// If the command fails.
    #[track_caller]
    #[must_use]
    pub fn node(&self, via: &str, name: &str) -> Node {
        self.pollux(via, &["node", "show", name]).json()
    }

    /// Waits until every node reports a healthy cluster, ignoring low space on the test machine's disk.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_healthy(&self) {
        self.wait_status("a healthy cluster", |cluster| {
            let is_host_disk_low = |Problem { code, subjects, what, .. }: &Problem| {
                if *code == ProblemCode::Unknown {
                    // Release 8b0ef7f7 sends no codes. The tests that run it have no small pool.
                    return what.starts_with("pool ") && what.contains(" is nearly full ");
                }
                let is_small = subjects.pools.iter().any(|pool| pool.ends_with(&format!(":{SMALL_POOL}")));
                *code == ProblemCode::PoolSpaceLow && !is_small
            };
            cluster.problems.iter().all(is_host_disk_low)
        });
    }

    /// Takes the step that an upgrade leaves to an admin, as soon as the cluster has the level for it.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn decide_guards(&self) {
        self.wait_status("the level of guards", |cluster| cluster.level >= 9);
        let _ = self.run("n1", "guard decide on --force").code(0);
    }

    /// Asserts that no running guest has sent a frame that its guard drops, or would drop.
    ///
    /// # Panics
    /// If one has.
    #[track_caller]
    pub fn assert_no_guard_drops(&self) {
        let guards: serde_json::Value = self.run("n1", "guard show").json();
        assert_eq!(guards["drops"], serde_json::json!([]));
    }

    /// Waits until every node reports all nodes alive, ignoring other problems.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_all_alive(&self) {
        self.wait_status("all nodes alive", |_| true);
    }

    #[track_caller]
    fn wait_status(&self, what: &str, good: fn(&ClusterStatusJson) -> bool) {
        for node in self.nodes() {
            wait_for(&format!("{node} to see {what}"), SETTLE, || {
                let cluster: ClusterStatusJson = self.run(node, "cluster status").try_json()?;
                let alive = cluster.nodes.iter().all(|node| node.health == "alive");
                let is_complete = cluster.quorum && alive && cluster.nodes.len() == self.nodes.len();
                if good(&cluster) && is_complete { Ok(()) } else { Err(format!("{cluster:?}")) }
            });
        }
    }

    /// Waits until nothing is under way any more: every VM runs or is stopped, each running one has one QEMU and one TAP on
    /// the node that owns it, and there are no others anywhere. Returns `web`.
    ///
    /// # Panics
    /// If that takes too long.
    #[track_caller]
    pub fn wait_settled(&self, via: &str) -> Vm {
        wait_for("every VM to be in one place", SETTLE, || {
            let vms: Vec<Vm> = self.run(via, "vm list").try_json()?;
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
                self.check_vm_count(node, expected)?;
            }
            let web = vms.into_iter().find(|vm| vm.name == "web");
            web.ok_or_else(|| "there is no VM web".to_owned())
        })
    }

    /// Checks that the node has exactly `vms` QEMUs and TAPs.
    ///
    /// # Errors
    /// The error lists what it has instead.
    pub fn check_vm_count(&self, node: &str, vms: usize) -> Result<(), String> {
        let host = self.lab.host(node).map_err(|error| error.to_string())?;
        let qemus = node_resource_counts::qemu_pids(&host).map_err(|error| error.to_string())?;
        let taps = node_resource_counts::taps(&host).map_err(|error| error.to_string())?;
        if (qemus.len(), taps.len()) == (vms, vms) {
            Ok(())
        } else {
            let command_line = |pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let qemus: Vec<_> = qemus.iter().map(|pid| (pid, command_line(pid).replace('\0', " "))).collect();
            Err(format!("{node} has the QEMUs {qemus:?} and the TAPs {taps:?}, and should have {vms} of each"))
        }
    }

    /// Kills only a node's daemon, and waits for it to exit. Its guests wait for the next one.
    ///
    /// # Panics
    /// If it did not run.
    #[track_caller]
    pub fn crash(&self, node: &str) {
        self.terminate(node, |lab| lab.crash(node));
    }

    /// Kills a node's daemon and its guests, without warning, and waits until nothing of it runs any more.
    ///
    /// # Panics
    /// If it did not run.
    #[track_caller]
    pub fn kill(&self, node: &str) {
        self.terminate(node, |lab| lab.kill(node));
    }

    /// Kills all daemons, and waits until their guests are gone too.
    #[track_caller]
    pub fn kill_all(&self) {
        self.nodes.iter().for_each(|node| self.kill(node));
        for node in &self.nodes {
            wait_for("no guest to outlive its daemon", SETTLE, || self.check_vm_count(node, 0));
        }
    }

    /// Starts all daemons again.
    pub fn start_all(&self) {
        self.nodes.iter().for_each(|node| self.start_node(node));
    }

    /// Kills a node's only QEMU and waits until its files are closed, which is when the daemon notices.
    ///
    /// # Panics
    /// Unless there is exactly one.
    #[track_caller]
    pub fn kill_qemu(&self, node: &str) {
        wait_for_exit(self.kill_qemu_without_waiting(node));
    }

    /// Sends SIGKILL to the one QEMU of a node, and returns its process id.
    #[track_caller]
    pub(crate) fn kill_qemu_without_waiting(&self, node: &str) -> i32 {
        let qemu = self.qemu_pid(node);
        let process = nix::unistd::Pid::from_raw(qemu);
        nix::sys::signal::kill(process, nix::sys::signal::Signal::SIGKILL).expect("it can be killed");
        qemu
    }

    /// Stops a daemon gracefully, as a host shutdown does, and waits for it to exit.
    ///
    /// # Panics
    /// If it is not running or does not exit.
    #[track_caller]
    pub fn stop(&self, node: &str) {
        self.terminate(node, |lab| lab.stop(node));
    }

    #[track_caller]
    fn terminate(&self, node: &str, how: impl FnOnce(&Lab) -> Result<(), LabError>) {
        let pid = self.daemon_pid(node);
        how(&self.lab).unwrap_or_else(|error| panic!("cannot stop {node}: {error}"));
        wait_for_exit(pid);
    }

    /// Starts a node's daemon again.
    ///
    /// # Panics
    /// If it does not start.
    #[track_caller]
    pub fn start_node(&self, node: &str) {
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

    /// Restarts a daemon and keeps its guests, as `pollux lab restart` does.
    ///
    /// # Panics
    /// If it is not running or does not start again.
    #[track_caller]
    pub fn restart_keeping_guests(&self, node: &str) {
        self.lab.restart(node).unwrap_or_else(|error| panic!("{node} cannot be restarted: {error}"));
    }

    /// Kills and restarts a daemon, and waits until the cluster records its new incarnation.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn restart(&self, node: &str) {
        let before = self.node(node, node).incarnation;
        self.kill(node);
        self.start_node(node);
        self.wait_new_incarnation(node, before);
    }

    /// Stops a daemon, and starts `program` in its place. Waits for its new incarnation, because the last heartbeat of
    /// the old one keeps the node alive for a moment.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn upgrade(&self, node: &str, program: &Path) {
        let before = self.node(node, node).incarnation;
        self.stop(node);
        self.install(node, program);
        self.start_node(node);
        self.wait_new_incarnation(node, before);
    }

    #[track_caller]
    fn wait_new_incarnation(&self, node: &str, before: u64) {
        wait_for(&format!("the new incarnation of {node}"), SETTLE, || {
            let now: Node = self.pollux(node, &["node", "show", node]).try_json()?;
            if now.incarnation > before { Ok(()) } else { Err(format!("{now:?}")) }
        });
    }

    /// Kills a daemon and restarts it with extra arguments for `node run`.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn restart_with(&self, node: &str, args: &[&str]) {
        self.host(node).set_daemon_args(args).unwrap_or_else(|error| panic!("{node}: {error}"));
        self.restart(node);
    }

    /// Restarts a daemon with an environment variable, which it keeps until the result is dropped.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    #[must_use]
    pub fn restart_with_variable(&self, node: &str, name: &str, value: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let wrapper = dir.path().join("pollux");
        let script = format!("#!/bin/sh\n{name}={value} exec {} \"$@\"\n", self.program().display());
        fs::write(&wrapper, script).expect("it can be written");
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("it is ours");
        self.upgrade(node, &wrapper);
        self.wait_all_alive();
        dir
    }

    /// The process of a node's daemon.
    ///
    /// # Panics
    /// If it does not run.
    #[track_caller]
    #[must_use]
    pub fn daemon_pid(&self, node: &str) -> i32 {
        match self.daemon_state(node) {
            Some(LabDaemonState::Running { pid } | LabDaemonState::Paused { pid }) => pid,
            other => panic!("the daemon of {node} does not run: {other:?}"),
        }
    }

    /// A node's daemon runs.
    #[must_use]
    pub fn is_running(&self, node: &str) -> bool {
        matches!(self.daemon_state(node), Some(LabDaemonState::Running { .. }))
    }

    fn daemon_state(&self, node: &str) -> Option<LabDaemonState> {
        let status = self.lab.status().unwrap_or_else(|error| panic!("{error}"));
        status.nodes.iter().find(|status| status.name == node).map(|status| status.daemon)
    }

    /// Cuts links of the cluster network: `n1`, `n1:n2` or `n1>n2`.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn cut(&self, cable: &str) {
        let cable: LabLinkSelector = cable.parse().unwrap_or_else(|error| panic!("{error}"));
        self.lab.cut(cable).unwrap_or_else(|error| panic!("cannot cut the link: {error}"));
    }

    /// Restores all links.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn heal(&self) {
        self.lab.heal(None).unwrap_or_else(|error| panic!("cannot restore the links: {error}"));
    }

    /// Migrates `web`.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn migrate(&self, via: &str, to: &str) {
        self.migrate_with(via, to, &[]);
    }

    /// Migrates `web` with extra arguments for `vm migrate`.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn migrate_with(&self, via: &str, to: &str, extra: &[&str]) {
        let output = self.pollux(via, &[&["vm", "migrate", "web", "--to", to], extra].concat()).code(exit::OK);
        let ended: OperationResultJson = output.value();
        assert_eq!(ended.result.as_deref(), Some("succeeded"), "{ended:?}");
        assert!(ended.report.is_some(), "a successful migration has a report: {ended:?}");
    }

    /// The log lines of contained panics that no test has injected. A daemon survives them, so a test might not notice.
    fn unexpected_panics(&self) -> Vec<String> {
        let hosts = self.nodes.iter().filter_map(|node| self.lab.host(node).ok());
        let logs: Vec<String> = hosts.map(|host| host.log_tail(usize::MAX)).collect();
        let is_unexpected = |line: &&str| line.contains("contained a panic") && !line.contains("injected by a test");
        logs.iter().flat_map(|log| log.lines()).filter(is_unexpected).map(str::to_owned).collect()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if thread::panicking() {
            daemon_stack_dumps::print(&self.lab);
            for node in &self.nodes {
                if let Ok(host) = self.lab.host(node) {
                    eprintln!("--- last log lines of {node}:\n{}", host.log_tail(TAIL_LINES));
                }
                // Try every node: a dead or paused daemon does not respond.
                let asked = self.command(node, &["vm", "log", "web"]).output();
                if let Some(log) = asked.ok().filter(|log| log.status.success() && !log.stdout.is_empty()) {
                    let text = String::from_utf8_lossy(&log.stdout).into_owned();
                    let lines: Vec<&str> = text.lines().collect();
                    let last = &lines[lines.len().saturating_sub(TAIL_LINES)..];
                    eprintln!("--- last guest output, from {node}:\n{}", last.join("\n"));
                }
            }
        }
        let panics = self.unexpected_panics();
        let down = self.lab.tear_down();
        // A second panic would hide the first.
        if thread::panicking() {
            eprintln!("--- the lab went down: {down:?}");
        } else {
            assert!(down.is_ok(), "{down:?}");
            assert!(panics.is_empty(), "{panics:#?}");
        }
    }
}

/// Waits until a process has closed its files. Its first thread may exit before the others, which keep its locks and sockets open.
#[track_caller]
fn wait_for_exit(pid: i32) {
    wait_for("the last thread of a process to exit", SETTLE, || {
        match (node_resource_counts::threads(pid), node_resource_counts::files(pid)) {
            (0 | 1, 0) => Ok(()),
            (threads, files) => Err(format!("{threads} threads and {files} files of {pid}")),
        }
    });
}

/// A program of this workspace, as it was built beside the test that runs.
#[must_use]
pub fn built_binary(program: &str) -> PathBuf {
    let test = env::current_exe().expect("a test knows its own path");
    // Cargo puts programs into target/debug, and tests somewhere below it.
    let found = test.ancestors().skip(1).map(|directory| directory.join(program)).find(|path| path.is_file());
    found.unwrap_or_else(|| {
        panic!("{program} is in no directory above {}; run: cargo build -p {program}", test.display())
    })
}
