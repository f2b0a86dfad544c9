//! Decides which backups to keep. Pure.
//!
//! A policy counts backups, not their age, so neither a wrong clock nor a long outage makes all of them expire.

use std::{collections::BTreeMap, fmt, num::NonZeroU16, str::FromStr};

use jiff::tz::TimeZone;
use rustic_core::{KeepOptions, repofile::SnapshotFile};

use crate::{
    catalog::{Backup, BackupId},
    error::RepositoryError,
};

/// Each unit's short form, and its other spellings.
const UNITS: [&[&str]; 6] = [
    &["", "last"],
    &["h", "hour", "hours", "hourly"],
    &["d", "day", "days", "daily"],
    &["w", "week", "weeks", "weekly"],
    &["m", "mo", "month", "months", "monthly"],
    &["y", "year", "years", "yearly"],
];

/// The numbers of last, hourly, daily, weekly, monthly and yearly backups to keep, such as `7d,4w,12m`.
///
/// `7d` keeps the newest backup of each of the last seven days that have one, as restic's `--keep-daily` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionPolicy([Option<NonZeroU16>; UNITS.len()]);

/// The reason why a text is not a policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum RetentionPolicyError {
    #[error(
        "{0:?} is not a retention rule; give a number from 1 to 65535 with h, d, w, m (months) or y, or without a unit \
         for the last backups, such as 3,7d,4w,12m"
    )]
    InvalidRule(String),
    #[error("{0:?} repeats a unit; give each once")]
    RepeatedUnit(String),
}

impl FromStr for RetentionPolicy {
    type Err = RetentionPolicyError;

    fn from_str(text: &str) -> Result<Self, RetentionPolicyError> {
        let mut counts = [None; UNITS.len()];
        for rule in text.trim().trim_end_matches(',').split(',').map(str::trim) {
            let (count, unit) = rule.split_at(rule.find(|it: char| !it.is_ascii_digit()).unwrap_or(rule.len()));
            let unit = UNITS.iter().position(|names| names.iter().any(|name| name.eq_ignore_ascii_case(unit.trim())));
            let (Some(unit), Ok(count)) = (unit, count.parse()) else {
                return Err(RetentionPolicyError::InvalidRule(rule.into()));
            };
            if counts[unit].replace(count).is_some() {
                return Err(RetentionPolicyError::RepeatedUnit(rule.into()));
            }
        }
        Ok(Self(counts))
    }
}

impl fmt::Display for RetentionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules = self.0.iter().zip(UNITS).filter_map(|(count, names)| Some(format!("{}{}", (*count)?, names[0])));
        f.write_str(&rules.collect::<Vec<_>>().join(","))
    }
}

