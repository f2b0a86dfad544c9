//! The log as a simulated node's VM actors see it: the real one, unless a negative control is enabled.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use pollux_agent::ReplicatedLog;
use pollux_daemon::ConsensusWithMetrics;
use pollux_raft::{AppliedState, Consensus};
use pollux_state::{
    AppliedEntry, Proposal, UnixMs,
    id::{Generation, NodeId, VmId},
};
use pollux_wire::rpc_error_codes::BoxError;
use tokio::sync::watch;

use super::{ClusterSimNegativeControl, host::SimHost};

/// How long a defective node trusts its last lease. This is harmless with a correct clock.
const TRUSTED_MS: u64 = 400;

pub(super) struct SimRaftLogAdapter {
    log: ConsensusWithMetrics,
    host: Arc<SimHost>,
    /// For a negative control: the last lease, and its wall-clock expiry.
    granted: Mutex<(UnixMs, Vec<VmId>)>,
}

impl SimRaftLogAdapter {
    pub(super) fn new(consensus: Consensus, host: Arc<SimHost>) -> Self {
        Self { log: ConsensusWithMetrics(consensus), host, granted: Mutex::default() }
    }
}

#[async_trait]
impl ReplicatedLog for SimRaftLogAdapter {
    fn watch(&self) -> watch::Receiver<AppliedState> {
        self.log.watch()
    }

    fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.log.leader()
    }

    async fn propose_until_decided(&self, proposal: Proposal) -> AppliedEntry {
        self.log.propose_until_decided(proposal).await
    }

    async fn renew_leases(&self, vms: Vec<(VmId, Generation)>, deadline: Duration) -> Result<Vec<VmId>, BoxError> {
        let control = self.host.recorder.control;
        if control == Some(ClusterSimNegativeControl::LeaseUnasked) {
            return Ok(vms.into_iter().map(|(vm, _)| vm).collect());
        }
        if control == Some(ClusterSimNegativeControl::LeaseByWallClock) && self.host.wall_ms() < self.granted.lock().0 {
            return Ok(self.granted.lock().1.clone());
        }
        let granted = self.log.renew_leases(vms, deadline).await?;
        *self.granted.lock() = (self.host.wall_ms() + TRUSTED_MS, granted.clone());
        Ok(granted)
    }

    async fn catch_up(&self, deadline: Duration) -> Result<(), BoxError> {
        self.log.catch_up(deadline).await
    }
}
