//! Polls the guest agent, if there is one, to correct the guest's clock and report its addresses.
//!
//! A guest's clock stops whenever the guest is paused: in a migration, and many times a second in lockstep. It is set
//! forward by that time ([`super::clock_drift`]), and never back.

use std::{net::IpAddr, time::Duration};

use parking_lot::Mutex;
use pollux_qemu::{GuestAgent, GuestAgentError, GuestProbe, GuestProbeReply};
use pollux_stamps::host_ms;
use tokio::{sync::Notify, time::Instant};

use super::{
    clock_drift::{GuestClockReading, MIN_CORRECTION},
    guest::QemuGuest,
};

/// Interval between checks of a guest that is halted again and again, or whose file systems are to be thawed,
const FAST_POLL: Duration = Duration::from_secs(1);
/// of a guest without an answer, which may be booting,
const RETRY_POLL: Duration = Duration::from_secs(10);
/// and of any other guest.
const IDLE_POLL: Duration = Duration::from_mins(1);

/// The guest agent of one guest, and its answers.
#[derive(Debug, Default)]
pub(super) struct GuestAgentMonitor {
    agent: Option<GuestAgent>,
    report: Mutex<Option<GuestAgentReport>>,
    /// When it stopped responding, in Unix milliseconds by this host's clock.
    unresponsive_since: Mutex<Option<u64>>,
    freeze_state: Mutex<GuestFsFreezeState>,
    /// Notified when the guest runs again, or begins to be halted often.
    pub(super) wake: Notify,
}

/// The guest's file systems, as far as this node froze them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum GuestFsFreezeState {
    #[default]
    Thawed,
    /// They are frozen, or may be.
    Frozen,
    /// The agent has been asked to thaw them, and has not answered yet.
    Thawing,
}

/// The agent's last answers.
#[derive(Debug, Clone)]
struct GuestAgentReport {
    addresses: Vec<IpAddr>,
    at: Instant,
}

impl GuestAgentMonitor {
    pub(super) fn new(agent: Option<GuestAgent>) -> Self {
        Self { agent, ..Self::default() }
    }

    /// The guest's addresses; `None`: no agent answers.
    pub(super) fn addresses(&self) -> Option<Vec<IpAddr>> {
        self.report.lock().as_ref().map(|reported| reported.addresses.clone())
    }

    /// When a previously responsive agent stopped responding, in Unix milliseconds.
    pub(super) fn unresponsive_since(&self) -> Option<u64> {
        *self.unresponsive_since.lock()
    }

    pub(super) async fn probe(&self, probe: &GuestProbe) -> Result<GuestProbeReply, GuestAgentError> {
        self.agent.as_ref().ok_or(GuestAgentError::Closed)?.probe(probe).await
    }

    /// Freezes the guest's file systems; `false`: nobody can, or none is frozen.
    pub(super) async fn freeze(&self) -> bool {
        let Some(agent) = &self.agent else { return false };
        // An agent that did not answer lately would only take time.
        if self.report.lock().is_none() {
            return false;
        }

        // They count as frozen before the agent is asked: a request that times out may still take effect.
        {
            let mut state = self.freeze_state.lock();
            if *state != GuestFsFreezeState::Thawed {
                tracing::info!("the guest's file systems were frozen before, and are not thawed yet");
                return false;
            }
            *state = GuestFsFreezeState::Frozen;
        }

        match agent.freeze().await {
            Ok(count) => count > 0,
            Err(error) => {
                tracing::info!(%error, "the guest agent failed to freeze the file systems");
                false
            }
        }
    }

    /// Thaws them, if somebody has tried to freeze them, and waits for that. An agent that is still freezing them
    /// answers only afterwards, so it is asked until it does.
    pub(super) async fn thaw(&self) {
        let Some(agent) = &self.agent else { return };
        {
            let mut state = self.freeze_state.lock();
            if *state != GuestFsFreezeState::Frozen {
                return;
            }
            *state = GuestFsFreezeState::Thawing;
        }

        let mut has_warned = false;
        loop {
            match agent.thaw().await {
                Ok(()) => break,
                Err(error @ (GuestAgentError::Refused(_) | GuestAgentError::Closed)) => {
                    tracing::info!(%error, "the guest agent failed to thaw the file systems");
                    break;
                }
                Err(error @ (GuestAgentError::Timeout | GuestAgentError::BadReply(_))) => {
                    if !has_warned {
                        has_warned = true;
                        tracing::warn!(
                            %error,
                            "the guest agent has not thawed the guest's file systems yet; asking it again"
                        );
                    }
                    tokio::time::sleep(FAST_POLL).await;
                }
            }
        }
        *self.freeze_state.lock() = GuestFsFreezeState::Thawed;
    }

    /// Polls the agent forever.
    pub(super) async fn run(&self, guest: &QemuGuest) {
        let Some(agent) = &self.agent else { return };
        loop {
            let pause = if guest.run.may_run() { self.poll(agent, guest).await } else { IDLE_POLL };
            // Ended by a notification, or by the time.
            let _ = tokio::time::timeout(pause, self.wake.notified()).await;
        }
    }

    /// One check. Returns the delay before the next.
    async fn poll(&self, agent: &GuestAgent, guest: &QemuGuest) -> Duration {
        let asked = Instant::now();
        let guest_time = match agent.time().await {
            Ok(guest_time) => guest_time,
            Err(error) => return self.on_poll_failed(agent, guest.name(), error).await,
        };
        *self.unresponsive_since.lock() = None;

        let is_too_slow = !correct_clock(agent, guest, guest_time, asked).await;
        self.refresh_addresses(agent, guest.name()).await;
        if is_too_slow || guest.is_in_lockstep() { FAST_POLL } else { IDLE_POLL }
    }

