//! Removing nodes for good: the leader's objections, and how a node learns that it was removed.
//!
//! The state compares generations and incarnations and has no clock. So the leader has to judge, before it appends,
//! whether a node is dead and whether the remaining ones keep a quorum. Something may change between its check and the
//! commit; the operator's declaration, or the next step of [`members`](crate::members), has to cover that
//! (docs/adr/0011).

use std::{collections::BTreeSet, time::Duration};

use pollux_state::{
    Command, Proposal, VmCommand, VolumeCommand,
    detector::{DOWN_AFTER_MS, NodeHealth, Verdict},
    id::{Generation, NodeId, ReplicaId, VmId, VolumeId},
    limits::{ANSWER_MS, FENCE_MS, LOST_AFTER_MS},
    vm::Phase,
    volume::Replica,
};
use tokio::time::timeout;

use crate::{
    consensus::Consensus,
    liveness::HEARTBEAT_EVERY_MS,
    members,
    promises::Promise,
    read::{LeaderError, Leads},
    types::{LogId, Vote},
    voters::{self, Candidate},
};

// A host that fell asleep may have sent its last heartbeat up to two intervals earlier: one until the next was due, and
// one in which it waited for the answer to the last. From then on the kernel may let its guests' frames pass for the
// age of an answer and the time of the fence.
const _: () = assert!(LOST_AFTER_MS >= 2 * HEARTBEAT_EVERY_MS + ANSWER_MS + FENCE_MS);
// A node that counts as lost has counted as down for long, so no brief change of the verdict matters.
const _: () = assert!(LOST_AFTER_MS > DOWN_AFTER_MS);

/// The leader's reason not to append a proposal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Objection {
    /// The leader may accept it a moment later.
    NotNow(String),
    /// The leader will not accept it.
    No(String),
}

impl From<LeaderError> for Objection {
    fn from(error: LeaderError) -> Self {
        Self::NotNow(error.to_string())
    }
}

/// A report of lost entries does not apply to this node.
#[derive(Debug, thiserror::Error)]
#[error("this node has what it acknowledged: its last entry is {0:?}, its vote {1}")]
pub(crate) struct LogIntact(Option<LogId>, Vote);

/// The way in which this node learned that it was removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removal {
    /// From the log.
    Decided,
    /// Another node, whose log is further, no longer admits it and sent this message.
    Told(String),
}

/// Acknowledged entries that this node has lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forgotten {
    /// The last entry that it has.
    pub last: u64,
    /// The last entry that it acknowledged.
    pub acknowledged: u64,
}

impl Consensus {
    /// The objection of this node, which leads in `term`, to `proposal`.
    pub(crate) fn objection(&self, term: u64, proposal: &Proposal) -> Option<Objection> {
        match &proposal.command {
            Command::Vm(VmCommand::ReleaseLost { vm, expect, .. }) => self.lives(term, *vm, *expect),
            // For any other phase the state has the refusal.
            Command::Vm(VmCommand::TakeBack { vm, expect, .. }) if self.arrives(*vm) => self.lives(term, *vm, *expect),
            Command::RemoveNode { node, lost, .. } => {
                let alive = lost.then(|| self.hears(term, *node)).flatten();
                alive.or_else(|| self.costs_the_quorum(term, *node))
            }
            Command::Volume(VolumeCommand::AcceptReplica { volume, expect, replica, .. }) => {
                self.has_more(term, (*volume, *replica), *expect)
            }
            // What its storage holds may still change there.
            Command::AdoptPool { pool, .. } => {
                let node = self.watch().borrow().state.pools.get(pool).map(|pool| pool.node)?;
                self.has_disks(term, node)
            }
            Command::RollBack { .. }
            | Command::Vm(_)
            | Command::Volume(_)
            | Command::Chaos(_)
            | Command::Access(_)
            | Command::Found { .. }
            | Command::AddToken { .. }
            | Command::Join { .. }
            | Command::StartIncarnation { .. }
            | Command::CreateVm { .. }
            | Command::Cancel { .. }
            | Command::HeardAgain { .. }
            | Command::AddPool { .. }
            | Command::RemovePool { .. }
            | Command::CreateVolume { .. }
            | Command::SetHealing { .. }
            | Command::RewindVolumes { .. }
            | Command::Observed { .. }
            | Command::LabelNode { .. }
            | Command::DrainNode { .. } => None,
        }
    }

