//! Decides which backups to keep. Pure.
//!
//! A policy counts backups, not their age, so neither a wrong clock nor a long outage makes all of them expire.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    num::NonZeroU16,
    str::FromStr,
};

use jiff::{
    Timestamp, ZonedDateTime,
    civil::Date,
    tz::{Offset, TimeZone},
};

use crate::catalog::{Backup, BackupId};

/// Each unit with its short form and its other spellings.
const UNITS: [(Unit, &[&str]); 6] = [
    (Unit::Last, &["", "last"]),
    (Unit::Hour, &["h", "hour", "hours", "hourly"]),
    (Unit::Day, &["d", "day", "days", "daily"]),
    (Unit::Week, &["w", "week", "weeks", "weekly"]),
    (Unit::Month, &["m", "mo", "month", "months", "monthly"]),
    (Unit::Year, &["y", "year", "years", "yearly"]),
];

#[derive(Clone, Copy)]
enum Unit {
    Last,
    Hour,
    Day,
    Week,
    Month,
    Year,
}

/// A span of the calendar, of which a rule keeps one backup.
#[derive(PartialEq, Eq)]
enum Period {
    /// The offset tells apart the two hours that the end of daylight saving gives one number.
    Hour(Date, i8, Offset),
    Day(Date),
    /// A week of ISO 8601. Its year is not that of all its days, which `rustic_core`'s retention overlooks.
    Week {
        year: i16,
        week: i8,
    },
    Month {
        year: i16,
        month: i8,
    },
    Year(i16),
}

impl Unit {
    /// `None`: every backup counts by itself.
    fn period(self, time: &ZonedDateTime) -> Option<Period> {
        match self {
            Self::Last => None,
            Self::Hour => Some(Period::Hour(time.date(), time.hour(), time.offset())),
            Self::Day => Some(Period::Day(time.date())),
            Self::Week => {
                let date = time.date().iso_week_date();
                Some(Period::Week { year: date.year(), week: date.week() })
            }
            Self::Month => Some(Period::Month { year: time.year(), month: time.month() }),
            Self::Year => Some(Period::Year(time.year())),
        }
    }
}

/// The numbers of last, hourly, daily, weekly, monthly and yearly backups to keep, such as `7d,4w,12m`.
///
/// `7d` keeps the newest backup of each of the last seven days that have one, as restic's `--keep-daily` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// In the order of `UNITS`; `None` for a unit without a rule.
    counts: [Option<NonZeroU16>; UNITS.len()],
}

/// The reason why a text is not a policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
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
            let digits_end = rule.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rule.len());
            let (digits, unit_name) = rule.split_at(digits_end);
            let invalid = || RetentionPolicyError::InvalidRule(rule.into());
            let unit = unit_index(unit_name.trim()).ok_or_else(invalid)?;
            let count: NonZeroU16 = digits.parse().map_err(|_| invalid())?;

            let earlier_count = counts[unit].replace(count);
            if earlier_count.is_some() {
                return Err(RetentionPolicyError::RepeatedUnit(rule.into()));
            }
        }
        Ok(Self { counts })
    }
}

/// The position in [`UNITS`] of the unit with this spelling.
fn unit_index(spelling: &str) -> Option<usize> {
    UNITS.iter().position(|(_, names)| names.iter().any(|name| name.eq_ignore_ascii_case(spelling)))
}

impl fmt::Display for RetentionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rules = Vec::new();
        for (count, (_, names)) in self.counts.iter().zip(UNITS) {
            if let Some(count) = count {
                let short_name = names[0];
                rules.push(format!("{count}{short_name}"));
            }
        }
        f.write_str(&rules.join(","))
    }
}

impl RetentionPolicy {
    /// The backups of `job` that are no longer needed. Each VM is counted separately, with days as in `zone`.
    ///
    /// A VM's newest proven backup always stays, as do those in `spared`. So does a backup from after `now`, which
    /// takes no other's place: a clock was wrong, and its age is unknown.
    #[must_use]
    pub fn expired(
        &self,
        backups: &[Backup],
        job: &str,
        zone: &TimeZone,
        now: Timestamp,
        spared: &[BackupId],
    ) -> Vec<BackupId> {
        let mut by_vm: BTreeMap<&str, Vec<&Backup>> = BTreeMap::new();
        for backup in backups {
            if backup.metadata.job.as_deref() == Some(job) && backup.metadata.time <= now {
                by_vm.entry(&backup.metadata.vm_uuid).or_default().push(backup);
            }
        }

        let mut expired = Vec::new();
        for mut backups in by_vm.into_values() {
            backups.sort_by_key(|backup| Reverse(backup.metadata.time));
            let mut kept = self.kept(&backups, zone);
            if let Some(newest_proven) = backups.iter().find(|backup| backup.proven) {
                kept.insert(newest_proven.metadata.id);
            }
            kept.extend(spared);
            expired.extend(backups.iter().map(|backup| backup.metadata.id).filter(|id| !kept.contains(id)));
        }
        expired.sort_unstable();
        expired
    }

