//! Lab operations: setup, teardown, and daemon and network faults.

use std::{
    collections::BTreeSet,
    fs, io,
    net::SocketAddrV4,
    ops::Deref,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::{
    ceph::LabCeph,
    cleanup, cluster_setup,
    error::LabError,
    host_commands::LabNamespaceHost,
    lock::LabLock,
    network,
    nfs::LabNfs,
    partition::{LabLinkSelector, LabPort, LinkCut, node_number},
    process_identity::{self, LabDaemonState, PidWithStartTime},
    resource_names::{self, CLIENTS, LabName, NODES_MAX, names},
    state_file::{LabConfig, LabDaemonProgram, LabNodeRecord, LabState},
    vm_cgroups,
};

/// Longest path of a lab's directory, in bytes: the path of a Unix socket in it has to fit 107.
const DIR_BYTES_MAX: usize = 90;
/// Timeout for a killed daemon to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a graceful stop; longer than the sum of the daemon's own timeouts.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for SIGSTOP to take effect, which needs no cooperation from the daemon.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Handle to a running lab. Dropping it leaves the lab up.
#[derive(Debug, Clone)]
pub struct Lab {
    name: LabName,
    dir: PathBuf,
}

/// Tears the lab down on drop, even during a panic. For tests.
#[derive(Debug)]
pub struct LabTeardownGuard {
    lab: Lab,
}

/// The state of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabStatus {
    pub name: LabName,
    pub dir: PathBuf,
    pub nodes: Vec<LabNodeStatus>,
    /// Directions of cables that are cut, such as `n1>n2`, and unplugged ports, such as `n1/uplink`.
    pub cuts: Vec<String>,
}

/// One node of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabNodeStatus {
    pub name: String,
    /// The address on which its daemon listens.
    pub address: SocketAddrV4,
    pub namespace: String,
    pub dir: PathBuf,
    /// The state of its daemon.
    pub daemon: LabDaemonState,
}

impl Lab {
    /// Creates a lab and, with Pollux daemons, a cluster whose nodes all see each other. A partial lab is torn down
    /// before this returns.
    ///
    /// # Errors
    /// A lab of that name exists, or a step fails, which the error names.
    pub fn up(config: &LabConfig) -> Result<Self, LabError> {
        Self::create(config, Self::start_daemons)
    }

    /// Creates a lab with all daemons off, for nodes with existing state: replace the empty [`LabNamespaceHost::dir`]
    /// with it, then [`start`](Self::start) the daemon.
    ///
    /// # Errors
    /// As with [`Lab::up`].
    pub fn prepare(config: &LabConfig) -> Result<Self, LabError> {
        Self::create(config, |_, _| Ok(()))
    }

    fn create(
        config: &LabConfig,
        begin: impl FnOnce(&Self, LabState) -> Result<(), LabError>,
    ) -> Result<Self, LabError> {
        let dir = config.dir.clone().unwrap_or_else(|| config.name.path());
        let lab = Self { name: config.name.clone(), dir };
        if !(1..=NODES_MAX).contains(&config.nodes) {
            return Err(LabError::BadSize(config.nodes));
        }
        let lock = LabLock::acquire(&lab.name)?;
        if lab.name.path().symlink_metadata().is_ok() || !network::namespaces(&lab.name).is_empty() {
            return Err(LabError::Exists(lab.name.to_string()));
        }
        // Check first, so that the contents of a rejected directory are never cleaned up as the lab's.
        if let Err(error) = lab.check_dir() {
            lock.remove();
            return Err(error);
        }
        match lab.set_up(config).and_then(|state| begin(&lab, state)) {
            Ok(()) => Ok(lab),
            Err(error) => {
                // Return the first error; `down` finds whatever cannot be undone here.
                if let Err(also) = lab.tear_down(lock) {
                    tracing::warn!(error = %also, "could not tear down the partial lab");
                }
                Err(error)
            }
        }
    }

    /// Opens an existing lab, possibly created by another process.
    ///
    /// # Errors
    /// There is no such lab.
    pub fn open(name: &LabName) -> Result<Self, LabError> {
        let missing =
            || LabError::NotUp { name: name.to_string(), labs: names().iter().map(LabName::to_string).collect() };
        let dir = fs::canonicalize(name.path()).map_err(|_| missing())?;
        LabState::load(&dir)?.ok_or_else(missing)?;
        Ok(Self { name: name.clone(), dir })
    }

    /// Removes whatever exists of the lab `name`, in any state. Idempotent.
    ///
    /// # Errors
    /// Some part cannot be removed. Another call continues from there.
    pub fn down(name: &LabName) -> Result<(), LabError> {
        let dir = fs::canonicalize(name.path()).unwrap_or_else(|_| name.path());
        Self { name: name.clone(), dir }.tear_down(LabLock::acquire(name)?)
    }

