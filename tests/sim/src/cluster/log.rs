//! The log as the VM actors of a simulated node see it: the daemon's own, unless a defect is put in.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use pollux_agent::Log;
use pollux_daemon::ClusterLog;
use pollux_raft::{Consensus, View};
use pollux_state::{
    Applied, Proposal, UnixMs,
    id::{Generation, NodeId, VmId},
};
use pollux_wire::fault::BoxError;
use tokio::sync::watch;

use super::{Control, node::Place};

/// Time for which a defective node takes its last lease for valid, in milliseconds. By a clock that is right, that does no harm.
const TRUSTED_MS: u64 = 400;

pub(super) struct NodeLog {
    log: ClusterLog,
    place: Arc<Place>,
    /// By a defect: the last lease, and the time until which it counts by the host's wall clock.
    granted: Mutex<(UnixMs, Vec<VmId>)>,
}

impl NodeLog {
    pub(super) fn new(consensus: Consensus, place: Arc<Place>) -> Self {
        Self { log: ClusterLog(consensus), place, granted: Mutex::default() }
    }

    fn granted(&self) -> MutexGuard<'_, (UnixMs, Vec<VmId>)> {
        self.granted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Log for NodeLog {
    fn watch(&self) -> watch::Receiver<View> {
        self.log.watch()
    }

    fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.log.leader()
    }

    async fn insist(&self, proposal: Proposal) -> Applied {
        self.log.insist(proposal).await
    }

    async fn lease(&self, vms: Vec<(VmId, Generation)>, deadline: Duration) -> Result<Vec<VmId>, BoxError> {
        let control = self.place.recorder.control;
        if control == Some(Control::LeaseUnasked) {
            return Ok(vms.into_iter().map(|(vm, _)| vm).collect());
        }
        if control == Some(Control::LeaseByWallClock) && self.place.wall_ms() < self.granted().0 {
            return Ok(self.granted().1.clone());
        }
        let granted = self.log.lease(vms, deadline).await?;
        *self.granted() = (self.place.wall_ms() + TRUSTED_MS, granted.clone());
        Ok(granted)
    }

    async fn catch_up(&self, deadline: Duration) -> Result<(), BoxError> {
        self.log.catch_up(deadline).await
    }
}
