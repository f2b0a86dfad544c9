//! Faults of the daemon's own process: kill, suspend and restart.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use nix::{
    sys::{
        signal::{SigEvent, SigevNotify, Signal as NixSignal},
        timer::{Expiration, Timer, TimerSetTimeFlags},
    },
    time::ClockId,
};
use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use crate::lifecycle::{systemd_restart_query, watchdog};

/// Repeat interval of SIGCONT, in case the process stops only after the first one.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which a stop certainly reaches every thread.
const STOPPED_WITHIN: Duration = Duration::from_millis(200);

/// Kills this process.
pub(super) fn kill() -> io::Result<()> {
    Ok(kill_process(getpid(), Signal::KILL)?)
}

/// Stops this process for `time`. The kernel wakes it: nothing else here could. Requires a tokio runtime.
pub(super) fn pause(time: Duration) -> io::Result<()> {
    watchdog::extended_by(time, || stop_for(time))
}

fn stop_for(time: Duration) -> io::Result<()> {
    // A timer of zero never fires.
    let time = time.max(STOPPED_WITHIN);

    // The kernel does not repeat a signal that is ignored, as this one is without a handler.
    let _handler = signal(SignalKind::from_raw(NixSignal::SIGCONT as i32))?;
    let wake = SigEvent::new(SigevNotify::SigevSignal { signal: NixSignal::SIGCONT, si_value: 0 });
    let mut timer = Timer::new(ClockId::CLOCK_MONOTONIC, wake)?;
    // The signal repeats, in case the process stops only after the first one.
    let wakes = Expiration::IntervalDelayed(time.into(), WAKE_INTERVAL.into());

    let deadline = Instant::now() + time;
    timer.set(wakes, TimerSetTimeFlags::empty())?;
    kill_process(getpid(), Signal::STOP)?;
    // This thread may run on for a moment, and without the timer nobody would wake the process.
    thread::sleep(deadline.saturating_duration_since(Instant::now()).max(STOPPED_WITHIN));
    drop(timer);
    Ok(())
}

/// Restarts this daemon as for an upgrade: its guests wait for the next one.
pub(super) async fn restart() -> io::Result<()> {
    match systemd_restart_query::auto_restart_unit().await {
        Some(unit) => systemd_restart_query::restart(&unit).await,
        // The caller starts the next daemon.
        None => Ok(kill_process(getpid(), Signal::USR2)?),
    }
}
