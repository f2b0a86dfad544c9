//! Times the phases of a migration's pause, from the actor's effects and events. Informational; no decision depends on
//! it.

use pollux_replication::micros;
use pollux_state::{Command, VmCommand, operation::MigrationPauseBreakdown};
use pollux_vm::{VmEffect, VmEvent};
use tokio::time::Instant;

/// Times one VM, at one end of its migration. A new migration overwrites all timestamps.
#[derive(Debug, Default)]
pub(super) struct MigrationPauseTimer {
    /// The time at which the guest was told to pause.
    paused_at: Option<Instant>,
    /// The time at which everything had arrived, and the pause at the source until then, in milliseconds.
    received: Option<(Instant, u32)>,
    proposed: Option<Instant>,
    loading: Option<Instant>,
    resuming: Option<Instant>,
    parts: MigrationPauseBreakdown,
}

impl MigrationPauseTimer {
    /// Called before an effect is carried out.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only what a pause is made of")]
    pub(super) fn on_effect(&mut self, effect: &VmEffect) {
        let now = Some(Instant::now());
        match effect {
            VmEffect::LoadDeviceState => self.loading = now,
            VmEffect::Propose { command, .. } if matches!(**command, Command::Vm(VmCommand::Switchover { .. })) => {
                self.proposed = now
            }
            VmEffect::CommitToRun { .. } => self.resuming = now,
            _ => {}
        }
    }

    /// The guest is paused from this time on.
    pub(super) fn on_pause(&mut self, at: Instant) {
        self.paused_at = Some(at);
        self.parts = MigrationPauseBreakdown::default();
    }

    /// Called before an event is applied. `switched`: with it, the switchover is known to be committed.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only what a pause is made of")]
    pub(super) fn on_event(&mut self, event: &VmEvent, switched: bool) {
        let end_phase = |since: &mut Option<Instant>, part: &mut u32| {
            if let Some(since) = since.take() {
                *part = micros(since.elapsed());
            }
        };
        if switched {
            end_phase(&mut self.proposed, &mut self.parts.commit_us);
        }
        match event {
            VmEvent::Paused => {
                if let Some(paused) = self.paused_at {
                    self.parts.stop_us = micros(paused.elapsed());
                }
            }
            VmEvent::AllReceived { report, .. } => {
                self.received = Some((Instant::now(), report.pause_ms));
                self.parts = report.pause_breakdown;
            }
            VmEvent::DeviceStateLoaded => end_phase(&mut self.loading, &mut self.parts.load_us),
            VmEvent::Resumed => end_phase(&mut self.resuming, &mut self.parts.resume_us),
            _ => {}
        }
    }

    /// The time at which the pause was requested at the source.
    pub(super) fn paused_at(&self) -> Instant {
        self.paused_at.unwrap_or_else(Instant::now)
    }

    /// The parts measured so far.
    pub(super) fn parts(&self) -> MigrationPauseBreakdown {
        self.parts
    }

    /// The start of the guest's downtime, if it arrived by migration.
    pub(super) fn downtime(&self) -> Option<PendingDowntime> {
        self.received.map(|(received, before_ms)| PendingDowntime { received, before_ms })
    }
}

/// A guest was paused at the source and has sent nothing since.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingDowntime {
    received: Instant,
    before_ms: u32,
}

impl PendingDowntime {
    /// The downtime in milliseconds, if the first frame left at `first_frame`.
    pub(super) fn until_ms(self, first_frame: Instant) -> u32 {
        let here_ms = first_frame.saturating_duration_since(self.received).as_millis();
        u32::try_from(here_ms).unwrap_or(u32::MAX).saturating_add(self.before_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pollux_state::operation::MigrationReport;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn phases_are_timed_from_effect_to_event() {
        let wait = |ms| tokio::time::sleep(Duration::from_millis(ms));
        let mut timer = MigrationPauseTimer::default();
        let pause_breakdown =
            MigrationPauseBreakdown { stop_us: 1_000, pages_us: 2_000, save_us: 3_000, ..Default::default() };
        let report = MigrationReport { pause_ms: 6, pause_breakdown, ..MigrationReport::default() };
        timer.on_event(&VmEvent::AllReceived { report, at: 0 }, false);
        timer.on_effect(&VmEffect::LoadDeviceState);
        wait(10).await;
        timer.on_event(&VmEvent::DeviceStateLoaded, false);
        timer.on_effect(&VmEffect::CommitToRun { op: pollux_state::id::OpId([1; 16]) });
        wait(3).await;
        timer.on_event(&VmEvent::Resumed, false);
        wait(100).await;

        assert_eq!(timer.parts(), MigrationPauseBreakdown { load_us: 10_000, resume_us: 3_000, ..pause_breakdown });
        assert_eq!(timer.downtime().map(|downtime| downtime.until_ms(Instant::now())), Some(6 + 113));
    }
}
