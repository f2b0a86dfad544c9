//! The HTTPS API for remote users. It has its own limits and threads, so it cannot starve the Unix socket.
//!
//! ```text
//!   TCP --> per-address limit --> TLS --> size limits --> user, origin and role checks --> API routes or web UI
//! ```

mod audit;
mod auth;
mod cookies;
mod limits;
mod sessions;
mod single_sign_on;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{Extension, Router};
use nix::sys::socket::{setsockopt, sockopt};
use pollux_panics::{WorkKind, contain};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::watch,
    time,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

pub use self::auth::{SignInPage, WebUi};
use super::{
    ApiBackend,
    request_threads::RequestThreads,
    routes,
    server::{ACCEPT_PAUSE_MS, serve_connection},
};
use auth::ClientAddress;
use limits::ConnectionLimiter;

pub use tokio_rustls::rustls::ServerConfig;

/// Time for the handshake of TLS.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time before TCP keepalive probes, in seconds. A screen may be idle for days.
const KEEPALIVE_S: u32 = 60;
/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;
const NO_TLS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\nThis port speaks TLS: begin its address with https://\n";

/// Serves `backend` to the users that it knows, until `stop` is cancelled. Each connection gets the newest TLS
/// settings.
pub async fn serve(
    backend: Arc<dyn ApiBackend>,
    web_ui: WebUi,
    listener: TcpListener,
    tls: watch::Receiver<Arc<ServerConfig>>,
    stop: CancellationToken,
) {
    let threads = RequestThreads::start("https");
    let limiter = ConnectionLimiter::default();
    let api = routes::router(backend.clone(), stop.clone(), threads.spawner.clone());
    let web_pages = (web_ui.routes)(backend.clone());
    let router = auth::with_auth(api.merge(web_pages), backend, web_ui);

    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, from)) => {
                // A connection above the limit is closed before its handshake. Our client tries again.
                let Some(permit) = limiter.acquire(from.ip()) else { continue };
                let acceptor = TlsAcceptor::from(tls.borrow().clone());
                let router = router.clone();
                let stop = stop.clone();
                threads.spawner.spawn(async move {
                    // Anybody can reach the parsers of TLS and HTTP. A panic in them only closes this connection.
                    let _ = contain(WorkKind::Request, connection(stream, from, acceptor, router, stop)).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTPS connection");
                time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
            }
        }
    }

    drop(listener);
    threads.finish("HTTPS requests").await;
}

async fn connection(
    mut stream: TcpStream,
    from: SocketAddr,
    tls: TlsAcceptor,
    router: Router,
    stop: CancellationToken,
) {
    let handshake = async {
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::KeepAlive, &true).and(setsockopt(&stream, sockopt::TcpKeepIdle, &KEEPALIVE_S))?;

        let mut first = [0];
        if stream.peek(&mut first).await? == 1 && first != [HANDSHAKE] {
            // Closing with unread data would reset the connection and lose the response.
            let _ = stream.try_read(&mut [0; 4096]);
            stream.write_all(NO_TLS).await?;
            return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, "it does not speak TLS"));
        }
        tls.accept(stream).await
    };

    match stop.run_until_cancelled(time::timeout(HANDSHAKE_TIMEOUT, handshake)).await {
        Some(Ok(Ok(stream))) => {
            let client = ClientAddress(from.ip().to_canonical());
            serve_connection(stream, router.layer(Extension(client)), stop).await;
        }
        Some(Ok(Err(error))) => tracing::debug!(%from, %error, "an HTTPS handshake failed"),
        // The handshake has timed out, or the server is stopping.
        Some(Err(_)) | None => {}
    }
}
