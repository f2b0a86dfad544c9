//! The ledger's state: what the guest acknowledged, and whether it retains that. No sockets or clock.
//!
//! Two things are checked. The guest's *numbers* (the counter and the register version) never regress: a response must
//! exceed every response received before its request was sent. And every *value* with an acknowledged `PUT` must read
//! back. A `PUT` whose connection broke may or may not apply, even later, so its key is retired and cannot cause a
//! false report.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use serde::{Deserialize, Serialize};

use crate::{instrument_interface::TOTAL, longest_gap::milliseconds};

/// The figures of one window, or of all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AckLedgerReport {
    pub window: String,
    /// Requests acknowledged.
    pub acked: u64,
    /// Acknowledged requests that the guest no longer knew of afterwards.
    pub lost_acks: u64,
    /// Number of times that the counter or the register's version went back.
    pub regressions: u64,
    /// Requests that the guest refused.
    pub refused: u64,
    /// Values read and compared.
    pub read_back: u64,
    /// Acknowledged values that could not be compared in the end, because the guest did not answer.
    pub unverified: u64,
    /// Connections that ended and were not ended here, or on which an answer did not come in time.
    pub tcp_resets: u64,
    /// Connections set up again after one was lost.
    pub reconnects: u64,
    /// Connections open when the window ended.
    pub connections: u64,
    /// The boots that answered, sorted.
    pub boot_ids: BTreeSet<String>,
    /// Longest time between a request and its answer, in milliseconds, reconnecting included.
    pub longest_stall_ms: f64,
}

impl AckLedgerReport {
    fn add(&mut self, other: &Self) {
        self.acked += other.acked;
        self.lost_acks += other.lost_acks;
        self.regressions += other.regressions;
        self.refused += other.refused;
        self.read_back += other.read_back;
        self.unverified += other.unverified;
        self.tcp_resets += other.tcp_resets;
        self.reconnects += other.reconnects;
        self.connections = other.connections;
        self.boot_ids.extend(other.boot_ids.iter().cloned());
        self.longest_stall_ms = self.longest_stall_ms.max(other.longest_stall_ms);
    }
}

/// A guest counter that must never decrease.
#[derive(Debug, Default)]
struct CounterRegressionCheck {
    highest: u64,
    /// Number of regressions, so that a loss is reported once and not by every request in flight.
    regressions: u64,
}

/// The state of a number when a request was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct CounterAtRequestStart {
    floor: u64,
    regressions: u64,
}

impl CounterRegressionCheck {
    fn baseline(&self) -> CounterAtRequestStart {
        CounterAtRequestStart { floor: self.highest, regressions: self.regressions }
    }

    /// Returns how far `number` is below `least`, or 0 if that loss is already known.
    fn observe(&mut self, baseline: CounterAtRequestStart, number: u64, least: u64) -> u64 {
        // If another request has found a regression since this one was sent, `least` dates from before that loss.
        let is_baseline_current = baseline.regressions == self.regressions;
        let missing = if is_baseline_current { least.saturating_sub(number) } else { 0 };
        if missing > 0 {
            self.regressions += 1;
            // Later requests are judged from where the guest is, or each would report this loss again.
            self.highest = number;
        } else {
            self.highest = self.highest.max(number);
        }
        missing
    }
}

/// The state shared by all connections.
#[derive(Debug, Default)]
pub(super) struct AckLedgerState {
    window: AckLedgerReport,
    total: AckLedgerReport,
    counter: CounterRegressionCheck,
    version: CounterRegressionCheck,
    /// The acknowledged value of each key.
    values: BTreeMap<String, String>,
    /// The key that each connection has written last.
    last: BTreeMap<usize, String>,
    /// Since when each connection has been waiting for an answer.
    waiting: Vec<Option<Instant>>,
    open: u64,
}

impl AckLedgerState {
    pub(super) fn new(connections: usize) -> Self {
        let total = AckLedgerReport { window: TOTAL.to_owned(), ..AckLedgerReport::default() };
        Self { total, waiting: vec![None; connections], ..Self::default() }
    }

