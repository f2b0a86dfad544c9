//! Measures guest downtime: a numbered datagram every millisecond, and the longest gap between responses.
//!
//! A sender and a receiver thread share a [`BlackoutProbeState`]. The sender skips missed slots, since a burst after a
//! stall would measure nothing. Its own stalls are reported as `longest_send_gap_ms`; only the excess over that can be
//! blamed on the guest.
//!
//! A guest that responds late gets fewer datagrams. On a busy host an emulated guest may handle only a hundred per
//! second; the rest would fill its NIC's queue, which then drops the frames of its other clients too. This can lengthen
//! a gap by a hundredth of the guest's response time, and never shortens one.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{SocketAddr, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

use crate::{
    instrument_interface::{ProbeInstrument, TOTAL},
    longest_gap::{LongestGapTracker, milliseconds},
    threads::{ProbeThreads, SharedProbeState},
};

/// Number of recent datagrams for which duplicates are detected.
const REMEMBERED_PROBES: usize = 65_536;
/// Number of datagrams sent within the guest's response time, at most. Its NIC's queue holds several times as many.
const IN_FLIGHT_MAX: u64 = 100;
/// Most slots from one datagram to the next, however late the last response was.
const SPACING_MAX: u64 = 20;
/// Longest time until the receiver notices that it is to stop.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum response size.
const ANSWER_BYTES_MAX: usize = 256;

/// The figures of one window, or of all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ProbeBlackoutStats {
    pub window: String,
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams answered, each counted once.
    pub answered: u64,
    /// Further answers to a datagram that was answered already, as two copies of one guest would give them.
    pub duplicates: u64,
    /// Responses from a boot after a later boot had responded. They come from a stale guest, so they do not end a gap.
    pub late: u64,
    /// Datagrams received that are no answer to a probe.
    pub garbled: u64,
    /// Longest time between two answers, in milliseconds.
    pub longest_gap_ms: f64,
    /// The beginning of it, in milliseconds since the measurement began.
    pub longest_gap_at_ms: u64,
    /// Longest time between two slots of the sender, in milliseconds: the part of a gap that is the prober's own.
    pub longest_send_gap_ms: f64,
    /// The boots that answered, sorted.
    pub boot_ids: BTreeSet<String>,
    /// The time at which each of them answered last, in milliseconds since the measurement began.
    pub last_answer_ms: BTreeMap<String, u64>,
    /// Answers to a later datagram that carried no higher count: the guest woke up with older memory.
    pub counter_regressions: u64,
}

impl ProbeBlackoutStats {
    fn add(&mut self, other: &Self) {
        self.sent += other.sent;
        self.answered += other.answered;
        self.duplicates += other.duplicates;
        self.late += other.late;
        self.garbled += other.garbled;
        if other.longest_gap_ms > self.longest_gap_ms {
            self.longest_gap_ms = other.longest_gap_ms;
            self.longest_gap_at_ms = other.longest_gap_at_ms;
        }
        self.longest_send_gap_ms = self.longest_send_gap_ms.max(other.longest_send_gap_ms);
        self.boot_ids.extend(other.boot_ids.iter().cloned());
        self.last_answer_ms.extend(other.last_answer_ms.iter().map(|(boot, ms)| (boot.clone(), *ms)));
        self.counter_regressions += other.counter_regressions;
    }
}

/// State shared by the sender and receiver. It has no socket or clock.
#[derive(Debug)]
struct BlackoutProbeState {
    start: Instant,
    window: ProbeBlackoutStats,
    total: ProbeBlackoutStats,
    answers: LongestGapTracker,
    sends: LongestGapTracker,
    /// The sender's current slot. A probe has the number of the slot in which it was sent.
    slot: u64,
    last_sent: u64,
    /// The time that the last response took, in slots.
    response_slots: u64,
    /// A ring of the recently answered probes.
    answered: Vec<u64>,
    /// In the order of their first answers.
    boots: Vec<String>,
    latest: Option<LatestCount>,
}

/// The highest count reported by the current boot.
#[derive(Debug)]
struct LatestCount {
    boot: String,
    count: u64,
    /// The probe that was answered with this count.
    probe: u64,
}

impl BlackoutProbeState {
    fn new(start: Instant) -> Self {
        Self {
            start,
            window: ProbeBlackoutStats::default(),
            total: ProbeBlackoutStats { window: TOTAL.to_owned(), ..ProbeBlackoutStats::default() },
            answers: LongestGapTracker::new(start),
            sends: LongestGapTracker::new(start),
            slot: 0,
            last_sent: 0,
            response_slots: 0,
            answered: vec![0; REMEMBERED_PROBES],
            boots: Vec::new(),
            latest: None,
        }
    }

    /// Begins the sender's next slot, and returns the number of the probe to send in it, if any.
    fn next_slot(&mut self, now: Instant) -> Option<u64> {
        // An unused slot counts too: it is the guest that is slow, so this must not excuse a gap.
        self.sends.event(now);
        self.slot += 1;

        let spacing = self.response_slots.div_ceil(IN_FLIGHT_MAX).min(SPACING_MAX);
        if self.slot - self.last_sent < spacing {
            return None;
        }
        self.last_sent = self.slot;
        self.window.sent += 1;
        Some(self.slot)
    }

