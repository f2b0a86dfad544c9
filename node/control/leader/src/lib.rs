//! Leader-only tasks: they watch the state and propose entries for VMs that need placement.
//!
//! ```text
//!   ha_restart     restarts the VMs of unresponsive hosts on other nodes
//!   pairing        finds secondaries for lockstep VMs
//!   draining       migrates VMs off nodes that are being drained
//!   availability   records events about failed hosts and, on any voter, a lost quorum
//! ```
//! Every daemon runs these tasks all the time ([`lead`]), but they act only while its node is the leader. All their
//! state is in the log or can be rediscovered, so a new leader continues where the last one stopped.
//!
//! **In:** the applied state and node health. **Out:** proposals; the affected nodes see the entries and act.
//!
//! [`pollux_state::placement`] ranks the nodes. Host-local information comes through the trait [`LeaderContext`]: this package must never depend on the daemon itself, nor on VMs, volumes and QEMU.

mod availability_events;
pub mod draining;
mod former_lockstep_peers;
pub mod ha_restart;
mod last_contact;
mod lockstep_pairing;
mod secondary_replacement;

use std::{collections::BTreeMap, sync::Arc};

use futures::future::BoxFuture;
use pollux_raft::{Consensus, NodeHealth};
use pollux_state::{
    ClusterState, Command, Proposal, UnixMs,
    id::{NodeId, VmId},
    node::Node,
    operation::VolumeMigratingWithVm,
    placement::VmScheduler,
    vm::{Vm, VmSpec},
};
use pollux_wire::rpc_error_codes::BoxError;

/// The leader's view of the nodes' health. `None`: the leader could not be asked.
pub type NodeHealthMap = Option<BTreeMap<NodeId, NodeHealth>>;

/// The daemon's services for the leader tasks.
///
/// Its futures are boxed by hand, because `async_trait` is slow to compile for a type as large as the daemon (ADR
/// 0044).
pub trait LeaderContext: Send + Sync {
    /// Its node.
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

    /// True if such a VM would start on a node, but nobody outside that host could reach it.
    fn is_isolated<'a>(&'a self, _on: NodeId, _: &'a VmSpec) -> BoxFuture<'a, bool> {
        Box::pin(async move { false })
    }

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
        availability_events::watch_hosts(daemon),
        availability_events::watch_quorum(daemon)
    );
}
