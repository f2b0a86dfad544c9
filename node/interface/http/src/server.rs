//! The API server: accepts connections, limits their number and duration, and closes them at shutdown.
//!
//! The daemon calls [`serve`] once and cancels the token when it stops. Each connection is a tracked task, so none
//! outlives the server.

use std::{path::Path, sync::Arc, time::Duration};

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use pollux_api::ApiError;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    sync::Semaphore,
    time,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, info, warn};

use super::{Backend, routes, unix_socket_listener::ApiSocket};

pub use super::unix_socket_listener::ApiServeError;

/// Connections served at the same time; further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 128;
/// Scrapes of the metrics served over TCP at the same time; further ones wait in the kernel's queue.
const SCRAPES_MAX: usize = 8;
/// A client gets this many milliseconds to send a request's head, its first as well as its next.
const HEAD_MS_MAX: u64 = 60_000;
/// Grace period for in-flight requests at shutdown, in milliseconds.
pub(crate) const GRACE_MS: u64 = 2_000;
/// After a failed accept (too many open files), the next try waits this many milliseconds.
pub(crate) const ACCEPT_PAUSE_MS: u64 = 100;

/// Serves `backend` on the Unix socket `socket` until `stop` is cancelled.
///
/// # Errors
/// The socket cannot be bound, usually because another daemon serves it. Once bound, this returns only after `stop`.
pub async fn serve(backend: Arc<dyn Backend>, socket: &Path, stop: CancellationToken) -> Result<(), ApiServeError> {
    let listener = ApiSocket::bind(socket)?;
    info!(socket = %socket.display(), "serving the API");
    let tasks = TaskTracker::new();
    let router = routes::router(backend, stop.clone(), tasks.clone());
    accept_loop(&listener, &router, tasks, stop).await;
    Ok(())
}

/// Answers every request on a Unix socket at `socket` with `error`, until `stop` is cancelled: for a daemon that cannot serve
/// yet.
///
/// # Errors
/// As [`serve`].
pub async fn serve_error(error: ApiError, socket: &Path, stop: CancellationToken) -> Result<(), ApiServeError> {
    let listener = ApiSocket::bind(socket)?;
    accept_loop(&listener, &routes::error_router(error), TaskTracker::new(), stop).await;
    Ok(())
}

/// Notifies systemd, if present, so that `systemctl start` returns only once the API responds.
fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        warn!(%error, "cannot notify the service manager that the daemon is ready");
    }
}

/// Accepts connections until `stop` is cancelled, then waits for the requests under way.
async fn accept_loop(listener: &ApiSocket, router: &Router, tasks: TaskTracker, stop: CancellationToken) {
    notify_ready();
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Ok(permit) = Arc::clone(&permits).acquire_owned() => permit,
        };
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok(stream) => {
                let (router, stop) = (router.clone(), stop.clone());
                tasks.spawn(async move {
                    serve_connection(stream, router, stop).await;
                    drop(permit);
                });
            }
            Err(error) => {
                warn!(%error, "a connection to the API could not be accepted");
                time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
            }
        }
    }
    tasks.close();
    if time::timeout(Duration::from_millis(GRACE_MS), tasks.wait()).await.is_err() {
        warn!(open = tasks.len(), "requests did not finish in time");
    }
}

/// Serve `GET /metrics`, and nothing else, to whoever connects to `listener`, until `stop` is cancelled.
pub async fn serve_metrics(backend: Arc<dyn Backend>, listener: TcpListener, stop: CancellationToken) {
    if let Ok(address) = listener.local_addr() {
        info!(%address, "serving metrics");
    }
    let tasks = TaskTracker::new();
    let router = routes::metrics_only(backend, stop.clone(), tasks.clone());
    let permits = Arc::new(Semaphore::new(SCRAPES_MAX));
    loop {
        let accepted = async {
            let permit = Arc::clone(&permits).acquire_owned().await.ok()?;
            Some((listener.accept().await, permit))
        };
        match stop.run_until_cancelled(accepted).await.flatten() {
            Some((Ok((stream, _)), permit)) => {
                let (router, stop) = (router.clone(), stop.clone());
                tasks.spawn(async move {
                    serve_connection(stream, router, stop).await;
                    drop(permit);
                });
            }
            Some((Err(error), _)) => {
                warn!(%error, "a connection for metrics could not be accepted");
                time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
            }
            None => break,
        }
    }
    tasks.close();
    if time::timeout(Duration::from_millis(GRACE_MS), tasks.wait()).await.is_err() {
        warn!(open = tasks.len(), "scrapes did not finish in time");
    }
}

/// Serves one connection. At shutdown it completes the in-flight request and accepts no more.
pub(crate) async fn serve_connection<S>(stream: S, router: Router, stop: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_millis(HEAD_MS_MAX))
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        .with_upgrades();
    let mut connection = std::pin::pin!(connection);
    let result = tokio::select! {
        biased;
        result = &mut connection => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            time::timeout(Duration::from_millis(GRACE_MS), connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = result {
        debug!(%error, "a connection to the API ended early");
    }
}
