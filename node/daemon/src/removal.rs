//! Removal of a node, and release of the VMs that a lost node owned: the log entries behind the API's verbs, and their
//! order.
//!
//! Each step is a log entry of its own that compares the state with what the operator saw, and each can be repeated:
//! after an interruption between two steps, the operator repeats the command.

use std::{sync::Arc, time::Duration};

use pollux_api::{ApiError, ErrorCode, Lost, ReleaseVm, RemoveNode, RemovedView, VmView};
use pollux_home::dir::{self, Dir, NodeFile};
use pollux_raft::{Forgotten, Removal, Verdict};
use pollux_state::{
    ClusterState, Command, VmCommand,
    id::{Generation, Incarnation, NodeId, ReplicaId},
    limits::LOST_AFTER_MS,
    node::Node,
    vm::{Phase, Vm},
    volume::Volume,
};

use super::{
    dead_hosts,
    names::named,
    storage::{self, GiveUp, GivenUp},
};
use crate::{
    api::{Api, proposal, put_while_lost, try_out},
    daemon::Daemon,
    error::RunError,
    lookup::{node_named, vm_named},
};

/// Longest wait of a removed node until the log no longer needs its vote, in milliseconds.
const LET_GO_MS_MAX: u64 = 10_000;

impl Api {
    pub(super) async fn release(&self, name: &str, request: ReleaseVm) -> Result<VmView, ApiError> {
        let vm = vm_named(&*self.state().await, name)?.id;
        let expect = Generation(request.generation);
        self.propose(Command::Vm(VmCommand::ReleaseLost { vm, expect, operator: request.operator })).await?;
        self.named_vm(name).await
    }

    pub(super) async fn remove(&self, name: &str, request: RemoveNode) -> Result<RemovedView, ApiError> {
        let state = self.state().await;
        let node = node_named(&state, name)?;
        self.keeps_the_authority(&state, node).await?;
        let heir = heir(&state, node.id, self.0.identity.node())
            .ok_or_else(|| {
            let why = format!("{name} is the last node of the cluster that runs VMs; to end the cluster, stop its daemon and delete its state directory");
            ApiError::new(ErrorCode::NodeInUse, why).node(name)
        })?;
        let mut view = RemovedView { node: node.name.clone(), id: node.id.0, ..RemovedView::default() };
        let (after_life, lost) = (Incarnation(request.incarnation), request.lost.is_some());
        let command = Command::RemoveNode { node: node.id, after: after_life, heir, lost };
        if let Some(lost) = request.lost {
            self.clear(&state, node.id, lost, &command, &mut view).await.map_err(|error| after(&view, error))?;
        }
        let stays = |vm: &&Vm| vm.home == node.id && !view.deleted_vms.contains(&vm.spec.name);
        view.inherited = state.vms.values().filter(stays).map(|vm| vm.spec.name.clone()).collect();
        let there = |volume: &&Volume| {
            let there = |replica: &ReplicaId| state.node_of_replica(volume, *replica) == Some(node.id);
            volume.replicas.keys().any(there) && !view.deleted_volumes.contains(&volume.name)
        };
        view.poorer = state.volumes.values().filter(there).map(|volume| volume.name.clone()).collect();
        view.heir = state.name_of(heir).unwrap_or_default().to_owned();
        self.propose(command).await.map_err(|error| after(&view, error))?;
        Ok(view)
    }

    /// Refuses to remove a live node that alone holds the CA's key: only a holder of the key can admit nodes, and a
    /// live node can still pass on a copy. A lost key stays lost.
    async fn keeps_the_authority(&self, state: &ClusterState, node: &Node) -> Result<(), ApiError> {
        let only = node.authority && !state.nodes.values().any(|other| other.authority && other.id != node.id);
        let health = self.health().await.unwrap_or_default();
        let alive = health.get(&node.id).is_some_and(|health| health.verdict != Verdict::Down);
        if !only || !alive {
            return Ok(());
        }
        let why = format!("only {} has the cluster's CA key: without it no host could join any more", node.name);
        Err(ApiError::new(ErrorCode::NodeInUse, why).node(&node.name)
            .todo("copy the key to another node first: `pollux cluster share-key --with NODE`, then restart that node's daemon"))
    }