    fn record_response(&mut self, datagram: &[u8], now: Instant) {
        let Some((probe, count, boot)) = parse(datagram) else {
            self.window.garbled += 1;
            return;
        };
        let since_start = now.saturating_duration_since(self.start).as_millis();
        self.window.boot_ids.insert(boot.to_owned());
        self.window.last_answer_ms.insert(boot.to_owned(), u64::try_from(since_start).unwrap_or(u64::MAX));

        match self.boots.iter().position(|known| known == boot) {
            None => self.boots.push(boot.to_owned()),
            Some(index) if index + 1 == self.boots.len() => {}
            // A later boot has responded already. This is a stale guest, which must not end a gap.
            Some(_) => {
                self.window.late += 1;
                return;
            }
        }

        self.answers.event(now);
        self.response_slots = self.slot.saturating_sub(probe);
        self.count_answer(probe);
        self.check_counter(boot, probe, count);
    }

    /// Counts a response as the first to its probe, or as a duplicate.
    fn count_answer(&mut self, probe: u64) {
        // The remainder is below the ring's length, which is a usize.
        let index = usize::try_from(probe % REMEMBERED_PROBES as u64).unwrap_or_default();
        if std::mem::replace(&mut self.answered[index], probe) == probe {
            self.window.duplicates += 1;
        } else {
            self.window.answered += 1;
        }
    }

    /// Counts a regression if the same boot answers a later probe without a higher count.
    fn check_counter(&mut self, boot: &str, probe: u64, count: u64) {
        let Some(latest) = self.latest.as_mut().filter(|latest| latest.boot == boot) else {
            self.latest = Some(LatestCount { boot: boot.to_owned(), count, probe });
            return;
        };
        if count <= latest.count {
            // An answer overtaken by a later probe's may well carry the lower count.
            if probe <= latest.probe {
                return;
            }
            self.window.counter_regressions += 1;
        }
        latest.count = count;
        latest.probe = probe;
    }

    fn close_window(&mut self, name: &str, now: Instant) -> ProbeBlackoutStats {
        let mut report = std::mem::take(&mut self.window);
        name.clone_into(&mut report.window);
        let gap_from = self.answers.longest_from(now).saturating_duration_since(self.start);
        report.longest_gap_at_ms = u64::try_from(gap_from.as_millis()).unwrap_or(u64::MAX);
        report.longest_gap_ms = milliseconds(self.answers.close_window(now));
        report.longest_send_gap_ms = milliseconds(self.sends.close_window(now));
        self.total.add(&report);
        report
    }
}

/// Parses `probe <number> <count> <boot>`. Probes count from 1, so that 0 marks an empty place in the ring.
fn parse(datagram: &[u8]) -> Option<(u64, u64, &str)> {
    let mut words = std::str::from_utf8(datagram).ok()?.split(' ');
    if words.next()? != "probe" {
        return None;
    }
    let probe = words.next()?;
    let count = words.next()?;
    let boot = words.next()?;
    if words.next().is_some() || boot.is_empty() {
        return None;
    }

    let probe = probe.parse().ok().filter(|probe| *probe > 0)?;
    Some((probe, count.parse().ok()?, boot))
}

/// The running instrument. Dropping it stops its threads, too.
#[derive(Debug)]
pub struct BlackoutProbe {
    threads: ProbeThreads<BlackoutProbeState>,
}

impl BlackoutProbe {
    /// Starts to send a datagram to the guest's UDP port every `interval`.
    pub fn start(target: SocketAddr, interval: Duration) -> io::Result<Self> {
        let local: SocketAddr = if target.is_ipv4() { ([0; 4], 0).into() } else { ([0_u16; 8], 0).into() };
        let socket = UdpSocket::bind(local)?;
        socket.connect(target)?;
        socket.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        let receiving = socket.try_clone()?;

        let mut threads = ProbeThreads::new(BlackoutProbeState::new(Instant::now()));
        threads.spawn(move |state| send(&socket, interval, state));
        threads.spawn(move |state| receive(&receiving, state));
        Ok(Self { threads })
    }
}

impl ProbeInstrument for BlackoutProbe {
    type Report = ProbeBlackoutStats;

    fn mark(&self, name: &str) -> ProbeBlackoutStats {
        self.threads.lock().close_window(name, Instant::now())
    }

    fn finish(self) -> ProbeBlackoutStats {
        let mut state = self.threads.lock();
        state.close_window("rest", Instant::now());
        state.total.clone()
    }
}

fn send(socket: &UdpSocket, interval: Duration, state: &SharedProbeState<BlackoutProbeState>) {
    let mut due = Instant::now();
    while !state.is_stopped() {
        let probe = state.lock().next_slot(Instant::now());
        if let Some(probe) = probe {
            // A datagram that the network refuses is one without an answer.
            let _ = socket.send(format!("probe {probe}").as_bytes());
        }
        due = (due + interval).max(Instant::now());
        thread::sleep(due.saturating_duration_since(Instant::now()));
    }
}

