//! A host without QEMU and disks, with its own certificate and QUIC endpoint.
//!
//! It sends the heartbeats, lease renewals and proposals that a daemon would send. Its replicas are created and
//! resynced at once, and its VMs boot at once.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use futures::future::join_all;
use parking_lot::Mutex;
use pollux_link::{LinkFault, LinkFaultDirection, LinkFaultKind, NodeTlsIdentity, QuicEndpoint, QuicEndpointOptions};
use pollux_raft::{
    HEARTBEAT_INTERVAL,
    stand_in::{StandIn, StandInLog},
};
use pollux_state::{
    ApplyOutcome, ClusterState, Command, Proposal, VmCommand, VolumeCommand,
    id::{Generation, NodeId, OpId, Owner, VmId, VolumeId},
    limits::CONFIRMATION_AGE_MS,
    node::HostCapabilities,
    vm::DesiredVmState,
};
use tokio::{
    sync::Notify,
    time::{Instant, MissedTickBehavior, interval, sleep},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::played_rpcs::{PlayedService, now_ms};

/// The daemon's intervals and timeouts.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(8);
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that all played hosts share.
#[derive(Default)]
pub(super) struct PlayedWorld {
    pub(super) log: Arc<StandInLog>,
    /// The hosts without power. A writer would notice that its replicas there do not respond.
    pub(super) off: Mutex<BTreeSet<NodeId>>,
    /// They end with the runtime.
    pub(super) tasks: TaskTracker,
}

impl PlayedWorld {
    pub(super) fn state(&self) -> Arc<ClusterState> {
        self.log.watch().borrow().state.clone()
    }
}

pub(super) struct PlayedHost {
    pub(super) name: String,
    pub(super) node: NodeId,
    /// Notified when it may have something to do.
    pub(super) affected: Notify,
    /// The longest time between two renewals of its leases.
    pub(super) longest_lease_gap: Mutex<Duration>,
    facts: HostCapabilities,
    consensus: Arc<StandIn>,
    endpoint: QuicEndpoint,
    world: Arc<PlayedWorld>,
    power: Mutex<CancellationToken>,
}

impl PlayedHost {
    pub(super) fn bind(
        identity: NodeTlsIdentity,
        address: SocketAddr,
        facts: HostCapabilities,
        world: Arc<PlayedWorld>,
    ) -> Result<Arc<Self>> {
        let name = identity.name().to_owned();
        let node = identity.node();
        let consensus = Arc::new(StandIn::new(world.log.clone()));
        let service = PlayedService { node, consensus: consensus.clone(), log: world.log.clone() };
        let endpoint = QuicEndpoint::bind(QuicEndpointOptions::new(address, identity), Arc::new(service))?;
        Ok(Arc::new(Self {
            name,
            node,
            affected: Notify::new(),
            longest_lease_gap: Mutex::default(),
            facts,
            consensus,
            endpoint,
            world,
            power: Mutex::default(),
        }))
    }

    /// Starts a new incarnation, which has no connections.
    pub(super) fn power_on(self: &Arc<Self>) {
        // Before the network is back, so that no peer is told.
        for node in self.world.state().nodes.keys() {
            self.endpoint.forget(*node);
        }
        self.endpoint.clear_fault();
        self.world.off.lock().remove(&self.node);

        let this = self.clone();
        let power = CancellationToken::new();
        *self.power.lock() = power.clone();
        self.world.tasks.spawn(power.run_until_cancelled_owned(async move {
            let me = this.begin_incarnation().await;
            tokio::join!(this.send_heartbeats(me), this.renew_leases(me), this.work(me));
        }));
    }

    /// Falls silent, without closing its connections.
    pub(super) fn power_off(&self) {
        self.endpoint.inject_fault(LinkFault {
            kind: LinkFaultKind::Cut,
            peers: BTreeSet::new(),
            direction: LinkFaultDirection::Both,
            until: Instant::now() + Duration::from_secs(3_600),
        });
        self.power.lock().cancel();
        self.world.off.lock().insert(self.node);
    }

    /// Proposes a command, with a daemon's retries.
    pub(super) async fn commit(&self, command: Command) -> Result<ApplyOutcome> {
        let started = Instant::now();
        let is_claim = matches!(command, Command::Vm(VmCommand::Claim { .. }));
        let proposal = Proposal {
            id: OpId(rand::random()),
            proposer: self.node,
            at: now_ms(),
            user: None,
            scope: None,
            automatic_reason: None,
            command,
        };
        let applied = loop {
            if let Some(applied) = self.consensus.propose(&self.endpoint, proposal.clone(), ATTEMPT_TIMEOUT).await {
                break applied;
            }
            ensure!(started.elapsed() < PROPOSE_TIMEOUT, "a proposal of {} was not committed", self.name);
            sleep(RETRY_DELAY).await;
        };

        // A daemon starts no guest on a reply this old (safety rule 3).
        if is_claim && started.elapsed() > Duration::from_millis(CONFIRMATION_AGE_MS) {
            self.consensus.linearizable_read(&self.endpoint, READ_TIMEOUT).await;
        }
        self.consensus.committed().wait_for(|committed| *committed >= applied.index).await?;
        Ok(applied.outcome.into_result()?)
    }

    async fn begin_incarnation(&self) -> Owner {
        loop {
            if self.consensus.linearizable_read(&self.endpoint, READ_TIMEOUT).await.is_some()
                && let Some(previous_incarnation) =
                    self.world.state().nodes.get(&self.node).map(|node| node.incarnation)
            {
                let address = self.endpoint.local_address();
                let capabilities = self.facts.clone();
                let started =
                    self.commit(Command::StartIncarnation { previous_incarnation, address, capabilities }).await;
                if let Ok(ApplyOutcome::Incarnation(incarnation)) = started {
                    return Owner { node: self.node, incarnation };
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn send_heartbeats(&self, me: Owner) {
        let mut ticks = interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.consensus.send_heartbeat(&self.endpoint, me.incarnation).await;
        }
    }

    async fn renew_leases(&self, me: Owner) {
        let mut renewed = Instant::now();
        loop {
            let state = self.world.state();
            let leased = state.vms_owned_by(me.node).filter(|vm| vm.phase.owner() == Some(me) && vm.committed_to_lease);
            let vms: Vec<_> = leased.map(|vm| (vm.id, vm.generation)).collect();
            drop(state);
            let is_granted = self.renew(vms).await;

            let gap = renewed.elapsed().max(*self.longest_lease_gap.lock());
            *self.longest_lease_gap.lock() = gap;
            if is_granted {
                renewed = Instant::now();
            }
            sleep(if is_granted { RENEW_INTERVAL } else { RETRY_DELAY }).await;
        }
    }

    /// True if all of these leases were granted. Without leases, nothing is sent.
    async fn renew(&self, vms: Vec<(VmId, Generation)>) -> bool {
        if vms.is_empty() {
            return true;
        }
        let requested = vms.len();
        let timeout = Duration::from_millis(CONFIRMATION_AGE_MS);
        let granted = self.consensus.renew_leases(&self.endpoint, vms, timeout).await;
        granted.is_some_and(|granted| granted.len() == requested)
    }

    /// Proposes the commands that the state calls for, and waits to be notified when there are none.
    async fn work(&self, me: Owner) {
        loop {
            let view = self.world.log.watch().borrow().clone();
            // The shared state may be ahead of what the leader has sent to this host.
            let _ = self.consensus.committed().wait_for(|committed| *committed >= view.applied).await;
            let commands = next_commands(&view.state, me, &self.world.off.lock());
            drop(view);

            if commands.is_empty() {
                self.affected.notified().await;
                continue;
            }
            let results = join_all(commands.into_iter().map(|command| self.commit(command))).await;
            if results.iter().any(Result::is_err) {
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// The proposals that the actors and the storage of a daemon would make now.
fn next_commands(state: &ClusterState, me: Owner, off: &BTreeSet<NodeId>) -> Vec<Command> {
    let Some(pool) = state.pools.values().find(|pool| pool.is_on(me.node)) else {
        return vec![Command::AddPool { name: "main".into(), path: "/srv/main".into() }];
    };

    let mut commands = Vec::new();
    for volume in state.volumes_in(pool.id) {
        for (id, replica) in &volume.replicas {
            if replica.pool == pool.id && !replica.is_created {
                commands.push(VolumeCommand::ReplicaMade { volume: volume.id, replica: *id }.into());
            }
        }
    }

    for vm in state.vms_involving(me.node) {
        let expect = vm.generation;
        let incarnation = me.incarnation;
        let should_run_here = vm.home == me.node && vm.desired == DesiredVmState::Running;
        if vm.phase.owner() == Some(me) {
            if vm.needs_lease() && !vm.committed_to_lease {
                commands.push(VmCommand::CommitToLease { vm: vm.id, expect, incarnation }.into());
            }
            commands.extend(vm.spec.disks.iter().filter_map(|disk| next_set_change(state, disk.volume, off)));
        } else if should_run_here && vm.spec.disks.iter().all(|disk| state.not_ready_reason(disk.volume).is_none()) {
            commands.push(VmCommand::Claim { vm: vm.id, expect, incarnation }.into());
        }
    }
    commands
}

/// Replicas leave the in-sync set while their host is off, and join it when that is back. Each change names the set's
/// version, so a volume gets one at a time.
fn next_set_change(state: &ClusterState, id: VolumeId, off: &BTreeSet<NodeId>) -> Option<Command> {
    let volume = state.volumes.get(&id)?;
    let generation = volume.generation;
    let version = volume.set_version;
    for &replica in volume.replicas.keys() {
        let in_sync = volume.in_sync.contains(&replica);
        let is_off = state.node_of_replica(volume, replica).is_some_and(|node| off.contains(&node));
        if in_sync && is_off {
            let why = "its node does not respond".into();
            return Some(VolumeCommand::LeaveSet { volume: id, replica, generation, version, why }.into());
        }
        if !in_sync && !is_off {
            return Some(VolumeCommand::JoinSet { volume: id, replica, generation, version }.into());
        }
    }
    None
}