    /// Takes all VMs from a lost node, if the operator saw the current generation of each and the `last` step will follow.
    async fn clear(
        &self,
        state: &ClusterState,
        node: NodeId,
        lost: Lost,
        last: &Command,
        view: &mut RemovedView,
    ) -> Result<(), ApiError> {
        let Lost { operator, vms: seen, give_up_data } = lost;
        let owned: Vec<&Vm> =
            state.vms.values().filter(|vm| vm.phase.owner().is_some_and(|owner| owner.node == node)).collect();
        if let Some(unseen) = owned.iter().find(|vm| seen.get(&vm.spec.name) != Some(&vm.generation.0)) {
            let why = format!("VM {} has changed since you looked; nothing was done", unseen.spec.name);
            return Err(ApiError::new(ErrorCode::ConcurrentModification, why)
                .vm(&unseen.spec.name)
                .todo("check the VMs again with `pollux vm list`, then repeat the command"));
        }
        let steps: Vec<(&str, bool, Command)> = owned
            .into_iter()
            .map(|vm| {
                let (id, expect, operator, name) = (vm.id, vm.generation, operator.clone(), vm.spec.name.as_str());
                // The source of the move has a complete copy, which continues where it was paused.
                let back = matches!(vm.phase, Phase::Arriving { from, .. } if from.node != node && state.lives(from));
                let command = if back {
                    VmCommand::TakeBack { vm: id, expect, operator }
                } else {
                    VmCommand::ReleaseLost { vm: id, expect, operator }
                };
                (name, back, command.into())
            })
            .collect();
        // A refusal of the last step comes before the first.
        let released = try_out(&self.0, state, steps.iter().map(|(_, _, command)| command))?;
        let given_up = if give_up_data {
            storage::give_up(&self.0, released, node, &operator, &self.down().await)?
        } else {
            keeps_data(&released, node)?;
            GivenUp { then: released, ..GivenUp::default() }
        };
        try_out(&self.0, &given_up.then, [last])?;
        if !given_up.steps.is_empty() {
            self.is_silent(state, node).await?;
        }
        for (name, back, command) in steps {
            self.propose(command).await?;
            let done = if back { &mut view.taken_back } else { &mut view.released };
            done.push(name.to_owned());
        }
        let many = given_up.steps.len();
        for (done, step) in given_up.steps.into_iter().enumerate() {
            let taken = match step {
                GiveUp::Put(command) => self.give_up(node, *command).await,
                GiveUp::Renew(renewal) => {
                    self.propose_with(std::slice::from_ref(&renewal.volume), |made| renewal.command(made)).await
                }
            };
            taken.map_err(|error| between(error, done, many))?;
        }
        view.released.extend(given_up.stopped);
        view.released.retain(|vm| !given_up.vms.contains(vm));
        (view.older, view.deleted_volumes, view.deleted_vms) = (given_up.older, given_up.volumes, given_up.vms);
        (view.new_firmware, view.new_tpm) = (given_up.new_firmware, given_up.new_tpm);
        Ok(())
    }

    /// Takes one step of giving up what only a lost node has. If the node has returned meanwhile, the leader refuses it.
    async fn give_up(&self, lost: NodeId, command: Command) -> Result<(), ApiError> {
        let step = proposal(&self.0, self.0.minter().mint(), command);
        let (_, index) = put_while_lost(&self.0, step, Some(lost)).await?;
        self.caught_up(index).await;
        Ok(())
    }

    /// Refuses to give up the data of a node that the leader hears, or heard a moment ago, before its VMs are released. Each step asks again.
    async fn is_silent(&self, state: &ClusterState, node: NodeId) -> Result<(), ApiError> {
        let name = state.name_of(node).unwrap_or_default();
        let health = self.health().await;
        let Some(health) = health.as_ref().and_then(|all| all.get(&node)) else {
            return Err(ApiError::new(
                ErrorCode::NoQuorum,
                format!("it is unknown whether {name} is lost, and its data is kept"),
            )
            .node(name)
            .todo("try again in a moment; see `pollux cluster status`"));
        };
        match health.verdict {
            Verdict::Down if health.silent_ms >= LOST_AFTER_MS => Ok(()),
            Verdict::Alive => Err(ApiError::new(
                ErrorCode::InvalidNodeState,
                format!("{name} is alive: nothing of its data has to be given up"),
            )
            .node(name)
            .todo(format!("move its volumes away, then remove it without --lost: `pollux node remove {name}`"))),
            Verdict::Suspect | Verdict::Down => {
                let why =
                    format!("{name} has been silent for {} s only, and its data is kept", health.silent_ms / 1000);
                Err(ApiError::new(ErrorCode::InvalidNodeState, why)
                    .node(name)
                    .todo("try again in a moment, if its host is lost"))
            }
        }
    }
}

