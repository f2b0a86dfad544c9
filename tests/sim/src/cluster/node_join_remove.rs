//! A simulated operator who, during faults, adds one host and then removes another, as `node join` and `node remove`
//! do.
//!
//! Each step is derived from the state, so a step whose reply is lost is repeated. The host stays if it cannot be
//! removed because it is dead or has a VM waiting for a dead host.

use std::{sync::Arc, time::Duration};

use pollux_link::CertificateFingerprint;
use pollux_state::{
    ClusterState, Command,
    id::NodeId,
    node::{DrainSpec, Node},
};

use super::{ClusterSimMilestone, host::SimHost, migrating_user::SimMigratingUser, world::SimCluster};
use crate::SeededSimRng;

/// Delay between bootstrap and the first step.
const START_DELAY_MS: (u64, u64) = (200, 3_000);
/// Pause between steps, in milliseconds.
const STEP_MS: (u64, u64) = (300, 900);
/// Time for a host to leave once faults are over.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct SimMembershipOperator {
    rng: SeededSimRng,
    next: Duration,
    /// The host that joins, until it has.
    joining: Option<Arc<SimHost>>,
    /// The host being removed, and whether it was the leader at the last step.
    leaving: Option<(NodeId, bool)>,
    /// When faults ended.
    faults_ended: Option<Duration>,
}

impl SimMembershipOperator {
    pub(super) fn new(
        mut rng: SeededSimRng,
        now: Duration,
        joining: Option<Arc<SimHost>>,
        hosts: &[Arc<SimHost>],
    ) -> Self {
        let leaving = joining.as_ref().map(|_| (hosts[rng.index(hosts.len())].id, false));
        let next = now + rng.duration(START_DELAY_MS);
        Self { rng, next, joining, leaving, faults_ended: None }
    }

    /// One that does nothing.
    pub(super) fn idle() -> Self {
        Self { rng: SeededSimRng::new(0), next: Duration::ZERO, joining: None, leaving: None, faults_ended: None }
    }

    /// Faults are over.
    pub(super) fn end_faults(&mut self, now: Duration) {
        self.faults_ended = Some(now);
    }

    pub(super) fn is_done(&self) -> bool {
        self.joining.is_none() && self.leaving.is_none()
    }

    /// Takes the next step, when it is time.
    pub(super) fn tick(&mut self, world: &mut SimCluster<'_>, user: &mut SimMigratingUser) {
        let now = world.now();
        if self.is_done() || now < self.next {
            return;
        }
        self.next = now + self.rng.duration(STEP_MS);
        let Some(command) = self.next_step(world) else { return };
        let is_up = |host: &&Arc<SimHost>| host.daemon().is_some_and(|daemon| daemon.incarnation.is_some());
        let alive: Vec<_> = world.hosts.iter().filter(is_up).collect();
        if !alive.is_empty() {
            user.propose(alive[self.rng.index(alive.len())], command);
        }
    }

    /// `None`: there is nothing to ask for now.
    fn next_step(&mut self, world: &mut SimCluster<'_>) -> Option<Command> {
        let state = world.recorder.newest().state;
        if let Some(newcomer) = self.joining.clone() {
            let command = next_join_step(&newcomer, &state);
            if command.is_none() {
                self.joining = None;
                world.add_host(newcomer);
            }
            return command;
        }
        let (node, led) = self.leaving?;
        let Some(known) = state.nodes.get(&node) else {
            if led {
                world.recorder.reach(ClusterSimMilestone::LeaderRemoved);
            }
            self.leaving = None;
            return None;
        };
        if self.gives_up(world, node) {
            if known.drain.is_none() {
                self.leaving = None;
                return None;
            }
            return Some(Command::DrainNode { node, drain: None });
        }
        self.leaving = Some((node, world.hosts.iter().any(|host| host.id == node && host.is_leader())));
        next_removal_step(known, &state)
    }

    fn gives_up(&self, world: &SimCluster<'_>, node: NodeId) -> bool {
        let dead = |host: &Arc<SimHost>| host.id == node && host.is_lost();
        self.faults_ended.is_some_and(|since| world.now() > since + REMOVAL_TIMEOUT || world.hosts.iter().any(dead))
    }
}

/// The next step of a host that joins. `None`: it is a member.
pub(super) fn next_join_step(newcomer: &SimHost, state: &ClusterState) -> Option<Command> {
    let name = newcomer.name.clone();
    let key = CertificateFingerprint::compute(newcomer.identity.public_key()).0;
    if state.nodes.values().any(|node| node.name == name) {
        return None;
    }
    // Any secret will do that no other host has.
    let secret_hash = key;
    if !state.tokens.contains_key(&secret_hash) {
        // Clocks may jump by a day or more.
        let expires = u64::MAX;
        return Some(Command::AddToken { secret_hash, node_name: name, expires, witness: false });
    }
    Some(Command::Join { secret_hash, name, address: newcomer.address, key })
}

/// The next step of removing a host; `None` while its VMs are still migrating.
fn next_removal_step(node: &Node, state: &ClusterState) -> Option<Command> {
    if node.drain.is_none() {
        let options = DrainSpec { reason: "it leaves".into(), ..DrainSpec::default() };
        return Some(Command::DrainNode { node: node.id, drain: Some(options) });
    }
    if state.vms_blocking_drain(node.id).next().is_some() {
        return None;
    }
    let new_home = state.hosts().find(|other| other.id != node.id && other.drain.is_none())?.id;
    Some(Command::RemoveNode { node: node.id, expected_incarnation: node.incarnation, new_home, lost: false })
}