    /// Waits until this node certainly leads and has applied everything committed before: a newly elected leader may be
    /// behind, and would find no objections. Returns its term.
    pub(crate) async fn caught_up(&self, wait: Duration) -> Result<u64, LeaderError> {
        let Leads { term, index } = self.leads_here(wait).await?;
        let mut view = self.watch();
        let applied = view.wait_for(|view| view.applied >= index);
        match timeout(wait, applied).await {
            Ok(Ok(_)) => Ok(term),
            Ok(Err(_)) | Err(_) => Err(LeaderError::Behind(index)),
        }
    }

    fn arrives(&self, vm: VmId) -> bool {
        let state = self.watch().borrow().state.clone();
        state.vms.get(&vm).is_some_and(|vm| matches!(vm.phase, Phase::Arriving { .. }))
    }

    /// Objects to releasing or taking back a VM while the leader hears its owner.
    fn lives(&self, term: u64, vm: VmId, expect: Generation) -> Option<Objection> {
        let state = self.watch().borrow().state.clone();
        // If the VM does not exist, or its generation is over, the state has the refusal. A proposal for a future
        // generation is judged by the current owner.
        let vm = state.vms.get(&vm).filter(|vm| vm.generation <= expect)?;
        let owner = vm.phase.owner()?.node;
        self.judged(term, owner, |name, health| verdict_against(&vm.spec.name, name, health, LOST_AFTER_MS))
    }

    /// Objects to giving up what only `node` has, until its host is certainly off the cluster.
    pub(crate) fn keeps_its_data(&self, term: u64, node: NodeId) -> Option<Objection> {
        if !self.watch().borrow().state.nodes.contains_key(&node) {
            return None;
        }
        let words = (": nothing of its data has to be given up", ", and its data is kept");
        self.judged(term, node, |name, health| not_lost(name, health, LOST_AFTER_MS, words))
    }

    /// Objects to another node's use of the disks of `node` until its host is certainly off the cluster.
    fn has_disks(&self, term: u64, node: NodeId) -> Option<Objection> {
        let words = (", and the pool is in its hands: stop its daemon, or remove the pool there", "");
        self.judged(term, node, |name, health| not_lost(name, health, LOST_AFTER_MS, words))
    }

    /// Nothing that was acknowledged is given up while the leader hears a node that has it, or one that works on the volume; nor for a replica whose
    /// own node is not there.
    fn has_more(&self, term: u64, (volume, accepted): (VolumeId, ReplicaId), expect: Generation) -> Option<Objection> {
        let state = self.watch().borrow().state.clone();
        let volume = state.volumes.get(&volume).filter(|volume| volume.generation <= expect)?;
        let is_away = |name: &str, health: &NodeHealth| {
            (health.verdict != Verdict::Alive).then(|| {
                Objection::No(format!(
                    "{name}, which has that copy of volume {}, is not alive: bring it back first, since all others are deleted",
                    volume.name
                ))
            })
        };
        let has_all = |name: &str, health: &NodeHealth| {
            let who = format!("{name}, which has all that was written to volume {},", volume.name);
            not_lost(&who, health, LOST_AFTER_MS, (": nothing of it has to be given up", ""))
        };
        let accepted = state.node_of_replica(volume, accepted);
        let sound =
            volume.replicas.iter().filter(|(id, replica)| volume.set.contains(id) && Replica::is_sound(replica));
        let nodes: BTreeSet<NodeId> = sound.filter_map(|(id, _)| state.node_of_replica(volume, *id)).collect();
        let holder = volume.holder.map(|hold| hold.owner.node);
        accepted
            .and_then(|node| self.judged(term, node, is_away))
            .or_else(|| nodes.into_iter().chain(holder).find_map(|node| self.judged(term, node, has_all)))
    }

    /// Objects to declaring a node lost while the leader hears it.
    fn hears(&self, term: u64, node: NodeId) -> Option<Objection> {
        self.watch().borrow().state.name_of(node)?;
        self.judged(term, node, |name, health| match (health.verdict, health.log.failure()) {
            (Verdict::Down, _) => None,
            (Verdict::Alive | Verdict::Suspect, Some(failure)) => Some(Objection::No(format!(
                "{name} is alive, and its guests run, though its log cannot be written ({failure}): make room there or mend its \
                 disk, or end its daemon first"
            ))),
            (Verdict::Alive | Verdict::Suspect, None) => {
                Some(Objection::No(format!("{name} is alive: remove it without declaring it lost")))
            }
        })
    }

