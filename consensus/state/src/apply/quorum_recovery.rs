//! Recovery from permanent quorum loss: the survivors continue as a new cluster (docs/adr/0027).
//!
//! This is not a log entry, since none could be committed. One survivor bootstraps the new cluster from the state in
//! its own log.

use alloc::{collections::BTreeMap, format, string::String};

use super::{
    ApplySafetyChecks, ClusterState, EventSubject, LogEntryApplier, LogEntryPosition, PreRecoveryCluster,
    require_operator,
};
use crate::{
    UnixMs,
    chaos::ChaosState,
    command::{Command, Proposal, Refusal},
    ha_settings::HaRestartOverrides,
    id::{ClusterId, Generation, NodeId, OpId, PoolId, ReplicaId, VmId, VolumeId},
};

/// Added to IDs, volume generations and set versions, to skip any that the lost nodes committed without the recovering
/// node.
const RECOVERY_ID_GAP: u64 = 1 << 16;

/// An operator's decision to recover a cluster that has lost its quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumRecovery {
    /// The identity of the new cluster.
    pub cluster: ClusterId,
    /// The survivor whose state is used.
    pub founder: NodeId,
    /// The new keys of all survivors: the SHA-256 of each public key.
    pub keys: BTreeMap<NodeId, [u8; 32]>,
    /// The operator who decided.
    pub operator: String,
    /// The time of the decision.
    pub at: UnixMs,
}

impl ClusterState {
    /// The initial state of the new cluster. Lost nodes stay in it, so that their VMs and replicas are handled as after
    /// any host failure.
    ///
    /// # Errors
    /// If a survivor is not a member, or the operator's name is empty.
    pub fn recover(&self, position: LogEntryPosition, recovery: &QuorumRecovery) -> Result<Self, Refusal> {
        let operator = require_operator(&recovery.operator, "specify who declares the others lost")?;
        let mut state = self.clone();
        for (id, key) in &recovery.keys {
            let node = state.nodes.get_mut(id).ok_or_else(|| Refusal::NoSuchNode(format!("{id}")))?;
            node.key = *key;
        }
        if !recovery.keys.contains_key(&recovery.founder) {
            return Err(Refusal::NoSuchNode(format!("{}", recovery.founder)));
        }
        for id in self.nodes.keys() {
            let Some(node) = state.nodes.get_mut(id) else { continue };
            node.authority = node.id == recovery.founder;
            // Somebody has to hold the new CA's key, and only members may.
            node.witness &= !node.authority;
        }
        let cluster = state.cluster.replace(recovery.cluster).unwrap_or(recovery.cluster);
        for id in self.volumes.keys().chain(self.recycle_bin.volumes.keys()) {
            let deleted = state.recycle_bin.volumes.get_mut(id).map(|deleted| &mut deleted.object);
            let Some(volume) = state.volumes.get_mut(id).or(deleted) else { continue };
            volume.generation = Generation(volume.generation.0.saturating_add(RECOVERY_ID_GAP));
            volume.version = volume.version.saturating_add(RECOVERY_ID_GAP);
        }
        let last_replica = state.last_replica;
        // IDs that the lost nodes issued must not be reused.
        state.last_replica = ReplicaId(state.last_replica.0.saturating_add(RECOVERY_ID_GAP));
        state.last_volume = VolumeId(state.last_volume.0.saturating_add(RECOVERY_ID_GAP));
        state.last_pool = PoolId(state.last_pool.0.saturating_add(RECOVERY_ID_GAP));
        state.last_vm = VmId(state.last_vm.0.saturating_add(RECOVERY_ID_GAP));
        state.last_node = NodeId(state.last_node.0.saturating_add(RECOVERY_ID_GAP));
        state.former.push(PreRecoveryCluster { cluster, last_replica, skipped: state.last_replica });
        // They refer to the old cluster's CA.
        state.tokens.clear();
        state.access.authority.clear();
        // The lost nodes may have committed a key revocation. No secret has this hash.
        state.access.users.values_mut().for_each(|user| user.key = [0; 32]);
        state.access.users.retain(|_, user| user.subject.is_none());
        state.access.sessions = Default::default();
        // The permission for faults was given for a healthy cluster.
        state.chaos = ChaosState::default();
        // It refers to positions in the old log.
        state.availability = crate::outage_event_dedup::OutageEventDedup::default();
        let command = Command::SetHealing { healing: HaRestartOverrides::default() };
        let proposal = Proposal {
            user: None,
            scope: None,
            trigger: None,
            id: OpId([0; 16]),
            by: recovery.founder,
            at: recovery.at,
            command,
        };
        let founder = state.name_of(recovery.founder).map(String::from).unwrap_or_default();
        let text = format!("{operator} recovered the survivors as a new cluster, from the state of {founder}");
        let mut step =
            LogEntryApplier { state: &mut state, rules: &ApplySafetyChecks::default(), position, proposal: &proposal };
        step.event(EventSubject::node(recovery.founder), text);
        for (volume, _) in self.restoring_volumes() {
            let text = format!(
                "volume {} was being restored, and may lose writes of its guest; restore it again",
                volume.name
            );
            step.event(EventSubject::volume(volume.id), text);
        }
        Ok(state)
    }
}
