//! The schedule of a backup job: `02:00`, `mon-fri 12:00,22:30` or `every 4h`. Pure.
//!
//! A time that daylight saving skips runs an hour later, and one that it repeats runs the first time.

use std::{collections::BTreeSet, fmt, str::FromStr, time::Duration};

use jiff::{
    Timestamp, ToSpan as _,
    civil::{Date, DateTime, Time},
    tz::TimeZone,
};
use pollux_state::UnixMs;

const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const INTERVALS: std::ops::RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(366 * 86_400);
const TIMES_MAX: usize = 24;

/// The times at which a job is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    recurrence: Recurrence,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Recurrence {
    /// At the multiples of so many milliseconds since 1970.
    Every(u64),
    /// On these days, counted from Monday.
    Weekly { days: BTreeSet<usize>, times: BTreeSet<Time> },
}

/// The reason why a text is not a schedule or a time zone.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error("{0:?} is not a time of day; give HH:MM, such as 02:00 or 22:30")]
    Time(String),
    #[error("{0:?} is not a day; give names or ranges, such as sun, mon-fri or sat,sun")]
    Day(String),
    #[error("{0:?} is not an interval of 10 seconds to a year; give one such as 15m or 4h")]
    Interval(String),
    #[error(
        "give 1 to {TIMES_MAX} times of day, such as `02:00` or `mon-fri 12:00,22:30`, or an interval, such as \
         `every 4h`"
    )]
    TimeCount,
    #[error(
        "{0:?} is not a time zone that this host knows; give a name such as Europe/Berlin or UTC, and install `tzdata`"
    )]
    Zone(String),
}

/// Looks up a time zone in the host's database.
///
/// # Errors
/// [`ScheduleError::Zone`].
pub fn time_zone(name: &str) -> Result<TimeZone, ScheduleError> {
    let name = name.trim();
    if name.eq_ignore_ascii_case("UTC") {
        return Ok(TimeZone::UTC);
    }
    match TimeZone::get(name) {
        Ok(zone) if zone.iana_name().is_some() => Ok(zone),
        Ok(_) | Err(_) => Err(ScheduleError::Zone(name.into())),
    }
}

impl FromStr for Schedule {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        let text = text.trim().to_lowercase().replace('\u{2013}', "-");
        let recurrence = match text.strip_prefix("every") {
            Some(interval) => parse_interval(interval.trim())?,
            None => parse_weekly(&text)?,
        };
        Ok(Self { recurrence })
    }
}

fn parse_interval(text: &str) -> Result<Recurrence, ScheduleError> {
    match humantime::parse_duration(text) {
        Ok(interval) if INTERVALS.contains(&interval) => Ok(Recurrence::Every(interval.as_secs() * 1000)),
        Ok(_) | Err(_) => Err(ScheduleError::Interval(text.into())),
    }
}

fn parse_weekly(text: &str) -> Result<Recurrence, ScheduleError> {
    // A time such as `2 pm` has to be one word.
    let text = text.replace(" am", "am").replace(" pm", "pm");
    let is_separator = |character: char| character == ',' || character.is_whitespace();

    let mut days = BTreeSet::new();
    let mut times = BTreeSet::new();
    for word in text.split(is_separator).filter(|word| !word.is_empty()) {
        if word.starts_with(|first: char| first.is_ascii_digit()) {
            times.insert(parse_time(word).ok_or_else(|| ScheduleError::Time(word.into()))?);
        } else {
            days.extend(parse_days(word).ok_or_else(|| ScheduleError::Day(word.into()))?);
        }
    }

    if !(1..=TIMES_MAX).contains(&times.len()) {
        return Err(ScheduleError::TimeCount);
    }
    if days.is_empty() {
        days.extend(0..DAYS.len());
    }
    Ok(Recurrence::Weekly { days, times })
}

fn parse_time(word: &str) -> Option<Time> {
    if let Some(clock) = word.strip_suffix("am") {
        return twelve_hour_time(clock, 0);
    }
    if let Some(clock) = word.strip_suffix("pm") {
        return twelve_hour_time(clock, 12);
    }
    let (hour, minute) = word.split_once(':')?;
    clock_time(hour.parse().ok()?, minute)
}

/// A time such as `2` or `2:15`, in the half of the day that begins at `first_hour`.
fn twelve_hour_time(clock: &str, first_hour: i8) -> Option<Time> {
    let (hour, minute) = clock.split_once(':').unwrap_or((clock, "00"));
    let hour: i8 = hour.parse().ok()?;
    if !(1..=12).contains(&hour) {
        return None;
    }
    clock_time(first_hour + hour % 12, minute)
}

fn clock_time(hour: i8, minute: &str) -> Option<Time> {
    // Seconds may follow, but only if they are zero.
    let minute = if minute.len() > 2 { minute.strip_suffix(":00")? } else { minute };
    if minute.len() != 2 {
        return None;
    }
    Time::new(hour, minute.parse().ok()?, 0, 0).ok()
}

/// A range may wrap around, as in `fri-mon`.
fn parse_days(word: &str) -> Option<impl Iterator<Item = usize>> {
    // It takes two letters to tell all days apart.
    let day = |name: &str| DAYS.iter().position(|day| name.len() >= 2 && day.starts_with(name));
    let (first, last) = if word == "daily" { ("mon", "sun") } else { word.split_once('-').unwrap_or((word, word)) };
    let first = day(first)?;
    let last = day(last)?;
    let further_days = (last + DAYS.len() - first) % DAYS.len();
    Some((first..=first + further_days).map(|day| day % DAYS.len()))
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.recurrence {
            Recurrence::Every(ms) => write!(f, "every {}", humantime::format_duration(Duration::from_millis(*ms))),
            Recurrence::Weekly { days, times } => {
                let names: Vec<_> = days.iter().map(|day| &DAYS[*day][..3]).collect();
                let times: Vec<_> = times.iter().map(|time| time.strftime("%H:%M").to_string()).collect();
                let days = if names.len() == DAYS.len() { "daily".into() } else { names.join(",") };
                write!(f, "{days} {}", times.join(","))
            }
        }
    }
}

