//! Remembers what QEMU lacks for a kind of machine, since asking it takes a process.

use std::{collections::HashMap, io, sync::Arc, time::SystemTime};

use pollux_api::Blocker;
use pollux_qemu::QemuProbeError;
use tokio::sync::Mutex;
use tokio_util::task::TaskTracker;

/// Maximum number of results that are kept.
const RESULTS_MAX: usize = 64;

/// The binary's modification time, the machine type and the CPU model.
type ProbeKey = (Option<SystemTime>, String, String);

type ProbeResult = Result<Vec<Blocker>, QemuProbeError>;

/// The results of the probes. One runs at a time.
pub(crate) struct ProbeCache {
    results: Arc<Mutex<HashMap<ProbeKey, Vec<Blocker>>>>,
    tasks: TaskTracker,
}

impl ProbeCache {
    pub(crate) fn new(tasks: TaskTracker) -> Self {
        Self { results: Arc::default(), tasks }
    }

    /// The result for `key`. The probe outlives a caller that gives up: on a busy host it may take longer than any
    /// rehearsal waits, and that host would never answer one.
    pub(crate) async fn get_or_probe(
        &self,
        key: ProbeKey,
        probe: impl Future<Output = ProbeResult> + Send + 'static,
    ) -> ProbeResult {
        let mut results = self.results.clone().lock_owned().await;
        if let Some(known) = results.get(&key) {
            return Ok(known.clone());
        }

        let task = self.tasks.spawn(async move {
            let missing = probe.await?;
            if results.len() >= RESULTS_MAX {
                results.clear();
            }
            results.insert(key, missing.clone());
            Ok(missing)
        });
        task.await.map_err(|error| QemuProbeError::Run(io::Error::other(error)))?
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn probe_that_is_slower_than_each_caller_still_ends() {
        let cache = ProbeCache::new(TaskTracker::new());
        let ask = || {
            let probe = async {
                sleep(Duration::from_millis(1_500)).await;
                Ok(vec![Blocker::new("cpu", "it has no such model")])
            };
            timeout(Duration::from_secs(1), cache.get_or_probe(ProbeKey::default(), probe))
        };

        assert!(ask().await.is_err());
        assert_eq!(ask().await.expect("the first probe has gone on").unwrap().len(), 1);
    }
}
