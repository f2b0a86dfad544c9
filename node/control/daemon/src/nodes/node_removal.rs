//! Removes a node, and releases the VMs of a lost one.
//!
//! Each step is a separate, repeatable log entry that compares the state with what the operator saw. After an
//! interruption, the operator reruns the command.

use std::{collections::BTreeMap, time::Duration};

use pollux_api::{ApiError, ErrorCode, LostHostDeclaration, ReleaseLostVmRequest, RemoveNode, RemovedView, VmView};
use pollux_raft::{LivenessVerdict, LostLogEntries, OwnNodeRemovalEvidence};
use pollux_state::{
    ClusterState, Command, VmCommand,
    id::{Generation, Incarnation, NodeId, Owner, ReplicaId},
    limits::LOST_AFTER_MS,
    node::Node,
    vm::{Vm, VmOwnershipPhase},
    volume::Volume,
};
use pollux_state_dir::dir::{self, NodeConfigFile, StateDir};

use crate::{
    cluster_handle::ClusterHandle,
    error::DaemonRunError,
    name_list_format::format_names,
    name_lookup::{find_node, find_vm},
    nodes::dead_host_problems,
    services::NodeService,
    storage::{self, DataLossPlan, DataLossStep},
};

/// Longest wait of a removed node until the log no longer needs its vote, in milliseconds.
const LEAVE_TIMEOUT_MS: u64 = 10_000;

impl NodeService {
    pub(crate) async fn release_lost_vm(&self, name: &str, request: ReleaseLostVmRequest) -> Result<VmView, ApiError> {
        let vm = find_vm(&*self.cluster.current_state().await, name)?.id;
        let expect = Generation(request.generation);
        self.cluster
            .propose(Command::Vm(VmCommand::ReleaseFromLostHost { vm, expect, operator: request.operator }))
            .await?;
        self.vms.vm_view_by_name(name).await
    }

    /// Removes a node from the cluster. If the operator declares it lost, its VMs are released first.
    pub(crate) async fn remove_member(&self, name: &str, request: RemoveNode) -> Result<RemovedView, ApiError> {
        let state = self.cluster.current_state().await;
        let node = find_node(&state, name)?;
        self.check_ca_key_survives(&state, node).await?;
        // The node's stopped VMs need a new home. The report calls it the heir.
        let Some(new_home) = fallback_home(&state, node.id, self.cluster.identity.node()) else {
            let message = format!(
                "{name} is the last node of the cluster that runs VMs; to dissolve the cluster, stop \
        its daemon and delete its state directory"
            );
            return Err(ApiError::new(ErrorCode::NodeInUse, message).node(name));
        };

        let mut view = RemovedView { node: node.name.clone(), id: node.id.0, ..RemovedView::default() };
        // This is the incarnation that the operator saw. The log refuses the removal if the daemon has restarted since.
        let incarnation = Incarnation(request.incarnation);
        let lost = request.lost.is_some();
        let command = Command::RemoveNode { node: node.id, expected_incarnation: incarnation, new_home, lost };
        if let Some(lost) = request.lost {
            self.clear_lost_node(&state, node.id, lost, &command, &mut view)
                .await
                .map_err(|error| with_released_vms(&view, error))?;
        } else if let Ok(removed) = self.cluster.dry_run(&state, [&command]) {
            // A lost node protects nothing any more. If the dry run is refused, the leader gives the better reason.
            self.vms.healing.check_safe(&state, &removed).await?;
        }

        // The report names the VMs that get a new home, and the volumes that lose a replica.
        let is_inherited = |vm: &&Vm| vm.home == node.id && !view.deleted_vms.contains(&vm.spec.name);
        view.inherited = state.vms.values().filter(is_inherited).map(|vm| vm.spec.name.clone()).collect();
        let loses_replica = |volume: &&Volume| {
            let is_on_node = |replica: &ReplicaId| state.node_of_replica(volume, *replica) == Some(node.id);
            volume.replicas.keys().any(is_on_node) && !view.deleted_volumes.contains(&volume.name)
        };
        view.poorer = state.volumes.values().filter(loses_replica).map(|volume| volume.name.clone()).collect();
        view.heir = state.name_of(new_home).unwrap_or_default().to_owned();

        self.cluster.propose(command).await.map_err(|error| with_released_vms(&view, error))?;
        Ok(view)
    }

