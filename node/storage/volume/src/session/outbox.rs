//! Writes queued frames to a stream without blocking.

use std::task::{Context, Poll};

use pollux_link::{SendStream, StreamError};

use super::frames::SendQueue;

/// Sends as much as the stream accepts now. `true` if that was anything.
pub(super) fn send(out: &mut SendQueue, cx: &mut Context<'_>, stream: &mut SendStream) -> Result<bool, StreamError> {
    let (mut progress, mut pending) = (false, false);
    while out.bytes() > 0 && !pending {
        out.send(|chunks| match stream.poll_send(cx, chunks) {
            Poll::Pending => {
                pending = true;
                Ok(0)
            }
            Poll::Ready(sent) => {
                progress = true;
                sent
            }
        })?;
    }
    Ok(progress)
}
