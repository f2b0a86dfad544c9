//! Disaster recovery after the permanent loss of a majority of the voters: the survivors form a new cluster
//! (docs/adr/0027).
//!
//! ```text
//!   plan      reads one survivor's log, queries the other nodes, and changes nothing
//!   recover   bootstraps a new cluster from that log, and issues the other survivors' identities
//!   rejoin    another survivor switches to the new cluster
//! ```
//! All three work without a daemon. Members of the old cluster have no certificate from the new CA, so the new cluster
//! never admits them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use pollux_link::{
    ClusterCa, ClusterCaError, EndpointBindError, NodeIdentityError, NodeTlsIdentity, PeerAddress, PeerMembershipRole,
    QuicEndpoint,
};
use pollux_raft::{
    RaftStoreError,
    quorum_loss_recovery::{self, PeerLogStatus, ReplayedSurvivorLog, SurvivorLogError},
};
use pollux_stamps::{IdGenerator, host_ms};
use pollux_state::{
    ClusterState, LogEntryPosition, QuorumRecovery, Refusal,
    id::{ClusterId, NodeId},
    node::Node,
    vm::Vm,
    volume::Volume,
};
use pollux_state_dir::{
    bootstrap::key_hash,
    cluster_identity_switch,
    dir::{self, NodeConfigFile, StateDir, StateDirError},
    disaster_recovery_plan::{
        DisasterRecoveryPlan, DisasterRecoveryReport, DisasterRecoveryRole, RecoveryLoss, RecoveryPlanNode,
        SurvivorRejoinReport,
    },
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::nodes::{
    join_admission::role_of,
    stopped_node::{self, StoppedNode, StoppedNodeError},
};

/// Time limit for another node's answer: long enough to make up for a lost datagram.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(3_000);
/// Pause before another attempt.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long to keep querying a node that claims to be ahead: longer than its leader timeout.
const LEADER_WAIT: Duration = Duration::from_millis(4_000);
/// Format of a survivor's file.
const SURVIVOR_VERSION: u8 = 1;

/// Nothing was recovered, and nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterRecoveryError {
    /// The state directory cannot be opened.
    #[error(transparent)]
    Node(#[from] StoppedNodeError),
    /// The node's log cannot be replayed.
    #[error(transparent)]
    Replay(#[from] SurvivorLogError),
    /// A file in the directory cannot be used.
    #[error(transparent)]
    Dir(#[from] StateDirError),
    /// The node's identity cannot be read, or a new one cannot be created.
    #[error(transparent)]
    Identity(#[from] NodeIdentityError),
    /// The new cluster's CA cannot be created.
    #[error("the new cluster's CA could not be created: {0}")]
    Authority(#[from] ClusterCaError),
    /// A log cannot be read or written.
    #[error(transparent)]
    Log(#[from] RaftStoreError),
    /// The node's address cannot be used to ask the others.
    #[error(transparent)]
    Bind(#[from] EndpointBindError),
    /// There is no node of this name.
    #[error("there is no node {name}; nodes are {nodes}")]
    NoSuchNode {
        /// The name as typed.
        name: String,
        /// The names of the nodes that exist.
        nodes: String,
    },
    /// This host is listed as lost, but the recovery would use its log.
    #[error("{0} is this host: run the command on a survivor")]
    SelfListedAsLost(String),
    /// A node that is named as lost answers.
    #[error("{name} is not lost: something responds at {address}")]
    Alive {
        /// The node.
        name: String,
        address: SocketAddr,
    },
    /// Another survivor's log is newer, or that survivor has a leader.
    #[error("{name} has a newer log than {node}, or has a leader: recover the cluster there, or bring the others back")]
    NewerLog {
        /// The survivor.
        name: String,
        /// The node whose log would be used.
        node: String,
    },
    /// A survivor did not answer, so its log was not compared.
    #[error(
        "{name} could not be checked: its daemon does not respond at {address}, so it may have a newer log than {node}"
    )]
    SurvivorUnreachable {
        /// The node.
        name: String,
        address: SocketAddr,
        /// The node whose log would be used.
        node: String,
    },
    /// This node's log has lost entries that the node had acknowledged.
    #[error("{0} has lost entries of its log that it had acknowledged ({1}): recover the cluster on another survivor")]
    LogEntriesLost(String, String),
    /// The survivors still have a quorum.
    #[error("{survivors} are a majority of the voters: start their daemons, and the cluster resumes automatically")]
    QuorumIntact {
        /// The nodes that are not lost.
        survivors: String,
    },
    /// The state refuses the recovery.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A survivor's file cannot be used on this host.
    #[error("{path} is not for this host: {why}")]
    WrongHost {
        /// The file.
        path: PathBuf,
        why: String,
    },
}

/// The content of the file for another survivor.
#[derive(Debug, Serialize, Deserialize)]
struct SurvivorRejoinFile {
    version: u8,
    /// The cluster that the survivor leaves.
    leaves: String,
    founder: String,
    /// The last entry of the founder's log.
    index: u64,
    term: u64,
    identity: String,
}

/// A node whose daemon does not run, with its log.
struct OfflineRecoveryNode {
    dir: StateDir,
    node: NodeConfigFile,
    identity: NodeTlsIdentity,
    record: ReplayedSurvivorLog,
    /// Keeps a daemon from starting.
    lock: fs::File,
}

impl OfflineRecoveryNode {
    /// Locks the state directory, which fails while a daemon runs, and replays the node's log.
    async fn open(path: &Path) -> Result<Self, ClusterRecoveryError> {
        let StoppedNode { dir, node, identity, log, guard, lock } = StoppedNode::open(path)?;
        let record = quorum_loss_recovery::read(&dir.log(), log, &guard).await?;
        Ok(Self { dir, node, identity, record, lock })
    }

    fn state(&self) -> &ClusterState {
        &self.record.state
    }

    /// Queries all other nodes concurrently.
    async fn query_peers(&self) -> Result<BTreeMap<NodeId, PeerLogStatus>, ClusterRecoveryError> {
        let endpoint = stopped_node::bind(&self.node, &self.identity).await?;
        let others = self.state().nodes.values().filter(|node| node.id != self.identity.node());
        let queries = others.map(|node| async { (node.id, self.query_peer(&endpoint, node).await) });
        let replies = futures::future::join_all(queries).await.into_iter().collect();
        endpoint.close().await;
        Ok(replies)
    }

    /// Asks `node` whether it is ahead: it has a newer log, or a leader. That answer counts only once it has lasted
    /// longer than the node's leader timeout.
    async fn query_peer(&self, endpoint: &QuicEndpoint, node: &Node) -> PeerLogStatus {
        let peer = PeerAddress { node: node.id, address: node.address };
        let deadline = Instant::now() + LEADER_WAIT;
        loop {
            let reply = quorum_loss_recovery::probe_peer(endpoint, &self.record, peer, RESPONSE_TIMEOUT).await;
            let is_final = match reply {
                // The node may have heard from this host's daemon a moment ago, if that was the leader.
                PeerLogStatus::Ahead => Instant::now() >= deadline,
                PeerLogStatus::Unreachable | PeerLogStatus::NotAhead | PeerLogStatus::Unknown => true,
            };
            if is_final {
                return reply;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Plans a recovery without the nodes `lost`. `None`: without those that do not answer.
    async fn plan(&self, lost: Option<&[String]>) -> Result<DisasterRecoveryPlan, ClusterRecoveryError> {
        let state = self.state();
        let named = match lost {
            Some(names) => Some(self.resolve_names(names)?),
            None => None,
        };
        let replies = self.query_peers().await?;
        let is_unresponsive = |id: &NodeId| replies.get(id) == Some(&PeerLogStatus::Unreachable);
        let gone: BTreeSet<NodeId> = match named {
            Some(named) => named,
            None => state.nodes.keys().copied().filter(is_unresponsive).collect(),
        };

        let nodes = state.nodes.values().map(|node| self.plan_node(node, replies.get(&node.id), &gone));
        // During a membership change there are two sets of voters, and a quorum needs a majority of each.
        let keeps_majority = |voters: &BTreeSet<NodeId>| 2 * voters.difference(&gone).count() > voters.len();
        Ok(DisasterRecoveryPlan {
            cluster: self.identity.cluster().to_string(),
            node: self.identity.name().to_owned(),
            index: self.record.end.index,
            term: self.record.end.term,
            // The time of the last event tells the operator how recent this log is.
            until: state.events.back().map_or(0, |event| event.at),
            nodes: nodes.collect(),
            vms: state.vms.values().filter_map(|vm| vm_loss(state, vm, &gone)).collect(),
            volumes: state.volumes.values().filter_map(|volume| volume_loss(state, volume, &gone)).collect(),
            needless: self.record.voter_sets.iter().all(keeps_majority),
        })
    }

    /// Describes a node for the plan. `reply` is `None` for this node.
    fn plan_node(&self, node: &Node, reply: Option<&PeerLogStatus>, gone: &BTreeSet<NodeId>) -> RecoveryPlanNode {
        let is_founder = node.id == self.identity.node();
        // The founder is this node: the new cluster starts from its log.
        let fate = if is_founder {
            DisasterRecoveryRole::Founder
        } else if gone.contains(&node.id) {
            DisasterRecoveryRole::Lost
        } else {
            DisasterRecoveryRole::Survivor
        };
        RecoveryPlanNode {
            name: node.name.clone(),
            address: node.address,
            votes: self.record.voters.contains(&node.id),
            answers: !is_founder && reply != Some(&PeerLogStatus::Unreachable),
            // A node that answers without comparing the logs neither knows more nor agrees.
            knows_more: reply == Some(&PeerLogStatus::Ahead),
            agrees: is_founder || reply == Some(&PeerLogStatus::NotAhead),
            fate,
        }
    }

    /// The IDs of the nodes that the operator names as lost. This node cannot be one: the recovery uses its log.
    fn resolve_names(&self, names: &[String]) -> Result<BTreeSet<NodeId>, ClusterRecoveryError> {
        let nodes = &self.state().nodes;
        let mut ids = BTreeSet::new();
        for name in names {
            if name == self.identity.name() {
                return Err(ClusterRecoveryError::SelfListedAsLost(name.clone()));
            }
            let Some(node) = nodes.values().find(|node| node.name == *name) else {
                let known: Vec<&str> = nodes.values().map(|node| node.name.as_str()).collect();
                return Err(ClusterRecoveryError::NoSuchNode { name: name.clone(), nodes: known.join(", ") });
            };
            ids.insert(node.id);
        }
        Ok(ids)
    }

    /// Refuses a recovery that is needless, or that could run VMs twice or drop committed entries.
    fn check_plan(&self, plan: &DisasterRecoveryPlan) -> Result<(), ClusterRecoveryError> {
        // Lost nodes that still run may form the old cluster's majority, and its VMs would run twice.
        if let Some(node) = plan.nodes.iter().find(|node| node.fate == DisasterRecoveryRole::Lost && node.answers) {
            return Err(ClusterRecoveryError::Alive { name: node.name.clone(), address: node.address });
        }
        // Everything after the last entry of the founder's log is lost, so it must be the newest one.
        if let Some(node) = plan.nodes.iter().find(|node| node.knows_more) {
            return Err(ClusterRecoveryError::NewerLog { name: node.name.clone(), node: plan.node.clone() });
        }
        // The survivors are a majority, so the old cluster can continue without any loss.
        if plan.needless {
            let founder = plan.nodes_with(DisasterRecoveryRole::Founder);
            let survivors: Vec<&str> = founder.chain(plan.nodes_with(DisasterRecoveryRole::Survivor)).collect();
            return Err(ClusterRecoveryError::QuorumIntact { survivors: survivors.join(" and ") });
        }
        // This log is known to lack entries that the node had acknowledged (safety rule 23).
        if let Some(what) = &self.node.forgot {
            return Err(ClusterRecoveryError::LogEntriesLost(plan.node.clone(), what.clone()));
        }
        // A survivor whose log was not compared may have a newer one.
        if let Some(node) = plan.nodes.iter().find(|node| node.fate == DisasterRecoveryRole::Survivor && !node.agrees) {
            return Err(ClusterRecoveryError::SurvivorUnreachable {
                name: node.name.clone(),
                address: node.address,
                node: plan.node.clone(),
            });
        }
        Ok(())
    }

    /// Issues the identities in the new cluster for all nodes that are not `lost`, including this one.
    fn issue_identities(
        &self,
        authority: &ClusterCa,
        lost: &[String],
    ) -> Result<Vec<NodeTlsIdentity>, ClusterRecoveryError> {
        let mut identities = Vec::new();
        for node in self.state().nodes.values().filter(|node| !lost.contains(&node.name)) {
            // The founder holds the new CA's key, which only members may: a witness becomes one.
            let role = if node.id == self.identity.node() { PeerMembershipRole::Member } else { role_of(node) };
            identities.push(authority.identity(node.id, &node.name, role)?);
        }
        Ok(identities)
    }

    /// Stages this node's new identity, and writes a file for each other survivor. Returns these files by node name.
    fn save_identities(
        &self,
        identities: &[NodeTlsIdentity],
        staged: &StateDir,
    ) -> Result<BTreeMap<String, PathBuf>, ClusterRecoveryError> {
        let survivors = StateDir::create(&self.dir.survivors())?;
        let mut files = BTreeMap::new();
        for identity in identities {
            if identity.node() == self.identity.node() {
                identity.save(&staged.identity())?;
                continue;
            }

            let file = survivors.join(&format!("{}.json", identity.name()));
            // With the end of the founder's log, a survivor can refuse to rejoin if its own log is newer.
            let LogEntryPosition { index, term } = self.record.end;
            let survivor = SurvivorRejoinFile {
                version: SURVIVOR_VERSION,
                leaves: self.identity.cluster().to_string(),
                founder: self.identity.name().to_owned(),
                index,
                term,
                identity: identity.to_pem(),
            };
            dir::write_json(&file, &survivor)?;
            files.insert(identity.name().to_owned(), file);
        }
        Ok(files)
    }
}

/// The loss of a VM, if its owner is gone.
fn vm_loss(state: &ClusterState, vm: &Vm, gone: &BTreeSet<NodeId>) -> Option<RecoveryLoss> {
    let owner = vm.phase.owner().filter(|owner| gone.contains(&owner.node))?;
    let host = state.name_of(owner.node).unwrap_or_default().to_owned();
    Some(RecoveryLoss { name: vm.spec.name.clone(), was: vec![host], older: Vec::new() })
}

/// The loss of a volume, if all of its sound in-sync replicas are gone.
fn volume_loss(state: &ClusterState, volume: &Volume, gone: &BTreeSet<NodeId>) -> Option<RecoveryLoss> {
    let mut has_sound_replica = false;
    let mut lost_in_sync = Vec::new();
    let mut surviving_stale = Vec::new();
    for (id, replica) in &volume.replicas {
        // `is_filling` marks a replica that was added empty and has never been in sync.
        if !replica.is_healthy() || replica.is_filling {
            continue;
        }
        has_sound_replica = true;

        let in_sync = volume.in_sync.contains(id);
        let lost = state.node_of_replica(volume, *id).is_some_and(|node| gone.contains(&node));
        match (in_sync, lost) {
            (true, false) => return None,
            (true, true) => lost_in_sync.push(state.pool_location(replica.pool)),
            (false, false) => surviving_stale.push(state.pool_location(replica.pool)),
            (false, true) => {}
        }
    }

    // The volume was unusable before, so the recovery does not lose it.
    if !has_sound_replica {
        return None;
    }
    Some(RecoveryLoss { name: volume.name.clone(), was: lost_in_sync, older: surviving_stale })
}

/// Plans a recovery: this host's log position, the losses, and the hosts that must be off. Changes nothing.
///
/// # Errors
/// [`ClusterRecoveryError`].
pub async fn plan(path: &Path, lost: Option<&[String]>) -> Result<DisasterRecoveryPlan, ClusterRecoveryError> {
    OfflineRecoveryNode::open(path).await?.plan(lost).await
}

/// Bootstraps a new cluster of this host and all nodes that are not `lost`. `operator` vouches for the losses.
///
/// # Errors
/// [`ClusterRecoveryError`]; then nothing has changed.
pub async fn recover(
    path: &Path,
    lost: &[String],
    operator: &str,
) -> Result<DisasterRecoveryReport, ClusterRecoveryError> {
    let here = OfflineRecoveryNode::open(path).await?;
    let plan = here.plan(Some(lost)).await?;
    here.check_plan(&plan)?;

    let me = here.identity.node();
    let position = here.record.next_position();
    let cluster = ClusterId(IdGenerator::random().next_id().0);
    // A new CA shuts the lost nodes out: if they return, their certificates are worthless in the new cluster.
    let authority = ClusterCa::create(cluster)?;
    let identities = here.issue_identities(&authority, lost)?;
    let keys = identities.iter().map(|identity| (identity.node(), key_hash(identity.public_key()))).collect();
    let recovery = QuorumRecovery { cluster, founder: me, keys, operator: operator.to_owned(), at: host_ms() };
    let state = here.state().recover(position, &recovery)?;

    // The new files are staged beside the old ones, so the node stays in its old cluster until the commit.
    let staged = cluster_identity_switch::begin(&here.dir)?;
    authority.save(&staged.authority())?;
    let files = here.save_identities(&identities, &staged)?;
    let log = quorum_loss_recovery::write(&staged.log(), &state, position, (me, here.node.listen))?;
    let node = NodeConfigFile { log: Some(log.to_string()), ..new_node_file(&here.node, &here.identity) };
    // From here on the node belongs to the new cluster. After a crash, its next start finishes the switch.
    let former = cluster_identity_switch::commit(&here.dir, &here.identity, node)?;
    cluster_identity_switch::finish(&here.dir)?;

    Ok(DisasterRecoveryReport {
        cluster: cluster.to_string(),
        node: plan.node.clone(),
        survivors: files,
        lost: removal_order(&plan),
        gives_up_data: !plan.volumes.is_empty(),
        former,
    })
}

/// The lost nodes, starting with those that hold the fewest volumes without a surviving in-sync replica. A stale
/// replica cannot be used until its node is back or removed.
fn removal_order(plan: &DisasterRecoveryPlan) -> Vec<String> {
    let volumes_lost_with = |node: &str| {
        // `was` lists the pools of the lost in-sync replicas, as `NODE:POOL`.
        let is_on_node = |pool: &String| pool.split_once(':').is_some_and(|(host, _)| host == node);
        plan.volumes.iter().filter(|volume| volume.was.iter().any(is_on_node)).count()
    };
    let mut lost: Vec<&str> = plan.nodes_with(DisasterRecoveryRole::Lost).collect();
    lost.sort_by_key(|node| volumes_lost_with(node));
    lost.into_iter().map(str::to_owned).collect()
}

/// The file of a node that has no log in its new cluster yet.
fn new_node_file(node: &NodeConfigFile, identity: &NodeTlsIdentity) -> NodeConfigFile {
    let origin = node.origin.clone().unwrap_or_else(|| identity.cluster().to_string());
    NodeConfigFile { origin: Some(origin), moved: node.moved.clone(), ..NodeConfigFile::new(node.listen) }
}

/// Checks that `survivor`, which contains the new `identity`, was made for the node that has the identity `own`.
fn check_rejoin_file(
    survivor: &SurvivorRejoinFile,
    identity: &NodeTlsIdentity,
    own: &NodeTlsIdentity,
    file: &Path,
) -> Result<(), ClusterRecoveryError> {
    let wrong_host = |why: String| ClusterRecoveryError::WrongHost { path: file.to_owned(), why };
    if survivor.version != SURVIVOR_VERSION {
        return Err(wrong_host(format!("it has version {}, which this pollux does not know", survivor.version)));
    }
    if identity.node() != own.node() || identity.name() != own.name() {
        return Err(wrong_host(format!("it was created for {}, and this is {}", identity.name(), own.name())));
    }
    if survivor.leaves != own.cluster().to_string() {
        let why = "it is for members of another cluster, or this host has already switched";
        return Err(wrong_host(why.to_owned()));
    }
    Ok(())
}

/// Moves this host to the cluster whose founder made `file` for it: now or, if its daemon runs, at the daemon's next
/// restart. The guests are then only paused.
///
/// # Errors
/// [`ClusterRecoveryError`]; then nothing has changed.
pub async fn rejoin(path: &Path, file: &Path) -> Result<SurvivorRejoinReport, ClusterRecoveryError> {
    let dir = StateDir::open(path);
    if !dir.is_initialized() {
        return Err(StoppedNodeError::NoNode(path.to_owned()).into());
    }

    let survivor: SurvivorRejoinFile = dir::read_json(file)?;
    let identity = NodeTlsIdentity::from_pem(survivor.identity.as_bytes())?;
    let own = NodeTlsIdentity::load(&dir.identity())?;
    check_rejoin_file(&survivor, &identity, &own, file)?;

    // `lock` is `None` if the daemon runs. Its next start then finishes the switch.
    let (node, lock) = match OfflineRecoveryNode::open(path).await {
        Ok(here) => {
            let end = here.record.end;
            // Rejoining would discard entries that the founder never had.
            if (end.term, end.index) > (survivor.term, survivor.index) {
                return Err(ClusterRecoveryError::NewerLog { name: own.name().to_owned(), node: survivor.founder });
            }
            (here.node, Some(here.lock))
        }
        // The founder has compared its log with this one, and without a majority nothing was committed since.
        Err(ClusterRecoveryError::Node(StoppedNodeError::Dir(StateDirError::InUse(_)))) => {
            (dir::read_json(&dir.node_file())?, None)
        }
        Err(error) => return Err(error),
    };

    let staged = cluster_identity_switch::begin(&dir)?;
    identity.save(&staged.identity())?;
    let former = cluster_identity_switch::commit(&dir, &own, new_node_file(&node, &own))?;
    if lock.is_some() {
        cluster_identity_switch::finish(&dir)?;
    }

    // The file holds a private key, and is no longer needed.
    if let Err(error) = dir::ignore_not_found(fs::remove_file(file)) {
        tracing::warn!(%error, file = %file.display(), "remove it yourself: it holds this node's private key");
    }
    Ok(SurvivorRejoinReport {
        cluster: identity.cluster().to_string(),
        node: identity.name().to_owned(),
        founder: survivor.founder,
        former,
        running: lock.is_none(),
    })
}
