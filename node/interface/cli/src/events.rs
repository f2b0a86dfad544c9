//! `pollux events`: past and new events, each once and in order.
//!
//! Events are numbered consecutively, and the last number printed is the cursor: resuming after it, on any node,
//! neither skips nor repeats an event. The cluster keeps the last 32768; events dropped before they were read are
//! always reported as a gap.

use std::time::{Duration, SystemTime};

use clap::Args;
use pollux_api::{ApiError, ErrorKind, EventView, EventsView};

use super::{
    CliContext,
    exit::CliError,
    output::{OutputFormat, format_time, note, show, stream_item, until_interrupted, write},
};

pub(crate) const EXAMPLES: &str = "\
Examples:
  pollux events --vm web --since 12h
  pollux events --follow
  pollux events --follow --after 1234 -o json   # from there on, as JSON

The number before each event is the cursor. The cluster keeps the last 32768 events. Older ones are reported as a gap: \
a line that begins with `--`, or an object {\"gap\": {\"after\", \"first\", \"missed\"}}.";

/// Duration of one long poll.
const WAIT_MS: u64 = 10_000;
/// Delay before retrying while the cluster is unavailable.
const RETRY_MS: u64 = 500;

/// Arguments of `events`.
#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Print new events as well, until Ctrl-C.
    #[arg(long, short)]
    follow: bool,
    /// Print only events after this number, such as the cursor of an earlier run.
    #[arg(long, value_name = "CURSOR")]
    after: Option<u64>,
    /// Print only the events of this VM and its volumes.
    #[arg(long)]
    vm: Option<String>,
    /// Print only events since this time in UTC, such as `2026-10-05 22:00`, or of the last `30m`, `12h` or `7d`.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_since(text, SystemTime::now()))]
    since: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a duration such as 12h, or a time in UTC such as '2026-10-05 22:00'")]
struct InvalidTime;

/// Milliseconds since 1970.
fn parse_since(text: &str, now: SystemTime) -> Result<u64, InvalidTime> {
    let completed = ["", ":00", " 00:00:00"].map(|omitted| format!("{text}{omitted}"));
    let time = match humantime::parse_duration(text) {
        Ok(ago) => now.checked_sub(ago).unwrap_or(SystemTime::UNIX_EPOCH),
        Err(_) => completed.iter().find_map(|text| humantime::parse_rfc3339_weak(text).ok()).ok_or(InvalidTime)?,
    };
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Ok(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

impl EventsArgs {
    async fn fetch(&self, context: &CliContext, after: Option<u64>, wait: Duration) -> Result<EventsView, ApiError> {
        let mut found = context.client.events_of(self.vm.as_deref(), after, wait).await?;
        found.events.retain(|event| self.since.is_none_or(|since| event.at >= since));
        Ok(found)
    }
}

pub(crate) async fn run(context: &CliContext, verb: &EventsArgs) -> Result<(), CliError> {
    let first = verb.fetch(context, verb.after, Duration::ZERO).await?;
    if !verb.follow {
        return show(context.format, &first, |found| {
            render_events(OutputFormat::Table, found, verb.after).unwrap_or_default()
        });
    }
    let mut cursor = first.cursor;
    let ended = until_interrupted(follow_events(context, verb, first, &mut cursor)).await;
    let vm = verb.vm.as_ref().map(|vm| format!(" --vm {vm}")).unwrap_or_default();
    note(&format!("continue from here with: pollux events{vm} --follow --after {cursor}"));
    ended
}

/// Prints events as they arrive, until standard output is closed. `cursor` tracks the last one printed.
async fn follow_events(
    context: &CliContext,
    verb: &EventsArgs,
    mut found: EventsView,
    cursor: &mut u64,
) -> Result<(), CliError> {
    let mut after = verb.after;
    let mut warned = false;
    loop {
        if !write(render_events(context.format, &found, after)?.as_bytes())? {
            return Ok(());
        }
        *cursor = found.cursor;
        after = Some(found.cursor);
        found = loop {
            match verb.fetch(context, after, Duration::from_millis(WAIT_MS)).await {
                Ok(found) => break found,
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    if !warned {
                        warned = true;
                        note(&format!("pollux: {error}; trying again until Ctrl-C"));
                    }
                    tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
                }
                Err(error) => return Err(error.into()),
            }
        };
        warned = false;
    }
}

/// Renders events as a stream, since an array could never be closed. Any gap comes first.
fn render_events(format: OutputFormat, found: &EventsView, after: Option<u64>) -> Result<String, CliError> {
    let mut text = String::new();
    if found.missed > 0
        && let Some(after) = after
    {
        // The first event that is kept may not be among those that match.
        let first = after + found.missed + 1;
        let gap = serde_json::json!({ "gap": { "after": after, "first": first, "missed": found.missed } });
        text += &stream_item(format, &gap, |_| {
            format!("-- events {} to {} are no longer kept: {} missed\n", after + 1, first - 1, found.missed)
        })?;
    }
    for event in &found.events {
        text += &stream_item(format, event, line)?;
    }
    Ok(text)
}

fn line(event: &EventView) -> String {
    let by = event.user.as_ref().map(|user| format!(" (by {user})")).unwrap_or_default();
    format!("{:>6}  {}  {}{by}\n", event.number, format_time(event.at), event.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(number: u64) -> EventView {
        let text = format!("VM web starts on n{number}");
        let vm = Some("web".into());
        EventView { user: None, number, at: 1_700_000_000_000, node: None, vm, operation: None, text }
    }

    /// The response of a cluster that has retained events 8 to 10.
    fn retained_events(after: u64) -> EventsView {
        EventsView { cursor: 10, missed: 7 - after, events: (8..=10).map(event).collect() }
    }

    #[test]
    fn since_takes_durations_and_times_as_people_type_them() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
        let since = |text| parse_since(text, now).map(format_time);
        for text in ["13m 20s", "2023-11-14 22:00", "2023-11-14T22:00:00Z"] {
            assert_eq!(since(text).as_deref(), Ok("2023-11-14T22:00:00Z"), "{text}");
        }
        assert_eq!(since("2023-11-14").as_deref(), Ok("2023-11-14T00:00:00Z"));
        assert_eq!(parse_since("100y", now), Ok(0));
        assert!(since("last night").is_err());
    }

    #[test]
    fn a_gap_is_a_line_of_its_own_in_every_format() {
        let found = retained_events(5);
        let text = render_events(OutputFormat::Table, &found, Some(5)).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "-- events 6 to 7 are no longer kept: 2 missed");
        assert_eq!((lines[1], lines.len()), ("     8  2023-11-14T22:13:20Z  VM web starts on n8", 4));
        let json = render_events(OutputFormat::Json, &found, Some(5)).unwrap();
        let lines: Vec<serde_json::Value> = json.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines[0], serde_json::json!({ "gap": { "after": 5, "first": 8, "missed": 2 } }));
        assert_eq!(lines[1..].iter().map(|line| line["number"].as_u64().unwrap()).collect::<Vec<_>>(), [8, 9, 10]);
        assert!(render_events(OutputFormat::Yaml, &found, Some(5)).unwrap().starts_with("---\ngap:\n"));
        let complete = render_events(OutputFormat::Table, &retained_events(7), Some(7)).unwrap();
        assert!(!complete.contains("--"), "nothing is missing");
    }
}
