//! The parts of an outage, from the cluster's own record of it. Pure.

use std::ops::RangeInclusive;

use crate::{
    record::Part,
    views::{Failover, Failovers},
};

/// The parts in their order: a VM in lockstep is loaded from its copy, and heard; another one is started, and boots until it is heard.
const LOCKSTEP: [&str; 4] = ["noticed", "decided", "loaded", "heard"];
const RESTART: [&str; 4] = ["noticed", "decided", "started", "booted"];

/// The parts of the outage of `vm` that was over at a time in `ended`, in milliseconds since 1970. Empty if the cluster did not record it, or
/// another one of the same protection after it: it keeps the last.
#[must_use]
pub fn parts(failovers: &Failovers, vm: &str, ended: &RangeInclusive<u64>) -> Vec<Part> {
    let its = |last: &&Failover| last.vm == vm && ended.contains(&last.at);
    let lockstep = failovers.lockstep.as_ref().filter(its).map(|last| (last, LOCKSTEP));
    let restart = || failovers.restart.as_ref().filter(its).map(|last| (last, RESTART));
    let Some((last, names)) = lockstep.or_else(restart) else { return Vec::new() };
    let lengths = [Some(last.noticed_ms), Some(last.decided_ms), Some(last.started_ms), last.heard_ms];
    let part = |(name, ms): (&str, Option<u32>)| Some(Part { name: name.to_owned(), ms: ms?.into() });
    names.into_iter().zip(lengths).filter_map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_has_the_parts_of_its_own_failover() {
        let last = |vm: &str, at, heard_ms| Some(Failover { heard_ms, ..crate::example::failover(vm, at) });
        let failovers = Failovers { lockstep: last("web", 5_000, None), restart: last("db", 9_000, Some(3_100)) };
        let told = |vm, ended| -> Vec<String> {
            parts(&failovers, vm, &ended).into_iter().map(|part| format!("{} {}", part.name, part.ms)).collect()
        };
        assert_eq!(told("web", 4_000..=5_500), ["noticed 400", "decided 700", "loaded 60"]);
        assert_eq!(told("db", 4_000..=9_000), ["noticed 400", "decided 700", "started 60", "booted 3100"]);
        assert!(told("web", 6_000..=9_000).is_empty(), "that was an earlier one");
        assert!(told("cron", 4_000..=9_000).is_empty());
    }
}
