//! Permanent node removal: the leader's vetoes, and how a node learns that it was removed.
//!
//! The state machine compares generations and incarnations and has no clock. So before appending, the leader must check
//! whether a node is dead and whether the rest keep a quorum. Changes between that check and the commit must be covered
//! by the operator's declaration or the next step of [`membership_reconciler`] (docs/adr/0011).

use std::{collections::BTreeSet, time::Duration};

use pollux_state::{
    Command, Proposal, VmCommand, VolumeCommand,
    failure_detector::{DOWN_AFTER_MS, LivenessVerdict, NodeHealth},
    id::{Generation, NodeId, ReplicaId, VmId, VolumeId},
    limits::{CONFIRMATION_AGE_MS, FENCE_MS, LOST_AFTER_MS},
    vm::VmOwnershipPhase,
};
use tokio::time::timeout;

use crate::{
    consensus::Consensus,
    linearizable_read::{ConfirmedLeader, LeadershipCheckError},
    liveness::HEARTBEAT_INTERVAL_MS,
    lost_entry_detection::FollowerLastAckedEntry,
    membership_reconciler,
    openraft_types::{LogId, Vote},
    voter_selection::{self, VoterCandidate},
};

// A stalled host may have sent its last heartbeat up to two intervals earlier: one until the next was due, and one
// waiting for the last reply. After that the kernel may pass its guests' frames for the maximum reply age plus the
// fence timeout.
const _: () = assert!(LOST_AFTER_MS >= 2 * HEARTBEAT_INTERVAL_MS + CONFIRMATION_AGE_MS + FENCE_MS);
// A node that counts as lost has counted as down for long, so no brief change of the verdict matters.
const _: () = assert!(LOST_AFTER_MS > DOWN_AFTER_MS);

/// The leader's reason not to append a proposal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LeaderProposalVeto {
    /// The leader may accept it a moment later.
    Retry(String),
    /// The leader will not accept it.
    Reject(String),
}

impl From<LeadershipCheckError> for LeaderProposalVeto {
    fn from(error: LeadershipCheckError) -> Self {
        Self::Retry(error.to_string())
    }
}

/// A report of lost entries does not apply to this node.
#[derive(Debug, thiserror::Error)]
#[error("this node has all entries that it acknowledged: its last entry is {0:?}, its vote {1}")]
pub(crate) struct InapplicableLogLossReport(Option<LogId>, Vote);

/// How this node learned that it was removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnNodeRemovalEvidence {
    /// From the log.
    Committed,
    /// A peer with a newer log no longer admits it, and sent this message.
    RejectedByPeer(String),
}

/// Acknowledged entries that this node has lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostLogEntries {
    /// The last entry that it has.
    pub last: u64,
    /// The last entry that it acknowledged.
    pub acknowledged: u64,
}

impl Consensus {
    /// This node's veto of `proposal` as the leader of `term`, if any.
    pub(crate) fn veto(&self, term: u64, proposal: &Proposal) -> Option<LeaderProposalVeto> {
        match &proposal.command {
            Command::Vm(VmCommand::ReleaseFromLostHost { vm, expect, .. }) => self.veto_vm_release(term, *vm, *expect),
            // The state machine rejects any other phase.
            Command::Vm(VmCommand::TakeBack { vm, expect, .. }) if self.is_arriving(*vm) => {
                self.veto_vm_release(term, *vm, *expect)
            }
            Command::RemoveNode { node, lost, .. } => {
                if *lost && let Some(veto) = self.veto_lost_node(term, *node) {
                    return Some(veto);
                }
                self.veto_quorum_loss(term, *node)
            }
            Command::Volume(VolumeCommand::ForceStaleReplica { volume, expect, replica, .. }) => {
                self.veto_replica_accept(term, *volume, *replica, *expect)
            }
            // The current node may still write to the pool.
            Command::AdoptPool { pool, .. } => {
                let node = self.watch().borrow().state.pools.get(pool)?.node?;
                self.veto_pool_adoption(term, node)
            }
            Command::RollBack { .. }
            | Command::Vm(_)
            | Command::Volume(_)
            | Command::Chaos(_)
            | Command::Access(_)
            | Command::Notify(_)
            | Command::Backup(_)
            | Command::RecycleBin(_)
            | Command::Image(_)
            | Command::ChangeSettings { .. }
            | Command::SetDefaultPool { .. }
            | Command::SetDefaultProtection { .. }
            | Command::SetMemoryOvercommit { .. }
            | Command::DecideGuards { .. }
            | Command::ReserveIps { .. }
            | Command::SetRack { .. }
            | Command::SetMemoryBudget { .. }
            | Command::SetLink { .. }
            | Command::ReportUplinks { .. }
            | Command::CaKeyStored {}
            | Command::ReportCrash { .. }
            | Command::ReportEntryDrop { .. }
            | Command::AnnounceExit { .. }
            | Command::AnnounceQuorumEnd { .. }
            | Command::ShutDownCluster {}
            | Command::ResumeVms { .. }
            | Command::StartJob { .. }
            | Command::EndJob { .. }
            | Command::BeginBalance {}
            | Command::EndBalance { .. }
            | Command::Bootstrap { .. }
            | Command::AddToken { .. }
            | Command::Join { .. }
            | Command::StartIncarnation { .. }
            | Command::CreateVm { .. }
            | Command::Cancel { .. }
            | Command::RecordDowntime { .. }
            | Command::AddPool { .. }
            | Command::AddSharedPool { .. }
            | Command::SetCephLogin { .. }
            | Command::SetNfsLocation { .. }
            | Command::ReportPoolPath { .. }
            | Command::ReportGracePeriod { .. }
            | Command::ReportServerSplit { .. }
            | Command::RemovePool { .. }
            | Command::CreateVolume { .. }
            | Command::AdoptImage { .. }
            | Command::SetHaOverrides { .. }
            | Command::RewindVolumes { .. }
            | Command::RecordAvailability { .. }
            | Command::LabelNode { .. }
            | Command::DrainNode { .. } => None,
        }
    }