impl RetentionPolicy {
    /// The backups of `job` that are no longer needed. Each VM is counted separately, with days as in `zone`.
    ///
    /// A VM's newest proven backup always stays, as do those in `spared`. Name the one that was just made there: after
    /// the clock was set back, it is not the newest.
    ///
    /// # Errors
    /// None is known; `rustic_core` refuses only an empty policy.
    pub fn expired(
        &self,
        backups: &[Backup],
        job: &str,
        zone: &TimeZone,
        spared: &[BackupId],
    ) -> Result<Vec<BackupId>, RepositoryError> {
        let mut by_vm: BTreeMap<&str, Vec<&Backup>> = BTreeMap::new();
        for backup in backups.iter().filter(|backup| backup.metadata.job.as_deref() == Some(job)) {
            by_vm.entry(&backup.metadata.vm_uuid).or_default().push(backup);
        }
        let mut keep = KeepOptions::default();
        [keep.keep_last, keep.keep_hourly, keep.keep_daily, keep.keep_weekly, keep.keep_monthly, keep.keep_yearly] =
            self.0.map(|count| count.map(|count| count.get().into()));
        let mut expired = Vec::new();
        for backups in by_vm.values() {
            let proven =
                backups.iter().filter(|it| it.proven).max_by_key(|it| it.metadata.time).map(|it| it.metadata.id);
            // Only the time matters. The label carries the ID through.
            let snapshot = |backup: &&Backup| SnapshotFile {
                time: backup.metadata.time.to_zoned(zone.clone()),
                label: backup.metadata.id.to_string(),
                ..SnapshotFile::default()
            };
            let verdicts = keep.apply(backups.iter().map(snapshot).collect(), &jiff::Zoned::default())?;
            let unwanted = verdicts.iter().filter(|it| !it.keep).filter_map(|it| it.snapshot.label.parse().ok());
            expired.extend(unwanted.filter(|id| Some(*id) != proven && !spared.contains(id)));
        }
        expired.sort_unstable();
        Ok(expired)
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use proptest::prelude::*;

    use super::*;
    use crate::catalog::BackupMetadata;

    /// Backups of one VM by one job, numbered from 0.
    fn backups(times: impl IntoIterator<Item = Timestamp>) -> Vec<Backup> {
        let backup = |(number, time)| {
            let (vm, vm_uuid, job) = ("web".into(), "uuid".into(), Some("nightly".into()));
            let metadata = BackupMetadata { id: BackupId(number), vm, vm_uuid, job, time, quiesced: false };
            Backup::new(metadata, rustic_core::Id::default(), 0, 0)
        };
        (0..).zip(times).map(backup).collect()
    }

    fn daily(days: i64) -> Vec<Backup> {
        backups((0..days).map(|day| Timestamp::from_second(1_800_000_000 + day * 86_400).unwrap()))
    }

    fn expired(policy: &str, backups: &[Backup], offset_h: i8, spared: &[BackupId]) -> Vec<u64> {
        let (policy, zone) = (policy.parse::<RetentionPolicy>().unwrap(), TimeZone::fixed(jiff::tz::offset(offset_h)));
        policy.expired(backups, "nightly", &zone, spared).unwrap().into_iter().map(|id| id.0).collect()
    }

    #[test]
    fn policy_is_read_as_people_type_it() {
        let parse = |text: &str| text.parse::<RetentionPolicy>().map(|policy| policy.to_string());
        assert_eq!(parse(" 12 Months, 7d,4W, 3 ,").unwrap(), "3,7d,4w,12m");
        for rule in ["", "0d", "-1d", "d", "30min", "70000d", "7d 4w", "７d"] {
            assert_eq!(parse(rule), Err(RetentionPolicyError::InvalidRule(rule.into())));
        }
        assert_eq!(parse("7d,8 days"), Err(RetentionPolicyError::RepeatedUnit("8 days".into())));
    }

    #[test]
    fn days_end_in_the_zone_of_the_job() {
        let times = ["2027-01-01T12:00Z", "2027-01-02T12:00Z", "2027-01-02T23:30Z"];
        let backups = backups(times.map(|time| time.parse().unwrap()));
        assert_eq!(expired("2d", &backups, 0, &[]), [1]);
        assert_eq!(expired("2d", &backups, 1, &[]), [0]);
    }

    #[test]
    fn newest_proven_and_spared_backups_stay() {
        let mut backups = daily(6);
        assert_eq!(expired("2d", &backups, 0, &[]), [0, 1, 2, 3]);
        (backups[0].proven, backups[1].proven) = (true, true);
        assert_eq!(expired("2d", &backups, 0, &[BackupId(3)]), [0, 2]);
    }

    #[test]
    fn other_jobs_and_vms_are_counted_separately() {
        let mut backups = daily(5);
        backups[0].metadata.job = None;
        backups[1].metadata.job = Some("weekly".into());
        backups[2].metadata.vm_uuid = "an earlier VM of that name".into();
        assert_eq!(expired("1", &backups, 0, &[]), [3]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn newest_backup_never_expires(
            policy in "[1-3][hdwmy]?",
            seconds in prop::collection::btree_set(0..100_000_000_i64, 1..12),
        ) {
            let backups = backups(seconds.iter().map(|second| Timestamp::from_second(*second).unwrap()));
            prop_assert!(!expired(&policy, &backups, 0, &[]).contains(&(seconds.len() as u64 - 1)));
        }
    }
}
