//! Counts migrations from this node by the cluster state, so that each counts exactly once.

use std::{collections::BTreeMap, time::Duration};

use pollux_state::{
    ClusterState,
    id::{NodeId, OpId},
    operation::{MigrationReport, OperationKind, OperationResult},
};

use super::{MOVE_BLACKOUT, MOVE_BYTES, MOVE_PAUSE, MOVE_ROUNDS, MOVE_TIME, MOVES_ENDED, MOVES_STARTED};

const RESULTS: [&str; 3] = ["succeeded", "failed", "cancelled"];

/// Exports the migration metrics at zero, so that alert rules have data before the first migration.
pub(super) fn register() {
    ::metrics::counter!(MOVES_STARTED).absolute(0);
    ::metrics::counter!(MOVE_BYTES).absolute(0);
    for result in RESULTS {
        ::metrics::counter!(MOVES_ENDED, "result" => result).absolute(0);
    }
    for histogram in [MOVE_PAUSE, MOVE_BLACKOUT, MOVE_TIME, MOVE_ROUNDS] {
        // Asking for a histogram registers it.
        drop(::metrics::histogram!(histogram));
    }
}

/// The migrations counted so far.
#[derive(Debug, Default)]
pub(crate) struct CountedMigrations {
    /// `None` before the first poll.
    by_id: Option<BTreeMap<OpId, CountedMigrationParts>>,
}

/// The parts of a migration that are already counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CountedMigrationParts {
    ended: bool,
    /// Downtime; known only once the guest sends a frame, after the migration has ended.
    silence_ms: Option<u32>,
}

impl CountedMigrationParts {
    fn new(ended: Option<&OperationResult>) -> Self {
        let silence_ms =
            if let Some(OperationResult::Succeeded(report)) = ended { report.network_downtime_ms } else { None };
        Self { ended: ended.is_some(), silence_ms }
    }
}

/// A migration and its result, if it has finished.
type MigrationEntry<'a> = (OpId, Option<&'a OperationResult>);

/// The migrations from `node` in the cluster state.
pub(crate) fn migrations_from(state: &ClusterState, node: NodeId) -> impl Iterator<Item = MigrationEntry<'_>> {
    state.operations.values().filter_map(move |operation| {
        let OperationKind::Migrate { from, .. } = operation.kind else { return None };
        if from != node {
            return None;
        }
        Some((operation.id, operation.ended.as_ref().map(|(_, result)| result)))
    })
}

/// Counts what is new. Whatever exists at the first poll belongs to an earlier incarnation.
pub(crate) fn count_migrations<'a>(
    known: &mut CountedMigrations,
    migrations: impl Iterator<Item = MigrationEntry<'a>>,
) {
    let Some(before) = known.by_id.take() else {
        known.by_id = Some(migrations.map(|(id, ended)| (id, CountedMigrationParts::new(ended))).collect());
        return;
    };

    let mut now = BTreeMap::new();
    for (id, ended) in migrations {
        // A finished migration stays in the state for a while, so each part counts only in the poll that first sees it.
        let previous = before.get(&id);
        let current = CountedMigrationParts::new(ended);
        if previous.is_none() {
            ::metrics::counter!(MOVES_STARTED).increment(1);
        }
        if let Some(result) = ended
            && previous.is_none_or(|previous| !previous.ended)
        {
            record_result(result);
        }
        // The downtime that clients saw is known only once the guest sends a frame, which may be after the end.
        if let Some(silence_ms) = current.silence_ms
            && previous.is_none_or(|previous| previous.silence_ms.is_none())
        {
            ::metrics::histogram!(MOVE_BLACKOUT).record(Duration::from_millis(silence_ms.into()).as_secs_f64());
        }
        now.insert(id, current);
    }
    known.by_id = Some(now);
}

/// Counts a finished migration by its result. Only a live migration has a report with timings.
fn record_result(result: &OperationResult) {
    let [succeeded, failed, cancelled] = RESULTS;
    let label = match result {
        OperationResult::Succeeded(report) => {
            record_report(report);
            succeeded
        }
        OperationResult::VolumeMoved(_) | OperationResult::ColdMigrated | OperationResult::Drained => succeeded,
        OperationResult::Rebuilt | OperationResult::Balanced => succeeded,
        OperationResult::Failed { .. } => failed,
        OperationResult::Cancelled => cancelled,
    };
    ::metrics::counter!(MOVES_ENDED, "result" => label).increment(1);
}

fn record_report(report: &MigrationReport) {
    ::metrics::histogram!(MOVE_PAUSE).record(Duration::from_millis(report.pause_ms.into()).as_secs_f64());
    ::metrics::histogram!(MOVE_TIME).record(Duration::from_millis(report.total_ms).as_secs_f64());
    ::metrics::histogram!(MOVE_ROUNDS).record(f64::from(report.rounds));
    ::metrics::counter!(MOVE_BYTES).increment(report.wire_bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> OpId {
        OpId([number; 16])
    }

    fn succeeded(network_downtime_ms: Option<u32>) -> OperationResult {
        let timing =
            MigrationReport { network_downtime_ms, pause_ms: 41, total_ms: 2100, ..MigrationReport::default() };
        OperationResult::Succeeded(MigrationReport { rounds: 3, wire_bytes: 1 << 20, ..timing })
    }

    #[test]
    fn counts_each_migration_of_this_incarnation_once() {
        let recorder = super::super::recorder().unwrap();
        let text = ::metrics::with_local_recorder(&recorder, || {
            register();
            let good = succeeded(None);
            let bad = OperationResult::Failed { reason: "no".into() };
            let mut known = CountedMigrations::default();
            // At the first poll, one has finished and one is running.
            count_migrations(&mut known, [(id(1), Some(&good)), (id(2), None)].into_iter());
            // It ends, another begins, and one starts and ends between two polls.
            let all = [(id(1), Some(&good)), (id(2), Some(&bad)), (id(3), None), (id(4), Some(&good))];
            count_migrations(&mut known, all.into_iter());
            count_migrations(&mut known, all.into_iter());
            // The last one's downtime arrives only after it has finished.
            let with_downtime = succeeded(Some(44));
            let all = [all[0], all[1], all[2], (id(4), Some(&with_downtime))];
            count_migrations(&mut known, all.into_iter());
            count_migrations(&mut known, all.into_iter());
            // Pruned operations change nothing.
            count_migrations(&mut known, all[2..].iter().copied());
            recorder.handle().render()
        });
        for line in [
            "pollux_moves_started_total 2",
            "pollux_moves_ended_total{result=\"succeeded\"} 1",
            "pollux_moves_ended_total{result=\"failed\"} 1",
            "pollux_moves_ended_total{result=\"cancelled\"} 0",
            "pollux_move_pause_seconds_bucket{le=\"0.05\"} 1",
            "pollux_move_pause_seconds_bucket{le=\"0.02\"} 0",
            "pollux_move_rounds_sum 3",
            "pollux_move_blackout_seconds_count 1",
            "pollux_move_blackout_seconds_bucket{le=\"0.05\"} 1",
            "pollux_move_blackout_seconds_bucket{le=\"0.02\"} 0",
            "pollux_move_sent_bytes_total 1048576",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in {text}");
        }
    }
}
