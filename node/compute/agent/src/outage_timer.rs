//! Times the phases of an outage that ends on this node: the VM's owner was lost, and the guest resumes or boots here.
//! Informational; no decision depends on it.
//!
//! ```text
//!   owner lost -- noticed, decided --> owned here -- started --> running -- heard --> first frame sent
//!                 (by the leader, if the VM is restarted)
//! ```

use std::time::Duration;

use pollux_state::failover_history::{MeasuredHaRestartDelays, OutageBreakdown};
use tokio::time::{Instant, timeout};

use super::hypervisor_traits::Guest;

/// How long to wait for a lockstep guest's first frame. Connected clients retransmit sooner, so a guest that is quiet
/// for longer had nothing to send.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a guest that boots, on a host that may start many at once.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Measures the outages of one VM.
#[derive(Debug, Default)]
pub(super) struct OutageTimer {
    /// When this secondary lost the owner, and how long that had been unresponsive.
    lost: Option<(Instant, Option<u32>)>,
    decided: Option<FailoverToThisNode>,
}

/// The VM was assigned to this node.
#[derive(Debug, Clone, Copy)]
struct FailoverToThisNode {
    at: Instant,
    boots: bool,
    parts: OutageBreakdown,
}

impl OutageTimer {
    /// The secondary has lost its owner, after this silence; `None`: the owner hands the guest over.
    pub(super) fn on_owner_lost(&mut self, silence: Option<Duration>) {
        self.lost = Some((Instant::now(), silence.map(ms)));
        self.decided = None;
    }

    /// Called after each event. `takes_over`: this node is still about to; `owns`: it has the VM.
    pub(super) fn update(&mut self, takes_over: bool, owns: bool) {
        let is_undecided = takes_over && !owns;
        if is_undecided {
            return;
        }

        let Some((at, detection_ms)) = self.lost.take() else { return };
        // If this node has not got the VM, there was no takeover, and no outage ends here.
        if owns {
            let parts = OutageBreakdown { detection_ms, decision_ms: ms(at.elapsed()), ..OutageBreakdown::default() };
            self.decided = Some(FailoverToThisNode { at: Instant::now(), boots: false, parts });
        }
    }

    /// The VM has no owner. `silence` is the leader's measurement, if this node is to restart the VM of an unresponsive
    /// host.
    pub(super) fn on_unowned(&mut self, silence: Option<MeasuredHaRestartDelays>) {
        let Some(MeasuredHaRestartDelays { detection_ms, decision_ms }) = silence else {
            self.decided = None;
            return;
        };

        // A first attempt to start the VM belongs to the outage, so a retry does not reset the timer.
        if self.decided.is_some_and(|failover| failover.boots) {
            return;
        }
        let parts = OutageBreakdown { detection_ms: Some(detection_ms), decision_ms, ..OutageBreakdown::default() };
        self.decided = Some(FailoverToThisNode { at: Instant::now(), boots: true, parts });
    }

    /// The guest is running. `None` if that ends no outage.
    pub(super) fn on_resumed(&mut self) -> Option<OutageAwaitingTraffic> {
        let FailoverToThisNode { at, boots, mut parts } = self.decided.take()?;
        parts.startup_ms = ms(at.elapsed());
        Some(OutageAwaitingTraffic { since: Instant::now(), boots, parts })
    }
}

/// An outage whose guest runs again, but has not sent a frame yet.
#[derive(Debug)]
pub(super) struct OutageAwaitingTraffic {
    since: Instant,
    boots: bool,
    parts: OutageBreakdown,
}

impl OutageAwaitingTraffic {
    /// Waits until the outage is over. `None` if an expected first frame never came.
    pub(super) async fn wait_for_end(self, guest: &dyn Guest, has_nic: bool) -> Option<OutageBreakdown> {
        let Self { since, boots, parts } = self;
        if !has_nic {
            return Some(parts);
        }

        let limit = if boots { BOOT_TIMEOUT } else { FIRST_FRAME_TIMEOUT };
        let first_frame_ms = match timeout(limit, guest.first_frame()).await {
            Ok(at) => Some(ms(at.saturating_duration_since(since))),
            Err(_) if boots => return None,
            // A guest that has resumed may have nothing to send.
            Err(_) => None,
        };
        Some(OutageBreakdown { first_frame_ms, ..parts })
    }
}

fn ms(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn a_takeover_is_measured_from_the_owners_last_sign_of_life() {
        let mut timer = OutageTimer::default();
        timer.on_owner_lost(Some(400 * MS));
        timer.update(true, false);
        advance(19 * MS).await;
        timer.update(true, true);
        advance(4 * MS).await;
        timer.update(false, true);

        let parts = timer.on_resumed().expect("an outage ends").parts;
        assert_eq!(
            parts,
            OutageBreakdown { detection_ms: Some(400), decision_ms: 19, startup_ms: 4, first_frame_ms: None }
        );
        assert!(timer.on_resumed().is_none(), "a later pause is no outage");
    }

    #[tokio::test(start_paused = true)]
    async fn no_outage_if_owner_continues_unprotected() {
        let mut timer = OutageTimer::default();
        timer.on_owner_lost(Some(400 * MS));
        timer.update(false, false);
        // Much later the VM migrates here.
        timer.update(false, true);
        assert!(timer.on_resumed().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_is_measured_from_its_first_attempt() {
        let silence = Some(MeasuredHaRestartDelays { detection_ms: 3_100, decision_ms: 700 });
        let mut timer = OutageTimer::default();
        timer.on_unowned(None);
        timer.on_unowned(silence);
        advance(1_000 * MS).await;
        // It could not be started, and is tried again.
        timer.on_unowned(silence);
        advance(200 * MS).await;
        let parts = timer.on_resumed().expect("an outage ends").parts;
        assert_eq!((parts.detection_ms, parts.decision_ms, parts.startup_ms), (Some(3_100), 700, 1_200));

        timer.on_unowned(silence);
        timer.on_unowned(None);
        assert!(timer.on_resumed().is_none(), "a user has started it since");
    }
}