    /// Confirms leadership and waits until everything committed earlier is applied: a new leader may lag, and would
    /// miss reasons to veto. Returns its term.
    pub(crate) async fn catch_up_as_leader(&self, wait: Duration) -> Result<u64, LeadershipCheckError> {
        let ConfirmedLeader { term, index } = self.confirm_leadership(wait).await?;
        let mut view = self.watch();
        let applied = view.wait_for(|view| view.applied >= index);
        match timeout(wait, applied).await {
            Ok(Ok(_)) => Ok(term),
            Ok(Err(_)) | Err(_) => Err(LeadershipCheckError::Behind(index)),
        }
    }

    fn is_arriving(&self, vm: VmId) -> bool {
        let state = self.watch().borrow().state.clone();
        state.vms.get(&vm).is_some_and(|vm| matches!(vm.phase, VmOwnershipPhase::SwitchedOver { .. }))
    }

    /// Vetoes releasing or taking back a VM until its owner counts as lost.
    fn veto_vm_release(&self, term: u64, vm: VmId, expect: Generation) -> Option<LeaderProposalVeto> {
        let state = self.watch().borrow().state.clone();
        // The state machine rejects a missing VM or a stale generation. A proposal for a future generation is checked
        // against the current owner.
        let vm = state.vms.get(&vm).filter(|vm| vm.generation <= expect)?;
        let owner = vm.phase.owner()?.node;
        self.veto_by_health(term, owner, |name, health| veto_live_owner(&vm.spec.name, name, health, LOST_AFTER_MS))
    }

    /// Vetoes abandoning data held only by `node` until its host is definitely out of the cluster.
    pub(crate) fn veto_data_loss(&self, term: u64, node: NodeId) -> Option<LeaderProposalVeto> {
        if !self.watch().borrow().state.nodes.contains_key(&node) {
            return None;
        }
        let suffixes =
            VetoSuffixes { if_alive: ": none of its data has to be given up", if_silent: ", and its data is kept" };
        self.veto_by_health(term, node, |name, health| veto_unless_lost(name, health, LOST_AFTER_MS, suffixes))
    }

    /// Vetoes another node's use of the disks of `node` until its host is definitely out of the cluster.
    fn veto_pool_adoption(&self, term: u64, node: NodeId) -> Option<LeaderProposalVeto> {
        let suffixes = VetoSuffixes {
            if_alive: ", and still owns the pool: stop its daemon, or remove the pool there",
            if_silent: "",
        };
        self.veto_by_health(term, node, |name, health| veto_unless_lost(name, health, LOST_AFTER_MS, suffixes))
    }

