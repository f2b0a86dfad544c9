//! Shares one rehearsal among the views of VMs and the metrics: it asks all hosts, and programs poll VMs.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pollux_api::{ApiError, VmView};
use pollux_state::id::VmId;
use tokio::{sync::Mutex, time::Instant};

/// Age up to which a rehearsal is used again, if it has seen all entries that the request has.
const AGE_MAX: Duration = Duration::from_secs(1);

/// The VMs that fail a rehearsal.
pub(crate) struct Exposure {
    pub(crate) vms: Arc<BTreeSet<VmId>>,
    /// The index of the last entry in the rehearsed state.
    pub(crate) applied: u64,
}

/// The latest outcome, and its time. It stays locked during a rehearsal, so that a burst of requests costs two at most.
#[derive(Default)]
pub(crate) struct LatestExposure(Mutex<Option<(Exposure, Instant)>>);

impl LatestExposure {
    /// The VMs that are exposed at the entry `applied` or later. `rehearse` runs unless that is known.
    pub(super) async fn at(
        &self,
        applied: u64,
        rehearse: impl Future<Output = Result<Exposure, ApiError>>,
    ) -> Result<Arc<BTreeSet<VmId>>, ApiError> {
        let mut latest = self.0.lock().await;
        let known = latest.take().filter(|(known, ended)| known.applied >= applied && ended.elapsed() < AGE_MAX);
        let known = match known {
            Some(known) => known,
            None => (rehearse.await?, Instant::now()),
        };
        Ok(latest.insert(known).0.vms.clone())
    }
}

/// Adds the outcome of the rehearsal to the view of a VM.
pub(crate) fn with_exposure(view: VmView, is_exposed: bool) -> VmView {
    VmView { at_risk: view.at_risk || is_exposed, fails_rehearsal: is_exposed && !view.at_risk, ..view }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rehearsal_is_shared_until_it_is_old_or_the_log_advances() {
        let latest = LatestExposure::default();
        let exposed = async |applied, found| {
            let rehearse = async { Ok(Exposure { vms: Arc::new([VmId(found)].into()), applied }) };
            latest.at(applied, rehearse).await.unwrap().first().unwrap().0
        };

        assert_eq!(tokio::join!(exposed(7, 1), exposed(7, 2), exposed(6, 3)), (1, 1, 1));
        assert_eq!(exposed(8, 4).await, 4);
        tokio::time::advance(AGE_MAX).await;
        assert_eq!(exposed(8, 5).await, 5);
    }
}
