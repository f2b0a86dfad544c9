//! Formats the state of an operation.

use pollux_api::{OperationResult, OperationView};

/// Its result, or its phase while it runs.
#[must_use]
pub fn state(operation: &OperationView) -> String {
    match operation.result {
        Some(OperationResult::Succeeded) => "succeeded".to_owned(),
        Some(OperationResult::Failed) => "failed".to_owned(),
        Some(OperationResult::Cancelled) => "cancelled".to_owned(),
        None if operation.cancel => "being cancelled".to_owned(),
        None => operation.progress.as_ref().map_or_else(|| operation.phase.clone(), |progress| progress.phase.clone()),
    }
}