    /// The agent did not tell the time. Returns the delay before the next check.
    async fn on_poll_failed(&self, agent: &GuestAgent, vm: &str, error: GuestAgentError) -> Duration {
        let GuestAgentError::Refused(why) = error else {
            let was_responsive = self.report.lock().take().is_some();
            if was_responsive {
                tracing::info!(vm, %error, "the guest agent stopped responding");
                *self.unresponsive_since.lock() = Some(host_ms());
            }
            return RETRY_POLL;
        };

        // The agent refuses while file systems are frozen. Whoever froze them may be gone, or on another node.
        let was_frozen_here = *self.freeze_state.lock() != GuestFsFreezeState::Thawed;
        if !was_frozen_here {
            match agent.thaw().await {
                Ok(()) => tracing::info!(vm, "found the guest's file systems frozen, and thawed them"),
                Err(error) => tracing::debug!(vm, why, %error, "the guest agent refused the request"),
            }
        }
        FAST_POLL
    }

    /// Asks for the guest's addresses, unless the last report is recent.
    async fn refresh_addresses(&self, agent: &GuestAgent, vm: &str) {
        let is_recent = self.report.lock().as_ref().is_some_and(|report| report.at.elapsed() < IDLE_POLL);
        if is_recent {
            return;
        }

        let addresses = agent.addresses().await.unwrap_or_else(|error| {
            tracing::debug!(vm, %error, "the guest agent failed to list addresses");
            // Those that it had are a better answer than none.
            self.addresses().unwrap_or_default()
        });
        *self.report.lock() = Some(GuestAgentReport { addresses, at: Instant::now() });
    }
}

/// Corrects the guest's clock, which showed `guest_time` when `asked`, if it has lost time. `false`: the agent is too
/// slow to try that now.
async fn correct_clock(agent: &GuestAgent, guest: &QemuGuest, guest_time: Duration, asked: Instant) -> bool {
    let took = asked.elapsed();
    let Some((lost, target)) = guest.run.with_clock(|clock| clock.read(guest_time, asked)) else {
        guest.mark_clock_synced();
        return true;
    };
    // A request that takes longer than the loss would set the clock back.
    if took >= lost {
        return false;
    }

    let vm = guest.name();
    tracing::debug!(vm, ?lost, "setting the guest's clock");
    if set_clock(agent, vm, target).await {
        guest.run.with_clock(|clock| clock.on_clock_set(target));
        guest.mark_clock_synced();
    }
    true
}

/// Sets the guest's clock. `false`: it does not show the right time afterwards.
async fn set_clock(agent: &GuestAgent, vm: &str, target: GuestClockReading) -> bool {
    let Err(error) = agent.set_time(|| target.now()).await else { return true };
    tracing::debug!(vm, %error, "the guest agent reported a failure to set the clock");
    // An agent also reports failure if only the hardware clock could not be set.
    agent.time().await.is_ok_and(|guest_time| guest_time + MIN_CORRECTION / 2 >= target.now())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::UnixStream,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nothing_is_written_to_a_guest_that_is_halted() {
        let run = super::super::pause_resume::GuestPauseResumeState::default();
        let (agent, qemu_end) = GuestAgent::channel().unwrap();
        let agent = agent.with_halt_lock(run.halt_lock());
        let qemu_end = std::os::unix::net::UnixStream::from(qemu_end);
        qemu_end.set_nonblocking(true).unwrap();
        let has_received = || std::io::Read::read(&mut &qemu_end, &mut [0; 64]).is_ok();

        run.begin_halt().await;
        assert!(agent.time().await.is_err() && !has_received());
        run.end_halt(async { Ok(None) }).await.unwrap();
        assert!(agent.time().await.is_err() && has_received());
    }

    /// Time that the guest needs to write out its file systems.
    const SYNC_TIME: Duration = Duration::from_millis(20_500);

    /// An agent that does one thing after the other, until it has thawed the file systems. Returns how long they were
    /// frozen.
    async fn slow_agent(guest: UnixStream) -> Duration {
        let (read, mut write) = guest.into_split();
        let mut lines = BufReader::new(read).split(b'\n');
        let mut frozen = None;
        while let Some(line) = lines.next_segment().await.unwrap() {
            let request = String::from_utf8_lossy(&line);
            let value = match request.split_once("\"id\":") {
                Some((_, id)) => id.chars().take_while(char::is_ascii_digit).collect(),
                None => "1".to_owned(),
            };
            if request.contains("fsfreeze-freeze") {
                tokio::time::sleep(SYNC_TIME).await;
                frozen = Some(Instant::now());
            }
            let sentinel: &[u8] = if request.contains("sync") { b"\xff" } else { b"" };
            write.write_all(&[sentinel, format!("{{\"return\": {value}}}\n").as_bytes()].concat()).await.unwrap();
            if request.contains("fsfreeze-thaw") {
                return frozen.expect("it was frozen before").elapsed();
            }
        }
        panic!("nobody thaws them");
    }

    #[tokio::test(start_paused = true)]
    async fn late_freeze_is_thawed_immediately() {
        let (agent, guest) = GuestAgent::channel().unwrap();
        let guest = UnixStream::from_std(guest.into()).unwrap();
        let monitor = GuestAgentMonitor::new(Some(agent));
        *monitor.report.lock() = Some(GuestAgentReport { addresses: Vec::new(), at: Instant::now() });
        let snapshot = async {
            assert!(!monitor.freeze().await, "it takes too long");
            monitor.thaw().await;
            assert_eq!(*monitor.freeze_state.lock(), GuestFsFreezeState::Thawed);
        };

        let (frozen, ()) = tokio::join!(slow_agent(guest), snapshot);

        assert!(frozen <= FAST_POLL, "{frozen:?}");
    }
}
