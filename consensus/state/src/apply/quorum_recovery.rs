//! Recovery from permanent quorum loss: the survivors continue as a new cluster (docs/adr/0027).
//!
//! This is not a log entry, since none could be committed. One survivor bootstraps the new cluster from the state in
//! its own log.

use alloc::{collections::BTreeMap, format, string::String, vec::Vec};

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
    outage_event_dedup::OutageEventDedup,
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
        // The new cluster has its own ID and keys, so the lost nodes cannot take part in it if they return.
        state.rekey_survivors(recovery)?;
        let old_cluster = state.cluster.replace(recovery.cluster).unwrap_or(recovery.cluster);

        let last_replica = state.last_replica_id;
        // The lost nodes may have committed entries that this state lacks. Their IDs and generations must not be
        // reused.
        state.skip_what_lost_nodes_issued();
        // Pools may still carry the old cluster's ID. A replica in the skipped range must not be taken for a deleted
        // one.
        state.former_clusters.push(PreRecoveryCluster {
            cluster: old_cluster,
            last_replica,
            skipped_to_replica_id: state.last_replica_id,
        });

        state.revoke_credentials();
        // The permission for faults was given for a healthy cluster.
        state.chaos = ChaosState::default();
        // It refers to positions in the old log.
        state.recorded_availability = OutageEventDedup::default();

        // Older daemons would not know that a restore is halted, and every node must compute the same state.
        if state.level >= crate::feature_level::HALTED_RESTORES_SINCE {
            state.halt_restores();
        }
        state.record_recovery(position, recovery, &operator);
        Ok(state)
    }

    /// Gives the survivors their new keys, and makes the founder the only holder of the CA key.
    fn rekey_survivors(&mut self, recovery: &QuorumRecovery) -> Result<(), Refusal> {
        for (id, key) in &recovery.keys {
            let node = self.nodes.get_mut(id).ok_or_else(|| Refusal::NoSuchNode(format!("{id}")))?;
            node.key_hash = *key;
        }
        if !recovery.keys.contains_key(&recovery.founder) {
            return Err(Refusal::NoSuchNode(format!("{}", recovery.founder)));
        }

        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in nodes {
            let Some(node) = self.nodes.get_mut(&id) else { continue };
            node.holds_ca_key = node.id == recovery.founder;
            // Somebody has to hold the new CA's key, and a witness must not.
            if node.holds_ca_key {
                node.witness = false;
            }
        }
        Ok(())
    }

    /// Advances generations, versions and IDs by [`RECOVERY_ID_GAP`], so that none of them is reused. The lost nodes
    /// may have committed entries that this state lacks.
    fn skip_what_lost_nodes_issued(&mut self) {
        // Deleted volumes count, too, because they can be undeleted.
        let volumes: Vec<VolumeId> = self.volumes.keys().chain(self.recycle_bin.volumes.keys()).copied().collect();
        for id in volumes {
            let deleted = self.recycle_bin.volumes.get_mut(&id).map(|deleted| &mut deleted.object);
            let Some(volume) = self.volumes.get_mut(&id).or(deleted) else { continue };
            volume.generation = Generation(volume.generation.0.saturating_add(RECOVERY_ID_GAP));
            volume.set_version = volume.set_version.saturating_add(RECOVERY_ID_GAP);
            for gateway in volume.replicas.values_mut().filter_map(|replica| replica.gateway.as_mut()) {
                gateway.generation = Generation(gateway.generation.0.saturating_add(RECOVERY_ID_GAP));
            }
        }

        self.last_replica_id = ReplicaId(self.last_replica_id.0.saturating_add(RECOVERY_ID_GAP));
        self.last_volume_id = VolumeId(self.last_volume_id.0.saturating_add(RECOVERY_ID_GAP));
        self.last_pool_id = PoolId(self.last_pool_id.0.saturating_add(RECOVERY_ID_GAP));
        self.last_vm_id = VmId(self.last_vm_id.0.saturating_add(RECOVERY_ID_GAP));
        self.last_node_id = NodeId(self.last_node_id.0.saturating_add(RECOVERY_ID_GAP));
    }

    /// Invalidates all join tokens, user keys and sessions of the old cluster.
    fn revoke_credentials(&mut self) {
        // They refer to the old cluster's CA.
        self.tokens.clear();
        self.access.ca_certificate.clear();

        // The lost nodes may have committed a key revocation. No secret has this hash.
        for user in self.access.users.values_mut() {
            user.key_hash = [0; 32];
        }
        // Users with a `provider_subject` come from single sign-on, and exist only while they have a session.
        self.access.users.retain(|_, user| user.provider_subject.is_none());
        self.access.sessions = Default::default();
    }

    /// The lost nodes may have recorded units as restored, and the guest may have written to them since (rule 33).
    fn halt_restores(&mut self) {
        let restoring: Vec<VolumeId> = self.restoring_volumes().map(|(volume, _)| volume.id).collect();
        for id in restoring {
            if let Some(restore) = self.volumes.get_mut(&id).and_then(|volume| volume.restore.as_mut()) {
                restore.is_halted = true;
                restore.failure = Some("the cluster was recovered, and has lost track of the guest's writes".into());
            }
        }
    }

    /// Records the recovery as an event, and names the volumes that were being restored.
    fn record_recovery(&mut self, position: LogEntryPosition, recovery: &QuorumRecovery, operator: &str) {
        let founder = self.name_of(recovery.founder).unwrap_or_default();
        let text = format!("{operator} recovered the survivors as a new cluster, from the state of {founder}");
        let describe = |name: &str, is_halted| {
            if is_halted {
                format!("the restore of volume {name} was halted; restore its backup again")
            } else {
                format!("volume {name} was being restored, and may lose writes of its guest; restore it again")
            }
        };
        let restoring: Vec<_> = self
            .restoring_volumes()
            .map(|(volume, restore)| (volume.id, describe(&volume.name, restore.is_halted)))
            .collect();

        // Events take their time and user from a proposal. This one is never applied.
        let proposal = Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: OpId([0; 16]),
            proposer: recovery.founder,
            at: recovery.at,
            command: Command::SetHaOverrides { overrides: HaRestartOverrides::default() },
        };
        let mut applier = LogEntryApplier {
            state: self,
            safety_checks: &ApplySafetyChecks::default(),
            position,
            proposal: &proposal,
        };
        applier.record_event(EventSubject::node(recovery.founder), text);
        for (id, text) in restoring {
            applier.record_event(EventSubject::volume(id), text);
        }
    }
}
