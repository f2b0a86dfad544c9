//! Shows nodes, drains them, and sets their labels, racks and memory budgets.

use std::collections::BTreeSet;

use pollux_api::{ApiError, DrainNode, NodeView, SetMemoryBudget, SetNodeLabelsRequest, SetNodeRack};
use pollux_state::{Command, id::VmId, node::DrainSpec};

use crate::{
    name_lookup::{find_node, find_vm},
    peers::rpc::ask,
    services::NodeService,
    views::ApiViewBuilder,
};

impl NodeService {
    pub(crate) async fn nodes(&self) -> Result<Vec<NodeView>, ApiError> {
        let state = self.cluster.applied();
        let health = self.cluster.health().await;
        let status = self.cluster.consensus.status();
        let builder = ApiViewBuilder { state: &state, consensus: &status, health: health.as_ref() };
        let mut nodes: Vec<NodeView> = state.nodes.values().map(|node| builder.node(node)).collect();
        nodes.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(nodes)
    }

    pub(crate) async fn node(&self, name: &str) -> Result<NodeView, ApiError> {
        let state = self.cluster.applied();
        let health = self.cluster.health().await;
        let status = self.cluster.consensus.status();
        let builder = ApiViewBuilder { state: &state, consensus: &status, health: health.as_ref() };
        let node = find_node(&state, name)?;
        let mut view = builder.node(node);
        // Only the node itself counts the requests from other nodes that it has rejected.
        view.refused = self.peers.query(node.id, ask::RejectedRequests).await;
        Ok(view)
    }

    pub(crate) async fn drain_node(&self, name: &str, request: DrainNode) -> Result<NodeView, ApiError> {
        let state = self.cluster.current_state().await;
        let node = find_node(&state, name)?.id;
        let exempt_vms = request.without.iter().map(|name| find_vm(&state, name).map(|vm| vm.id));
        let exempt_vms: BTreeSet<VmId> = exempt_vms.collect::<Result<_, _>>()?;
        self.vms.check_drainable(name, &request.without).await?;

        let deadline =
            request.within_s.map(|within| self.cluster.wall.now().saturating_add(within.saturating_mul(1000)));
        // Only the leader sets `timed_out_op`, when the deadline has passed.
        let options = DrainSpec {
            reason: request.reason,
            deadline,
            exempt_vms,
            timed_out_op: None,
            evacuates_replicas: request.replicas,
        };
        self.cluster.propose(Command::DrainNode { node, drain: Some(options) }).await?;
        self.node(name).await
    }

    pub(crate) async fn undrain_node(&self, name: &str) -> Result<NodeView, ApiError> {
        let node = find_node(&*self.cluster.current_state().await, name)?.id;
        self.cluster.propose(Command::DrainNode { node, drain: None }).await?;
        self.node(name).await
    }

    pub(crate) async fn label_node(&self, name: &str, request: SetNodeLabelsRequest) -> Result<NodeView, ApiError> {
        let node = find_node(&*self.cluster.current_state().await, name)?.id;
        self.vms
            .healing
            .propose_if_safe(Command::LabelNode { node, labels: request.labels.into_iter().collect() })
            .await?;
        self.node(name).await
    }

    pub(crate) async fn set_memory_budget(&self, name: &str, request: SetMemoryBudget) -> Result<NodeView, ApiError> {
        let node = find_node(&*self.cluster.current_state().await, name)?.id;
        self.vms.healing.propose_if_safe(Command::SetMemoryBudget { node, mib: request.mib }).await?;
        self.node(name).await
    }

    pub(crate) async fn set_rack(&self, name: &str, request: SetNodeRack) -> Result<NodeView, ApiError> {
        let node = find_node(&*self.cluster.current_state().await, name)?.id;
        self.cluster.propose(Command::SetRack { node, rack: request.rack }).await?;
        self.node(name).await
    }
}
