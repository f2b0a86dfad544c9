//! Times and durations, as users type them.

use jiff::{
    Timestamp, ZonedDateTime,
    civil::{Date, DateTime, Time},
    tz::TimeZone,
};
use pollux_state::whole_ms;

use crate::exit::CliError;

pub(crate) fn duration_ms(text: &str) -> Result<u64, CliError> {
    let duration = humantime::parse_duration(text.trim()).map_err(CliError::invalid)?;
    Ok(whole_ms(duration))
}

/// The last millisecond of a day, minute or second. Without an offset, it is in this machine's time zone.
pub(crate) fn point_in_time(text: &str) -> Result<u64, CliError> {
    parse(text.trim(), &TimeZone::system()).ok_or_else(|| {
        CliError::usage("give a date or a time, such as 2026-12-20, \"2026-12-20 14:30\" or 2026-12-20T13:30:00Z")
    })
}

fn parse(text: &str, zone: &TimeZone) -> Option<u64> {
    // The time of day follows the date and one separator, and ends at an offset or a zone.
    let after_date = text.get("2026-12-20T".len()..).unwrap_or_default();
    let clock = after_date.split(['Z', 'z', '+', '-', '[']).next().unwrap_or_default();
    let end_ms = if clock.is_empty() {
        let next_day = text.parse::<Date>().ok()?.tomorrow().ok()?;
        let midnight = next_day.to_datetime(Time::midnight()).to_zoned_datetime(zone.clone()).ok()?;
        midnight.timestamp().as_millisecond()
    } else {
        let has_seconds = clock.matches(':').count() == 2;
        let unit_ms = if has_seconds { 1000 } else { 60_000 };
        parse_instant(text, zone)?.as_millisecond() + unit_ms
    };
    u64::try_from(end_ms - 1).ok()
}

/// Parses a date with a time of day. `zone` applies if the text has no offset or zone of its own.
fn parse_instant(text: &str, zone: &TimeZone) -> Option<Timestamp> {
    if let Ok(timestamp) = text.parse::<Timestamp>() {
        return Some(timestamp);
    }
    if let Ok(zoned) = text.parse::<ZonedDateTime>() {
        return Some(zoned.timestamp());
    }
    let local = text.parse::<DateTime>().ok()?;
    Some(local.to_zoned_datetime(zone.clone()).ok()?.timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_includes_all_of_its_last_unit() {
        let read = |text| {
            Some(
                Timestamp::from_millisecond(parse(text, &TimeZone::fixed(jiff::tz::offset(1)))?.try_into().unwrap())
                    .unwrap()
                    .to_string(),
            )
        };
        assert_eq!(read("2026-12-20").unwrap(), "2026-12-20T22:59:59.999Z");
        assert_eq!(read("2026-12-20 14:30").unwrap(), "2026-12-20T13:30:59.999Z");
        assert_eq!(read("2026-12-20T14:30:05Z").unwrap(), "2026-12-20T14:30:05.999Z");
        assert_eq!(read("2026-12-20T14:30-05:00").unwrap(), "2026-12-20T19:30:59.999Z");
        assert_eq!(
            ["", "20.12.2026", "2026-02-30", "1969-01-01", "2026-12-20 25:00"].map(read),
            [None, None, None, None, None]
        );
    }
}