    /// A connection starts to wait, unless it has been waiting since a request that got no answer.
    pub(super) fn start_wait(&mut self, connection: usize, now: Instant) {
        self.waiting[connection].get_or_insert(now);
    }

    /// A connection got an answer.
    pub(super) fn end_wait(&mut self, connection: usize, now: Instant) {
        if let Some(since) = self.waiting[connection].take() {
            self.record_stall(since, now);
        }
    }

    fn record_stall(&mut self, since: Instant, now: Instant) {
        let stall = milliseconds(now.saturating_duration_since(since));
        self.window.longest_stall_ms = self.window.longest_stall_ms.max(stall);
    }

    pub(super) fn connected(&mut self, is_reconnect: bool, boot: String) {
        self.open += 1;
        self.window.reconnects += u64::from(is_reconnect);
        self.record_boot(boot);
    }

    pub(super) fn record_boot(&mut self, boot: String) {
        self.window.boot_ids.insert(boot);
    }

    pub(super) fn disconnected(&mut self) {
        self.open -= 1;
        self.window.tcp_resets += 1;
    }

    pub(super) fn refused(&mut self) {
        self.window.refused += 1;
    }

    pub(super) fn counter_baseline(&self) -> CounterAtRequestStart {
        self.counter.baseline()
    }

    /// `INC` was acknowledged with this number.
    pub(super) fn incremented(&mut self, baseline: CounterAtRequestStart, number: u64) {
        self.window.acked += 1;
        self.check_counter(baseline, number, baseline.floor + 1);
    }

    /// `GET` returned the counter.
    pub(super) fn counter_read(&mut self, baseline: CounterAtRequestStart, number: u64) {
        self.check_counter(baseline, number, baseline.floor);
    }

    fn check_counter(&mut self, baseline: CounterAtRequestStart, number: u64, least: u64) {
        let lost = self.counter.observe(baseline, number, least);
        self.window.lost_acks += lost;
        self.window.regressions += u64::from(lost > 0);
    }

    pub(super) fn put_baseline(&self) -> CounterAtRequestStart {
        self.version.baseline()
    }

    /// `PUT` was acknowledged with this version.
    pub(super) fn put(&mut self, baseline: CounterAtRequestStart, version: u64, key: &str, value: String) {
        self.window.acked += 1;
        // The lost values themselves are found when they are read back.
        let missing = self.version.observe(baseline, version, baseline.floor + 1);
        self.window.regressions += u64::from(missing > 0);
        self.values.insert(key.to_owned(), value);
    }

    /// This connection has written this key last.
    pub(super) fn set_last_key(&mut self, connection: usize, key: String) {
        self.last.insert(connection, key);
    }

    /// The last key of each connection, with its value.
    pub(super) fn last_keys(&self) -> Vec<(String, String)> {
        self.last.values().filter_map(|key| Some((key.clone(), self.values.get(key)?.clone()))).collect()
    }

    /// Another connection read a last key whose value was `expected`. This counts only if the writer has not advanced,
    /// since nothing else orders the two.
    pub(super) fn last_value_read(&mut self, key: &str, expected: &str, value: Option<&str>) {
        if self.last_keys().iter().any(|(last_key, last_value)| last_key == key && last_value == expected) {
            self.value_read(key, value);
        }
    }

    /// The outcome of the key's `PUT` is unknown.
    pub(super) fn put_unknown(&mut self, key: &str) {
        self.values.remove(key);
    }

    /// `GET` of the key returned this value, or none.
    pub(super) fn value_read(&mut self, key: &str, value: Option<&str>) {
        let Some(acknowledged) = self.values.get(key) else { return };
        self.window.acked += 1;
        self.window.read_back += 1;
        if value != Some(acknowledged) {
            self.window.lost_acks += 1;
            // Forget the value, so that its loss counts once.
            self.values.remove(key);
        }
    }

