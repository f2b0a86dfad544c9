//! Whether the request of this task may leave a protected VM unable to survive the loss of a host.

use axum::{extract::Request, middleware::Next, response::Response};
use pollux_api::ALLOW_UNPROTECTED_HEADER;

tokio::task_local! {
    static ALLOWS_UNPROTECTED: Option<bool>;
}

/// The word of the request for which this task works. `None`: it is the cluster's own work, such as a restore test.
#[must_use]
pub fn allows_unprotected() -> Option<bool> {
    ALLOWS_UNPROTECTED.try_with(|allows| *allows).ok().flatten()
}

/// Runs a later part of a request's work with the word of that request.
pub fn run_with<F: Future>(allows: Option<bool>, work: F) -> impl Future<Output = F::Output> {
    ALLOWS_UNPROTECTED.scope(allows, work)
}

/// Handles a request with the override that its header gives.
pub(crate) async fn read_header(request: Request, next: Next) -> Response {
    let allows = request.headers().get(ALLOW_UNPROTECTED_HEADER).is_some_and(|value| value == "true");
    run_with(Some(allows), next.run(request)).await
}
