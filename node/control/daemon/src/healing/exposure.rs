//! Tells the views of VMs and the metrics which VMs fail the rehearsal. A rehearsal asks all hosts and programs poll
//! VMs, so these requests share one.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pollux_api::{ApiError, VmView};
use pollux_state::{ClusterState, id::VmId};
use tokio::{sync::Mutex, time::Instant};

use crate::services::HealingService;

/// Age up to which a rehearsal is used again, if it has seen all entries that the request has.
const AGE_MAX: Duration = Duration::from_secs(1);

/// It stays locked during a rehearsal, so that a burst of requests costs two at most.
#[derive(Default)]
pub(crate) struct LatestExposure(Mutex<Option<Exposure>>);

struct Exposure {
    vms: Arc<BTreeSet<VmId>>,
    /// The index of the last entry in the rehearsed state.
    applied: u64,
    ended: Instant,
}

impl HealingService {
    /// The protected VMs that would not survive the loss of some node. It is empty if a rehearsal would add nothing to
    /// what `state` says of `vms`.
    pub(crate) async fn exposed_vms(
        &self,
        state: &ClusterState,
        vms: &[VmId],
    ) -> Result<Arc<BTreeSet<VmId>>, ApiError> {
        let mut vms = vms.iter().filter_map(|id| state.vms.get(id));
        if !vms.any(|vm| vm.must_survive() && !state.is_unprotected(vm)) {
            return Ok(Arc::default());
        }

        let applied = self.cluster.consensus.watch().borrow().applied;
        let mut latest = self.latest_exposure.0.lock().await;
        match &*latest {
            Some(known) if known.applied >= applied && known.ended.elapsed() < AGE_MAX => Ok(known.vms.clone()),
            Some(_) | None => Ok(latest.insert(Box::pin(self.find_exposure()).await?).vms.clone()),
        }
    }

    async fn find_exposure(&self) -> Result<Exposure, ApiError> {
        let health = self.cluster.health().await;
        let view = self.cluster.consensus.watch().borrow().clone();
        let vms = if health.is_some() {
            self.rehearse(&view.state, &self.observations(&health)).await?.0.exposed_vms()
        } else {
            // Without a leader, nobody decides a failover.
            view.state.vms.values().filter(|vm| vm.must_survive()).map(|vm| vm.id).collect()
        };
        Ok(Exposure { vms: Arc::new(vms), applied: view.applied, ended: Instant::now() })
    }
}

/// Adds the outcome of the rehearsal to the view of a VM.
pub(crate) fn with_exposure(view: VmView, is_exposed: bool) -> VmView {
    VmView { at_risk: view.at_risk || is_exposed, fails_rehearsal: is_exposed && !view.at_risk, ..view }
}
