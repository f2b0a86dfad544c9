//! Implements the daemon interface that the [leader tasks](pollux_leader) use.

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use pollux_api::{BLACKOUT_MS_DEFAULT, MigrateVm, MigrationStorageMode};
use pollux_healing::{Observations, balance::CpuLoad};
use pollux_leader::{AutomaticMigration, LeaderContext, NodeHealthMap};
use pollux_raft::Consensus;
use pollux_state::{
    ClusterState, Command, Proposal, UnixMs, VmCommand,
    id::{NodeId, VmId},
    node::Node,
    operation::{MigrationOptions, VolumeMigratingWithVm},
    placement::{HostFacts, VmScheduler},
    vm::{Vm, VmSpec},
};
use pollux_wire::rpc_error_codes::BoxError;

use crate::{
    cluster_handle::ClusterHandle,
    peers::{rpc::ask, rpc_client::PeerClient},
    services::{HealingService, VmService},
    storage::StorageMigrationOptions,
    vms::secondary_candidates,
};

/// The services that the leader's tasks use.
pub(crate) struct LeaderAdapter {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) healing: Arc<HealingService>,
    pub(crate) vms: Arc<VmService>,
}

impl LeaderContext for LeaderAdapter {
    fn node(&self) -> NodeId {
        self.cluster.identity.node()
    }

    fn consensus(&self) -> &Consensus {
        &self.cluster.consensus
    }

    fn now(&self) -> UnixMs {
        self.cluster.wall.now()
    }

    fn proposal(&self, command: Command) -> Proposal {
        self.cluster.proposal(command)
    }

    fn change(&self, command: Command) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move { self.cluster.propose(command).await.map(drop).map_err(BoxError::from) })
    }

    fn read_state(&self) -> BoxFuture<'_, Arc<ClusterState>> {
        Box::pin(self.cluster.current_state())
    }

    fn read_health(&self) -> BoxFuture<'_, NodeHealthMap> {
        Box::pin(self.cluster.health())
    }

    fn start_blocker<'a>(&'a self, on: NodeId, spec: &'a VmSpec) -> BoxFuture<'a, Option<String>> {
        Box::pin(self.vms.start_blocker(on, spec))
    }

    fn host_facts<'a>(&'a self, state: &'a ClusterState, down: &'a BTreeSet<NodeId>) -> BoxFuture<'a, HostFacts> {
        Box::pin(self.healing.ask_hosts(state, down))
    }

    fn cut_off_bridges<'a>(&'a self, on: NodeId, spec: &'a VmSpec) -> BoxFuture<'a, BTreeSet<String>> {
        Box::pin(self.vms.cut_off_bridges(on, spec))
    }

    fn observe_storage<'a>(&'a self, state: &'a ClusterState, seen: &'a mut Observations) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let pools = self.healing.pool_reports(state, seen).await;
            self.healing.add_storage_observations(state, &pools, seen).await;
        })
    }

    fn cpu_load<'a>(&'a self, state: &'a ClusterState, seen: &'a Observations) -> BoxFuture<'a, CpuLoad> {
        Box::pin(self.healing.measure_cpu(state, seen))
    }

    /// Commits a migration that the leader has planned by itself, after the same checks as for a user's. `trigger` is
    /// the reason that users see.
    fn migrate_automatically(&self, migration: AutomaticMigration) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let AutomaticMigration { vm, from, to, trigger, is_urgent } = migration;
            let state = self.cluster.current_state().await;
            let health = self.cluster.health().await;
            // The plan was made from an earlier state. It is void if the VM has since left `from`.
            let vm = state.vms.get(&vm).filter(|vm| vm.phase.owner().is_some_and(|owner| owner.node == from));
            let outdated = "the VM has left its host, or the target was removed";
            let vm = vm.ok_or(outdated)?;
            let to = state.nodes.get(&to).ok_or(outdated)?;

            // An urgent migration does not wait for its volumes to be copied.
            let is_remote = is_urgent && state.unsynced_volume_on(&vm.spec, to.id).is_some();
            let storage = if is_remote { MigrationStorageMode::RemoteStorage } else { MigrationStorageMode::Auto };
            let storage_options = StorageMigrationOptions { storage, pool: None, is_automatic: true };
            let migrating_volumes =
                self.vms.preflight_checker(&state, &health).check_migration(vm, to, &storage_options).await?;

            let options = MigrationOptions {
                blackout_ms_max: BLACKOUT_MS_DEFAULT,
                bandwidth: None,
                // Only an urgent migration may slow the guest down. `pause_throughout` would pause it for the whole
                // copy.
                may_throttle: is_urgent,
                pause_throughout: false,
            };
            // `migrating_volumes` are the volumes that migrate with the VM. With `expect`, the log refuses if its owner
            // has changed.
            let command =
                VmCommand::BeginMigration { vm: vm.id, expect: vm.generation, to: to.id, options, migrating_volumes }
                    .into();
            if !is_urgent {
                let after = self.cluster.dry_run(&state, [&command])?;
                if let Some(reason) = self.healing.exposed_by(&state, &after).await?.into_values().next() {
                    return Err(format!("a protected VM would no longer survive: {reason}").into());
                }
            }
            self.cluster.propose_because(command, Some(trigger)).await?;
            Ok(())
        })
    }

    /// The first reason why `on` cannot be this VM's secondary, if there is any.
    fn secondary_blocker<'a>(
        &'a self,
        state: &'a ClusterState,
        vm: &'a Vm,
        on: &'a Node,
        health: &'a NodeHealthMap,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let blockers =
                secondary_candidates::secondary_blockers(self.vms.preflight_checker(state, health), vm, on).await;
            blockers.into_iter().next().map(|first| first.what)
        })
    }

    /// The storage migrations after which another node could replace `from` as the VM's secondary. Empty if no node can
    /// take the replicas.
    fn replicas_to_migrate<'a>(
        &'a self,
        state: &'a ClusterState,
        vm: &'a Vm,
        from: NodeId,
        health: &'a NodeHealthMap,
    ) -> BoxFuture<'a, Vec<VolumeMigratingWithVm>> {
        Box::pin(async move {
            let found =
                secondary_candidates::plan_replacement(self.vms.preflight_checker(state, health), vm, from).await;
            found.map(|(_, moves)| moves).unwrap_or_default()
        })
    }

    fn retained_memory(&self, vm: VmId, on: NodeId) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async move { self.peers.query(on, ask::RetainedMemory(vm)).await.flatten() })
    }

    fn migration_target<'a>(
        &'a self,
        state: &'a ClusterState,
        health: &'a NodeHealthMap,
        scheduler: &'a VmScheduler<'_>,
        vm: &'a Vm,
        from: NodeId,
    ) -> BoxFuture<'a, Result<NodeId, BoxError>> {
        Box::pin(async move { Ok(self.vms.preflight_checker(state, health).choose_target(scheduler, vm, from).await?) })
    }

    fn migrate<'a>(&'a self, vm: &'a str, to: &'a str) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(async move { self.vms.migrate_vm(vm, MigrateVm::to(to)).await.map(drop).map_err(BoxError::from) })
    }
}
