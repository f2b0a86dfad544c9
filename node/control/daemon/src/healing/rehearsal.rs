//! Asks the hosts for what a [`Rehearsal`] needs to know, and reports its outcome with remedies.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::future::join_all;
use pollux_api::{ApiError, Problem, ProblemCode};
use pollux_healing::Observations;
use pollux_pools::PoolUsage;
use pollux_state::{
    ClusterState,
    feature_level::REHEARSAL_SINCE,
    ha_settings::HaSuspension,
    id::{NodeId, VmId},
    limits::PAIR_NODES_MIN,
    placement::{Circumstances, HostFacts, Obstacle, ObstacleKind, PlacementBlockerKind, Rehearsal, Remedy},
    vm::{Protection, Vm},
    volume::Volume,
};

use super::exposure::Exposure;
use crate::{
    cluster_handle::DownNodes, name_list_format::format_names, peers::rpc::ask, services::HealingService, visibility,
};

impl HealingService {
    /// Plays the loss of each host and rack, with what the hosts have now. Also returns the reports of their pools.
    pub(crate) async fn rehearse(
        &self,
        state: &ClusterState,
        seen: &Observations,
    ) -> Result<(Rehearsal, Vec<PoolUsage>), ApiError> {
        let down = seen.down();
        let (facts, pools) = tokio::join!(self.ask_hosts(state, &down), self.pool_reports(state, seen));
        let failed_pools = pools.iter().filter(|usage| usage.space.is_err()).map(|usage| usage.pool).collect();
        let voters = self.cluster.consensus.status().voters.iter().copied().collect();
        let given = Circumstances { now: seen.now, down, voters, hosts: HostFacts { failed_pools, ..facts } };

        let state = state.clone();
        pollux_http::blocking(move || (Rehearsal::play(&state, &given), pools)).await
    }

    /// The protected VMs that would not survive the loss of some node. It is empty if a rehearsal would add nothing to
    /// what `state` says of `vms`.
    pub(crate) async fn exposed_vms(
        &self,
        state: &ClusterState,
        vms: &[VmId],
    ) -> Result<Arc<BTreeSet<VmId>>, ApiError> {
        let mut vms = vms.iter().filter_map(|id| state.vms.get(id));
        if !vms.any(|vm| vm.must_survive() && !state.is_unprotected(vm)) {
            return Ok(Arc::default());
        }
        let applied = self.cluster.consensus.watch().borrow().applied;
        self.latest_exposure.at(applied, Box::pin(self.find_exposure())).await
    }

    async fn find_exposure(&self) -> Result<Exposure, ApiError> {
        let health = self.cluster.health().await;
        let view = self.cluster.consensus.watch().borrow().clone();
        let vms = if health.is_some() {
            self.rehearse(&view.state, &self.observations(&health)).await?.0.exposed_vms()
        } else {
            // Without a leader, nobody decides a failover.
            view.state.vms.values().filter(|vm| vm.must_survive()).map(|vm| vm.id).collect()
        };
        Ok(Exposure { vms: Arc::new(vms), applied: view.applied })
    }

    /// Asks each host that is up about the requirements of all protected VMs, in one RPC.
    pub(crate) async fn ask_hosts(&self, state: &ClusterState, down: &DownNodes) -> HostFacts {
        let mut facts = HostFacts::default();
        let required = Vec::from_iter(Rehearsal::requirements(state));
        if required.is_empty() || state.level < REHEARSAL_SINCE {
            return facts;
        }

        let hosts: Vec<NodeId> = state.hosts().map(|host| host.id).filter(|host| !down.contains(host)).collect();
        let queries = hosts.iter().map(|host| self.peers.query(*host, ask::Suitability(required.clone())));
        for (host, answer) in hosts.iter().zip(join_all(queries).await) {
            match answer {
                Some(answer) => {
                    facts.unmet.insert(*host, answer.unmet.into_iter().collect());
                    facts.available_mib.extend(answer.available_mib.map(|mib| (*host, mib)));
                }
                None => facts.silent.extend([host]),
            }
        }
        facts
    }
}

/// The losses that protected VMs would not survive. It names only VMs that the caller may see, and omits the
/// causes that the cluster's status reports anyway.
pub(crate) fn cluster_problems(state: &ClusterState, rehearsal: &Rehearsal) -> Vec<Problem> {
    problems(state, rehearsal, |vm, obstacle| {
        visibility::vm(vm) && !has_vm_problem(vm, obstacle) && !has_cluster_problem(state, obstacle)
    })
}

/// The losses that one VM would not survive.
pub(crate) fn vm_problems(state: &ClusterState, rehearsal: &Rehearsal, id: VmId) -> Vec<Problem> {
    problems(state, rehearsal, |vm, obstacle| vm.id == id && !has_vm_problem(vm, obstacle))
}

