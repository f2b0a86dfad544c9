//! The simulated network and nodes, and the cluster's bootstrap.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pollux_link::{CertificateFingerprint, ClusterCa, PeerMembershipRole as Part};
use pollux_raft::{ConsensusStatus, RaftLogRetention, RaftRole};
use pollux_state::{
    ApplyOutcome, Command, Proposal,
    id::{ClusterId, NodeId, OpId, Owner, VmId, VolumeId},
    vm::Protection,
};
use turmoil::{Builder, Sim};

use super::{
    ClusterSimNegativeControl,
    daemon::{self, PORT},
    host::SimHost,
    migrating_user::{self, SimMigratingUser},
    node_join_remove::next_join_step,
    safety_recorder::SafetyRecorder,
};
use crate::{SeededSimRng, panic_capture};

/// Initial number of nodes. One more may join.
pub(super) const NODES: u64 = 3;
/// Minimum datagram latency.
pub(super) const LATENCY_MIN: Duration = Duration::from_micros(200);
/// Timeout for a bootstrap step or a reply to the user.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// A leader counts only if it has heard from a majority this recently.
const QUORUM_AGE_MS_MAX: u64 = 1_000;
/// Datagrams that a socket holds.
const DATAGRAMS_MAX: usize = 4_096;

pub(super) struct SimCluster<'a> {
    pub(super) sim: Sim<'a>,
    /// The hosts that have ever been in the cluster.
    pub(super) hosts: Vec<Arc<SimHost>>,
    /// A host that could join it.
    pub(super) newcomer: Arc<SimHost>,
    pub(super) recorder: Arc<SafetyRecorder>,
    /// Per-datagram probability that a link breaks.
    loss: f64,
}

impl Drop for SimCluster<'_> {
    fn drop(&mut self) {
        self.hosts.iter().for_each(|host| host.drop_daemon());
    }
}

