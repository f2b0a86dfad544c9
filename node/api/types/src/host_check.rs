//! Results of the host requirements check.

use serde::{Deserialize, Serialize};

/// Result of checking one required or optional host feature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct CheckView {
    /// Subject of the check.
    pub what: String,
    /// Result.
    pub state: CheckState,
    /// Details of the result.
    pub found: String,
    /// Remedy; empty if none is needed.
    pub todo: String,
}

impl CheckView {
    /// A result with its remedy `todo`, which is empty if none is needed.
    #[must_use]
    pub fn new(what: &str, state: CheckState, found: String, todo: &str) -> Self {
        Self { what: what.into(), state, found, todo: todo.into() }
    }
}

/// Result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum CheckState {
    /// The host meets the requirement.
    Ok,
    /// An optional part is missing: the node works, without that feature.
    Optional,
    /// A requirement is missing: the host cannot be a node.
    Missing,
}
