//! Whether the request of this task may leave a protected VM unable to survive the loss of a host.

use axum::{extract::Request, middleware::Next, response::Response};
use pollux_api::ALLOW_UNPROTECTED_HEADER;

tokio::task_local! {
    static ALLOWS_UNPROTECTED: bool;
}

/// The word of this task's request. `None`: the task is no request, such as a job that was checked before it began.
#[must_use]
pub fn allows_unprotected() -> Option<bool> {
    ALLOWS_UNPROTECTED.try_with(|allows| *allows).ok()
}

/// Runs a later part of a request's work with the word of that request.
pub async fn run_with<T>(allows: bool, work: impl Future<Output = T>) -> T {
    ALLOWS_UNPROTECTED.scope(allows, work).await
}

/// Handles a request with the override that its header gives.
pub(crate) async fn read_header(request: Request, next: Next) -> Response {
    let allows = request.headers().get(ALLOW_UNPROTECTED_HEADER).is_some_and(|value| value == "true");
    run_with(allows, next.run(request)).await
}
