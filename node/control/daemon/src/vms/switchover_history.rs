//! The time that a switchover takes on this cluster's hosts, by its latest migrations.
//!
//! Most of a short pause is QEMU's time to save and load devices. That depends on the hosts and their load, and no
//! sample can measure it without pausing the guest.

use std::collections::BTreeMap;

use pollux_state::{
    ClusterState,
    id::VmId,
    operation::{MigrationPauseBreakdown, OperationKind, OperationResult},
};

/// The median of this many migrations counts.
const RECENT: usize = 5;

/// A switchover without its last pages, in milliseconds, by the migrations of `vm` or of all VMs. `None`: the cluster
/// remembers none.
pub(super) fn switchover_ms(state: &ClusterState, vm: Option<VmId>) -> Option<u64> {
    let mut pauses = BTreeMap::new();
    for operation in state.operations.values() {
        if let OperationKind::Migrate { vm: migrated, .. } = operation.kind
            && vm.is_none_or(|vm| vm == migrated)
            && let Some((_, OperationResult::Succeeded(report))) = &operation.ended
        {
            pauses.insert(operation.accepted_index, report.pause_breakdown);
        }
    }
    recent_median_ms(pauses.into_values().rev())
}

fn recent_median_ms(newest_first: impl Iterator<Item = MigrationPauseBreakdown>) -> Option<u64> {
    let micros = |pause: MigrationPauseBreakdown| {
        // The state is loaded while the switchover is committed.
        let parts = [pause.stop_us, pause.save_us, pause.load_us.max(pause.commit_us), pause.resume_us];
        parts.into_iter().map(u64::from).sum::<u64>()
    };
    // Not every kind of migration reports its phases.
    let reported = newest_first.filter(|pause| pause.load_us > 0);
    let mut recent: Vec<u64> = reported.take(RECENT).map(micros).collect();
    recent.sort_unstable();
    recent.get(recent.len() / 2).map(|micros| micros.div_ceil(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn median(loads_ms: &[u32]) -> Option<u64> {
        let pause = |ms: &u32| MigrationPauseBreakdown { save_us: 5_000, load_us: ms * 1000, ..Default::default() };
        recent_median_ms(loads_ms.iter().map(pause))
    }

    #[test]
    fn recent_migrations_count_and_an_outlier_does_not() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[0, 40]), Some(45));
        assert_eq!(median(&[10, 12, 10, 500, 10, 90, 90, 90]), Some(15));
    }
}
