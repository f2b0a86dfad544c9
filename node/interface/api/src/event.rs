//! Events.

use serde::{Deserialize, Serialize};

/// An event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct EventView {
    /// Number of the event; rises by one with each event.
    pub number: u64,
    /// Time.
    pub at: u64,
    /// Affected node.
    pub node: Option<String>,
    /// Affected VM.
    pub vm: Option<String>,
    /// Operation to which it belongs.
    pub operation: Option<String>,
    /// Description, in one sentence.
    pub text: String,
    /// Remote user who made the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

/// Events after a given one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct EventsView {
    /// Cursor for the next request: the number of the last event in this response or an earlier one.
    pub cursor: u64,
    /// Number of events after the given one that the cluster does not keep any more.
    pub missed: u64,
    /// The events, oldest first.
    pub events: Vec<EventView>,
}

impl EventsView {
    /// Selects the retained events after number `after`, or all of them. Numbers have no gaps, so the count of dropped
    /// events is known.
    #[must_use]
    pub fn after(kept: impl Iterator<Item = EventView>, after: Option<u64>) -> Self {
        let events: Vec<EventView> = kept.filter(|event| after.is_none_or(|after| event.number > after)).collect();
        let missed = after.zip(events.first()).map_or(0, |(after, first)| first.number - after - 1);
        let cursor = events.last().map_or(after.unwrap_or_default(), |event| event.number);
        Self { cursor, missed, events }
    }
}