    /// True if a value is acknowledged under this key.
    pub(super) fn contains(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    pub(super) fn unverified(&mut self, keys: u64) {
        self.window.unverified += keys;
    }

    pub(super) fn close_window(&mut self, name: &str, now: Instant) -> AckLedgerReport {
        // A request that is still waiting counts with its stall so far.
        for since in self.waiting.clone().into_iter().flatten() {
            self.record_stall(since, now);
        }
        let mut report = std::mem::take(&mut self.window);
        name.clone_into(&mut report.window);
        report.connections = self.open;
        self.total.add(&report);
        report
    }

    pub(super) fn total(&self) -> AckLedgerReport {
        self.total.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn reordered_responses_lose_nothing() {
        let mut state = AckLedgerState::new(2);
        let first = state.counter_baseline();
        let second = state.counter_baseline();
        state.incremented(second, 2);
        state.incremented(first, 1);
        let third = state.counter_baseline();
        state.counter_read(third, 2);
        state.incremented(third, 3);
        let report = state.close_window("w", Instant::now());
        assert_eq!((report.acked, report.lost_acks, report.regressions), (3, 0, 0));
    }

    #[test]
    fn counter_regression_is_counted_once() {
        let mut state = AckLedgerState::new(2);
        state.incremented(state.counter_baseline(), 10);
        let one = state.counter_baseline();
        let other = state.counter_baseline();
        // 11 was due; 8 means that 8, 9 and 10 had been forgotten.
        state.incremented(one, 8);
        state.incremented(other, 9);
        state.incremented(state.counter_baseline(), 10);
        let report = state.close_window("w", Instant::now());
        assert_eq!((report.lost_acks, report.regressions), (3, 1));
    }

    #[test]
    fn audit_checks_last_value_unless_writer_advanced() {
        for (advances, lost) in [(false, 1), (true, 0)] {
            let mut state = AckLedgerState::new(1);
            state.put(state.put_baseline(), 1, "a", "v1".into());
            state.set_last_key(0, "a".into());
            assert_eq!(state.last_keys(), [("a".into(), "v1".into())]);
            if advances {
                state.put(state.put_baseline(), 2, "b", "v2".into());
                state.set_last_key(0, "b".into());
            }
            state.last_value_read("a", "v1", None);
            assert_eq!(state.close_window("w", Instant::now()).lost_acks, lost);
        }
    }

    #[test]
    fn the_same_number_twice_is_a_lost_acknowledgement() {
        let mut state = AckLedgerState::new(1);
        state.incremented(state.counter_baseline(), 5);
        state.incremented(state.counter_baseline(), 5);
        assert_eq!(state.close_window("w", Instant::now()).lost_acks, 1);
    }

    #[test]
    fn stale_or_missing_value_counts_as_lost() {
        let mut state = AckLedgerState::new(1);
        for (version, value) in [(1, "old"), (2, "new")] {
            state.put(state.put_baseline(), version, "k", value.to_owned());
        }
        state.value_read("k", Some("new"));
        assert_eq!(state.close_window("kept", Instant::now()).lost_acks, 0);
        state.value_read("k", Some("old"));
        state.value_read("k", Some("old"));
        assert_eq!(state.close_window("older", Instant::now()).lost_acks, 1);

        state.put(state.put_baseline(), 2, "l", "v".to_owned());
        state.value_read("l", None);
        let report = state.close_window("gone", Instant::now());
        assert_eq!((report.lost_acks, report.regressions), (1, 1));
        assert_eq!(state.total().lost_acks, 2);
    }

    #[test]
    fn an_unknown_put_proves_nothing_either_way() {
        let mut state = AckLedgerState::new(1);
        state.put(state.put_baseline(), 1, "k", "old".to_owned());
        state.put_unknown("k");
        state.value_read("k", Some("new"));
        let report = state.close_window("w", Instant::now());
        assert_eq!((report.lost_acks, report.read_back), (0, 0));
    }

    #[test]
    fn stall_is_reported_while_open_and_when_ended() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut state = AckLedgerState::new(2);
        state.start_wait(0, at(0));
        state.start_wait(1, at(0));
        state.end_wait(1, at(5));
        assert!((state.close_window("open", at(30)).longest_stall_ms - 30.0).abs() < 1e-9);
        state.start_wait(0, at(40));
        state.end_wait(0, at(70));
        assert!((state.close_window("ended", at(70)).longest_stall_ms - 70.0).abs() < 1e-9);
    }
}
