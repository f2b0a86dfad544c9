//! Tasks of the cluster's leader alone: it watches the state and proposes the next entry, for VMs that need a place.
//!
//! ```text
//!   restarting   VMs of silent hosts start on other nodes
//!   pairing      VMs in lockstep get a second node
//!   draining     VMs leave the nodes that are to be empty
//!   observing    events about failed hosts and, on any voter, a lost quorum
//! ```
//! Every daemon runs these tasks from its start to its end ([`lead`]), and they act only while its node leads. All that they
//! know is in the log or can be found out again, so a new leader goes on where the last one was.
//!
//! **In:** the applied state and the health of the nodes. **Out:** proposals; the nodes concerned see the entries and act.
//!
//! [`pollux_state::placement`] decides which place is the best. Facts that only hosts know are asked through the trait
//! [`Daemon`]: this package must never depend on the daemon itself, nor on VMs, volumes and QEMU.

mod dismissing;
pub mod draining;
mod formers;
mod observing;
mod pairing;
pub mod restarting;
mod silence;

use std::{collections::BTreeMap, sync::Arc};

use futures::future::BoxFuture;
use pollux_raft::{Consensus, NodeHealth};
use pollux_state::{
    ClusterState, Command, Proposal, UnixMs,
    id::{NodeId, VmId},
    node::Node,
    operation::Along,
    placement::Scheduler,
    vm::{Vm, VmSpec},
};
use pollux_wire::fault::BoxError;

/// The leader's view of the nodes' health. `None`: the leader could not be asked.
pub type Health = Option<BTreeMap<NodeId, NodeHealth>>;

/// The daemon whose node may lead.
///
/// Its futures are boxed by hand, because `async_trait` is slow to compile for a type as large as the daemon (ADR 0044).
pub trait Daemon: Send + Sync {
    /// Its node.
    fn node(&self) -> NodeId;

    /// The log.
    fn consensus(&self) -> &Consensus;

    /// The time by its host's clock.
    fn now(&self) -> UnixMs;

    /// A command as a proposal of its node, under a fresh id.
    fn proposal(&self, command: Command) -> Proposal;

    /// Puts a command to the log as a user's request would, and waits until its node shows the effect.
    fn change(&self, command: Command) -> BoxFuture<'_, Result<(), BoxError>>;

    /// The state, current if a quorum can be had.
    fn read_state(&self) -> BoxFuture<'_, Arc<ClusterState>>;

    /// The health of the nodes.
    fn read_health(&self) -> BoxFuture<'_, Health>;

    /// The reason why a node cannot start such a VM now, as its own daemon says. `None`: it can.
    fn against_start<'a>(&'a self, on: NodeId, spec: &'a VmSpec) -> BoxFuture<'a, Option<String>>;

    /// True if such a VM would start on a node, but nobody outside that host could reach it.
    fn is_cut_off<'a>(&'a self, _on: NodeId, _: &'a VmSpec) -> BoxFuture<'a, bool> {
        Box::pin(async move { false })
    }

    /// The reason why a node cannot hold the copy of a VM in lockstep now. `None`: it can.
    fn against_copy<'a>(
        &'a self,
        state: &'a ClusterState,
        vm: &'a Vm,
        on: &'a Node,
        health: &'a Health,
    ) -> BoxFuture<'a, Option<String>>;

    /// The moves of replicas after which another node could replace `from` as the second node of a VM. Empty if no node can take them.
    fn replicas_to_move<'a>(
        &'a self,
        _: &'a ClusterState,
        _vm: &'a Vm,
        _from: NodeId,
        _: &'a Health,
    ) -> BoxFuture<'a, Vec<Along>> {
        Box::pin(async move { Vec::new() })
    }

    /// `None`: a node has no remnant of the guest, or does not say. Otherwise true if it reaches the VM's owner.
    fn remnant(&self, _vm: VmId, _on: NodeId) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async move { None })
    }

    /// The node to which a VM would move from this one, or the obstacle.
    fn target_of<'a>(
        &'a self,
        state: &'a ClusterState,
        health: &'a Health,
        scheduler: &'a Scheduler<'_>,
        vm: &'a Vm,
        from: NodeId,
    ) -> BoxFuture<'a, Result<NodeId, BoxError>>;

    /// Begins a live migration, by the names of the VM and the node.
    fn migrate<'a>(&'a self, vm: &'a str, to: &'a str) -> BoxFuture<'a, Result<(), BoxError>>;
}

/// Does the leader's work whenever `daemon`'s node leads. Never returns.
pub async fn lead(daemon: &dyn Daemon) {
    tokio::join!(
        pairing::run(daemon),
        restarting::run(daemon),
        draining::run(daemon),
        observing::hosts(daemon),
        observing::quorum(daemon)
    );
}
