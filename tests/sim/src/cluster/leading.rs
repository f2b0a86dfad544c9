//! A simulated node as the [leader's work](pollux_leader) sees it. The work itself is the product's own.
//!
//! What only another host knows is a question over the network. Every host takes every guest here, once its daemon has begun its life.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_agent::Minter;
use pollux_leader::{Daemon, Health};
use pollux_link::{Class, Endpoint, To};
use pollux_raft::Consensus;
use pollux_state::{
    ClusterState, Command, Proposal, UnixMs, VmCommand,
    id::{NodeId, VmId},
    node::Node,
    operation::MoveWishes,
    placement::Scheduler,
    vm::{Vm, VmSpec},
};
use pollux_wire::{fault::BoxError, method::FORWARD};

use super::node::Place;

/// Time for an answer of the log or of another node.
const ANSWER_MAX: Duration = Duration::from_secs(2);

pub(super) struct Leading {
    place: Arc<Place>,
    consensus: Consensus,
    endpoint: Endpoint,
    minter: Minter,
}

impl Leading {
    pub(super) fn new(place: Arc<Place>, consensus: Consensus, endpoint: Endpoint, seed: u64) -> Self {
        Self { place, consensus, endpoint, minter: Minter::seeded(seed) }
    }

    /// The reason why a node takes no guest now.
    async fn against(&self, on: NodeId) -> Option<String> {
        if on == self.place.id {
            return None;
        }
        let address = self.consensus.watch().borrow().state.nodes.get(&on).map(|node| node.address);
        let Some(address) = address else { return Some(format!("{on} is not in the cluster")) };
        let to = To { node: on, address };
        let asked = self.endpoint.call(&to, Class::Bulk, FORWARD, Bytes::new(), ANSWER_MAX).await;
        asked.err().map(|error| error.to_string())
    }
}

impl Daemon for Leading {
    fn node(&self) -> NodeId {
        self.place.id
    }

    fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    fn now(&self) -> UnixMs {
        self.place.wall_ms()
    }

    fn proposal(&self, command: Command) -> Proposal {
        Proposal { user: None, id: self.minter.mint(), by: self.place.id, at: self.now(), command }
    }

    fn change(&self, command: Command) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let applied = self.consensus.propose(self.proposal(command), ANSWER_MAX).await?;
            Ok(applied.outcome.done().map(drop)?)
        })
    }

    fn read_state(&self) -> BoxFuture<'_, Arc<ClusterState>> {
        Box::pin(async move {
            // Without a quorum the last known state has to do, as on real hosts.
            let _ = self.consensus.linearizable(ANSWER_MAX).await;
            self.consensus.watch().borrow().state.clone()
        })
    }

    fn read_health(&self) -> BoxFuture<'_, Health> {
        Box::pin(async move {
            let health = self.consensus.liveness(ANSWER_MAX).await.ok()?;
            Some(health.into_iter().map(|health| (health.node, health)).collect::<BTreeMap<_, _>>())
        })
    }

    fn against_start<'a>(&'a self, on: NodeId, _: &'a VmSpec) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move { self.against(on).await })
    }

    fn against_copy<'a>(
        &'a self,
        _: &'a ClusterState,
        _: &'a Vm,
        on: &'a Node,
        _: &'a Health,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move { self.against(on.id).await })
    }

    fn remnant(&self, vm: VmId, on: NodeId) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async move {
            let answers = self.against(on).await.is_none();
            self.place.recorder.remnants.get(on, vm).filter(|_| answers).map(|_| true)
        })
    }

    fn target_of<'a>(
        &'a self,
        _: &'a ClusterState,
        _: &'a Health,
        scheduler: &'a Scheduler<'_>,
        vm: &'a Vm,
        from: NodeId,
    ) -> BoxFuture<'a, Result<NodeId, BoxError>> {
        Box::pin(async move {
            for node in scheduler.ranked_live(vm, from) {
                if self.against(node).await.is_none() {
                    return Ok(node);
                }
            }
            Err(scheduler.why_nowhere_live(vm, from).into())
        })
    }

    fn migrate<'a>(&'a self, vm: &'a str, to: &'a str) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(async move {
            let state = self.read_state().await;
            let known = state.vms.values().find(|known| known.spec.name == vm);
            let node = state.nodes.values().find(|node| node.name == to);
            let (Some(vm), Some(node)) = (known, node) else { return Err(format!("{vm} or {to} is gone").into()) };
            self.change(begin_move(vm, node.id)).await
        })
    }
}

/// A live migration, as users begin it.
pub(super) fn begin_move(vm: &Vm, to: NodeId) -> Command {
    let wishes = MoveWishes { blackout_ms_max: 200, bandwidth: None, throttle: false, warm: false };
    VmCommand::BeginMove { vm: vm.id, expect: vm.generation, to, wishes, along: Vec::new() }.into()
}
