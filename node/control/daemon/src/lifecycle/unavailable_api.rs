//! Tells clients why a daemon that is still starting cannot serve them.

use std::path::Path;

use futures::{FutureExt as _, TryFutureExt as _};
use pollux_api::ApiError;
use pollux_http::server;
use tokio_util::sync::CancellationToken;

/// Fails all requests on `socket` with `error`, which describes `what`, until `work` has finished.
pub(crate) async fn reject_requests_while<F: Future>(socket: &Path, what: &str, error: ApiError, work: F) -> F::Output {
    let done = CancellationToken::new();
    let rejecting = server::serve_error(error, socket, done.clone())
        .unwrap_or_else(|error| tracing::warn!(%error, "cannot report {what} on the API socket"));
    // Waits for both, so that the socket is free for the real API.
    let ((), output) = tokio::join!(rejecting, work.inspect(|_| done.cancel()));
    output
}