fn receive(socket: &UdpSocket, state: &SharedProbeState<BlackoutProbeState>) {
    let mut buffer = [0; ANSWER_BYTES_MAX];
    while !state.is_stopped() {
        // A timeout, or the echo of a refused datagram: neither is an answer.
        if let Ok(length) = socket.recv(&mut buffer) {
            state.lock().record_response(&buffer[..length], Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    fn new_state() -> (BlackoutProbeState, Instant) {
        let start = Instant::now();
        (BlackoutProbeState::new(start), start)
    }

    #[test]
    fn answers_are_counted_once_and_gaps_measured_between_them() {
        let (mut state, start) = new_state();
        let at = |ms| start + Duration::from_millis(ms);
        for ms in 1..=3 {
            state.next_slot(at(ms));
            state.record_response(format!("probe {ms} {ms} b0").as_bytes(), at(ms));
        }
        state.next_slot(at(9));
        state.record_response(b"probe 4 4 b0", at(10));
        let report = state.close_window("w", at(10));
        assert_eq!((report.sent, report.answered, report.duplicates, report.counter_regressions), (4, 4, 0, 0));
        assert!((report.longest_gap_ms - 7.0).abs() < 1e-9 && report.longest_gap_at_ms == 3, "{report:?}");
        assert!((report.longest_send_gap_ms - 6.0).abs() < 1e-9, "{report:?}");
    }

    #[test]
    fn slow_guest_is_not_flooded_and_gets_every_probe_once_it_recovers() {
        let (mut state, start) = new_state();
        let at = |ms| start + Duration::from_millis(ms);
        let mut queue = VecDeque::new();
        let mut queued_max = 0;

        // For ten seconds, the guest handles one datagram in 10 ms.
        for ms in 1..=10_000 {
            queue.extend(state.next_slot(at(ms)));
            queued_max = queued_max.max(queue.len());
            if ms % 10 == 0 {
                let probe = queue.pop_front().expect("the guest never waits for a probe");
                state.record_response(format!("probe {probe} {probe} b0").as_bytes(), at(ms));
            }
        }
        let slow = state.close_window("slow", at(10_000));
        assert!(queued_max < 500, "{queued_max} datagrams waited");
        assert!((slow.longest_send_gap_ms - 1.0).abs() < 1e-9, "unused slots excuse no gap: {slow:?}");

        // It catches up, and then falls silent. An outage is measured at the full rate.
        for probe in queue {
            state.record_response(format!("probe {probe} {probe} b0").as_bytes(), at(10_000));
        }
        assert!((10_001..=15_000).all(|ms| state.next_slot(at(ms)).is_some()));
    }

    #[test]
    fn second_response_counts_as_duplicate() {
        let (mut state, start) = new_state();
        state.record_response(b"probe 1 1 b0", start);
        state.record_response(b"probe 1 2 b0", start);
        let report = state.close_window("w", start);
        assert_eq!((report.answered, report.duplicates), (1, 1));
    }

    #[test]
    fn stale_memory_differs_from_reordering() {
        let (mut state, start) = new_state();
        for (probe, count) in [(1, 1), (3, 3), (2, 2), (4, 4)] {
            state.record_response(format!("probe {probe} {count} b0").as_bytes(), start);
        }
        assert_eq!(state.close_window("out of order", start).counter_regressions, 0);
        state.record_response(b"probe 5 2 b0", start);
        state.record_response(b"probe 6 3 b0", start);
        assert_eq!(state.close_window("older", start).counter_regressions, 1);
        state.record_response(b"probe 7 1 b1", start);
        let report = state.close_window("another boot", start);
        assert_eq!(report.counter_regressions, 0);
        assert_eq!(state.total.boot_ids, BTreeSet::from(["b0".to_owned(), "b1".to_owned()]));
    }

    #[test]
    fn earlier_boot_response_does_not_end_gap() {
        let (mut state, start) = new_state();
        let at = |ms| start + Duration::from_millis(ms);
        for (ms, answer) in
            [(10, "probe 1 9 b0"), (500, "probe 2 1 b1"), (900, "probe 3 10 b0"), (1_000, "probe 4 2 b1")]
        {
            state.record_response(answer.as_bytes(), at(ms));
        }
        let report = state.close_window("w", at(1_000));
        assert_eq!((report.answered, report.late, report.counter_regressions), (3, 1, 0));
        assert!((report.longest_gap_ms - 500.0).abs() < 1e-9, "{report:?}");
        assert_eq!(report.last_answer_ms, BTreeMap::from([("b0".to_owned(), 900), ("b1".to_owned(), 1_000)]));
    }

    #[test]
    fn invalid_datagram_counts_as_garbled() {
        let (mut state, start) = new_state();
        let nonsense: [&[u8]; 7] =
            [b"", b"probe", b"probe 1 2", b"probe 0 1 b", b"probe 1 2 ", b"probe 1 2 b c", b"\xff\xff"];
        for datagram in nonsense {
            state.record_response(datagram, start);
        }
        let report = state.close_window("w", start);
        assert_eq!((report.garbled, report.answered), (7, 0));
    }
}