/// The obstacles that `is_shown` selects. VMs with the same reason and remedy share a problem.
fn problems(state: &ClusterState, rehearsal: &Rehearsal, is_shown: impl Fn(&Vm, &Obstacle) -> bool) -> Vec<Problem> {
    let mut groups = BTreeMap::<(&str, String), (BTreeSet<String>, BTreeSet<&str>)>::new();
    for (node, plan) in &rehearsal.nodes {
        for (vm, obstacle) in &plan.stays_down {
            if let Some(vm) = state.vms.get(vm).filter(|vm| is_shown(vm, obstacle)) {
                let (nodes, vms) = groups.entry((&obstacle.message, remedy(state, obstacle))).or_default();
                nodes.insert(state.node_name(*node));
                vms.insert(&vm.spec.name);
            }
        }
    }

    let report = groups.into_iter().map(|((reason, remedy), (nodes, vms))| {
        let lost = Vec::from_iter(nodes.iter().map(String::as_str)).join(" or ");
        let what = format!("if node {lost} is lost, {} cannot run: {reason}", format_names("VM", vms.iter().copied()));
        Problem::new(ProblemCode::NoRestartTarget, what, remedy).nodes(nodes).vms(vms)
    });
    report.collect()
}

/// The names of the protected VMs that would not survive the loss of some node.
pub(crate) fn exposed_vms(state: &ClusterState, rehearsal: &Rehearsal) -> Vec<String> {
    let name = |vm: VmId| Some(state.vms.get(&vm)?.spec.name.clone());
    rehearsal.exposed_vms().into_iter().filter_map(name).collect()
}

/// True for a lockstep VM that is reported as lacking its secondary.
fn has_vm_problem(vm: &Vm, obstacle: &Obstacle) -> bool {
    obstacle.kind == ObstacleKind::NoLease && vm.protection == Protection::Lockstep
}

/// True if the cause is a node that is down, or suspended healing.
fn has_cluster_problem(state: &ClusterState, obstacle: &Obstacle) -> bool {
    match obstacle.kind {
        ObstacleKind::SecondaryLost | ObstacleKind::Suspended(_) => true,
        // With enough nodes, it is a voter that is down or missing.
        ObstacleKind::NoQuorum => state.nodes.len() >= PAIR_NODES_MIN,
        ObstacleKind::NoLease | ObstacleKind::Volume(_) | ObstacleKind::VolumeDown(_) | ObstacleKind::Placement(_) => {
            false
        }
    }
}

/// What removes an obstacle.
pub(crate) fn remedy(state: &ClusterState, obstacle: &Obstacle) -> String {
    let volume_name = |id| state.volumes.get(&id).map_or("", |volume| volume.name.as_str());
    match obstacle.remedy(state) {
        Some(Remedy::SetReplicas { volume, count }) => {
            format!("give it a replica on another host: `pollux volume set {} --replicas {count}`", volume_name(volume))
        }
        Some(Remedy::Undrain(node)) => {
            format!("end that drain when the maintenance is over: `pollux node undrain {}`", state.node_name(node))
        }
        Some(Remedy::ResumeHealing) => "end the pause: `pollux cluster resume-healing`".to_owned(),
        None => advice(state, obstacle.kind),
    }
}

/// What a person can do about an obstacle that no single command removes.
fn advice(state: &ClusterState, obstacle: ObstacleKind) -> String {
    let advice = match obstacle {
        ObstacleKind::Volume(id) => {
            return state.volumes.get(&id).map(|volume| volume_advice(state, volume)).unwrap_or_default();
        }
        ObstacleKind::VolumeDown(id) => {
            let name = state.volumes.get(&id).map_or("", |volume| &volume.name);
            return format!("bring back a host or a pool that has it in sync; `pollux volume show {name}` lists them");
        }
        ObstacleKind::SecondaryLost => "bring one of its two hosts back",
        ObstacleKind::NoLease => "wait: its host confirms the protection within a second, if it has a quorum",
        ObstacleKind::NoQuorum if state.nodes.len() >= PAIR_NODES_MIN => {
            "bring back the voters that are missing; see `pollux cluster status`"
        }
        ObstacleKind::NoQuorum => "add a third node, or a witness: `pollux cluster token --node NAME --witness`",
        ObstacleKind::Suspended(HaSuspension::Storm { .. }) => {
            "check the hosts; if they are really off: `pollux cluster resume-healing --despite-storm 30m`"
        }
        ObstacleKind::Suspended(_) => "end the shutdown: `pollux cluster start`",
        ObstacleKind::Placement(blocker) => match blocker.map(|(_, kind)| kind) {
            None | Some(PlacementBlockerKind::Witness) => "add a host",
            Some(PlacementBlockerKind::Peer) => "bring that host back",
            Some(PlacementBlockerKind::Memory) => {
                "free memory on another host, or disable the protection of less important VMs: \
                 `pollux vm protect NAME none`"
            }
            Some(
                PlacementBlockerKind::Affinity
                | PlacementBlockerKind::Label
                | PlacementBlockerKind::Apart
                | PlacementBlockerKind::Together,
            ) => "change the affinity rules (`pollux vm place NAME`), or add a host that they allow",
            Some(_) => "fix that on the host; `pollux vm why NAME` shows what each host lacks",
        },
    };
    advice.to_owned()
}

fn volume_advice(state: &ClusterState, volume: &Volume) -> String {
    let name = &volume.name;
    if state.is_on_one_host(volume) {
        format!("move one of its replicas to another host: `pollux volume move {name} --from NODE:POOL --to NODE:POOL`")
    } else {
        format!("see `pollux volume show {name}` for the state of its replicas; one that works again resyncs by itself")
    }
}