/// Refuses to remove a lost node without a word about the data that only it has.
fn keeps_data(state: &ClusterState, node: NodeId) -> Result<(), ApiError> {
    let only = named("volume", storage::only_on(state, node).map(|volume| volume.name.as_str()));
    if only.is_empty() {
        return Ok(());
    }
    let name = state.name_of(node).unwrap_or_default();
    let error = ApiError::new(ErrorCode::DataLossRisk, format!("only {name} has all of {only}; nothing was done"))
        .node(name)
        .todo(format!("bring {name} back. {}", dead_hosts::if_lost(state, node, name)));
    Err(storage::only_on(state, node).fold(error, |error, volume| error.volume(&volume.name)))
}

/// The new home for stopped VMs of `node`: the operator's node `here`, or else the oldest host that has started.
fn heir(state: &ClusterState, node: NodeId, here: NodeId) -> Option<NodeId> {
    let others = || state.hosts().filter(|other| other.id != node);
    let here = others().find(|other| other.id == here);
    let started = || others().find(|other| other.incarnation != Incarnation::default());
    here.or_else(started).or_else(|| others().next()).map(|other| other.id)
}

/// Adds the steps that were done before an error to its message.
fn after(view: &RemovedView, mut error: ApiError) -> ApiError {
    let done: Vec<&str> = view.released.iter().chain(&view.taken_back).map(String::as_str).collect();
    if !done.is_empty() {
        error.message = format!("{} ({} released before that)", error.message, done.join(", "));
    }
    error
}

/// Says how much of the data was given up before an error.
fn between(mut error: ApiError, done: usize, steps: usize) -> ApiError {
    if done > 0 {
        error.message =
            format!("{} ({done} of {steps} steps to go on without its data were done before that)", error.message);
    }
    error
}

/// Waits until this node is removed. Returns the reason for the daemon to end.
pub(super) async fn removal(daemon: &Arc<Daemon>) -> RunError {
    let name = daemon.identity.name().to_owned();
    let how = match daemon.consensus.removed().await {
        Removal::Decided => "the cluster decided it".to_owned(),
        Removal::Told(by) => format!("another node refuses it ({by})"),
    };
    tracing::error!(node = name, how, "this node was removed from the cluster; its VMs and this daemon end now");
    RunError::Removed { name, how }
}

/// Waits until the leader shows that this node's log lacks entries that the node had acknowledged. Returns the reason
/// for the daemon to end and not to start again.
pub(super) async fn forgetting(daemon: &Daemon, dir: &Dir, node: &NodeFile) -> RunError {
    let Forgotten { last, acknowledged } = daemon.consensus.forgets().await;
    let name = daemon.identity.name().to_owned();
    let what = format!("its log ends at entry {last}, but it had acknowledged entry {acknowledged}");
    tracing::error!(node = name, what, "this node's log has lost entries; this daemon ends");
    let marked = NodeFile { forgot: Some(what.clone()), ..node.clone() };
    if let Err(error) = dir::write_json(&dir.node_file(), &marked) {
        tracing::warn!(%error, "the loss of log entries could not be recorded; the leader reports it again at the next start");
    }
    RunError::Forgot { name, what }
}

/// The last service of a removed node: it stays until its removal no longer needs its vote.
pub(super) async fn leave(daemon: &Daemon) {
    if !daemon.consensus.let_go(Duration::from_millis(LET_GO_MS_MAX)).await {
        tracing::warn!("the cluster may still need this node's vote; if it has no quorum now, start this daemon again");
    }
}
