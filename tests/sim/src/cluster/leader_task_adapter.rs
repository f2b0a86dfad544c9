//! Adapts a simulated node for the real [leader tasks](pollux_leader).
//!
//! Host-local checks are RPCs over the network. Here every host accepts every guest once its incarnation is committed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_leader::{AutomaticMigration, LeaderContext, NodeHealthMap};
use pollux_link::{PeerAddress, QuicEndpoint, TrafficClass};
use pollux_raft::Consensus;
use pollux_stamps::IdGenerator;
use pollux_state::{
    ClusterState, Command, Proposal, UnixMs, VmCommand,
    id::{NodeId, VmId},
    node::Node,
    operation::MigrationOptions,
    placement::VmScheduler,
    vm::{Vm, VmSpec},
};
use pollux_wire::{rpc_error_codes::BoxError, rpc_method_numbers::FORWARD};

use super::host::SimHost;

/// Timeout for a reply from the log or another node.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct SimLeaderTaskAdapter {
    host: Arc<SimHost>,
    consensus: Consensus,
    endpoint: QuicEndpoint,
    ids: IdGenerator,
}

impl SimLeaderTaskAdapter {
    pub(super) fn new(host: Arc<SimHost>, consensus: Consensus, endpoint: QuicEndpoint, seed: u64) -> Self {
        Self { host, consensus, endpoint, ids: IdGenerator::seeded(seed) }
    }

    /// The reason why a node takes no guest now.
    async fn find_blocker(&self, on: NodeId) -> Option<String> {
        if on == self.host.id {
            return None;
        }
        let address = self.consensus.watch().borrow().state.nodes.get(&on).map(|node| node.address);
        let Some(address) = address else { return Some(format!("{on} is not in the cluster")) };
        let to = PeerAddress { node: on, address };
        let reply = self.endpoint.call(&to, TrafficClass::Bulk, FORWARD, Bytes::new(), RPC_TIMEOUT).await;
        reply.err().map(|error| error.to_string())
    }
}

impl LeaderContext for SimLeaderTaskAdapter {
    fn node(&self) -> NodeId {
        self.host.id
    }

    fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    fn now(&self) -> UnixMs {
        self.host.wall_ms()
    }

    fn proposal(&self, command: Command) -> Proposal {
        Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: self.ids.next_id(),
            proposer: self.host.id,
            at: self.now(),
            command,
        }
    }

    fn change(&self, command: Command) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let applied = self.consensus.propose(self.proposal(command), RPC_TIMEOUT).await?;
            Ok(applied.outcome.into_result().map(drop)?)
        })
    }

    fn read_state(&self) -> BoxFuture<'_, Arc<ClusterState>> {
        Box::pin(async move {
            // Without a quorum the last known state has to do, as on real hosts.
            let _ = self.consensus.linearizable_read(RPC_TIMEOUT).await;
            self.consensus.watch().borrow().state.clone()
        })
    }

    fn read_health(&self) -> BoxFuture<'_, NodeHealthMap> {
        Box::pin(async move {
            let health = self.consensus.liveness(RPC_TIMEOUT).await.ok()?;
            Some(health.into_iter().map(|health| (health.node, health)).collect::<BTreeMap<_, _>>())
        })
    }

    fn start_blocker<'a>(&'a self, on: NodeId, _: &'a VmSpec) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move { self.find_blocker(on).await })
    }

    fn secondary_blocker<'a>(
        &'a self,
        _: &'a ClusterState,
        _: &'a Vm,
        on: &'a Node,
        _: &'a NodeHealthMap,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move { self.find_blocker(on.id).await })
    }

    fn retained_memory(&self, vm: VmId, on: NodeId) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async move {
            let responds = self.find_blocker(on).await.is_none();
            self.host.recorder.retained.get(on, vm).filter(|_| responds).map(|_| true)
        })
    }

    fn migration_target<'a>(
        &'a self,
        _: &'a ClusterState,
        _: &'a NodeHealthMap,
        scheduler: &'a VmScheduler<'_>,
        vm: &'a Vm,
        from: NodeId,
    ) -> BoxFuture<'a, Result<NodeId, BoxError>> {
        Box::pin(async move {
            for node in scheduler.ranked_live(vm, from) {
                if self.find_blocker(node).await.is_none() {
                    return Ok(node);
                }
            }
            Err(scheduler.explain_no_live_fit(vm, from).into())
        })
    }

    fn migrate_automatically(&self, migration: AutomaticMigration) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let state = self.read_state().await;
            let vm = state.vms.get(&migration.vm).ok_or("the VM is gone")?;
            self.change(migrate_command(vm, migration.to)).await
        })
    }

    fn migrate<'a>(&'a self, vm: &'a str, to: &'a str) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(async move {
            let state = self.read_state().await;
            let known = state.vms.values().find(|known| known.spec.name == vm);
            let node = state.nodes.values().find(|node| node.name == to);
            let (Some(vm), Some(node)) = (known, node) else { return Err(format!("{vm} or {to} is gone").into()) };
            self.change(migrate_command(vm, node.id)).await
        })
    }
}

/// A live migration, as users begin it.
pub(super) fn migrate_command(vm: &Vm, to: NodeId) -> Command {
    let options =
        MigrationOptions { blackout_ms_max: 200, bandwidth: None, may_throttle: false, pause_throughout: false };
    VmCommand::BeginMigration { vm: vm.id, expect: vm.generation, to, options, migrating_volumes: Vec::new() }.into()
}
