//! Events.

use serde::{Deserialize, Serialize};

/// One numbered entry in the cluster's history.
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
    /// Cursor for the next request: the number of the last event that was examined.
    pub cursor: u64,
    /// Number of events after the given one that the cluster does not keep any more.
    pub missed: u64,
    /// The events, oldest first.
    pub events: Vec<EventView>,
}
