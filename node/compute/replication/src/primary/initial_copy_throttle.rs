//! Throttles a guest that dirties memory faster than it can be copied, until lockstep flow control takes over.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{ReplicableGuest, ReplicationServices, epoch_stats::EpochSample};

/// The guest is paused once in this interval.
const CYCLE: Duration = Duration::from_millis(100);

/// Pauses a guest for a share of the time, until dropped.
pub(super) struct InitialCopyGuestThrottle {
    percent: u8,
    _released: DropGuard,
}

impl InitialCopyGuestThrottle {
    /// Pauses the guest for `percent` of the time.
    pub(super) fn start(services: &ReplicationServices, guest: &Arc<dyn ReplicableGuest>, percent: u8) -> Self {
        let released = CancellationToken::new();
        services.spawn(run_throttle(guest.clone(), released.clone(), CYCLE * percent.into() / 100));
        Self { percent, _released: released.drop_guard() }
    }

    /// The next step: halves the time that the guest has left.
    pub(super) fn next_step(percent: u8) -> u8 {
        100 - (100 - percent).div_ceil(2)
    }

    pub(super) fn percent(&self) -> u8 {
        self.percent
    }
}

/// Pauses the guest for `pause` in every `CYCLE`, until `released` is cancelled. That cuts a pause short, but never
/// skips the resume.
async fn run_throttle(guest: Arc<dyn ReplicableGuest>, released: CancellationToken, pause: Duration) {
    while released.run_until_cancelled(sleep(CYCLE.saturating_sub(pause))).await.is_some() {
        let began = Instant::now();
        // A failed pause needs no resume. The throttle ends, and the copy goes on without it.
        if guest.pause_briefly().await.is_err() {
            return;
        }
        let _ = released.run_until_cancelled(sleep(pause)).await;
        if let Err(error) = guest.unpause().await {
            tracing::warn!(%error, "cannot resume a throttled guest");
            return;
        }
        let paused = began.elapsed();
        // No epoch was sent, but the user should see this pause in the lockstep statistics.
        guest.record_epoch(EpochSample { paused, throttled: paused, output_delay: None, wire_bytes: 0 });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_halves_run_time_without_reaching_zero() {
        let steps = std::iter::successors(Some(0), |percent| Some(InitialCopyGuestThrottle::next_step(*percent)));
        assert_eq!(steps.take(9).collect::<Vec<_>>(), [0, 50, 75, 87, 93, 96, 98, 99, 99]);
    }
}
