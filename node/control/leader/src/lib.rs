//! Leader-only tasks: they watch the state and propose entries for VMs that need placement.
//!
//! ```text
//!   ha_restart            restarts the VMs of unresponsive hosts on other nodes
//!   lockstep_pairing      finds secondaries for lockstep VMs
//!   draining              migrates VMs off nodes that are being drained
//!   rebuilding            replaces lost replicas, and migrates replicas off nodes that are being drained
//!   evacuating            migrates protected VMs off hosts that have lost an uplink, a pool or their log
//!   balancing             evens out the hosts' load, on request or automatically
//!   cluster_startup       starts the VMs by priority when the hosts are back after a shutdown
//!   availability_events   records events about failed hosts and, on any voter, a lost quorum
//! ```
//! Every daemon runs these tasks all the time ([`lead`]), but they act only while its node is the leader. All their
//! state is in the log or can be rediscovered, so a new leader continues where the last one stopped.
//!
//! **In:** the applied state and node health. **Out:** proposals; the affected nodes see the entries and act.
//!
//! [`pollux_state::placement`] ranks the nodes, and [`pollux_healing`] plans. Host-local information comes through the
//! trait [`LeaderContext`]: this package must never depend on the daemon itself, nor on VMs, volumes and QEMU.

mod availability_events;
mod balancing;
mod cluster_startup;
pub mod draining;
mod evacuating;
mod former_lockstep_peers;
pub mod ha_restart;
mod last_contact;
mod lockstep_pairing;
mod rebuilding;
mod secondary_replacement;
mod streaks;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use pollux_healing::{Observations, balance::CpuLoad};
use pollux_raft::{Consensus, NodeHealth};
use pollux_state::{
    ClusterState, Command, Proposal, UnixMs,
    feature_level::HEALING_SINCE,
    id::{NodeId, VmId},
    node::Node,
    operation::VolumeMigratingWithVm,
    placement::{HostFacts, VmScheduler},
    vm::{Vm, VmSpec},
};
use pollux_wire::rpc_error_codes::BoxError;

/// The leader's view of the nodes' health. `None`: the leader could not be asked.
pub type NodeHealthMap = Option<BTreeMap<NodeId, NodeHealth>>;

/// A live migration that the cluster starts by itself.
#[derive(Debug, Clone)]
pub struct AutomaticMigration {
    pub vm: VmId,
    /// The node on which it was seen.
    pub from: NodeId,
    pub to: NodeId,
    /// The reason.
    pub trigger: String,
    /// True if it must leave soon: the guest may be throttled, and uses missing volumes over the network.
    pub is_urgent: bool,
}

/// The daemon's services for the leader tasks.
///
/// Its futures are boxed by hand, because `async_trait` is slow to compile for a type as large as the daemon (ADR
/// 0044).
pub trait LeaderContext: Send + Sync {
    fn node(&self) -> NodeId;

    /// The log.
    fn consensus(&self) -> &Consensus;

    /// The time by its host's clock.
    fn now(&self) -> UnixMs;

    /// A command as a proposal of its node, under a fresh id.
    fn proposal(&self, command: Command) -> Proposal;

    /// Proposes a command like a user's request, and waits until this node has applied it.
    fn change(&self, command: Command) -> BoxFuture<'_, Result<(), BoxError>>;

    /// The state; up to date if a quorum is reachable.
    fn read_state(&self) -> BoxFuture<'_, Arc<ClusterState>>;

    /// The health of the nodes.
    fn read_health(&self) -> BoxFuture<'_, NodeHealthMap>;

    /// The reason why a node cannot start such a VM now, as its own daemon says. `None`: it can.
    fn start_blocker<'a>(&'a self, on: NodeId, spec: &'a VmSpec) -> BoxFuture<'a, Option<String>>;

