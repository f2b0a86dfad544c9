//! Measures the time between the backups of each guest. Pure.
//!
//! It goes by when a backup was first listed, because injected faults skew the clocks that date it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

#[derive(Debug)]
pub(super) struct BackupGaps {
    seen: BTreeSet<String>,
    /// The time at which each guest last had a new backup, or at which the job began.
    newest: BTreeMap<String, Instant>,
}

impl BackupGaps {
    pub(super) fn new(guests: impl IntoIterator<Item = String>, now: Instant) -> Self {
        Self { seen: BTreeSet::new(), newest: guests.into_iter().map(|guest| (guest, now)).collect() }
    }

    /// Takes note of a listed backup.
    pub(super) fn observe(&mut self, backup: &str, vm: &str, now: Instant) {
        if self.seen.insert(backup.to_owned())
            && let Some(newest) = self.newest.get_mut(vm)
        {
            *newest = now;
        }
    }

    /// The guests that have had no new backup after `since`, each with the length of its gap.
    pub(super) fn without_backup_after(&self, since: Instant, now: Instant) -> Vec<(&str, Duration)> {
        let stale = self.newest.iter().filter(|(_, newest)| **newest <= since);
        stale.map(|(guest, newest)| (guest.as_str(), now - *newest)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_backup_of_the_guest_itself_ends_its_gap() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut gaps = BackupGaps::new(["db".into(), "web".into()], start);
        gaps.observe("1", "db", at(10));
        gaps.observe("2", "web", at(10));

        gaps.observe("1", "db", at(70));
        gaps.observe("3", "web", at(70));
        gaps.observe("4", "other", at(70));
        assert_eq!(gaps.without_backup_after(at(60), at(100)), [("db", Duration::from_secs(90))]);
        assert_eq!(gaps.without_backup_after(at(5), at(100)), []);
    }
}
