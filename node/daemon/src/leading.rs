//! This daemon as the [leader's work](pollux_leader) sees it.

use std::sync::Arc;

use futures::future::BoxFuture;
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

    fn change(&self, command: Command) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move { self.propose(command).await.map(drop).map_err(BoxError::from) })
    }

    fn read_state(&self) -> BoxFuture<'_, Arc<ClusterState>> {
        Box::pin(async move { self.state().await })
    }

    fn read_health(&self) -> BoxFuture<'_, Health> {
        Box::pin(async move { self.health().await })
    }

    fn against_start<'a>(&'a self, on: NodeId, spec: &'a VmSpec) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            match forward::ask(&self.0, on, ask::CanRun(spec.clone())).await {
                Some(obstacles) => obstacles.into_iter().next().map(|first| first.what),
                None => Some("the node does not respond".to_owned()),
            }
        })
    }

    fn is_cut_off<'a>(&'a self, on: NodeId, spec: &'a VmSpec) -> BoxFuture<'a, bool> {
        Box::pin(async move { !forward::reach(&self.0, on, spec).await.cut_off.is_empty() })
    }

    fn against_copy<'a>(
        &'a self,
        state: &'a ClusterState,
        vm: &'a Vm,
        on: &'a Node,
        health: &'a Health,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let obstacles = beside::obstacles(self.checker(state, health), vm, on).await;
            obstacles.into_iter().next().map(|first| first.what)
        })
    }

    fn replicas_to_move<'a>(
        &'a self,
        state: &'a ClusterState,
        vm: &'a Vm,
        from: NodeId,
        health: &'a Health,
    ) -> BoxFuture<'a, Vec<Along>> {
        Box::pin(async move {
            let found = beside::with_replicas(self.checker(state, health), vm, from).await;
            found.map(|(_, moves)| moves).unwrap_or_default()
        })
    }

    fn remnant(&self, vm: VmId, on: NodeId) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async move { forward::ask(&self.0, on, ask::Remnant(vm)).await.flatten() })
    }

    fn target_of<'a>(
        &'a self,
        state: &'a ClusterState,
        health: &'a Health,
        scheduler: &'a Scheduler<'_>,
        vm: &'a Vm,
        from: NodeId,
    ) -> BoxFuture<'a, Result<NodeId, BoxError>> {
        Box::pin(
            async move { self.checker(state, health).place_for(scheduler, vm, from).await.map_err(BoxError::from) },
        )
    }

    fn migrate<'a>(&'a self, vm: &'a str, to: &'a str) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(async move { self.migrate_vm(vm, MigrateVm::to(to)).await.map(drop).map_err(BoxError::from) })
    }
}
