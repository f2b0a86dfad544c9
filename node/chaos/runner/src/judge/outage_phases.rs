//! The phases of an outage, from the cluster's failover record. Pure.

use std::ops::RangeInclusive;

use crate::{
    cluster_status::cli_json::{Failover, Failovers},
    judge::record::OutagePhase,
};

/// The phases in order. A lockstep VM is loaded from its checkpoint and sends its first frame; any other is started and
/// boots until it does.
const LOCKSTEP: [&str; 4] = ["noticed", "decided", "loaded", "heard"];
const RESTART: [&str; 4] = ["noticed", "decided", "started", "booted"];

/// The phases of the outage of `vm` that ended within `ended`, in Unix milliseconds. Empty if the cluster did not
/// record it, or has since recorded another for the same protection mode: it keeps only the last.
#[must_use]
pub fn phases(failovers: &Failovers, vm: &str, ended: &RangeInclusive<u64>) -> Vec<OutagePhase> {
    let matches = |last: &&Failover| last.vm == vm && ended.contains(&last.at);
    let lockstep = failovers.lockstep.as_ref().filter(matches).map(|last| (last, LOCKSTEP));
    let restart = || failovers.restart.as_ref().filter(matches).map(|last| (last, RESTART));
    let Some((last, names)) = lockstep.or_else(restart) else { return Vec::new() };
    let lengths = [Some(last.noticed_ms), Some(last.decided_ms), Some(last.started_ms), last.heard_ms];
    let part = |(name, ms): (&str, Option<u32>)| Some(OutagePhase { name: name.to_owned(), ms: ms?.into() });
    names.into_iter().zip(lengths).filter_map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_has_phases_of_its_own_failover() {
        let last = |vm: &str, at, heard_ms| Some(Failover { heard_ms, ..crate::fixtures::failover(vm, at) });
        let failovers = Failovers { lockstep: last("web", 5_000, None), restart: last("db", 9_000, Some(3_100)) };
        let describe = |vm, ended| -> Vec<String> {
            phases(&failovers, vm, &ended).into_iter().map(|part| format!("{} {}", part.name, part.ms)).collect()
        };
        assert_eq!(describe("web", 4_000..=5_500), ["noticed 400", "decided 700", "loaded 60"]);
        assert_eq!(describe("db", 4_000..=9_000), ["noticed 400", "decided 700", "started 60", "booted 3100"]);
        assert!(describe("web", 6_000..=9_000).is_empty(), "that was an earlier one");
        assert!(describe("cron", 4_000..=9_000).is_empty());
    }
}
