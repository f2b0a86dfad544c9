//! The guest agent, if the guest has one: corrects the guest's clock, and reports its addresses.
//!
//! A guest's clock stops whenever the guest is paused: in a move, and in lockstep many times a second. It is set forward by
//! that time ([`super::clock`]), and never back.

use std::{
    net::IpAddr,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use pollux_qemu::{GuestAgent, GuestAgentError};
use tokio::{sync::Notify, time::Instant};

use super::{
    clock::{Reading, WORTH},
    drives::locked,
    guest::QemuGuest,
};
use crate::host_ms;

/// Maximum duration of an answer that is precise enough for the time.
const ANSWER_MAX: Duration = Duration::from_millis(500);
/// Interval between checks of a guest that is halted again and again, or whose file systems are to be thawed,
const SOON: Duration = Duration::from_secs(1);
/// of a guest without an answer, which may be booting,
const LATER: Duration = Duration::from_secs(10);
/// and of any other guest.
const SOMETIMES: Duration = Duration::from_mins(1);

/// The guest agent of one guest, and its answers.
#[derive(Debug, Default)]
pub(super) struct Inside {
    agent: Option<GuestAgent>,
    told: Mutex<Option<Told>>,
    /// The time at which it stopped to answer, by this host's clock, in milliseconds since 1970.
    silent_since: Mutex<Option<u64>>,
    files: Mutex<Files>,
    /// Notified when the guest runs again, or begins to be halted often.
    pub(super) look: Notify,
}

/// The guest's file systems, as far as this node froze them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Files {
    #[default]
    Free,
    /// They are frozen, or may be.
    Frozen,
    /// The agent has been asked to thaw them, and has not answered yet.
    Thawing,
}

/// The agent's last answers.
#[derive(Debug, Clone)]
struct Told {
    addresses: Vec<IpAddr>,
    at: Instant,
}

impl Inside {
    pub(super) fn new(agent: Option<GuestAgent>) -> Self {
        Self { agent, ..Self::default() }
    }

    fn told(&self) -> MutexGuard<'_, Option<Told>> {
        locked(&self.told)
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        locked(&self.files)
    }

    /// The guest's addresses; `None`: no agent answers.
    pub(super) fn addresses(&self) -> Option<Vec<IpAddr>> {
        self.told().as_ref().map(|told| told.addresses.clone())
    }

    /// The time since which an agent that has answered before does not any more, in milliseconds since 1970.
    pub(super) fn silent_since(&self) -> Option<u64> {
        *locked(&self.silent_since)
    }

    /// Freezes the guest's file systems; `false`: nobody can, or none is frozen.
    pub(super) async fn freeze(&self) -> bool {
        // One that did not answer lately would only take time.
        let Some(agent) = self.agent.as_ref().filter(|_| self.told().is_some()) else { return false };
        {
            let mut files = self.files();
            if *files != Files::Free {
                tracing::info!("the guest's file systems were frozen before, and are not thawed yet");
                return false;
            }
            *files = Files::Frozen;
        }
        match agent.freeze().await {
            Ok(count) => count > 0,
            Err(error) => {
                tracing::info!(%error, "the guest agent does not freeze the guest's file systems");
                false
            }
        }
    }

    /// Thaws them, if somebody has tried to freeze them, and waits for that. An agent that is still freezing them answers only
    /// afterwards, so it is asked until it does.
    pub(super) async fn thaw(&self) {
        let Some(agent) = &self.agent else { return };
        {
            let mut files = self.files();
            if *files != Files::Frozen {
                return;
            }
            *files = Files::Thawing;
        }
        let mut told = false;
        loop {
            match agent.thaw().await {
                Ok(()) => break,
                Err(error @ (GuestAgentError::Refused(_) | GuestAgentError::Gone)) => {
                    tracing::info!(%error, "the guest agent does not thaw the guest's file systems");
                    break;
                }
                Err(error @ (GuestAgentError::Silent | GuestAgentError::Odd(_))) => {
                    if !std::mem::replace(&mut told, true) {
                        tracing::warn!(%error, "the guest agent has not thawed the guest's file systems yet; asking it again");
                    }
                    tokio::time::sleep(SOON).await;
                }
            }
        }
        *self.files() = Files::Free;
    }

    /// Maintains the guest, for ever.
    pub(super) async fn tend(&self, guest: &QemuGuest) {
        let Some(agent) = &self.agent else { return };
        loop {
            let pause = if guest.run.may_run() { self.look_at(agent, guest).await } else { SOMETIMES };
            // Ended by a notification, or by the time.
            let _ = tokio::time::timeout(pause, self.look.notified()).await;
        }
    }

    /// One check. Returns the delay before the next.
    async fn look_at(&self, agent: &GuestAgent, guest: &QemuGuest) -> Duration {
        let asked = Instant::now();
        let clock = match agent.time().await {
            Ok(clock) => clock,
            // It does while file systems are frozen. Whoever froze them may be gone, or on another node.
            Err(GuestAgentError::Refused(why)) if *self.files() == Files::Free => {
                match agent.thaw().await {
                    Ok(()) => tracing::info!(vm = guest.name(), "the guest's file systems were frozen, and are thawed"),
                    Err(error) => tracing::debug!(vm = guest.name(), why, %error, "the guest agent refuses"),
                }
                return SOON;
            }
            Err(GuestAgentError::Refused(_)) => return SOON,
            Err(error) => {
                if self.told().take().is_some() {
                    tracing::info!(vm = guest.name(), %error, "the guest agent no longer answers");
                    *locked(&self.silent_since) = Some(host_ms());
                }
                return LATER;
            }
        };
        *locked(&self.silent_since) = None;
        let took = asked.elapsed();
        let lost = guest.run.clock(|lost| lost.read(clock, asked + took / 2));
        // A slow answer does not tell well enough what the clock showed when.
        let is_vague = lost.is_some_and(|(lost, _)| took >= lost.min(ANSWER_MAX));
        match lost {
            Some(_) if is_vague => {}
            Some((lost, right)) => {
                tracing::debug!(vm = guest.name(), ?lost, "the guest's clock is set");
                if set(agent, guest.name(), right).await {
                    guest.run.clock(|lost| lost.is_set(right));
                    guest.clock_is_right();
                }
            }
            None => guest.clock_is_right(),
        }
        let old = self.told().as_ref().is_none_or(|told| told.at.elapsed() >= SOMETIMES);
        if old {
            let addresses = match agent.addresses().await {
                Ok(addresses) => addresses,
                Err(error) => {
                    tracing::debug!(vm = guest.name(), %error, "the guest agent does not list the guest's addresses");
                    // Those that it had are a better answer than none.
                    self.addresses().unwrap_or_default()
                }
            };
            *self.told() = Some(Told { addresses, at: Instant::now() });
        }
        if is_vague || guest.is_halted_often() { SOON } else { SOMETIMES }
    }
}

