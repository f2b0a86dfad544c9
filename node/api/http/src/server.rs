//! The API server: accepts connections, limits their number and duration, and closes them at shutdown.
//!
//! The daemon calls [`serve`] once and cancels the token when it stops. Each connection is a task on the server's
//! own [`RequestThreads`], so none outlives the server or delays the daemon's runtime.

use std::{io, path::Path, sync::Arc, time::Duration};

use axum::{
    Router,
    http::header,
    response::{IntoResponse as _, Response},
};
use futures::FutureExt as _;
use hyper::{
    Request,
    body::Incoming,
    server::conn::http1,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use pollux_api::{ApiError, request_limits};
use pollux_panics::{Panicked, WorkKind, contain};
use tokio::{net::TcpListener, sync::Semaphore, time};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{
    ApiBackend,
    console::Duplex,
    dispatch::ErrorResponse,
    request_threads::{GRACE, RequestSpawner, RequestThreads},
    routes,
    unix_socket_listener::ApiSocket,
};

pub use super::unix_socket_listener::ApiServeError;

/// Connections served at the same time; further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 128;
/// Scrapes of the metrics served over TCP at the same time; further ones wait in the kernel's queue.
const SCRAPES_MAX: usize = 8;
/// A client gets this many milliseconds to send a request's head, its first as well as its next.
const HEAD_MS_MAX: u64 = 60_000;
/// After a failed accept (too many open files), the next try waits this many milliseconds.
pub(crate) const ACCEPT_PAUSE_MS: u64 = 100;

/// Serves `backend` on the Unix socket `socket` until `stop` is cancelled.
///
/// # Errors
/// The socket cannot be bound, usually because another daemon serves it. Once bound, this returns only after `stop`.
pub async fn serve(backend: Arc<dyn ApiBackend>, socket: &Path, stop: CancellationToken) -> Result<(), ApiServeError> {
    let listener = ApiSocket::bind(socket)?;
    info!(socket = %socket.display(), "serving the API");
    let threads = RequestThreads::start("api");
    let router = routes::router(backend, stop.clone(), threads.spawner.clone());
    serve_socket(&listener, &router, threads, stop).await;
    Ok(())
}

/// Answers every request on a Unix socket at `socket` with `error`, until `stop` is cancelled: for a daemon that cannot
/// serve yet.
///
/// # Errors
/// As [`serve`].
pub async fn serve_error(error: ApiError, socket: &Path, stop: CancellationToken) -> Result<(), ApiServeError> {
    let listener = ApiSocket::bind(socket)?;
    serve_socket(&listener, &routes::error_router(error), RequestThreads::start("api"), stop).await;
    Ok(())
}

async fn serve_socket(listener: &ApiSocket, router: &Router, threads: RequestThreads, stop: CancellationToken) {
    // Notifies systemd, if present, so that `systemctl start` returns only once the API responds.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        warn!(%error, "cannot notify the service manager that the daemon is ready");
    }
    accept_loop(|| listener.accept(), CONNECTIONS_MAX, "to the API", router, &threads.spawner, &stop).await;
    threads.finish("requests").await;
}

/// Serves up to `limit` connections at a time, each in a task of its own, until `stop` is cancelled.
async fn accept_loop<S: Duplex + 'static, F: Future<Output = io::Result<S>>>(
    accept: impl Fn() -> F,
    limit: usize,
    purpose: &str,
    router: &Router,
    spawner: &RequestSpawner,
    stop: &CancellationToken,
) {
    let permits = Arc::new(Semaphore::new(limit));
    // The permit comes first, so that connections above the limit wait in the kernel's queue.
    let next = || async {
        let permit = Arc::clone(&permits).acquire_owned().await;
        let accepted = accept().await;
        (permit, accepted)
    };
    while let Some((permit, accepted)) = stop.run_until_cancelled(next()).await {
        match accepted {
            // If both are ready, `run_until_cancelled` prefers the connection.
            _ if stop.is_cancelled() => break,
            Ok(stream) => {
                // This outer boundary is for the HTTP parser. Its client gets no response.
                let connection = contain(WorkKind::Request, serve_connection(stream, router.clone(), stop.clone()));
                spawner.spawn(connection.map(move |_| drop(permit)));
            }
            Err(error) => {
                warn!(%error, "a connection {purpose} could not be accepted");
                time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
            }
        }
    }
}

/// Serves `GET /metrics`, and nothing else, to whoever connects to `listener`, until `stop` is cancelled.
pub async fn serve_metrics(backend: Arc<dyn ApiBackend>, listener: TcpListener, stop: CancellationToken) {
    if let Ok(address) = listener.local_addr() {
        info!(%address, "serving metrics");
    }
    let threads = RequestThreads::start("metrics");
    let router = routes::metrics_only(backend, stop.clone(), threads.spawner.clone());
    let accept = || async { listener.accept().await.map(|(stream, _)| stream) };
    accept_loop(accept, SCRAPES_MAX, "for metrics", &router, &threads.spawner, &stop).await;
    threads.finish("scrapes").await;
}

/// Handles one request, including its authentication. A panic fails only this request (safety rule 36), which leaves
/// no more undone than if its client had disconnected.
async fn respond(router: Router, request: Request<Incoming>) -> Result<Response, !> {
    if let Err(error) = check_head(&request) {
        // Nobody has signed in yet, so the client must not keep its connection slot.
        return Ok(([(header::CONNECTION, "close")], ErrorResponse(error)).into_response());
    }

    let is_read = request.method().is_safe();
    let handling = async move { TowerToHyperService::new(router).call(request).await };
    let error = match contain(WorkKind::Request, handling).await {
        Ok(response) => return response,
        Err(panicked) if is_read => ApiError::internal(panicked.to_string()),
        Err(panicked) => ApiError::unknown(format!("{panicked}: the change may or may not have happened")),
    };
    Ok(ErrorResponse(error.hint(Panicked::HINT)).into_response())
}

/// Checks the limits on a request's head, for all routes of all servers. Its body is checked when it is read.
fn check_head(request: &Request<Incoming>) -> Result<(), ApiError> {
    let headers = request.headers().iter().map(|(name, value)| (name.as_str(), value.len()));
    Ok(request_limits::check_head(request.method().as_str(), &request.uri().to_string(), headers)?)
}

/// Serves one connection. At shutdown it completes the in-flight request and accepts no more.
pub(crate) async fn serve_connection(stream: impl Duplex + 'static, router: Router, stop: CancellationToken) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_millis(HEAD_MS_MAX))
        .serve_connection(TokioIo::new(stream), service_fn(move |request| respond(router.clone(), request)))
        .with_upgrades();
    let mut connection = std::pin::pin!(connection);
    let result = tokio::select! {
        biased;
        result = &mut connection => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            time::timeout(GRACE, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = result {
        debug!(%error, "a connection to the API ended early");
    }
}
