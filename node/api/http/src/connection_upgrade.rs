//! Upgrades a request's connection to a console or screen: raw for programs, a WebSocket for browsers.

use std::io;

use axum::{
    body::Bytes,
    extract::{
        FromRequestParts, Request,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    http::{StatusCode, header},
    response::IntoResponse,
};
use futures::{SinkExt, StreamExt};
use hyper_util::rt::TokioIo;
use pollux_api::{ApiError, CONSOLES_MAX, ErrorCode};
use pollux_panics::{WorkKind, contain};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    caller::UserRevocationCheck,
    console::Duplex,
    dispatch::{ApiServerContext, HandlerResult, read},
    shared_limit::Share,
};

/// Largest message of a WebSocket in either direction, in bytes.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// A console that is open, with the reasons for which it may end.
struct ConsoleAttachment {
    context: ApiServerContext,
    revoked: UserRevocationCheck,
    _permit: Share,
}

/// Upgrades the request's connection, and relays it to the stream that `opening` returns. `what` names that stream in
/// errors.
pub(crate) async fn attach(
    context: ApiServerContext,
    request: Request,
    what: &str,
    protocol: &'static str,
    opening: impl Future<Output = Result<Box<dyn Duplex>, ApiError>>,
) -> HandlerResult {
    let (mut head, body) = request.into_parts();
    let web_socket = WebSocketUpgrade::from_request_parts(&mut head, &()).await.ok();
    let asks_for_protocol = head.headers.get(header::UPGRADE).is_some_and(|requested| requested == protocol);
    if web_socket.is_none() && !asks_for_protocol {
        let message =
            format!("a request for a {what} needs the header `Upgrade: {protocol}`, or must be a WebSocket request");
        return Err(ApiError::invalid(message).into());
    }

    let permit = context.consoles.take(1, CONSOLES_MAX as u64).map_err(|exhausted| {
        let message =
            exhausted.message("consoles", format!("{CONSOLES_MAX} consoles are already attached through this daemon"));
        ApiError::new(ErrorCode::TooManyRequests, message).hint("detach one of them, or use another node")
    })?;
    let mut console = read(opening).await?;
    let spawner = context.spawner.clone();
    // Requests on the Unix socket have no user, and so no check.
    let revoked = head.extensions.remove::<UserRevocationCheck>().unwrap_or_default();
    let attachment = ConsoleAttachment { context, revoked, _permit: permit };

    if let Some(web_socket) = web_socket {
        let bounded = web_socket.max_message_size(MESSAGE_BYTES_MAX).max_frame_size(MESSAGE_BYTES_MAX);
        let relay = async move |client| spawner.spawn(attachment.run(relay_websocket(client, console)));
        return Ok(bounded.on_upgrade(relay));
    }

    let upgraded = hyper::upgrade::on(Request::from_parts(head, body));
    spawner.spawn(attachment.run(async move {
        // The client may have disconnected before the upgrade.
        if let Ok(client) = upgraded.await {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut console).await;
        }
    }));
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, protocol)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

impl ConsoleAttachment {
    /// Runs until either side closes, access is revoked or the server stops.
    async fn run(self, copying: impl Future<Output = ()>) {
        let Self { context, revoked, _permit } = self;
        tokio::select! {
            _ = contain(WorkKind::Console, copying) => {}
            _ = contain(WorkKind::Console, revoked.wait()) => {}
            () = context.stop.cancelled() => {}
        }
    }
}

/// Relays the raw byte stream in binary messages with arbitrary boundaries. The two directions are independent.
async fn relay_websocket(client: WebSocket, console: Box<dyn Duplex>) {
    let (mut to_client, mut from_client) = client.split();
    let (mut output, mut input) = tokio::io::split(console);
    let inbound = async {
        while let Some(Ok(message)) = from_client.next().await {
            match message {
                Message::Binary(bytes) => input.write_all(&bytes).await?,
                Message::Ping(_) | Message::Pong(_) => {}
                Message::Text(_) | Message::Close(_) => break,
            }
        }
        io::Result::Ok(())
    };
    let outbound = async {
        let mut chunk = vec![0; MESSAGE_BYTES_MAX];
        while let Ok(count @ 1..) = output.read(&mut chunk).await {
            to_client.send(Message::Binary(Bytes::copy_from_slice(&chunk[..count]))).await?;
        }
        to_client.close().await
    };

    // A closed console takes no input, but may still have output.
    let disconnected = async {
        if inbound.await.is_err() {
            std::future::pending().await
        }
    };
    tokio::select! {
        () = disconnected => {}
        _ = outbound => {}
    }
}