    /// The backups of one VM that the rules keep.
    fn kept(&self, newest_first: &[&Backup], zone: &TimeZone) -> BTreeSet<BackupId> {
        let mut kept = BTreeSet::new();
        for (count, (unit, _)) in self.counts.iter().zip(UNITS) {
            let Some(count) = count else { continue };
            let period = |backup: &Backup| unit.period(&backup.metadata.time.to_zoned_datetime(zone.clone()));
            let share_a_period =
                |newer: &&Backup, older: &&Backup| period(newer).is_some_and(|own| period(older) == Some(own));
            let newest_of_each_period = newest_first.chunk_by(share_a_period).map(|backups| &backups[0]);

            // As in restic, a rule that has too few periods also keeps the oldest backup.
            let candidates = newest_of_each_period.chain(newest_first.last());
            kept.extend(candidates.take(count.get().into()).map(|backup| backup.metadata.id));
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::catalog::BackupMetadata;

    /// Backups of one VM by one job, numbered from 0.
    fn backups(times: impl IntoIterator<Item = Timestamp>) -> Vec<Backup> {
        let backup = |(number, time)| {
            let vm = "web".into();
            let vm_uuid = "uuid".into();
            let job = Some("nightly".into());
            let metadata = BackupMetadata { id: BackupId(number), vm, vm_uuid, job, time, quiesced: false };
            Backup::new(metadata, rustic_core::Id::default(), 0, 0, 0)
        };
        (0..).zip(times).map(backup).collect()
    }

    fn daily(days: i64) -> Vec<Backup> {
        backups((0..days).map(|day| Timestamp::from_second(1_800_000_000 + day * 86_400).unwrap()))
    }

    fn expired(policy: &str, backups: &[Backup], offset_h: i8, spared: &[BackupId]) -> Vec<u64> {
        let policy = policy.parse::<RetentionPolicy>().unwrap();
        let zone = TimeZone::fixed(jiff::tz::offset(offset_h));
        policy.expired(backups, "nightly", &zone, Timestamp::MAX, spared).into_iter().map(|id| id.0).collect()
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
    fn week_that_spans_new_year_counts_once() {
        let days = ["2025-12-20", "2025-12-27", "2025-12-30", "2026-01-02", "2026-01-06"];
        let backups = backups(days.map(|day| format!("{day}T12:00Z").parse().unwrap()));
        assert_eq!(expired("3w", &backups, 0, &[]), [0, 2]);
    }

    #[test]
    fn weeks_of_one_number_in_one_year_count_twice() {
        // The first days of week 1 of 2024 and of 2025.
        let days = ["2023-06-01", "2024-01-01", "2024-12-30"];
        let backups = backups(days.map(|day| format!("{day}T12:00Z").parse().unwrap()));
        assert_eq!(expired("2w", &backups, 0, &[]), [0]);
    }

    #[test]
    fn rule_with_too_few_periods_keeps_the_oldest_backup() {
        assert_eq!(expired("2y", &daily(4), 0, &[]), [1, 2]);
        assert_eq!(expired("1y", &daily(4), 0, &[]), [0, 1, 2]);
    }

    #[test]
    fn backup_from_the_future_takes_no_place() {
        let backups = daily(4);
        let policy: RetentionPolicy = "2".parse().unwrap();
        let now = backups[2].metadata.time;
        assert_eq!(policy.expired(&backups, "nightly", &TimeZone::UTC, now, &[]), [BackupId(0)]);
    }

    #[test]
    fn newest_proven_and_spared_backups_stay() {
        let mut backups = daily(6);
        assert_eq!(expired("2d", &backups, 0, &[]), [0, 1, 2, 3]);
        backups[0].proven = true;
        backups[1].proven = true;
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
