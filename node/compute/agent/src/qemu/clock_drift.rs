//! Tracks the time that a guest's clock loses while paused: for a migration, a checkpoint, a disk or a daemon restart.
//!
//! Only monotonic clocks are used: wall-clock time is the guest's concern, and the host's may be wrong. Some guest
//! clocks keep running during a pause, so on one host the clock is compared with its last reading. That only shows
//! whether it lost time. The amount comes from the pauses, which preserves NTP's adjustments in the guest. A guest
//! loaded into a new machine always had its clock stopped. A lockstep secondary inherits the primary's reading, so that
//! a failover forgets no loss.

use std::time::Duration;

use pollux_state::whole_ms;
use pollux_vm::migration_messages::GuestClockTarget;
use rustix::time::ClockId;
use tokio::time::Instant;

use crate::host_suspend::read_clock;

/// The least loss that is corrected. Smaller ones add up.
pub(super) const MIN_CORRECTION: Duration = Duration::from_millis(100);
/// A clock that lost this much more than the pause time was set back inside the guest.
const UNEXPLAINED_MAX: Duration = Duration::from_secs(1);
/// NTP's maximum sustained slew: one part in 2000. A larger difference between measured and observed loss is
/// measurement error.
const NTP_SLEW_DIVISOR: u32 = 2_000;
/// Age at which a reading is replaced if there is nothing to correct: no two clocks have the same speed.
const READING_MAX_AGE: Duration = Duration::from_mins(10);
/// How long the clock of a guest from another machine counts as unadjusted. Later NTP may have fixed it, and it must
/// not be corrected twice.
const UNTOUCHED_MAX: Duration = Duration::from_secs(30);

/// The time that a guest's clock has lost in pauses.
#[derive(Debug, Default)]
pub(super) struct GuestClockDrift {
    /// The start of the current pause.
    since: Option<Instant>,
    /// The pause began in another machine.
    migrated: bool,
    /// The sum of all earlier pauses.
    paused: TotalGuestPauseTime,
    /// The part of it that began in another machine, and that no reading accounts for.
    missed: Duration,
    /// The time since which a guest from another machine runs here.
    arrived: Option<Instant>,
    /// The reading from which the loss counts: the last one after which nothing was left to correct.
    baseline: Option<GuestClockReading>,
    /// When the last pause began.
    last_pause: Option<Instant>,
    /// When the clock was last read.
    last_read: Option<Instant>,
    /// In a standby: the primary's last target, and when it arrived.
    inherited: Option<(GuestClockTarget, Instant)>,
}

/// A sum of pauses. Each lasted at least from one QEMU event to the next, and at most as long as the commands took,
/// which is longer on a busy host. In lockstep the difference would add up to minutes a day.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct TotalGuestPauseTime {
    min: Duration,
    max: Duration,
}

impl TotalGuestPauseTime {
    const fn exactly(time: Duration) -> Self {
        Self { min: time, max: time }
    }

    fn plus(self, other: Self) -> Self {
        Self { min: self.min + other.min, max: self.max + other.max }
    }

    fn since(self, earlier: Self) -> Self {
        Self { min: self.min.saturating_sub(earlier.min), max: self.max.saturating_sub(earlier.max) }
    }
}

/// A time that the guest's clock has shown, or has to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GuestClockReading {
    guest_time: Duration,
    at: Instant,
    /// The sum of all pauses until then.
    paused: TotalGuestPauseTime,
}

impl GuestClockReading {
    /// The time that the clock has to show now, since 1970.
    pub(super) fn now(&self) -> Duration {
        self.guest_time + self.at.elapsed()
    }
}

impl GuestClockDrift {
    /// The guest is about to pause, unless already paused.
    pub(super) fn on_pause(&mut self) {
        self.last_pause = Some(*self.since.get_or_insert_with(Instant::now));
    }

    /// The time that the clock should show now, and its largest lag since the last pause began. `None`: the clock was
    /// not read lately, and may have been set inside the guest.
    pub(super) fn target(&self) -> Option<GuestClockTarget> {
        let baseline = self.baseline?;
        if self.last_read?.elapsed() > UNTOUCHED_MAX {
            return None;
        }

        let lag = self.paused.since(baseline.paused).max + self.last_pause?.elapsed();
        Some(GuestClockTarget { time_us: baseline.now().as_micros().try_into().ok()?, lag_ms_max: whole_ms(lag) })
    }