    /// The objection that `judge` has, given the name and the health of a node. A leader that has no news of it yet objects itself.
    fn judged(
        &self,
        term: u64,
        node: NodeId,
        judge: impl FnOnce(&str, &NodeHealth) -> Option<Objection>,
    ) -> Option<Objection> {
        let Some(health) = self.heartbeats().health(term) else {
            return Some(Objection::NotNow("the leader was just elected and has not listened yet".to_owned()));
        };
        let state = self.watch().borrow().state.clone();
        let name = state.name_of(node).unwrap_or("its node");
        match health.iter().find(|health| health.node == node) {
            Some(health) => judge(name, health),
            // It has joined since the leader last updated its list.
            None => Some(Objection::NotNow(format!("the leader does not listen to {name} yet"))),
        }
    }

    /// Objects if the remaining nodes would not have a quorum.
    fn costs_the_quorum(&self, term: u64, node: NodeId) -> Option<Objection> {
        let state = self.watch().borrow().state.clone();
        let metrics = self.raft().metrics().borrow().clone();
        let configs = metrics.membership_config.membership().get_joint_config().clone();
        let voting = configs.last().filter(|_| configs.iter().any(|set| set.contains(&node.0)))?;
        let health = self.heartbeats().health(term);
        let patience = self.timing().voter_patience;
        let all = members::candidates(&state, &metrics, self.node(), health.as_deref(), patience);
        let left: Vec<Candidate> = all.into_iter().filter(|candidate| candidate.id != node.0).collect();
        if left.is_empty() {
            return None;
        }
        if configs.len() > 1 {
            return Some(Objection::NotNow("the voters are being changed at this moment".to_owned()));
        }
        let leader = (self.node() != node).then_some(self.node().0);
        if voters::next(voting, leader, &left, false).is_some() {
            return None;
        }
        let name = state.name_of(node).unwrap_or("the node");
        Some(Objection::No(format!(
            "without {name} nobody could decide anything any more: no other node is alive, started and up to date; bring \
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
    pub async fn removed(&self) -> Removal {
        let me = self.node();
        let mut view = self.watch();
        let mut outcast = self.peers().outcast();
        tokio::select! {
            Ok(_) = view.wait_for(|view| view.state.is_removed(me)) => Removal::Decided,
            Ok(told) = outcast.wait_for(Option::is_some) => Removal::Told(told.clone().unwrap_or_default()),
            else => std::future::pending().await,
        }
    }

    /// The leader reports that this node lacks entries that it had acknowledged. This is accepted only from the leader
    /// that the node follows, and only if its log is indeed that short.
    pub(crate) async fn was_told_to_have_forgotten(&self, promise: &Promise) -> Result<(), LogIntact> {
        let engine = self.engine();
        let vote = engine.raft.metrics().borrow().vote;
        let last = engine.log.last();
        if vote != promise.vote || last >= Some(promise.last) {
            return Err(LogIntact(last, vote));
        }
        let last = last.map_or(0, |last| last.index);
        let forgotten = Forgotten { last, acknowledged: promise.last.index };
        self.forgotten().send_if_modified(|known| known.is_none() && known.replace(forgotten).is_none());
        Ok(())
    }

    /// Waits until this node is known to have lost entries that it had acknowledged. Then it must stop.
    pub async fn forgets(&self) -> Forgotten {
        let mut forgotten = self.forgotten().subscribe();
        let known = forgotten.wait_for(Option::is_some).await.ok().and_then(|known| *known);
        match known {
            Some(forgotten) => forgotten,
            None => std::future::pending().await,
        }
    }

    /// Waits, for at most `limit`, until the log does not need this node's vote any more. If a removed node ends
    /// earlier, a majority may need it.
    pub async fn let_go(&self, limit: std::time::Duration) -> bool {
        let me = self.node().0;
        let mut leadership = self.leadership();
        let needless = leadership.wait_for(|now| {
            let votes = now.membership_config.membership().get_joint_config().iter().any(|set| set.contains(&me));
            !votes && now.state != openraft::ServerState::Leader
        });
        matches!(timeout(limit, needless).await, Ok(Ok(_)))
    }
}

/// The objection to giving up the guests of a node with this health. `lost_after_ms` is [`LOST_AFTER_MS`].
fn verdict_against(vm: &str, node: &str, health: &NodeHealth, lost_after_ms: u64) -> Option<Objection> {
    if let (Verdict::Alive, Some(failure)) = (health.verdict, health.log.failure()) {
        return Some(Objection::No(format!(
            "{node}, which has the right to run VM {vm}, is alive, and its guests run, though its log cannot be written \
             ({failure}): make room there or mend its disk, and it takes part again; or end its daemon, which ends its guests, \
             and try again {} s later",
            lost_after_ms.div_ceil(1000)
        )));
    }
    let words = (": stop the VM or migrate it instead", ", and its guests may still be heard");
    not_lost(&format!("{node}, which has the right to run VM {vm},"), health, lost_after_ms, words)
}

/// The objection to taking a node with this health for lost. `alive` and `silent`: the words after it is said how the node is.
fn not_lost(who: &str, health: &NodeHealth, lost_after_ms: u64, (alive, silent): (&str, &str)) -> Option<Objection> {
    Some(Objection::No(match health.verdict {
        Verdict::Down if health.silent_ms >= lost_after_ms => return None,
        Verdict::Alive => format!("{who} is alive{alive}"),
        Verdict::Suspect | Verdict::Down => format!(
            "{who} has been silent for {} s only{silent}: try again in {} s",
            health.silent_ms / 1000,
            lost_after_ms.saturating_sub(health.silent_ms).div_ceil(1000)
        ),
    }))
}

#[cfg(test)]
mod tests {
    use pollux_state::{
        detector::{Detector, LogHealth},
        id::Incarnation,
    };

    use super::*;

    const OWNER: NodeId = NodeId(3);

    /// The silence, in milliseconds, after which the owner may be declared lost.
    fn given_up_after(lost_after_ms: u64) -> u64 {
        let mut detector = Detector::new(0, [OWNER]);
        detector.heard(OWNER, Incarnation(1), LogHealth::Well, 0);
        let taken = |now_ms: &u64| {
            let health = detector.health(*now_ms);
            verdict_against("web", "n3", &health[0], lost_after_ms).is_none()
        };
        (0..=60_000).find(taken).expect("somebody dead is given up at some time")
    }

    /// The longest time after its last heartbeat, in milliseconds, at which a guest may still be heard if its host
    /// sleeps at the worst moments. The host falls asleep when the next heartbeat is due, after waiting as long as
    /// possible for the answer to the last one. It wakes at the last moment at which the kernel accepts an answer to a
    /// question noted just before; sleeps again; and sends a frame when it wakes just before the fence closes.
    fn last_heard() -> u64 {
        let asleep = 2 * HEARTBEAT_EVERY_MS - 1;
        let unlocked = asleep + ANSWER_MS - 1;
        unlocked + FENCE_MS - 1
    }

    #[test]
    fn nobodys_guests_are_given_up_while_they_can_still_be_heard() {
        assert!(last_heard() < given_up_after(LOST_AFTER_MS));
    }

    /// Negative control: a guest may still be heard if its node only counts as down, or was silent only for the time of
    /// the fence.
    #[test]
    fn with_less_patience_guests_are_given_up_that_can_still_be_heard() {
        for hasty in [DOWN_AFTER_MS, ANSWER_MS + FENCE_MS] {
            assert!(last_heard() >= given_up_after(hasty), "the control itself is broken: {hasty} ms");
        }
    }

    /// True if the guests of a host can be given up an hour after its log has failed. `heard`: its heartbeats reach the leader.
    fn given_up_after_its_log_failed(heard: bool) -> bool {
        const BEATS: u64 = 3_600_000 / HEARTBEAT_EVERY_MS;
        let mut detector = Detector::new(0, [OWNER]);
        let failed = LogHealth::Failed { why: "no space left on device".to_owned() };
        for beat in (0..BEATS).filter(|_| heard) {
            detector.heard(OWNER, Incarnation(1), failed.clone(), beat * HEARTBEAT_EVERY_MS);
        }
        let health = detector.health(BEATS * HEARTBEAT_EVERY_MS);
        verdict_against("web", "n3", &health[0], LOST_AFTER_MS).is_none()
    }

    #[test]
    fn a_host_whose_log_has_failed_keeps_its_guests() {
        assert!(!given_up_after_its_log_failed(true));
    }

    /// Negative control: such a host cannot know who leads. If it told only the leader that it followed last, another one would count it
    /// dead.
    #[test]
    fn unheard_a_host_whose_log_has_failed_loses_guests_that_run() {
        assert!(given_up_after_its_log_failed(false));
    }
}
