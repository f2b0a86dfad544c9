//! The API for users from afar, over TLS. Its limits are its own, so nothing that happens here locks anybody out of the socket.
//!
//! ```text
//!   TCP --> a place for its address --> TLS --> [`guard`]: who is it, from which page, may they? --> the routes of the socket, or the [`page`]
//! ```

mod audit;
mod guard;
mod limits;
mod page;
mod sessions;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{Extension, Router};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::watch,
    time,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Backend, routes,
    server::{ACCEPT_PAUSE_MS, GRACE_MS, converse},
};
use guard::Peer;
use limits::Places;

pub use tokio_rustls::rustls::ServerConfig;

/// Time for the handshake of TLS.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// Silence after which the kernel asks whether a client is still there, in seconds. A screen may be silent for days.
const KEEPALIVE_S: u32 = 60;
/// The first byte of TLS, and the answer to somebody who begins with another.
const HANDSHAKE: u8 = 0x16;
const NO_TLS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\nThis port speaks TLS: begin its address with https://\n";

/// Serves `backend` to the users that it knows, until `stop` is cancelled. Each connection gets the newest settings for TLS.
pub async fn serve(
    backend: Arc<dyn Backend>,
    listener: TcpListener,
    tls: watch::Receiver<Arc<ServerConfig>>,
    stop: CancellationToken,
) {
    let (tasks, places) = (TaskTracker::new(), Places::default());
    let api = routes::router(backend.clone(), stop.clone(), tasks.clone());
    let router = guard::guarded(api.merge(page::routes(backend.clone())), backend);
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, from)) => {
                let Some(place) = places.take(from.ip()) else { continue };
                let (acceptor, router, stop) = (TlsAcceptor::from(tls.borrow().clone()), router.clone(), stop.clone());
                tasks.spawn(async move {
                    Box::pin(connection(stream, from, acceptor, router, stop)).await;
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "a connection of a user could not be accepted");
                time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
            }
        }
    }
    drop(listener);
    tasks.close();
    if time::timeout(Duration::from_millis(GRACE_MS), tasks.wait()).await.is_err() {
        tracing::warn!(open = tasks.len(), "requests of users did not end in time");
    }
}

async fn connection(
    mut stream: TcpStream,
    from: SocketAddr,
    tls: TlsAcceptor,
    router: Router,
    stop: CancellationToken,
) {
    let greeted = async {
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::KeepAlive, &true).and(setsockopt(&stream, sockopt::TcpKeepIdle, &KEEPALIVE_S))?;
        let mut first = [0];
        if stream.peek(&mut first).await? == 1 && first != [HANDSHAKE] {
            // Bytes that were not read would take the answer with them.
            let _ = stream.try_read(&mut [0; 4096]);
            stream.write_all(NO_TLS).await?;
            return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, "it does not speak TLS"));
        }
        tls.accept(stream).await
    };
    match stop.run_until_cancelled(time::timeout(HANDSHAKE_MAX, greeted)).await {
        Some(Ok(Ok(stream))) => converse(stream, router.layer(Extension(Peer(from.ip().to_canonical()))), stop).await,
        Some(Ok(Err(error))) => {
            tracing::debug!(%from, %error, "a connection to the port for users ended in its handshake")
        }
        Some(Err(_)) | None => {}
    }
}
