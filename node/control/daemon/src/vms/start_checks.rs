//! Asks a host whether a VM could start there.

use std::collections::BTreeSet;

use pollux_state::{id::NodeId, vm::VmSpec};

use crate::{peers::rpc::ask, services::VmService};

impl VmService {
    /// The first reason why the node `on` cannot run such a VM.
    pub(crate) async fn start_blocker(&self, on: NodeId, spec: &VmSpec) -> Option<String> {
        match self.peers.query(on, ask::CanRun(spec.clone())).await {
            Some(blockers) => blockers.into_iter().next().map(|first| first.what),
            None => Some("the node does not respond".to_owned()),
        }
    }

    /// The VM's bridges that have no working uplink on the node `on`.
    pub(crate) async fn cut_off_bridges(&self, on: NodeId, spec: &VmSpec) -> BTreeSet<String> {
        self.peers.check_uplinks(on, spec).await.uplink_problems.into_keys().collect()
    }
}
