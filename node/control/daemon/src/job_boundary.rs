//! Turns a panic in a job into that job's error (safety rule 36).

use futures::FutureExt as _;
use pollux_api::ApiError;
use pollux_panics::{Panicked, WorkKind, contain};

/// Runs a job, or a step of one whose caller cleans up after an error. It must not change a guest's machine: nothing
/// would repair one that was left half changed.
pub(crate) fn contain_job<T, E: From<ApiError>>(
    work: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    contain(WorkKind::Job, work).map(|outcome| outcome.unwrap_or_else(|panicked| Err(panic_error(panicked).into())))
}

/// The outcome is unknown: an entry may have been committed before the panic, or still be on its way.
pub(crate) fn panic_error(panicked: Panicked) -> ApiError {
    ApiError::unknown(format!("{panicked}, and may have been partly done")).hint(Panicked::HINT)
}
