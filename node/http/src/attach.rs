//! Turns the connection of a request into one to a console or a screen: bare for programs, in a WebSocket for browsers.

use std::{io, sync::Arc};

use axum::{
    body::Bytes,
    extract::{
        FromRequestParts, Request,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    http::{HeaderValue, StatusCode, header},
    response::IntoResponse,
};
use futures::{SinkExt, StreamExt};
use hyper_util::rt::TokioIo;
use pollux_api::{ApiError, CONSOLES_MAX, ErrorCode};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::OwnedSemaphorePermit,
};

use crate::{
    answering::{Answer, Context, read},
    caller::Revoked,
    console::Duplex,
};

/// Largest message of a WebSocket in either direction, in bytes.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// A console that is open, with the reasons for which it may end.
struct Attachment {
    context: Context,
    revoked: Revoked,
    _place: OwnedSemaphorePermit,
}

/// Answers a request for `what`, which speaks `protocol`.
pub(crate) async fn attach(
    context: Context,
    request: Request,
    (what, protocol): (&str, &'static str),
    opening: impl Future<Output = Result<Box<dyn Duplex>, ApiError>>,
) -> Answer {
    let (mut head, body) = request.into_parts();
    let web_socket = WebSocketUpgrade::from_request_parts(&mut head, &()).await.ok();
    if web_socket.is_none() && head.headers.get(header::UPGRADE).is_none_or(|asked| asked != protocol) {
        let why = format!("a request for a {what} needs the header `Upgrade: {protocol}`, or is one for a WebSocket");
        return Err(ApiError::invalid(why).into());
    }
    let place = Arc::clone(&context.consoles).try_acquire_owned().map_err(|_| {
        ApiError::new(
            ErrorCode::TooManyRequests,
            format!("{CONSOLES_MAX} consoles are already attached through this daemon"),
        )
        .todo("detach one of them, or use another node")
    })?;
    let mut console = read(opening).await?;
    let tasks = context.tasks.clone();
    let attachment = Attachment { context, revoked: head.extensions.remove().unwrap_or_default(), _place: place };
    if let Some(web_socket) = web_socket {
        let bounded = web_socket.max_message_size(MESSAGE_BYTES_MAX).max_frame_size(MESSAGE_BYTES_MAX);
        return Ok(bounded.on_upgrade(move |client| tasks.track_future(attachment.during(carry(client, console)))));
    }
    let upgraded = hyper::upgrade::on(Request::from_parts(head, body));
    tasks.spawn(attachment.during(async move {
        // A client that went away before it had its answer wants no console.
        if let Ok(client) = upgraded.await {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut console).await;
        }
    }));
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, protocol)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers.map(|(name, value)| (name, HeaderValue::from_static(value))))
        .into_response())
}

impl Attachment {
    /// Either side may end it at any time; there is nothing to be said about how.
    async fn during(self, copying: impl Future<Output = ()>) {
        let Self { context, revoked, _place } = self;
        tokio::select! {
            () = copying => {}
            () = revoked.wait() => {}
            () = context.stop.cancelled() => {}
        }
    }
}

/// The same bytes as on a bare connection, in binary messages whose bounds mean nothing. Neither direction waits for the other.
async fn carry(client: WebSocket, console: Box<dyn Duplex>) {
    let ((mut to_client, mut from_client), (mut output, mut input)) = (client.split(), tokio::io::split(console));
    let typing = async {
        while let Some(Ok(message)) = from_client.next().await {
            match message {
                Message::Binary(bytes) => input.write_all(&bytes).await?,
                Message::Ping(_) | Message::Pong(_) => {}
                Message::Text(_) | Message::Close(_) => break,
            }
        }
        io::Result::Ok(())
    };
    let showing = async {
        let mut piece = vec![0; MESSAGE_BYTES_MAX];
        while let Ok(count @ 1..) = output.read(&mut piece).await {
            to_client.send(Message::Binary(Bytes::copy_from_slice(&piece[..count]))).await?;
        }
        to_client.close().await
    };
    // A console that has ended takes no input, and still has its last words.
    let left = async {
        if typing.await.is_err() {
            std::future::pending().await
        }
    };
    tokio::select! {
        () = left => {}
        _ = showing => {}
    }
}