    /// The primary's [`Self::target`] has just arrived.
    pub(super) fn inherit(&mut self, target: Option<GuestClockTarget>, arrived: Instant) {
        self.inherited = target.map(|target| (target, arrived));
    }

    /// The guest comes from another machine, and has been paused `since` then.
    pub(super) fn on_arrival(&mut self, since: Instant) {
        self.since = Some(since);
        self.migrated = true;
    }

    /// The guest has resumed. `reported` is the pause duration according to QEMU, if known.
    pub(super) fn on_resume(&mut self, reported: Option<Duration>) {
        self.on_resume_at(Instant::now(), reported);
    }

    /// The same, for a guest that has run since `resumed_at`.
    pub(super) fn on_resume_at(&mut self, resumed_at: Instant, reported: Option<Duration>) {
        let Some(since) = self.since.take() else { return };
        let took = resumed_at.saturating_duration_since(since);
        if std::mem::take(&mut self.migrated) {
            self.on_resume_after_arrival(took);
            return;
        }

        let reported = match reported {
            Some(reported) if reported.abs_diff(took) < UNEXPLAINED_MAX => reported,
            // QEMU's figure is far off if the host's time of day was set meanwhile.
            _ => took,
        };
        self.paused = self.paused.plus(TotalGuestPauseTime { min: reported, max: took.max(reported) });
    }

    /// Accounts for a pause that began in another machine, and `took` this long.
    fn on_resume_after_arrival(&mut self, took: Duration) {
        let mut lost = TotalGuestPauseTime::exactly(took);
        if let Some((GuestClockTarget { time_us, lag_ms_max }, at)) = self.inherited.take() {
            // The primary's target serves as a reading, so that the loss from before the failover is corrected, too.
            let guest_time = Duration::from_micros(time_us);
            self.baseline = Some(GuestClockReading { guest_time, at, paused: self.paused });
            self.last_read = Some(at);
            lost.max = took.max(Duration::from_millis(lag_ms_max) + at.elapsed());
        } else {
            self.missed += took;
            self.arrived = Some(Instant::now());
        }
        self.paused = self.paused.plus(lost);
    }

    /// The start of the current pause, by the [`monotonic`] clock.
    pub(super) fn since(&self) -> Option<Duration> {
        self.since.map(|since| monotonic().saturating_sub(since.elapsed()))
    }

    /// The guest's clock showed this time at some moment since it was `asked`. Returns the loss, and the time that the
    /// clock has to show instead; `None`: there is nothing to correct.
    pub(super) fn read(&mut self, guest_time: Duration, asked: Instant) -> Option<(Duration, GuestClockReading)> {
        // The reading is dated to the middle of the request, so it is off by half of its duration at most. The first
        // one in this machine is dated to the end: no earlier reading limits its error, which must not set the clock
        // ahead, and a guest that has just resumed is slow to answer.
        let error = if self.missed.is_zero() { asked.elapsed() / 2 } else { asked.elapsed() };
        let at = asked + error;
        self.last_read = Some(at);
        let now = GuestClockReading { guest_time, at, paused: self.paused };

        // A guest from another machine has no earlier reading here. Its clock is taken to have lost the whole pause,
        // unless NTP has had time to fix that.
        let missed = std::mem::take(&mut self.missed);
        let touched = self.arrived.is_none_or(|arrived| at.saturating_duration_since(arrived) > UNTOUCHED_MAX);
        if !missed.is_zero() && !touched {
            let paused = self.paused.since(TotalGuestPauseTime::exactly(missed));
            self.baseline = Some(GuestClockReading { guest_time: guest_time + missed, at, paused });
        }

        let baseline = *self.baseline.get_or_insert(now);
        let TotalGuestPauseTime { min, max } = self.paused.since(baseline.paused);
        let age = at.saturating_duration_since(baseline.at);
        // A small loss adds up against the same baseline, until that is too old.
        if min < MIN_CORRECTION {
            if max.is_zero() || age > READING_MAX_AGE {
                self.baseline = Some(now);
            }
            return None;
        }

        let behind = (baseline.guest_time + age).saturating_sub(guest_time);
        // The clock keeps running during pauses, or was set inside the guest.
        if behind + error < min / 2 || behind > max + error + UNEXPLAINED_MAX {
            self.baseline = Some(now);
            return None;
        }

        // The measured pauses bound the correction, which preserves NTP's adjustments in the guest.
        let lost = behind.saturating_sub(age / NTP_SLEW_DIVISOR).clamp(min.saturating_sub(error), max + error);
        Some((lost, GuestClockReading { guest_time: guest_time + lost, ..now }))
    }