impl Schedule {
    /// The last due time that is not after `now`.
    #[must_use]
    pub fn last_due(&self, now: UnixMs, zone: &TimeZone) -> Option<UnixMs> {
        self.around(now, zone).into_iter().filter(|due| *due <= now).max()
    }

    /// The first due time after `now`.
    #[must_use]
    pub fn next_due(&self, now: UnixMs, zone: &TimeZone) -> Option<UnixMs> {
        self.around(now, zone).into_iter().filter(|due| *due > now).min()
    }

    /// Some due times, among them the nearest on each side of `now`.
    fn around(&self, now: UnixMs, zone: &TimeZone) -> Vec<UnixMs> {
        let (days, times) = match &self.recurrence {
            Recurrence::Every(interval_ms) => {
                let last = now - now % interval_ms;
                return vec![last, last.saturating_add(*interval_ms)];
            }
            Recurrence::Weekly { days, times } => (days, times),
        };
        let Some(today) = local_date(now, zone) else { return Vec::new() };

        // More than a week on each side has every chosen day.
        let mut due = Vec::new();
        for offset in -8..=8 {
            let Ok(date) = today.checked_add(offset.days()) else { continue };
            let day = usize::from(date.weekday().to_monday_zero_offset().unsigned_abs());
            if days.contains(&day) {
                due.extend(times.iter().filter_map(|time| unix_ms(date.to_datetime(*time), zone)));
            }
        }
        due
    }
}

/// `None`: the time is beyond the calendar.
fn local_date(time: UnixMs, zone: &TimeZone) -> Option<Date> {
    let timestamp = Timestamp::from_millisecond(i64::try_from(time).ok()?).ok()?;
    Some(zone.to_datetime(timestamp).date())
}

/// `None`: the time is before 1970, or beyond the calendar.
fn unix_ms(local: DateTime, zone: &TimeZone) -> Option<UnixMs> {
    zone.to_timestamp(local).ok()?.as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The next due times after `start`, in UTC.
    fn runs(schedule: &str, start: &str, count: usize) -> Vec<String> {
        let schedule: Schedule = schedule.parse().unwrap();
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let start = u64::try_from(start.parse::<Timestamp>().unwrap().as_millisecond()).unwrap();
        let all = std::iter::successors(schedule.next_due(start, &berlin), |last| schedule.next_due(*last, &berlin));
        let show = |due: u64| {
            assert_eq!(schedule.last_due(due + 999, &berlin), Some(due));
            Timestamp::from_millisecond(due.try_into().unwrap()).unwrap().strftime("%a %d %H:%M").to_string()
        };
        all.take(count).map(show).collect()
    }

    #[test]
    fn time_that_daylight_saving_skips_or_repeats_runs_once() {
        assert_eq!(runs("02:30", "2027-03-27T00:00Z", 3), ["Sat 27 01:30", "Sun 28 01:30", "Mon 29 00:30"]);
        assert_eq!(runs("02:30", "2027-10-30T00:00Z", 3), ["Sat 30 00:30", "Sun 31 00:30", "Mon 01 01:30"]);
    }

    #[test]
    fn days_are_those_of_the_time_zone() {
        assert_eq!(runs("sun 00:30", "2027-01-01T00:00Z", 2), ["Sat 02 23:30", "Sat 09 23:30"]);
        assert_eq!(runs("every 12h", "2027-01-01T00:00Z", 2), ["Fri 01 12:00", "Sat 02 00:00"]);
    }

    #[test]
    fn schedules_are_read_as_people_type_them() {
        for (typed, read) in [
            (" 2:00 ", "daily 02:00"),
            ("Fri\u{2013}Mon 22:30, 12:00:00", "mon,fri,sat,sun 12:00,22:30"),
            ("Saturday, Sunday 12 AM,2:15pm", "sat,sun 00:00,14:15"),
            ("Every 90 minutes", "every 1h 30m"),
        ] {
            assert_eq!(typed.parse::<Schedule>().unwrap().to_string(), read);
        }
        for wrong in ["", "mon", "24:00", "2:5", "2", "13pm", "s 02:00", "0 2 * * *", "every 1s", "every", "02:00:30"] {
            assert!(wrong.parse::<Schedule>().is_err(), "{wrong:?}");
        }
        assert_eq!(time_zone("Mars/Olympus"), Err(ScheduleError::Zone("Mars/Olympus".into())));
    }

    proptest! {
        #[test]
        fn accepted_schedule_is_stored_without_loss(
            text in "(every [0-9]{1,3}[smhdwMy]|((mon|we|fri-tue|daily|é),?){0,2}( [0-9]{1,2}:[0-9]{2}(pm)?){0,3})|\\PC{0,12}",
            now: u64,
        ) {
            if let Ok(schedule) = text.parse::<Schedule>() {
                prop_assert_eq!(schedule.to_string().parse(), Ok(schedule.clone()));
                prop_assert!(schedule.last_due(now, &TimeZone::UTC).is_none_or(|due| due <= now));
            }
        }
    }
}