    /// Refuses to remove a live node that alone holds the CA's key: only a holder of the key can admit nodes, and a
    /// live node can still pass on a copy. A lost key stays lost.
    async fn check_ca_key_survives(&self, state: &ClusterState, node: &Node) -> Result<(), ApiError> {
        let is_only_holder =
            node.holds_ca_key && !state.nodes.values().any(|other| other.holds_ca_key && other.id != node.id);
        if !is_only_holder {
            return Ok(());
        }

        let Some(health) = self.cluster.health().await else {
            let message = format!("it is unknown whether {}, which alone has the CA key, is alive", node.name);
            let hint = "try again in a moment; see `pollux cluster status`";
            return Err(ApiError::new(ErrorCode::NoQuorum, message).node(&node.name).hint(hint));
        };
        let is_alive = health.get(&node.id).is_some_and(|health| health.verdict != LivenessVerdict::Down);
        if !is_alive {
            return Ok(());
        }

        let message = format!("only {} has the cluster's CA key: without it no host could join any more", node.name);
        Err(ApiError::new(ErrorCode::NodeInUse, message)
            .node(&node.name)
            .hint("copy the key to another node first: `pollux cluster share-key --with NODE`"))
    }

    /// Releases all VMs of a lost node and, with `give_up_data`, abandons the data that only it has. Nothing is done
    /// unless the operator saw the current generation of each VM, and the `last` step would succeed.
    async fn clear_lost_node(
        &self,
        state: &ClusterState,
        node: NodeId,
        lost: LostHostDeclaration,
        last: &Command,
        view: &mut RemovedView,
    ) -> Result<(), ApiError> {
        let LostHostDeclaration { operator, vms: expected, give_up_data } = lost;
        let releases = plan_releases(state, node, &operator, &expected)?;

        // Dry-run all steps, so that none runs if the last would be rejected.
        let released = self.cluster.dry_run(state, releases.iter().map(|release| &release.command))?;
        let abandoned = if give_up_data {
            storage::plan_data_loss(&self.cluster, released, node, &operator, &self.cluster.down_nodes().await)?
        } else {
            check_no_data_loss(&released, node)?;
            DataLossPlan { final_state: released, ..DataLossPlan::default() }
        };
        self.cluster.dry_run(&abandoned.final_state, [last])?;
        // Giving up data cannot be undone, so the node must be known as lost before anything is committed.
        if !abandoned.steps.is_empty() {
            self.check_unresponsive(state, node).await?;
        }

        for release in releases {
            self.cluster.propose(release.command).await?;
            let done = if release.is_take_back { &mut view.taken_back } else { &mut view.released };
            done.push(release.vm.to_owned());
        }

        let total = abandoned.steps.len();
        for (done, step) in abandoned.steps.into_iter().enumerate() {
            let taken = match step {
                DataLossStep::Propose(command) => self.propose_abandon_step(node, *command).await,
                // The VM's firmware variables or TPM state were lost with the node, so it gets a new volume for them.
                DataLossStep::ReplaceNvram(renewal) => {
                    self.volumes
                        .propose_with_nvram(std::slice::from_ref(&renewal.volume), |created| renewal.command(created))
                        .await
                }
            };
            taken.map_err(|error| with_step_count(error, done, total))?;
        }

        view.released.extend(abandoned.stopped);
        view.released.retain(|vm| !abandoned.vms.contains(vm));
        view.older = abandoned.stale_copy;
        view.deleted_volumes = abandoned.volumes;
        view.deleted_vms = abandoned.vms;
        view.new_firmware = abandoned.new_firmware;
        view.new_tpm = abandoned.new_tpm;
        Ok(())
    }

