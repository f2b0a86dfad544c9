//! The client outside of a canary: it keeps a ledger of the canary's answers, and notices a second copy.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    thread,
    time::Duration,
};

use pollux_probe::{
    blackout::{Blackout, BlackoutReport},
    guest::UDP_PORT,
    instrument::Instrument as _,
    ledger::{Ledger, LedgerReport},
};

use crate::{
    observed::{Observed, forgotten},
    watching::{self, PROBE_EVERY, ledger_with, let_go},
};

/// Longest wait for an answer before a connection counts as lost: a VM may be silent for its whole limit.
const PATIENCE: Duration = Duration::from_secs(120);
/// Longest wait for an answer to the ledger at the end of a round.
const AUDIT: Duration = Duration::from_secs(2);
/// Time in which a client of another run is noticed, and the number of its questions from which on it counts.
const NOTICED: Duration = Duration::from_secs(1);
const QUESTIONS_MIN: u64 = 5;

/// The client outside of one canary.
#[derive(Debug)]
pub(super) struct Observer {
    /// The canary's name.
    pub(super) vm: String,
    address: Ipv4Addr,
    /// `None` only while this is dropped.
    ledger: Option<Ledger>,
    silence: Blackout,
    boots: BTreeSet<String>,
}

/// A client's observations since the last ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Told {
    /// Acknowledged answers.
    pub(super) answers: u64,
    /// Those that were lost, a sentence for each kind.
    pub(super) lost: Vec<String>,
    /// Boots, by the guest's own boot ID. The cluster has no event for a reset inside QEMU.
    pub(super) boots: usize,
    /// The story of a second copy.
    pub(super) twice: Option<String>,
}

impl Observer {
    /// Starts it for the canary of this name and address.
    ///
    /// # Errors
    /// A socket cannot be had.
    pub(super) fn start(vm: String, address: Ipv4Addr) -> io::Result<Self> {
        let silence = Blackout::start((address, UDP_PORT).into(), PROBE_EVERY)?;
        let mut observer =
            Self { vm, address, ledger: Some(ledger_with(address, PATIENCE)), silence, boots: BTreeSet::new() };
        // Its first boot is no news.
        drop(observer.mark());
        Ok(observer)
    }

    /// Ends a window. A guest that booted anew in it gets a new ledger: what the former boot acknowledged is gone with that.
    pub(super) fn mark(&mut self) -> Told {
        // Whether it may be silent now is for others to judge.
        let _ = self.ledger.iter().try_for_each(|ledger| ledger.audit(AUDIT));
        let ledger = self.ledger.as_ref().map(|ledger| ledger.mark("round")).unwrap_or_default();
        let silence = self.silence.mark("round");
        let known = self.boots.len();
        self.boots.extend(silence.boot_ids.iter().chain(&ledger.boot_ids).cloned());
        let boots = self.boots.len().saturating_sub(known.max(1));
        if boots > 0 {
            let_go(self.ledger.take());
            self.ledger = Some(ledger_with(self.address, PATIENCE));
        }
        told(&ledger, &silence, boots)
    }

    /// Ends the ledger. The number of acknowledged answers since the last boot that cannot be read back.
    pub(super) fn read_back(&mut self) -> u64 {
        watching::read_back(self.ledger.take())
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        let_go(self.ledger.take());
    }
}

/// Answers and connections of an earlier boot are gone with its memory.
fn told(ledger: &LedgerReport, silence: &BlackoutReport, boots: usize) -> Told {
    let twice = Observed { datagrams: Some(silence), ..Observed::default() }.twice();
    Told { answers: ledger.acked, boots, lost: if boots > 0 { Vec::new() } else { forgotten(ledger) }, twice }
}

/// True if somebody else asks the guest at this address all the time: it counts the datagrams that it answers.
pub(super) fn is_watched(address: SocketAddr) -> bool {
    let questions = || {
        let first = questions_at(address)?;
        thread::sleep(NOTICED);
        questions_at(address)?.checked_sub(first)
    };
    questions().is_some_and(|questions| questions >= QUESTIONS_MIN)
}

fn questions_at(address: SocketAddr) -> Option<u64> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.set_read_timeout(Some(NOTICED)).ok()?;
    socket.connect(address).ok()?;
    socket.send(b"count").ok()?;
    let mut answer = [0; 64];
    let length = socket.recv(&mut answer).ok()?;
    str::from_utf8(&answer[..length]).ok()?.split(' ').nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    };

    use super::*;

    #[test]
    fn a_boot_explains_lost_answers_and_nothing_explains_a_second_copy() {
        let ledger = LedgerReport { acked: 9, lost_acks: 3, ..LedgerReport::default() };
        let silence = |late| BlackoutReport { late, ..BlackoutReport::default() };
        assert_eq!(told(&ledger, &silence(0), 1), Told { answers: 9, boots: 1, ..Told::default() });
        assert!(told(&ledger, &silence(0), 0).lost[0].contains("3 acknowledged answers"));
        assert!(told(&ledger, &silence(2), 1).twice.is_some_and(|story| story.contains("2 questions")));
        // Both copies of a VM in lockstep are of one boot.
        let stale = BlackoutReport { counter_regressions: 4, ..BlackoutReport::default() };
        assert!(told(&ledger, &stale, 0).twice.is_some_and(|story| story.contains("4 answers came from older memory")));
    }

    /// A guest's echo on this host, which counts its answers.
    fn echo(stop: &Arc<AtomicBool>) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
        socket.set_read_timeout(Some(Duration::from_millis(50))).expect("set");
        let (address, stop) = (socket.local_addr().expect("an address"), Arc::clone(stop));
        thread::spawn(move || {
            let (mut count, mut buffer) = (0, [0; 64]);
            while !stop.load(Ordering::Relaxed) {
                let Ok((length, client)) = socket.recv_from(&mut buffer) else { continue };
                count += 1;
                let answer = [&buffer[..length], format!(" {count} b0").as_bytes()].concat();
                let _ = socket.send_to(&answer, client);
            }
        });
        address
    }

    #[test]
    fn the_client_of_another_run_is_noticed() {
        let stop = Arc::default();
        let address = echo(&stop);
        assert!(!is_watched(address), "nobody else asks");
        let other = Blackout::start(address, PROBE_EVERY).expect("a socket");
        assert!(is_watched(address));
        drop(other);
        stop.store(true, Ordering::Relaxed);
    }
}