    /// Tears the lab down when the result is dropped.
    #[must_use]
    pub fn guard(self) -> LabTeardownGuard {
        LabTeardownGuard { lab: self }
    }

    /// The name that tells this lab from others on the host.
    #[must_use]
    pub fn name(&self) -> &LabName {
        &self.name
    }

    /// Its directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A host of the lab: a node, or `lan` for clients.
    ///
    /// # Errors
    /// The lab has no such host.
    pub fn host(&self, name: &str) -> Result<LabNamespaceHost, LabError> {
        let state = self.state()?;
        let nodes: Vec<String> = state.nodes.iter().map(|node| resource_names::node(node.number)).collect();
        if name == CLIENTS || nodes.iter().any(|node| node == name) {
            return Ok(self.new_host(name, state.daemon_of(name)));
        }
        let hosts = nodes.into_iter().chain([CLIENTS.to_owned()]).collect();
        Err(LabError::NoHost { lab: self.name.to_string(), host: name.to_owned(), hosts })
    }

    /// The network namespace with the switches. On the one of the guests' network, the port `lan-NODE` leads to each
    /// node.
    #[must_use]
    pub fn switch_namespace(&self) -> String {
        self.name.namespace(resource_names::SWITCH)
    }

    /// Starts a Ceph with this many OSDs on the cluster network. A lab can have one.
    ///
    /// # Errors
    /// Ceph is not installed, or a step fails.
    pub(crate) fn start_ceph(&self, osds: u8) -> Result<LabCeph, LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        LabCeph::start(&self.name, &self.dir, osds)
    }

    /// Starts an NFS server on the cluster network. A lab can have one.
    ///
    /// # Errors
    /// NFS-Ganesha is not installed, or a step fails.
    pub(crate) fn start_nfs(&self) -> Result<LabNfs, LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        LabNfs::start(&self.name, &self.dir)
    }

    /// Cuts links of the cluster network, but not of the guests' network. Idempotent.
    ///
    /// # Errors
    /// The lab has no such node, or the kernel refuses.
    pub fn cut(&self, cable: LabLinkSelector) -> Result<LabStatus, LabError> {
        self.rewire(|state| {
            let more = cable.cuts(state.size())?;
            state.cuts.extend(more);
            Ok(())
        })
    }

    /// Restores the given links, or all. Idempotent.
    ///
    /// # Errors
    /// The lab has no such node, or the kernel refuses.
    pub fn heal(&self, cable: Option<LabLinkSelector>) -> Result<LabStatus, LabError> {
        self.rewire(|state| {
            if let Some(cable) = cable {
                let healed = cable.cuts(state.size())?;
                state.cuts.retain(|cut| !healed.contains(cut));
            } else {
                state.cuts.clear();
                state.unplugged.clear();
            }
            Ok(())
        })
    }

    /// Plugs a port of a node in, or unplugs it. Idempotent.
    ///
    /// # Errors
    /// The lab has no such node or port, or the kernel refuses.
    pub fn set_plugged(&self, node: &str, port: LabPort, plugged: bool) -> Result<LabStatus, LabError> {
        let number = self.number(node)?;
        self.rewire(|state| {
            state.node(number)?;
            if port == LabPort::Link1 && !state.has_second_link {
                return Err(LabError::NoSecondLink);
            }
            if plugged {
                state.unplugged.remove(&(number, port));
            } else {
                state.unplugged.insert((number, port));
            }
            Ok(())
        })
    }

    /// Adds a node, which joins the cluster through one that is running. Returns its name.
    ///
    /// # Errors
    /// The lab is full, no daemon is running, or a step fails.
    pub fn add_node(&self) -> Result<String, LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        let mut state = self.state()?;
        let number = state.size() + 1;
        let member = self.running_node().ok_or_else(|| self.not_running_error(&resource_names::node(1)))?;
        if number > NODES_MAX {
            return Err(LabError::BadSize(number));
        }

        let name = resource_names::node(number);
        // Recorded first, so that a later call never finds half a node with its number.
        state.nodes.push(LabNodeRecord { number, process: None, daemon: None });
        state.save(&self.dir)?;
        fs::create_dir(self.dir.join(&name)).map_err(LabError::io(format!("creating the directory of {name}")))?;
        network::add_node(&self.name, number, state.has_second_link)?;

        let host = self.host(&name)?;
        cluster_setup::join(&host, number, &self.host(&member)?)?;
        let process = self.run(&mut state, &host, number)?;
        cluster_setup::wait_ready(&host, process)?;
        self.wait_alive(&name, &[&name], cluster_setup::formation_timeout(1))?;
        if state.has_second_link {
            cluster_setup::add_second_link(&host, number)?;
        }
        Ok(name)
    }

    /// Kills the daemon of `node` and its guests, like the death of their host, and waits for them to exit.
    ///
    /// # Errors
    /// The daemon is not running, or does not exit.
    pub fn kill(&self, node: &str) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        // The daemon must not see its guests die, nor their rescuers the daemon.
        let daemon = self.running(node)?;
        daemon.signal(Signal::STOP);
        daemon.wait_paused(Instant::now() + PAUSE_TIMEOUT);
        vm_cgroups::kill_machines(&self.name, node);

        self.terminate_locked(node, Signal::KILL, KILL_TIMEOUT)?;
        // A process that the daemon had just forked may have joined its group since.
        vm_cgroups::kill_machines(&self.name, node);
        Ok(())
    }

    /// Kills only the daemon of `node`, like a crash, and waits for it to exit. Its guests wait for the next daemon.
    ///
    /// # Errors
    /// The daemon is not running, or does not exit.
    pub fn crash(&self, node: &str) -> Result<(), LabError> {
        self.terminate(node, Signal::KILL, KILL_TIMEOUT)
    }

    /// Stops the daemon of `node` gracefully, as in a host shutdown, and waits for it to exit.
    ///
    /// # Errors
    /// The daemon is not running, or does not exit.
    pub fn stop(&self, node: &str) -> Result<(), LabError> {
        self.terminate(node, Signal::TERM, STOP_TIMEOUT)
    }

    /// The same without waiting, so that several hosts can shut down together.
    ///
    /// # Errors
    /// The daemon is not running.
    pub fn begin_stop(&self, node: &str) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        self.running(node)?.signal(Signal::TERM);
        Ok(())
    }

    /// Restarts the daemon of `node` like its systemd unit: guests stay paused until the next daemon resumes them.
    /// Returns when that one responds.
    ///
    /// # Errors
    /// The daemon is not running or does not exit, or the next one does not respond.
    pub fn restart(&self, node: &str) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        self.terminate_locked(node, Signal::USR2, STOP_TIMEOUT)?;
        let (host, process) = self.relaunch(node)?;
        cluster_setup::wait_ready(&host, process)
    }

    fn terminate(&self, node: &str, signal: Signal, within: Duration) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        self.terminate_locked(node, signal, within)
    }

    fn terminate_locked(&self, node: &str, signal: Signal, within: Duration) -> Result<(), LabError> {
        let process = self.running(node)?;
        process.signal(signal);
        if process.wait(Instant::now() + within) { Ok(()) } else { Err(LabError::Unkillable(vec![process.pid])) }
    }

    /// Pauses the daemon of `node` and, if `with_vms`, all its descendants, like a frozen host.
    ///
    /// # Errors
    /// The daemon is not running.
    pub fn pause(&self, node: &str, with_vms: bool) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        let daemon = self.running(node)?;
        daemon.signal(Signal::STOP);
        // Wait for the daemon to stop first, so that it spawns no more children.
        daemon.wait_paused(Instant::now() + PAUSE_TIMEOUT);
        if with_vms {
            for child in process_identity::descendants(daemon.pid) {
                child.signal(Signal::STOP);
            }
        }
        Ok(())
    }

    /// Resumes the daemon of `node` and its descendants after [`Lab::pause`].
    ///
    /// # Errors
    /// The daemon is not running.
    pub fn resume(&self, node: &str) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        let daemon = self.running(node)?;
        for child in process_identity::descendants(daemon.pid) {
            child.signal(Signal::CONT);
        }
        daemon.signal(Signal::CONT);
        Ok(())
    }

    /// Starts the daemon of `node` and waits until it responds. To wait until it has rejoined, see [`Lab::wait_alive`].
    ///
    /// # Errors
    /// The daemon is already running, exits or does not respond.
    pub fn start(&self, node: &str) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        let (host, process) = self.relaunch(node)?;
        cluster_setup::wait_ready(&host, process)
    }

    /// The same without waiting, to interfere with a starting daemon.
    ///
    /// # Errors
    /// The daemon is already running.
    pub fn launch(&self, node: &str) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        self.relaunch(node).map(drop)
    }

    /// Replaces the `pollux` binary of `node`: immediately for commands, and for the daemon at its next start.
    ///
    /// # Errors
    /// The node or the binary does not exist.
    pub fn install(&self, node: &str, pollux: &Path) -> Result<(), LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        let number = self.number(node)?;
        let mut state = self.state()?;
        state.node(number)?.daemon = Some(LabDaemonProgram::Pollux(pollux.to_owned()).canonicalize()?);
        state.save(&self.dir)
    }

    /// Waits until `observer` says that all of `nodes` are alive.
    ///
    /// # Errors
    /// The nodes are not all alive `within` that time: the error says what it saw instead.
    pub fn wait_alive(&self, observer: &str, nodes: &[&str], within: Duration) -> Result<(), LabError> {
        cluster_setup::wait_alive(&self.host(observer)?, nodes, within)
    }

    /// The state of the lab.
    ///
    /// # Errors
    /// The lab has gone down meanwhile.
    pub fn status(&self) -> Result<LabStatus, LabError> {
        Ok(self.describe(&self.state()?))
    }

    /// A node whose daemon runs; `None` if no daemon does.
    #[must_use]
    pub fn running_node(&self) -> Option<String> {
        let nodes = self.status().ok()?.nodes;
        nodes.into_iter().find(|node| matches!(node.daemon, LabDaemonState::Running { .. })).map(|node| node.name)
    }

    fn describe(&self, state: &LabState) -> LabStatus {
        let nodes = state.nodes.iter().map(|node| {
            let name = resource_names::node(node.number);
            LabNodeStatus {
                address: resource_names::address(node.number),
                namespace: self.name.namespace(&name),
                dir: self.dir.join(&name),
                daemon: node.process.map_or(LabDaemonState::Stopped, PidWithStartTime::daemon_state),
                name,
            }
        });
        let unplugged =
            state.unplugged.iter().map(|(number, port)| format!("{}/{port}", resource_names::node(*number)));
        let cuts = state.cuts.iter().map(|cut| cut.notation()).chain(unplugged).collect();
        LabStatus { name: self.name.clone(), dir: self.dir.clone(), nodes: nodes.collect(), cuts }
    }

    /// The directories, with nothing in them yet, and the network.
    fn set_up(&self, config: &LabConfig) -> Result<LabState, LabError> {
        let state = LabState::new(config)?;
        self.create_dir(&state)?;
        network::create(&self.name, config.nodes, state.has_second_link)?;
        Ok(state)
    }

    /// Starts all daemons; those of Pollux as a new cluster.
    fn start_daemons(&self, mut state: LabState) -> Result<(), LabError> {
        let hosts: Vec<LabNamespaceHost> =
            state.nodes.iter().map(|node| self.new_host(&resource_names::node(node.number), &state.daemon)).collect();
        let forms_a_cluster = matches!(state.daemon, LabDaemonProgram::Pollux(_));
        for (host, number) in hosts.iter().zip(1..) {
            if forms_a_cluster && number == 1 {
                cluster_setup::bootstrap(host, number)?;
            } else if forms_a_cluster {
                cluster_setup::join(host, number, &hosts[0])?;
            }
            let process = self.run(&mut state, host, number)?;
            cluster_setup::wait_ready(host, process)?;
        }
        if forms_a_cluster {
            cluster_setup::wait_formed(&hosts[0], hosts.len())?;
            if state.has_second_link {
                for (host, number) in hosts.iter().zip(1..) {
                    cluster_setup::add_second_link(host, number)?;
                }
            }
        }
        Ok(())
    }

    fn check_dir(&self) -> Result<(), LabError> {
        let bad = |why| LabError::BadDir { dir: self.dir.clone(), why };
        if !self.dir.is_absolute() || self.dir.as_os_str().len() > DIR_BYTES_MAX {
            return Err(bad("must be an absolute path of at most 90 bytes, so that sockets fit in it; name another"));
        }
        match fs::read_dir(&self.dir).map(|mut entries| entries.next().is_none()) {
            Ok(true) => Ok(()),
            Ok(false) => Err(bad("is not empty; name another, or one that does not exist")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(_) => Err(bad("cannot be read as a directory; name another")),
        }
    }

    /// Creates the directory with its initial state, and links it under the lab's name.
    fn create_dir(&self, state: &LabState) -> Result<(), LabError> {
        let failed = || LabError::io(format!("creating {}", self.dir.display()));
        fs::create_dir_all(&self.dir).map_err(failed())?;
        if self.dir != self.name.path() {
            symlink(&self.dir, self.name.path()).map_err(failed())?;
        }
        for node in &state.nodes {
            fs::create_dir(self.dir.join(resource_names::node(node.number))).map_err(failed())?;
        }
        state.save(&self.dir)
    }

    fn tear_down(&self, lock: LabLock) -> Result<(), LabError> {
        // Clean up even if the state is unreadable.
        let state = LabState::load(&self.dir).ok().flatten();
        let nodes = state.iter().flat_map(|state| &state.nodes);
        let daemons: Vec<PidWithStartTime> =
            nodes.filter_map(|node| node.process).filter(|process| process.is_alive()).collect();

        // Removing the lab's files would delete those of a mounted file system. Refuse before anything is stopped.
        if let Some(at) = LabState::find_foreign_mount(&self.dir) {
            return Err(LabError::Mounted { at });
        }

        cleanup::stop_processes(&self.name, &daemons)?;
        network::remove(&self.name)?;
        vm_cgroups::remove(&self.name);
        LabState::remove_files(&self.dir)?;
        if self.name.path().is_symlink() {
            fs::remove_file(self.name.path()).map_err(LabError::io("removing the link to the lab's directory"))?;
        }
        lock.remove();
        Ok(())
    }

    /// Changes the cuts and unplugged ports in the state, applies the difference to the network, and saves it.
    fn rewire(&self, change: impl FnOnce(&mut LabState) -> Result<(), LabError>) -> Result<LabStatus, LabError> {
        let _lock = LabLock::acquire(&self.name)?;
        let mut state = self.state()?;
        let cuts_before = state.cuts.clone();
        let unplugged_before = state.unplugged.clone();
        change(&mut state)?;

        for &(number, port) in unplugged_before.symmetric_difference(&state.unplugged) {
            let is_plugged = !state.unplugged.contains(&(number, port));
            network::set_plugged(&self.name, number, port, is_plugged)?;
        }
        // Touch only affected nodes, so that the others keep their counters.
        let changed: BTreeSet<u8> =
            cuts_before.symmetric_difference(&state.cuts).map(|LinkCut { to, .. }| *to).collect();
        for number in changed {
            network::apply_cuts(&self.name, number, &state.cuts)?;
        }
        state.save(&self.dir)?;
        Ok(self.describe(&state))
    }

    fn relaunch(&self, node: &str) -> Result<(LabNamespaceHost, PidWithStartTime), LabError> {
        let mut state = self.state()?;
        let host = self.host(node)?;
        let number = self.number(node)?;
        if let Some(process) = state.node(number)?.process.filter(|process| process.is_alive()) {
            return Err(LabError::Running { node: node.to_owned(), pid: process.pid });
        }
        // The last threads of a daemon that was just killed still hold its locks.
        if let Some(process) = state.node(number)?.process
            && !process.wait(Instant::now() + KILL_TIMEOUT)
        {
            return Err(LabError::Unkillable(vec![process.pid]));
        }
        let process = self.run(&mut state, &host, number)?;
        Ok((host, process))
    }

    /// Starts a daemon and remembers which process it is.
    fn run(&self, state: &mut LabState, host: &LabNamespaceHost, number: u8) -> Result<PidWithStartTime, LabError> {
        let process = cluster_setup::start(host)?;
        state.node(number)?.process = Some(process);
        state.save(&self.dir)?;
        Ok(process)
    }

    fn running(&self, node: &str) -> Result<PidWithStartTime, LabError> {
        let number = self.number(node)?;
        let process = self.state()?.node(number)?.process.filter(|process| process.is_alive());
        process.ok_or_else(|| self.not_running_error(node))
    }

    fn not_running_error(&self, node: &str) -> LabError {
        LabError::NotRunning { lab: self.name().clone(), node: node.to_owned() }
    }

    fn number(&self, node: &str) -> Result<u8, LabError> {
        if let Some(number) = node_number(node) {
            return Ok(number);
        }
        let hosts = self.state()?.nodes.iter().map(|node| resource_names::node(node.number)).collect();
        Err(LabError::NoHost { lab: self.name.to_string(), host: node.to_owned(), hosts })
    }

    fn new_host(&self, name: &str, daemon: &LabDaemonProgram) -> LabNamespaceHost {
        let dir = (name != CLIENTS).then(|| self.dir.join(name));
        LabNamespaceHost { lab: self.name.clone(), name: name.to_owned(), dir, daemon: daemon.clone() }
    }

    fn state(&self) -> Result<LabState, LabError> {
        LabState::load(&self.dir)?.ok_or_else(|| LabError::NotUp { name: self.name.to_string(), labs: Vec::new() })
    }
}

impl Deref for LabTeardownGuard {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl Drop for LabTeardownGuard {
    fn drop(&mut self) {
        if let Err(error) = Lab::down(&self.lab.name) {
            tracing::error!(lab = %self.lab.name, %error, "could not tear down the lab");
        }
    }
}