    /// Commits one step of abandoning a lost node's data. The leader rejects it if the node has returned.
    async fn propose_abandon_step(&self, lost: NodeId, command: Command) -> Result<(), ApiError> {
        let step = self.cluster.proposal(command);
        self.cluster.submit(step, Some(lost)).await?;
        Ok(())
    }

    /// Refuses to abandon the data of a node with recent heartbeats, before any VM is released. Each step checks again.
    async fn check_unresponsive(&self, state: &ClusterState, node: NodeId) -> Result<(), ApiError> {
        let name = state.name_of(node).unwrap_or_default();
        let health = self.cluster.health().await;
        let Some(health) = health.as_ref().and_then(|all| all.get(&node)) else {
            let message = format!("it is unknown whether {name} is lost, and its data is kept");
            let hint = "try again in a moment; see `pollux cluster status`";
            return Err(ApiError::new(ErrorCode::NoQuorum, message).node(name).hint(hint));
        };

        let (message, hint) = match health.verdict {
            // After this long, the kernel has fenced the host's guests even if it still runs (safety rule 5).
            LivenessVerdict::Down if health.silent_ms >= LOST_AFTER_MS => return Ok(()),
            LivenessVerdict::Alive => (
                format!("{name} is alive: none of its data has to be given up"),
                format!("migrate its volumes away, then remove it without --lost: `pollux node remove {name}`"),
            ),
            LivenessVerdict::Suspect | LivenessVerdict::Down => (
                format!("{name} has been unresponsive for only {} s, so its data is kept", health.silent_ms / 1000),
                "try again in a moment, if its host is lost".to_owned(),
            ),
        };
        Err(ApiError::new(ErrorCode::InvalidNodeState, message).node(name).hint(hint))
    }
}

/// The step that takes one VM away from a lost node.
struct VmRelease<'a> {
    vm: &'a str,
    /// The VM resumes on the source of its unfinished migration.
    is_take_back: bool,
    command: Command,
}

/// Plans a step for each VM of the lost `node`. `seen` has the generations that the operator saw, by VM name.
fn plan_releases<'a>(
    state: &'a ClusterState,
    node: NodeId,
    operator: &str,
    seen: &BTreeMap<String, u64>,
) -> Result<Vec<VmRelease<'a>>, ApiError> {
    let mut releases = Vec::new();
    for vm in state.vms_owned_by(node) {
        let name = &vm.spec.name;
        // The operator's declaration covers only what they saw. A new generation may mean that the host is alive.
        if seen.get(name) != Some(&vm.generation.0) {
            let message = format!("VM {name} has changed since you looked; nothing was done");
            let hint = "check the VMs again with `pollux vm list`, then repeat the command";
            return Err(ApiError::new(ErrorCode::ConcurrentModification, message).vm(name).hint(hint));
        }

        // The migration source has a complete copy, which resumes where it was paused.
        // That copy is gone if the source's daemon has restarted since.
        let survives = |source: Owner| source.node != node && state.is_current_incarnation(source);
        let is_take_back = matches!(vm.phase, VmOwnershipPhase::SwitchedOver { from, .. } if survives(from));
        let operator = operator.to_owned();
        let command = if is_take_back {
            VmCommand::TakeBack { vm: vm.id, expect: vm.generation, operator }
        } else {
            VmCommand::ReleaseFromLostHost { vm: vm.id, expect: vm.generation, operator }
        };
        releases.push(VmRelease { vm: name, is_take_back, command: command.into() });
    }
    Ok(releases)
}