    /// Vetoes discarding acknowledged writes while a node that has them, or holds the volume, is not lost; or if the
    /// accepted replica's node is not alive.
    fn veto_replica_accept(
        &self,
        term: u64,
        volume: VolumeId,
        accepted: ReplicaId,
        expect: Generation,
    ) -> Option<LeaderProposalVeto> {
        let state = self.watch().borrow().state.clone();
        // The state machine rejects a missing volume or a stale generation.
        let volume = state.volumes.get(&volume).filter(|volume| volume.generation <= expect)?;

        let must_be_alive = |name: &str, health: &NodeHealth| {
            if health.verdict == LivenessVerdict::Alive {
                return None;
            }
            Some(LeaderProposalVeto::Reject(format!(
                "{name}, which has that replica of volume {}, is not alive: bring it back first, since all other \
                 replicas will be deleted",
                volume.name
            )))
        };
        if let Some(node) = state.node_of_replica(volume, accepted)
            && let Some(veto) = self.veto_by_health(term, node, must_be_alive)
        {
            return Some(veto);
        }

        let mut intact_nodes = BTreeSet::new();
        for (id, replica) in &volume.replicas {
            if volume.in_sync.contains(id) && replica.is_healthy() {
                if state.is_shared_pool(replica.pool) {
                    let pool = state.pool_location(replica.pool);
                    let why = format!("the shared pool {pool} has every write to volume {}", volume.name);
                    return Some(LeaderProposalVeto::Reject(format!("{why}: no data has to be given up")));
                }
                intact_nodes.extend(state.node_of_replica(volume, *id));
            }
        }
        let holder = volume.hold.map(|hold| hold.owner.node);
        let must_be_lost = |name: &str, health: &NodeHealth| {
            let who = format!("{name}, which has every write to volume {},", volume.name);
            let suffixes = VetoSuffixes { if_alive: ": no data has to be given up", if_silent: "" };
            veto_unless_lost(&who, health, LOST_AFTER_MS, suffixes)
        };
        intact_nodes.into_iter().chain(holder).find_map(|node| self.veto_by_health(term, node, must_be_lost))
    }

    /// Vetoes declaring a node lost unless it is down.
    fn veto_lost_node(&self, term: u64, node: NodeId) -> Option<LeaderProposalVeto> {
        // The leader does not monitor a node that is already removed. The state machine answers: with the recorded
        // outcome if this is a retry, and with a refusal otherwise.
        let is_member = self.watch().borrow().state.nodes.contains_key(&node);
        if !is_member {
            return None;
        }
        self.veto_by_health(term, node, |name, health| {
            if health.verdict == LivenessVerdict::Down {
                return None;
            }
            let why = match health.log.failure() {
                Some(failure) => format!(
                    "{name} is alive and its guests are running, although its log cannot be written ({failure}): free \
                     up space there, repair its disk, or stop its daemon first"
                ),
                None => format!("{name} is alive: remove it without declaring it lost"),
            };
            Some(LeaderProposalVeto::Reject(why))
        })
    }

    /// Runs `check` on a node's name and health. Asks for a retry if the leader has no health data for it yet.
    fn veto_by_health(
        &self,
        term: u64,
        node: NodeId,
        check: impl FnOnce(&str, &NodeHealth) -> Option<LeaderProposalVeto>,
    ) -> Option<LeaderProposalVeto> {
        let Some(health) = self.heartbeats().health(term) else {
            return Some(LeaderProposalVeto::Retry("the leader was just elected and has no heartbeats yet".to_owned()));
        };
        let state = self.watch().borrow().state.clone();
        let name = state.name_of(node).unwrap_or("its node");
        match health.iter().find(|health| health.node == node) {
            Some(health) => check(name, health),
            // It joined after the failure detector's last update.
            None => Some(LeaderProposalVeto::Retry(format!("the leader does not monitor {name} yet"))),
        }
    }

    /// Vetoes a removal that would leave no quorum.
    fn veto_quorum_loss(&self, term: u64, node: NodeId) -> Option<LeaderProposalVeto> {
        let state = self.watch().borrow().state.clone();
        let metrics = self.raft().metrics().borrow().clone();
        let configs = metrics.membership_config.membership().get_joint_config().clone();
        let has_vote = configs.iter().any(|voters| voters.contains(&node.0));
        if !has_vote {
            return None;
        }
        let voters = configs.last()?;

        let health = self.heartbeats().health(term);
        let dead_after = self.timing().voter_timeout;
        let all = membership_reconciler::candidates(&state, &metrics, self.node(), health.as_deref(), dead_after);
        let remaining: Vec<VoterCandidate> = all.into_iter().filter(|candidate| candidate.id != node.0).collect();
        // The state machine refuses to remove the last node.
        if remaining.is_empty() {
            return None;
        }
        if configs.len() > 1 {
            return Some(LeaderProposalVeto::Retry("a voter change is in progress".to_owned()));
        }

        // This is the choice that the reconciler will face. It finds new voters only if a majority of them is alive.
        let leader = if self.node() == node { None } else { Some(self.node().0) };
        if voter_selection::next(voters, leader, &remaining, false).is_some() {
            return None;
        }
        let name = state.name_of(node).unwrap_or("the node");
        Some(LeaderProposalVeto::Reject(format!(
            "without {name} the cluster would have no quorum: no other node is alive, started and up to date; bring \
             one back first"
        )))
    }

