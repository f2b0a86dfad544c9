//! A cluster whose majority is lost for good goes on as another one (docs/adr/0027).
//!
//! Not an entry of the log: there is nobody left who could commit one. One survivor takes the state as its own log has it, and founds with it.

use alloc::{collections::BTreeMap, format, string::String};

use super::{About, ClusterState, Former, Place, Rules, Step, responsible};
use crate::{
    UnixMs,
    chaos::Chaos,
    command::{Command, Proposal, Refusal},
    healing::Healing,
    id::{ClusterId, Generation, NodeId, OpId, PoolId, ReplicaId, VmId, VolumeId},
};

/// Writers of volumes, and versions of their sets, that the lost nodes may have agreed on without the founder: new ones are numbered past those.
const UNHEARD_OF: u64 = 1 << 16;

/// An operator's decision about a cluster that cannot decide any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The identity of the new cluster.
    pub cluster: ClusterId,
    /// The survivor whose state counts.
    pub founder: NodeId,
    /// The new keys of all survivors: the SHA-256 of each public key.
    pub keys: BTreeMap<NodeId, [u8; 32]>,
    /// The operator who decided.
    pub operator: String,
    /// The time of the decision.
    pub at: UnixMs,
}

impl ClusterState {
    /// The state with which the new cluster begins. Lost nodes stay in it, so that what they ran and stored is dealt with as after any loss of a host.
    ///
    /// # Errors
    /// A survivor that is no member, or an operator without a name.
    pub fn recovered(&self, place: Place, recovery: &Recovery) -> Result<Self, Refusal> {
        let operator = responsible(&recovery.operator, "say who declares the others lost")?;
        let mut state = self.clone();
        for (id, key) in &recovery.keys {
            let node = state.nodes.get_mut(id).ok_or_else(|| Refusal::NoSuchNode(format!("{id}")))?;
            node.key = *key;
        }
        if !recovery.keys.contains_key(&recovery.founder) {
            return Err(Refusal::NoSuchNode(format!("{}", recovery.founder)));
        }
        for node in state.nodes.values_mut() {
            node.authority = node.id == recovery.founder;
            // Somebody has to hold the new CA's key, and only members may.
            node.witness &= !node.authority;
        }
        let cluster = state.cluster.replace(recovery.cluster).unwrap_or(recovery.cluster);
        for volume in state.volumes.values_mut() {
            volume.generation = Generation(volume.generation.0.saturating_add(UNHEARD_OF));
            volume.version = volume.version.saturating_add(UNHEARD_OF);
        }
        let last_replica = state.last_replica;
        // Numbers that lost nodes gave are not given again.
        state.last_replica = ReplicaId(state.last_replica.0.saturating_add(UNHEARD_OF));
        state.last_volume = VolumeId(state.last_volume.0.saturating_add(UNHEARD_OF));
        state.last_pool = PoolId(state.last_pool.0.saturating_add(UNHEARD_OF));
        state.last_vm = VmId(state.last_vm.0.saturating_add(UNHEARD_OF));
        state.last_node = NodeId(state.last_node.0.saturating_add(UNHEARD_OF));
        state.former.push(Former { cluster, last_replica, skipped: state.last_replica });
        // They name the CA of the cluster that is no more.
        state.tokens.clear();
        state.access.authority.clear();
        // The lost nodes may have known that a key was withdrawn. No secret has this hash.
        state.access.users.values_mut().for_each(|user| user.key = [0; 32]);
        // Faults were permitted in a cluster that was well.
        state.chaos = Chaos::default();
        // It refers to positions in the old log.
        state.availability = crate::availability::Availability::default();
        let command = Command::SetHealing { healing: Healing::default() };
        let proposal = Proposal { user: None, id: OpId([0; 16]), by: recovery.founder, at: recovery.at, command };
        let founder = state.name_of(recovery.founder).map(String::from).unwrap_or_default();
        let text = format!("{operator} made a new cluster of the survivors, with what {founder} knew");
        let mut step = Step { state: &mut state, rules: &Rules::default(), place, proposal: &proposal };
        step.event(About { node: Some(recovery.founder), ..About::default() }, text);
        Ok(state)
    }
}