/// Sets the guest's clock. `false`: it does not show the right time afterwards.
async fn set(agent: &GuestAgent, vm: &str, right: Reading) -> bool {
    let Err(error) = agent.set_time(|| right.now()).await else { return true };
    tracing::debug!(vm, %error, "the guest agent reported a failure to set the clock");
    // One that cannot set the hardware clock, too, says the same.
    agent.time().await.is_ok_and(|shows| shows + WORTH / 2 >= right.now())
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
        let run = super::super::run::Run::default();
        let (agent, qemus) = GuestAgent::channel().unwrap();
        let (agent, qemus) = (agent.between_halts(run.halting()), std::os::unix::net::UnixStream::from(qemus));
        qemus.set_nonblocking(true).unwrap();
        let has_heard = || std::io::Read::read(&mut &qemus, &mut [0; 64]).is_ok();

        run.begin_halt().await;
        assert!(agent.time().await.is_err() && !has_heard());
        run.go_on(async { Ok(None) }).await.unwrap();
        assert!(agent.time().await.is_err() && has_heard());
    }

    /// Time that the guest needs to write out its file systems.
    const WRITES_OUT: Duration = Duration::from_millis(20_500);

    /// An agent that does one thing after the other, until it has thawed the file systems. Returns how long they were frozen.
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
                tokio::time::sleep(WRITES_OUT).await;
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
    async fn file_systems_that_freeze_late_are_thawed_at_once() {
        let (agent, guest) = GuestAgent::channel().unwrap();
        let guest = UnixStream::from_std(guest.into()).unwrap();
        let inside = Inside::new(Some(agent));
        *inside.told() = Some(Told { addresses: Vec::new(), at: Instant::now() });
        let snapshot = async {
            assert!(!inside.freeze().await, "it takes too long");
            inside.thaw().await;
            assert_eq!(*inside.files(), Files::Free);
        };

        let (frozen, ()) = tokio::join!(slow_agent(guest), snapshot);

        assert!(frozen <= SOON, "{frozen:?}");
    }
}