/// Refuses to remove a lost node with unique data, which needs explicit consent.
fn check_no_data_loss(state: &ClusterState, node: NodeId) -> Result<(), ApiError> {
    let only = format_names("volume", storage::only_on(state, node).map(|volume| volume.name.as_str()));
    if only.is_empty() {
        return Ok(());
    }

    let name = state.name_of(node).unwrap_or_default();
    let error = ApiError::new(ErrorCode::DataLossRisk, format!("only {name} has all of {only}; nothing was done"))
        .node(name)
        .hint(format!("bring {name} back. {}", dead_host_problems::removal_advice(state, node, name)));
    Err(storage::only_on(state, node).fold(error, |error, volume| error.volume(&volume.name)))
}

/// The new home for stopped VMs of `node`: the operator's node `here`, or else the oldest host that has started.
fn fallback_home(state: &ClusterState, node: NodeId, here: NodeId) -> Option<NodeId> {
    let others = || state.hosts().filter(|other| other.id != node);
    if others().any(|other| other.id == here) {
        return Some(here);
    }
    // A host keeps the default incarnation until its daemon first starts.
    let started = others().find(|other| other.incarnation != Incarnation::default());
    started.or_else(|| others().next()).map(|other| other.id)
}

/// Adds the steps that were done before an error to its message.
fn with_released_vms(view: &RemovedView, mut error: ApiError) -> ApiError {
    let done: Vec<&str> = view.released.iter().chain(&view.taken_back).map(String::as_str).collect();
    if !done.is_empty() {
        error.message = format!("{} ({} released before that)", error.message, done.join(", "));
    }
    error
}

/// Adds to an error how many steps of abandoning data were completed.
fn with_step_count(mut error: ApiError, done: usize, steps: usize) -> ApiError {
    if done > 0 {
        error.message =
            format!("{} ({done} of {steps} steps to continue without its data were done before that)", error.message);
    }
    error
}

/// Waits until this node is removed. Returns the daemon's exit reason.
pub(crate) async fn wait_removed(cluster: &ClusterHandle) -> DaemonRunError {
    let name = cluster.identity.name().to_owned();
    let how = match cluster.consensus.wait_for_removal().await {
        OwnNodeRemovalEvidence::Committed => "the cluster decided it".to_owned(),
        OwnNodeRemovalEvidence::RejectedByPeer(by) => format!("another node refuses it ({by})"),
    };
    tracing::error!(node = name, how, "this node was removed from the cluster; stopping its VMs and this daemon");
    DaemonRunError::Removed { name, how }
}

/// Waits until the leader shows that this node's log lacks entries that the node had acknowledged. Returns the reason
/// for the daemon to end and not to start again.
pub(crate) async fn wait_log_loss(cluster: &ClusterHandle, dir: &StateDir, node: &NodeConfigFile) -> DaemonRunError {
    let LostLogEntries { last, acknowledged } = cluster.consensus.wait_for_lost_entries().await;
    let name = cluster.identity.name().to_owned();
    let what = format!("its log ends at entry {last}, but it had acknowledged entry {acknowledged}");
    tracing::error!(node = name, what, "this node's log has lost entries; this daemon is exiting");

    // The mark keeps later daemons from starting: this node's vote could undo committed entries (safety rule 23).
    let marked = NodeConfigFile { forgot: Some(what.clone()), ..node.clone() };
    if let Err(error) = dir::write_json(&dir.node_file(), &marked) {
        tracing::warn!(
            %error,
            "the loss of log entries could not be recorded; the leader reports it again at the next start"
        );
    }
    DaemonRunError::LogEntriesLost { name, what }
}

/// Keeps a removed node up until its removal no longer needs its vote.
pub(crate) async fn leave(cluster: &ClusterHandle) {
    if !cluster.consensus.wait_for_demotion(Duration::from_millis(LEAVE_TIMEOUT_MS)).await {
        tracing::warn!("the cluster may still need this node's vote; if it has no quorum now, start this daemon again");
    }
}
