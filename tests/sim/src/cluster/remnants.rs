//! The memories that outlive the machines and daemons of simulated hosts, as in `pollux_agent` (safety rule 26). None gets old.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pollux_replication::Remnant;
use pollux_state::id::{NodeId, VmId};

use super::guest::Stamps;

type Kept = (Arc<Stamps>, Remnant);

/// Those of all hosts.
#[derive(Default)]
pub(super) struct Remnants(Mutex<BTreeMap<(NodeId, VmId), Kept>>);

impl Remnants {
    fn all(&self) -> MutexGuard<'_, BTreeMap<(NodeId, VmId), Kept>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn put(&self, node: NodeId, vm: VmId, kept: Kept) {
        self.all().insert((node, vm), kept);
    }

    pub(super) fn get(&self, node: NodeId, vm: VmId) -> Option<Kept> {
        self.all().get(&(node, vm)).cloned()
    }

    pub(super) fn forget(&self, node: NodeId, vm: VmId) {
        self.all().remove(&(node, vm));
    }

    /// The host has lost its power.
    pub(super) fn forget_all(&self, node: NodeId) {
        self.all().retain(|(of, _), _| *of != node);
    }
}