    /// True if `node` may call this one: it is a member, or still needed to change the membership. A node that has only
    /// just joined is unknown here at first.
    #[must_use]
    pub fn admits(&self, node: NodeId) -> bool {
        if !self.watch().borrow().state.is_removed(node) {
            return true;
        }
        self.leadership().borrow().membership_config.membership().get_node(&node.0).is_some()
    }

    /// Waits until this node was removed from the cluster.
    pub async fn wait_for_removal(&self) -> OwnNodeRemovalEvidence {
        let me = self.node();
        let mut view = self.watch();
        let mut notice = self.peers().removal_notice();
        tokio::select! {
            Ok(_) = view.wait_for(|view| view.state.is_removed(me)) => OwnNodeRemovalEvidence::Committed,
            Ok(message) = notice.wait_for(Option::is_some) => {
                OwnNodeRemovalEvidence::RejectedByPeer(message.clone().unwrap_or_default())
            }
            else => std::future::pending().await,
        }
    }

    /// The leader reports that this node lacks entries that it had acknowledged. This is accepted only from the leader
    /// that the node follows, and only if its log is indeed that short.
    pub(crate) async fn handle_lost_entries(
        &self,
        ack: &FollowerLastAckedEntry,
    ) -> Result<(), InapplicableLogLossReport> {
        let engine = self.engine();
        let vote = engine.raft.metrics().borrow().vote;
        let last = engine.log.last();
        if vote != ack.vote || last >= Some(ack.last) {
            return Err(InapplicableLogLossReport(last, vote));
        }

        let lost = LostLogEntries { last: last.map_or(0, |last| last.index), acknowledged: ack.last.index };
        // Only the first report is kept.
        self.lost_entries().send_if_modified(|known| {
            if known.is_some() {
                return false;
            }
            *known = Some(lost);
            true
        });
        Ok(())
    }

    /// Waits until this node is known to have lost entries that it had acknowledged. Then it must stop.
    pub async fn wait_for_lost_entries(&self) -> LostLogEntries {
        let mut lost = self.lost_entries().subscribe();
        let known = lost.wait_for(Option::is_some).await.ok().and_then(|known| *known);
        match known {
            Some(lost) => lost,
            None => std::future::pending().await,
        }
    }

    /// Waits at most `limit` until this node's vote is no longer needed. A removed node that exits earlier may break
    /// the quorum. Returns false if the time ran out.
    pub async fn wait_for_demotion(&self, limit: Duration) -> bool {
        let me = self.node().0;
        let mut leadership = self.leadership();
        let demoted = leadership.wait_for(|now| {
            let votes = now.membership_config.membership().get_joint_config().iter().any(|set| set.contains(&me));
            !votes && now.state != openraft::ServerState::Leader
        });
        matches!(timeout(limit, demoted).await, Ok(Ok(_)))
    }
}

/// The veto against releasing the guests of a node with this health. `lost_after_ms` is [`LOST_AFTER_MS`].
fn veto_live_owner(vm: &str, node: &str, health: &NodeHealth, lost_after_ms: u64) -> Option<LeaderProposalVeto> {
    if health.verdict == LivenessVerdict::Alive
        && let Some(failure) = health.log.failure()
    {
        return Some(LeaderProposalVeto::Reject(format!(
            "{node}, which owns VM {vm}, is alive and its guests are running, although its log cannot be written \
             ({failure}): free up space there or repair its disk, and it will rejoin; or stop its daemon, which stops \
             its guests, and try again {} s later",
            lost_after_ms.div_ceil(1000)
        )));
    }
    let suffixes = VetoSuffixes {
        if_alive: ": stop the VM or migrate it instead",
        if_silent: ", and its guests may still be on the network",
    };
    veto_unless_lost(&format!("{node}, which owns VM {vm},"), health, lost_after_ms, suffixes)
}

