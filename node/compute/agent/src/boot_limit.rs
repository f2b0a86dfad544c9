//! Limits how many machines a host launches at once to boot them, or to resume kept guests. After a power cut or a
//! daemon restart, dozens of QEMUs would otherwise compete with the daemon's heartbeats and with running guests.

use std::{sync::Arc, time::Duration};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// The longest time for which one launch keeps its slot. One that waits for a dead replica must not block the others.
const SLOT_TIME_MAX: Duration = Duration::from_secs(2);

/// A host's slots for launches, given out in order. Migrations and lockstep need none.
#[derive(Debug, Clone)]
pub struct BootLimit {
    slots: Arc<Semaphore>,
}

impl BootLimit {
    /// The limit for a host with this many CPUs: one slot for every four, and at least four.
    #[must_use]
    pub fn for_cpus(cpus: usize) -> Self {
        Self { slots: Arc::new(Semaphore::new((cpus / 4).max(4))) }
    }

    /// Runs `launch` once a slot is free. `None`: it was cancelled before that.
    pub(crate) async fn run<T>(&self, cancel: &CancellationToken, launch: impl Future<Output = T>) -> Option<T> {
        let slot = cancel.run_until_cancelled(self.slots.acquire()).await?;
        let mut launch = std::pin::pin!(launch);
        let in_time = tokio::time::timeout(SLOT_TIME_MAX, &mut launch).await;
        drop(slot);

        match in_time {
            Ok(launched) => Some(launched),
            // A slow launch continues without its slot.
            Err(_) => Some(launch.await),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// The seconds after which each of twelve launches of this duration begins.
    async fn start_times(seconds: u64) -> Vec<u64> {
        let limit = BootLimit::for_cpus(2);
        let begun = Instant::now();
        let launch = || async {
            let started = begun.elapsed().as_secs();
            sleep(Duration::from_secs(seconds)).await;
            started
        };
        let cancel = CancellationToken::new();
        join_all((0..12).map(|_| limit.run(&cancel, launch()))).await.into_iter().flatten().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn launches_take_turns_and_a_hanging_one_gives_up_its_slot() {
        assert_eq!(start_times(1).await, [[0; 4], [1; 4], [2; 4]].concat());
        assert_eq!(start_times(60).await, [[0; 4], [2; 4], [4; 4]].concat());
    }
}
