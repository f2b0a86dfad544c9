//! File descriptor passing over Unix sockets.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, OwnedFd},
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use tokio::{
    io::{AsyncWriteExt, Interest},
    net::UnixStream,
};

/// Our end of a new connection, and the end for another process.
pub(super) fn pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    Ok((into_async(ours)?, theirs.into()))
}

pub(super) fn into_async(socket: std::os::unix::net::UnixStream) -> io::Result<UnixStream> {
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

/// Reads some bytes; none at the end. Cancelling it loses nothing.
pub(super) async fn receive(socket: &UnixStream, bytes: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    let read = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let read = recvmsg(socket, &mut [IoSliceMut::new(bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let passed = control.drain().find_map(|message| {
            if let RecvAncillaryMessage::ScmRights(mut passed) = message { passed.next() } else { None }
        });
        Ok((read.bytes, passed))
    };
    socket.async_io(Interest::READABLE, read).await
}

/// Writes all bytes, and the descriptor with the first of them.
pub(super) async fn send(socket: &mut UnixStream, bytes: &[u8], passed: Option<OwnedFd>) -> io::Result<()> {
    let Some(passed) = passed else { return socket.write_all(bytes).await };
    let write = || {
        let (mut space, passed) = ([MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))], [passed.as_fd()]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&passed)), "there is space for one descriptor");
        Ok(sendmsg(&*socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?)
    };
    let sent = socket.async_io(Interest::WRITABLE, write).await?;
    socket.write_all(&bytes[sent..]).await
}