/// The words that follow a node's state in the message of a veto.
#[derive(Clone, Copy)]
struct VetoSuffixes {
    if_alive: &'static str,
    if_silent: &'static str,
}

/// The veto against treating a node with this health as lost.
fn veto_unless_lost(
    who: &str,
    health: &NodeHealth,
    lost_after_ms: u64,
    suffixes: VetoSuffixes,
) -> Option<LeaderProposalVeto> {
    let VetoSuffixes { if_alive, if_silent } = suffixes;
    let why = match health.verdict {
        LivenessVerdict::Down if health.silent_ms >= lost_after_ms => return None,
        LivenessVerdict::Alive => format!("{who} is alive{if_alive}"),
        LivenessVerdict::Suspect | LivenessVerdict::Down => format!(
            "{who} has been unresponsive for only {} s{if_silent}: try again in {} s",
            health.silent_ms / 1000,
            lost_after_ms.saturating_sub(health.silent_ms).div_ceil(1000)
        ),
    };
    Some(LeaderProposalVeto::Reject(why))
}

#[cfg(test)]
mod tests {
    use pollux_state::{
        failure_detector::{FailureDetector, RaftLogHealth},
        id::Incarnation,
    };

    use super::*;

    const OWNER: NodeId = NodeId(3);

    /// Milliseconds without a heartbeat after which the owner may be declared lost.
    fn declared_lost_after(lost_after_ms: u64) -> u64 {
        let mut detector = FailureDetector::new(0, [OWNER]);
        detector.record_heartbeat(OWNER, Incarnation(1), RaftLogHealth::Healthy, 0);
        let taken = |now_ms: &u64| {
            let health = detector.health(*now_ms);
            veto_live_owner("web", "n3", &health[0], lost_after_ms).is_none()
        };
        (0..=60_000).find(taken).expect("a dead node is eventually declared lost")
    }

    /// The latest time, in milliseconds after its host's last heartbeat, at which a guest can send a frame. In the
    /// worst case the host stalls when the next heartbeat is due, after the longest wait for the last reply. It resumes
    /// at the last moment at which the kernel accepts the reply to a request recorded just before, stalls again, and
    /// sends a frame just before the fence closes.
    fn last_possible_frame_ms() -> u64 {
        let asleep = 2 * HEARTBEAT_INTERVAL_MS - 1;
        let unlocked = asleep + CONFIRMATION_AGE_MS - 1;
        unlocked + FENCE_MS - 1
    }

    #[test]
    fn guests_are_released_only_once_fenced() {
        assert!(last_possible_frame_ms() < declared_lost_after(LOST_AFTER_MS));
    }

    /// Negative control: a guest may still send if its node is merely down, or unresponsive only for the fence timeout.
    #[test]
    fn shorter_timeout_releases_unfenced_guests() {
        for hasty in [DOWN_AFTER_MS, CONFIRMATION_AGE_MS + FENCE_MS] {
            assert!(last_possible_frame_ms() >= declared_lost_after(hasty), "the control itself is broken: {hasty} ms");
        }
    }

    /// True if the guests of a host can be given up an hour after its log has failed. `heard`: its heartbeats reach the
    /// leader.
    fn declared_lost_after_log_failure(heard: bool) -> bool {
        const HEARTBEATS: u64 = 3_600_000 / HEARTBEAT_INTERVAL_MS;
        let mut detector = FailureDetector::new(0, [OWNER]);
        let failed = RaftLogHealth::Failed { why: "no space left on device".to_owned() };
        if heard {
            for beat in 0..HEARTBEATS {
                detector.record_heartbeat(OWNER, Incarnation(1), failed.clone(), beat * HEARTBEAT_INTERVAL_MS);
            }
        }
        let health = detector.health(HEARTBEATS * HEARTBEAT_INTERVAL_MS);
        veto_live_owner("web", "n3", &health[0], LOST_AFTER_MS).is_none()
    }

    #[test]
    fn a_host_whose_log_has_failed_keeps_its_guests() {
        assert!(!declared_lost_after_log_failure(true));
    }

    /// Negative control: such a host cannot track the leader. If it reported only to its last leader, a new one would
    /// declare it dead.
    #[test]
    fn without_heartbeats_host_with_failed_log_loses_its_guests() {
        assert!(declared_lost_after_log_failure(false));
    }
}
