//! Guest memory that outlives simulated machines and daemons, as in `pollux_agent` (safety rule 26). It never expires
//! here.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use pollux_replication::RetainedMemoryInfo;
use pollux_state::id::{NodeId, VmId};

use super::guest::SimMemory;

type RetainedEntry = (Arc<SimMemory>, RetainedMemoryInfo);

/// The retained memory of all hosts.
#[derive(Default)]
pub(super) struct SimRetainedMemory(Mutex<BTreeMap<(NodeId, VmId), RetainedEntry>>);

impl SimRetainedMemory {
    pub(super) fn insert(&self, node: NodeId, vm: VmId, kept: RetainedEntry) {
        self.0.lock().insert((node, vm), kept);
    }

    pub(super) fn get(&self, node: NodeId, vm: VmId) -> Option<RetainedEntry> {
        self.0.lock().get(&(node, vm)).cloned()
    }

    pub(super) fn remove(&self, node: NodeId, vm: VmId) {
        self.0.lock().remove(&(node, vm));
    }

    /// The host has lost its power.
    pub(super) fn clear_node(&self, node: NodeId) {
        self.0.lock().retain(|(of, _), _| *of != node);
    }
}