    /// The guest's clock has been set to this time. It may be behind by as long as the request took.
    pub(super) fn on_clock_set(&mut self, baseline: GuestClockReading) {
        self.baseline = Some(GuestClockReading { paused: self.paused, ..baseline });
        self.paused.max += baseline.at.elapsed();
    }
}

/// The host's monotonic clock, which is the same across processes.
pub(super) fn monotonic() -> Duration {
    read_clock(ClockId::Monotonic)
}

/// The moment at which the [`monotonic`] clock showed `time`.
pub(super) fn instant_at(time: Duration) -> Instant {
    let now = Instant::now();
    now.checked_sub(monotonic().saturating_sub(time)).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A guest and its clock, which need not show the time of day.
    struct Guest {
        lost: GuestClockDrift,
        guest_time: Duration,
    }

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    impl Guest {
        fn new() -> Self {
            Self { lost: GuestClockDrift::default(), guest_time: ms(1_000_000) }
        }

        async fn run_for(&mut self, time: Duration) {
            tokio::time::sleep(time).await;
            self.guest_time += time;
        }

        async fn pause_for(&mut self, time: Duration) {
            self.lost.on_pause();
            tokio::time::sleep(time).await;
            self.lost.on_resume(None);
        }

        /// Reads its clock, and sets it if that has to be. Returns by how much.
        fn correct(&mut self) -> Duration {
            let Some((lost, baseline)) = self.lost.read(self.guest_time, Instant::now()) else { return Duration::ZERO };
            assert_eq!(baseline.now(), self.guest_time + lost);
            self.guest_time = baseline.now();
            self.lost.on_clock_set(baseline);
            lost
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clock_is_corrected_by_pause_time() {
        let mut guest = Guest::new();
        assert_eq!(guest.correct(), ms(0), "the time of day is its own concern");
        guest.run_for(ms(60_000)).await;
        guest.pause_for(ms(2_000)).await;
        guest.run_for(ms(500)).await;
        assert_eq!(guest.correct(), ms(2_000));
        guest.run_for(ms(500)).await;
        assert_eq!(guest.correct(), ms(0), "once");

        // In lockstep.
        for _ in 0..3 {
            guest.pause_for(ms(30)).await;
            guest.run_for(ms(970)).await;
            assert_eq!(guest.correct(), ms(0), "not worth it yet");
        }
        guest.pause_for(ms(30)).await;
        assert_eq!(guest.correct(), ms(120));
    }

    #[tokio::test(start_paused = true)]
    async fn guest_ntp_adjustments_are_preserved() {
        let mut guest = Guest::new();
        guest.correct();
        for ahead in [true, false, true, true, false] {
            guest.pause_for(ms(120)).await;
            guest.run_for(ms(880)).await;
            guest.guest_time = if ahead { guest.guest_time + ms(20) } else { guest.guest_time - ms(20) };
            assert_eq!(guest.correct(), ms(120), "the length of the pause");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn command_latency_does_not_accumulate() {
        // On a busy host QEMU reports a pause late.
        for reported in [ms(10), ms(7)] {
            let mut guest = Guest::new();
            guest.correct();
            let began = Instant::now();
            let showed = guest.guest_time;
            for _ in 0..60 {
                for _ in 0..20 {
                    guest.lost.on_pause();
                    guest.run_for(ms(2)).await;
                    tokio::time::sleep(ms(10)).await;
                    guest.run_for(ms(1)).await;
                    guest.lost.on_resume(Some(reported));
                    guest.run_for(ms(37)).await;
                }
                guest.correct();
            }
            let passed = began.elapsed();
            let counted = guest.guest_time - showed;
            assert!(counted <= passed, "it is ahead by {:?}", counted - passed);
            assert!(passed - counted < MIN_CORRECTION * 2, "it is behind by {:?}", passed - counted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn migration_pause_time_is_corrected() {
        let mut guest = Guest::new();
        let since = Instant::now();
        tokio::time::sleep(ms(700)).await;
        guest.lost.on_arrival(since);
        tokio::time::sleep(ms(100)).await;
        guest.lost.on_resume(None);
        guest.run_for(ms(2_000)).await;
        assert_eq!(guest.correct(), ms(800));
        guest.run_for(ms(2_000)).await;
        assert_eq!(guest.correct(), ms(0));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_replies_after_a_migration_do_not_set_the_clock_ahead() {
        let mut guest = Guest::new();
        let began = Instant::now();
        let showed = guest.guest_time;
        guest.lost.on_arrival(began);
        tokio::time::sleep(ms(800)).await;
        let resumed_at = Instant::now();
        // QEMU is slow to reply, and then the agent.
        guest.run_for(ms(100)).await;
        guest.lost.on_resume_at(resumed_at, None);
        let asked = Instant::now();
        guest.run_for(ms(240)).await;

        let (_, target) = guest.lost.read(guest.guest_time, asked).expect("a loss");

        assert_eq!(target.now(), showed + began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn failover_forgets_no_loss() {
        for (inherits, corrected) in [(true, ms(1_000)), (false, ms(500))] {
            let mut guest = Guest::new();
            guest.correct();
            guest.pause_for(ms(300)).await;
            guest.run_for(ms(100)).await;
            // The last epoch, which takes long to send.
            guest.pause_for(ms(10)).await;
            tokio::time::sleep(ms(190)).await;

            let target = if inherits { guest.lost.target() } else { None };
            guest.lost = GuestClockDrift::default();
            guest.lost.inherit(target, Instant::now());
            guest.lost.on_arrival(Instant::now());
            tokio::time::sleep(ms(500)).await;
            guest.lost.on_resume(None);

            assert!(guest.correct().abs_diff(corrected) < ms(1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_guest_agent_leaves_no_lag() {
        let mut guest = Guest::new();
        guest.correct();
        let began = Instant::now();
        let showed = guest.guest_time;
        for _ in 0..10 {
            guest.pause_for(ms(500)).await;
            let asked = Instant::now();
            let guest_time = guest.guest_time;
            guest.run_for(ms(300)).await;
            let (_, baseline) = guest.lost.read(guest_time, asked).expect("a loss");
            let sent = baseline.now();
            guest.run_for(ms(200)).await;
            guest.guest_time = sent;
            guest.lost.on_clock_set(baseline);
        }
        guest.pause_for(ms(500)).await;
        guest.correct();
        assert!(began.elapsed().abs_diff(guest.guest_time - showed) < ms(10));
    }

    #[tokio::test(start_paused = true)]
    async fn late_reading_after_migration_is_not_corrected() {
        let mut guest = Guest::new();
        let since = Instant::now();
        tokio::time::sleep(ms(600_000)).await;
        guest.lost.on_arrival(since);
        guest.lost.on_resume(None);
        guest.run_for(ms(60_000)).await;
        guest.guest_time += ms(600_000);
        assert_eq!(guest.correct(), ms(0));
    }

    #[tokio::test(start_paused = true)]
    async fn unexplained_drift_is_not_corrected() {
        let mut guest = Guest::new();
        guest.correct();
        // Its clock keeps running meanwhile.
        guest.pause_for(ms(400)).await;
        guest.guest_time += ms(400);
        assert_eq!(guest.correct(), ms(0));

        for set in [ms(10_000), ms(90_000_000)] {
            guest.pause_for(ms(400)).await;
            guest.guest_time = set;
            assert_eq!(guest.correct(), ms(0), "somebody has set it");
        }
        guest.pause_for(ms(400)).await;
        assert_eq!(guest.correct(), ms(400));
    }

    #[test]
    fn pause_start_survives_daemon_restart() {
        let mut lost = GuestClockDrift::default();
        assert_eq!(lost.since(), None);
        let before = Instant::now();
        lost.on_pause();
        let since = instant_at(lost.since().expect("it is paused"));
        assert!(since.saturating_duration_since(before) + before.saturating_duration_since(since) < ms(1_000));
    }
}
