//! Times and durations, as users type them.

use jiff::{
    Timestamp, Zoned,
    civil::{Date, DateTime, Time},
    tz::TimeZone,
};

use crate::exit::CliError;

pub(crate) fn duration_ms(text: &str) -> Result<u64, CliError> {
    let duration = humantime::parse_duration(text.trim()).map_err(CliError::invalid)?;
    Ok(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// The last millisecond of a day, minute or second. Without an offset, it is in this machine's time zone.
pub(crate) fn point_in_time(text: &str) -> Result<u64, CliError> {
    parse(text.trim(), &TimeZone::system()).ok_or_else(|| {
        CliError::usage("give a date or a time, such as 2026-12-20, \"2026-12-20 14:30\" or 2026-12-20T13:30:00Z")
    })
}

fn parse(text: &str, zone: &TimeZone) -> Option<u64> {
    let clock = text.get(11..).unwrap_or_default().split(['Z', 'z', '+', '-', '[']).next().unwrap_or_default();
    let (start, span_ms) = if clock.is_empty() {
        (
            text.parse::<Date>()
                .ok()?
                .tomorrow()
                .ok()?
                .to_datetime(Time::midnight())
                .to_zoned(zone.clone())
                .ok()?
                .timestamp(),
            0,
        )
    } else {
        let local = || text.parse::<DateTime>().ok()?.to_zoned(zone.clone()).ok().map(|it| it.timestamp());
        let exact = text.parse::<Timestamp>().ok().or_else(|| text.parse::<Zoned>().ok().map(|it| it.timestamp()));
        (exact.or_else(local)?, if clock.matches(':').count() == 2 { 1000 } else { 60_000 })
    };
    u64::try_from(start.as_millisecond() + span_ms - 1).ok()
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