impl SimCluster<'_> {
    pub(super) fn new(
        rng: &mut SeededSimRng,
        (latency, tick): (Duration, Duration),
        marker_dir: &Path,
        recorder: &Arc<SafetyRecorder>,
    ) -> Result<Self, String> {
        let sim = Builder::new()
            .rng_seed(rng.bits())
            .tick_duration(tick)
            .simulation_duration(Duration::MAX)
            .min_message_latency(LATENCY_MIN)
            .max_message_latency(latency)
            // Each datagram has about a one in three chance of restoring a randomly broken link.
            .repair_rate(0.3)
            .udp_capacity(DATAGRAMS_MAX)
            .enable_random_order()
            .build();
        let cluster = ClusterId(rng.bytes());
        let authority = ClusterCa::create(cluster).map_err(|error| error.to_string())?;
        // Few entries between snapshots, so that nodes that come back get one.
        let retention =
            rng.pick(&[RaftLogRetention { snapshot_after: 20, entries_kept: 5 }, RaftLogRetention::default()]);
        let mut host = |number: u64| {
            let name = format!("n{number}");
            let cloned = recorder.control == Some(ClusterSimNegativeControl::ClonedHost) && number > NODES;
            let id = NodeId(if cloned { NODES } else { number });
            let address = SocketAddr::new(sim.lookup(name.as_str()), PORT);
            let identity = authority.identity(id, &name, Part::Member).map_err(|error| error.to_string())?;
            let key = CertificateFingerprint::compute(identity.public_key()).0;
            let first_entry = (number == 1).then(|| {
                let command = Command::Bootstrap { cluster, name: name.clone(), address, key };
                Proposal {
                    user: None,
                    scope: None,
                    automatic_reason: None,
                    id: OpId(rng.bytes()),
                    proposer: id,
                    at: 1,
                    command,
                }
            });
            let mut host = SimHost::new(id, &name, address, identity, recorder.clone(), marker_dir, rng.bits());
            host.first_entry = first_entry;
            host.retention = retention;
            Ok::<_, String>(Arc::new(host))
        };
        let hosts = (1..=NODES).map(&mut host).collect::<Result<Vec<_>, _>>()?;
        let newcomer = host(NODES + 1)?;
        Ok(Self { sim, hosts, newcomer, recorder: recorder.clone(), loss: 0.0 })
    }

    /// The hosts that have not left the cluster.
    pub(super) fn members(&self) -> Vec<usize> {
        let state = self.recorder.newest().state;
        (0..self.hosts.len()).filter(|host| !state.is_removed(self.hosts[*host].id)).collect()
    }

    /// True if a node leads the cluster, and a majority follows.
    pub(super) fn has_leader(&self) -> bool {
        let is_active = |status: ConsensusStatus| {
            status.role == RaftRole::Leader && status.quorum_seen_ms.is_some_and(|ms| ms < QUORUM_AGE_MS_MAX)
        };
        self.hosts.iter().filter_map(|host| host.daemon()).any(|daemon| is_active(daemon.consensus.status()))
    }

    pub(super) fn name(&self, node: usize) -> &str {
        &self.hosts[node].name
    }

    /// All nodes but this one.
    pub(super) fn others(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.hosts.len()).filter(move |other| *other != node)
    }

    /// All links, each once.
    fn links(&self) -> impl Iterator<Item = (usize, usize)> + use<> {
        let nodes = self.hosts.len();
        (0..nodes).flat_map(move |one| (one + 1..nodes).map(move |other| (one, other)))
    }

    /// Sets the per-datagram probability that a link breaks.
    pub(super) fn set_loss(&mut self, share: f64) {
        self.loss = share;
        self.sim.set_fail_rate(share);
        self.links().for_each(|link| self.set_link_loss(link, None));
    }

    /// Overrides that probability for one link, or resets it.
    pub(super) fn set_link_loss(&mut self, (a, b): (usize, usize), share: Option<f64>) {
        let a = self.hosts[a].name.as_str();
        let b = self.hosts[b].name.as_str();
        self.sim.set_link_fail_rate(a, b, share.unwrap_or(self.loss));
    }

    /// Every link carries datagrams again.
    pub(super) fn repair_links(&self) {
        self.links().for_each(|(a, b)| self.sim.repair(self.name(a), self.name(b)));
    }

    /// True if the daemon of this incarnation runs.
    pub(super) fn is_running_as(&self, owner: Owner) -> bool {
        let incarnations = self.hosts.iter().filter_map(|host| host.daemon()?.incarnation);
        incarnations.into_iter().any(|running| running.me == owner)
    }

    pub(super) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    pub(super) fn step(&mut self) -> Result<(), String> {
        self.sim.step().map_err(|error| format!("a daemon exited: {error}"))?;
        self.recorder.set_now(self.sim.elapsed());
        if panic_capture::has_panicked() {
            return Err("a panic".into());
        }
        self.recorder.first_violation().map_or(Ok(()), Err)
    }

    pub(super) fn run_until_time(&mut self, time: Duration) -> Result<(), String> {
        while self.now() < time {
            self.step()?;
        }
        Ok(())
    }

    fn start(&mut self, number: usize) {
        let host = self.hosts[number].clone();
        let name = host.name.clone();
        self.sim.host(name.as_str(), move || daemon::run_daemon(host.clone()));
    }

    /// A host that was accepted as a member starts its daemon.
    pub(super) fn add_host(&mut self, newcomer: Arc<SimHost>) {
        self.recorder.note_join();
        if self.recorder.control == Some(ClusterSimNegativeControl::ClonedHost)
            && let Some(origin) = self.hosts.last()
        {
            newcomer.disk().restore(origin.disk().snapshot());
        }
        self.hosts.push(newcomer);
        self.start(self.hosts.len() - 1);
    }

    pub(super) fn run_until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) -> Result<(), String> {
        let deadline = self.now() + STEP_TIMEOUT;
        while !done(self) {
            self.step()?;
            if self.now() > deadline {
                return Err(format!("{what} takes too long"));
            }
        }
        Ok(())
    }

    /// Bootstraps the cluster on the first node, joins and starts the others, and creates the VMs.
    pub(super) fn bootstrap(
        &mut self,
        user: &mut SimMigratingUser,
        vms: &[(String, Protection)],
    ) -> Result<(), String> {
        self.start(0);
        self.run_until("founding", |world| world.is_up(0))?;
        for number in 1..self.hosts.len() {
            let host = self.hosts[number].clone();
            while let Some(step) = next_join_step(&host, &self.recorder.newest().state) {
                self.commit(user, 0, step)?;
            }
            self.start(number);
            self.run_until("a node's first start", |world| world.is_up(number))?;
        }
        for (number, (name, protection)) in vms.iter().enumerate() {
            let home = self.hosts[number % self.hosts.len()].id;
            let volume = self.has_volumes().then(|| self.create_volume(user, name)).transpose()?;
            let created = self.commit(user, 0, migrating_user::create(name, home, volume))?;
            let ApplyOutcome::VmCreated(vm) = created else {
                return Err(format!("{name} was not created: {created:?}"));
            };
            if *protection != Protection::None {
                self.commit(user, 0, migrating_user::protect(vm, *protection))?;
            }
        }
        // The cluster would not survive the permanent loss of a single voter.
        self.run_until("giving all nodes a vote", |world| {
            let daemon = world.hosts[0].daemon();
            daemon.is_some_and(|daemon| daemon.consensus.status().voters.len() == world.hosts.len())
        })?;
        let is_active = |world: &Self, vm: &VmId| world.recorder.last_frame(*vm).is_some();
        self.run_until("starting the VMs", |world| {
            world.recorder.newest().state.vms.keys().all(|vm| is_active(world, vm))
        })
    }

    /// Gives each VM a volume. Call it before the bootstrap.
    pub(super) fn enable_volumes(&self) {
        self.hosts.iter().chain([&self.newcomer]).for_each(|host| host.has_pool.store(true, Ordering::Relaxed));
    }

    pub(super) fn has_volumes(&self) -> bool {
        self.newcomer.has_pool.load(Ordering::Relaxed)
    }

    /// A volume with a replica on every host.
    fn create_volume(&mut self, user: &mut SimMigratingUser, name: &str) -> Result<VolumeId, String> {
        self.run_until("adding pools", |world| world.recorder.newest().state.pools.len() == world.hosts.len())?;
        let pools = self.recorder.newest().state.pools.keys().copied().collect();
        let created = self.commit(user, 0, Command::CreateVolume { name: name.to_owned(), size: 1 << 20, pools })?;
        let ApplyOutcome::VolumeCreated(volume) = created else {
            return Err(format!("{name} got no volume: {created:?}"));
        };
        self.run_until("creating replicas", |world| world.recorder.newest().state.not_ready_reason(volume).is_none())?;
        Ok(volume)
    }

    fn is_up(&self, number: usize) -> bool {
        self.hosts[number].daemon().is_some_and(|daemon| daemon.incarnation.is_some())
    }

    /// Proposes a user command through a node and waits for its outcome. Fails on a refusal or timeout.
    pub(super) fn commit(
        &mut self,
        user: &mut SimMigratingUser,
        through: usize,
        command: Command,
    ) -> Result<ApplyOutcome, String> {
        let what = format!("{command:?}");
        let id = user.propose(&self.hosts[through], command);
        self.run_until(&what, |world| {
            user.poll_replies(&world.hosts);
            user.acknowledged.contains_key(&id)
        })?;
        let outcome = user.acknowledged[&id].outcome.clone();
        outcome.into_result().map_err(|refusal| format!("{what} is refused: {refusal}"))
    }
}
