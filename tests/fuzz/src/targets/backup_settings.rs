//! A repository's location and credentials, and a job's schedule and retention, as users type or save them.

use std::{fmt::Debug, str::FromStr};

use pollux_backup::{RepositoryLocation, RetentionPolicy, S3Credentials, Schedule, time_zone};

/// Half an hour before daylight saving time ends in Europe, in Unix milliseconds.
const NOW: u64 = 1_792_888_200_000;

/// The log keeps the printed form, which must mean the same.
fn read<T: FromStr<Err: Debug> + ToString + PartialEq + Debug>(text: &str) -> Option<T> {
    let value = text.parse::<T>().ok()?;
    assert_eq!(value.to_string().parse::<T>().expect("its printed form is valid"), value);
    Some(value)
}

pub(crate) fn run(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = text.parse::<S3Credentials>();
    read::<RepositoryLocation>(&text);
    read::<RetentionPolicy>(&text);
    if let Some(schedule) = read::<Schedule>(&text) {
        let zone = time_zone("Europe/Berlin").expect("the host has time zones");
        let next = schedule.next_due(NOW, &zone).expect("every schedule recurs");
        assert_eq!(schedule.last_due(next, &zone), Some(next));
        assert_eq!(schedule.last_due(next - 1, &zone), schedule.last_due(NOW, &zone));
    }
}
