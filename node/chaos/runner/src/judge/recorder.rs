//! Builds the record of a run, in a lab or on real hosts, and prints its progress.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use pollux_state::whole_ms;

use crate::{
    cancellation_flag::ChaosRunCancellationFlag,
    judge::record::{ChaosRunRecord, FaultRoundRecord},
    observe::fdb_monitor,
    output::{journal::format_elapsed, report, run_files},
    scenario::schedule::ScenarioPlayback,
};

/// Pause after a fault without a target.
const MISSED_PAUSE: Duration = Duration::from_secs(1);

/// The record under construction, and the sink for progress lines.
pub(crate) struct ChaosRunRecorder<'a> {
    pub(crate) record: ChaosRunRecord,
    /// The start of the run.
    pub(crate) started: Instant,
    /// Prints a line.
    pub(crate) print: &'a dyn Fn(&str),
}

impl<'a> ChaosRunRecorder<'a> {
    /// Starts the clock, and stamps the record with the version and the start time.
    pub(crate) fn start(record: ChaosRunRecord, print: &'a dyn Fn(&str)) -> Self {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let began_ms = fdb_monitor::now_ms();
        Self { record: ChaosRunRecord { version, began_ms, ..record }, started: Instant::now(), print }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        whole_ms(self.started.elapsed())
    }

    /// Prints a timestamped message.
    pub(crate) fn progress(&self, what: &str) {
        (self.print)(&format!("{:>7}  {what}", format_elapsed(self.started.elapsed())));
    }

    /// Prints and records a round.
    pub(crate) fn add(&mut self, round: FaultRoundRecord) {
        (self.print)(&report::line(&round, &self.record.limits));
        self.record.rounds.push(round);
    }

    /// Records a fault without a target, and pauses before the next one.
    pub(crate) fn skip_round(&mut self, round: FaultRoundRecord, interrupt: &ChaosRunCancellationFlag) {
        self.add(FaultRoundRecord { at_ms: self.now_ms(), ..round });
        interrupt.sleep(MISSED_PAUSE);
    }

    /// Saves the scenario as resolved so far, so that it outlives this process.
    pub(crate) fn save(&self, out: &Path, script: Option<&ScenarioPlayback>) {
        if let Err(error) = run_files::write_scenario(out, script) {
            self.progress(&format!("cannot save the scenario: {error:#}"));
        }
    }

    /// Adds violations found at the end to the last round, or to a new round if there is none.
    pub(crate) fn add_violations(&mut self, broken: Vec<String>) {
        match self.record.rounds.last_mut() {
            Some(last) => last.broken.extend(broken),
            None if broken.is_empty() => {}
            None => {
                self.record.rounds.push(FaultRoundRecord { fault: "no fault".into(), broken, ..Default::default() })
            }
        }
    }

    /// The record of a run that is over, with so many faults of its scenario left.
    pub(crate) fn close(mut self, left: usize) -> ChaosRunRecord {
        if self.record.stopped.is_none() && left > 0 {
            self.record.open.push(format!("{left} faults of the scenario were not run"));
        }
        self.record.took_ms = self.now_ms();
        self.record
    }
}
