//! This daemon as the [leader's work](pollux_leader) sees it.

use std::sync::Arc;

use async_trait::async_trait;
use pollux_api::MigrateVm;
use pollux_http::Cluster as _;
use pollux_leader::{Daemon, Health};
use pollux_raft::Consensus;
use pollux_state::{
    ClusterState, Command, Proposal, UnixMs,
    id::{NodeId, VmId},
    node::Node,
    operation::Along,
    placement::Scheduler,
    vm::{Vm, VmSpec},
};
use pollux_wire::fault::BoxError;

use super::{beside, forward};
use crate::{
    api::{self, Api},
    question::ask,
};

#[async_trait]
impl Daemon for Api {
    fn node(&self) -> NodeId {
        self.0.identity.node()
    }

    fn consensus(&self) -> &Consensus {
        &self.0.consensus
    }

    fn now(&self) -> UnixMs {
        self.0.wall.now()
    }

    fn proposal(&self, command: Command) -> Proposal {
        api::proposal(&self.0, self.0.minter().mint(), command)
    }

    async fn change(&self, command: Command) -> Result<(), BoxError> {
        self.propose(command).await.map(drop).map_err(BoxError::from)
    }

    async fn read_state(&self) -> Arc<ClusterState> {
        self.state().await
    }

    async fn read_health(&self) -> Health {
        self.health().await
    }

    async fn against_start(&self, on: NodeId, spec: &VmSpec) -> Option<String> {
        match forward::ask(&self.0, on, ask::CanRun(spec.clone())).await {
            Some(obstacles) => obstacles.into_iter().next().map(|first| first.what),
            None => Some("the node does not respond".to_owned()),
        }
    }

    async fn is_cut_off(&self, on: NodeId, spec: &VmSpec) -> bool {
        !forward::reach(&self.0, on, spec).await.cut_off.is_empty()
    }

    async fn against_copy(&self, state: &ClusterState, vm: &Vm, on: &Node, health: &Health) -> Option<String> {
        let obstacles = beside::obstacles(self.checker(state, health), vm, on).await;
        obstacles.into_iter().next().map(|first| first.what)
    }

    async fn replicas_to_move(&self, state: &ClusterState, vm: &Vm, from: NodeId, health: &Health) -> Vec<Along> {
        let found = beside::with_replicas(self.checker(state, health), vm, from).await;
        found.map(|(_, moves)| moves).unwrap_or_default()
    }

    async fn remnant(&self, vm: VmId, on: NodeId) -> Option<bool> {
        forward::ask(&self.0, on, ask::Remnant(vm)).await.flatten()
    }

    async fn target_of(
        &self,
        state: &ClusterState,
        health: &Health,
        scheduler: &Scheduler<'_>,
        vm: &Vm,
        from: NodeId,
    ) -> Result<NodeId, BoxError> {
        self.checker(state, health).place_for(scheduler, vm, from).await.map_err(BoxError::from)
    }

    async fn migrate(&self, vm: &str, to: &str) -> Result<(), BoxError> {
        self.migrate_vm(vm, MigrateVm::to(to)).await.map(drop).map_err(BoxError::from)
    }
}