    /// What the hosts that are not `down` could offer to the protected VMs, as in a rehearsal.
    fn host_facts<'a>(&'a self, _: &'a ClusterState, _down: &'a BTreeSet<NodeId>) -> BoxFuture<'a, HostFacts> {
        Box::pin(async move { HostFacts::default() })
    }

    /// The bridges through which nobody outside a host could reach such a VM.
    fn cut_off_bridges<'a>(&'a self, _on: NodeId, _: &'a VmSpec) -> BoxFuture<'a, BTreeSet<String>> {
        Box::pin(async move { BTreeSet::new() })
    }

    /// Adds what the nodes report about their pools and replicas right now.
    fn observe_storage<'a>(&'a self, _: &'a ClusterState, _: &'a mut Observations) -> BoxFuture<'a, ()> {
        Box::pin(async move {})
    }

    /// The CPU load in the last minutes.
    fn cpu_load<'a>(&'a self, _: &'a ClusterState, _: &'a Observations) -> BoxFuture<'a, CpuLoad> {
        Box::pin(async move { CpuLoad::default() })
    }

    /// Checks and begins a live migration that no user has asked for.
    fn migrate_automatically(&self, migration: AutomaticMigration) -> BoxFuture<'_, Result<(), BoxError>>;

    /// The reason why a node cannot be the secondary of a lockstep VM now. `None`: it can.
    fn secondary_blocker<'a>(
        &'a self,
        state: &'a ClusterState,
        vm: &'a Vm,
        on: &'a Node,
        health: &'a NodeHealthMap,
    ) -> BoxFuture<'a, Option<String>>;

    /// The storage migrations after which another node could replace `from` as a VM's secondary. Empty if no node can
    /// take the replicas.
    fn replicas_to_migrate<'a>(
        &'a self,
        _: &'a ClusterState,
        _vm: &'a Vm,
        _from: NodeId,
        _: &'a NodeHealthMap,
    ) -> BoxFuture<'a, Vec<VolumeMigratingWithVm>> {
        Box::pin(async move { Vec::new() })
    }

    /// `None`: the node has no retained memory of the guest, or does not respond. Otherwise true if it can reach the
    /// VM's owner.
    fn retained_memory(&self, _vm: VmId, _on: NodeId) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async move { None })
    }

    /// The node to which a VM would migrate from this one, or the blocker.
    fn migration_target<'a>(
        &'a self,
        state: &'a ClusterState,
        health: &'a NodeHealthMap,
        scheduler: &'a VmScheduler<'_>,
        vm: &'a Vm,
        from: NodeId,
    ) -> BoxFuture<'a, Result<NodeId, BoxError>>;

    /// Begins a live migration, by the names of the VM and the node.
    fn migrate<'a>(&'a self, vm: &'a str, to: &'a str) -> BoxFuture<'a, Result<(), BoxError>>;
}

/// Does the leader's work whenever `daemon`'s node leads. Never returns.
pub async fn lead(daemon: &dyn LeaderContext) {
    tokio::join!(
        lockstep_pairing::run(daemon),
        ha_restart::run(daemon),
        draining::run(daemon),
        rebuilding::run(daemon),
        evacuating::run(daemon),
        balancing::run(daemon),
        cluster_startup::run(daemon),
        availability_events::watch_hosts(daemon),
        availability_events::watch_quorum(daemon)
    );
}

/// Waits for the next entry or for `interval`, and returns the state if this node leads a cluster that can heal.
async fn next_state_as_leader(
    daemon: &dyn LeaderContext,
    applied: &mut u64,
    interval: Duration,
) -> Option<Arc<ClusterState>> {
    /// Limits the rate of planning while entries arrive in a burst.
    const PAUSE: Duration = Duration::from_millis(100);
    tokio::time::sleep(PAUSE).await;

    let mut watch = daemon.consensus().watch();
    // Either outcome calls for a new look at the state.
    let _ = tokio::time::timeout(interval, watch.wait_for(|view| view.applied != *applied)).await;
    let view = watch.borrow().clone();
    *applied = view.applied;

    let leads = *daemon.consensus().leader().borrow() == Some(daemon.node());
    if leads && view.state.level >= HEALING_SINCE { Some(view.state) } else { None }
}

/// The time and the health of the nodes; `None` if no quorum confirms them.
async fn observe(daemon: &dyn LeaderContext) -> Option<Observations> {
    Some(Observations { nodes: daemon.read_health().await?, now: daemon.now(), ..Observations::default() })
}

/// Proposes a command on the cluster's own initiative, and waits until this node has applied it.
async fn propose_because(daemon: &dyn LeaderContext, command: Command, trigger: String) -> Result<(), BoxError> {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let proposal = Proposal { automatic_reason: Some(trigger), ..daemon.proposal(command) };
    let applied = daemon.consensus().propose(proposal, TIMEOUT).await?;
    applied.outcome.into_result()?;
    Ok(())
}
