//! File descriptor passing over Unix sockets.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use tokio::{io::Interest, net::UnixStream};

/// Our end of a new connection, and the end for another process.
pub(crate) fn pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    Ok((into_async(ours)?, theirs.into()))
}

pub(crate) fn into_async(socket: std::os::unix::net::UnixStream) -> io::Result<UnixStream> {
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

/// Reads some bytes; none at the end. Cancelling it loses nothing.
pub(crate) async fn receive(socket: &UnixStream, bytes: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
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

/// Writes as many bytes as the socket takes now, and the descriptor with the first of them. Returns their number.
pub(crate) fn try_send(socket: BorrowedFd<'_>, bytes: &[u8], descriptor: Option<BorrowedFd<'_>>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if descriptor.is_some() {
        let passed = SendAncillaryMessage::ScmRights(descriptor.as_slice());
        assert!(control.push(passed), "there is space for one descriptor");
    }
    Ok(sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?)
}

/// Writes all bytes, and the descriptor with the first of them.
pub(crate) async fn send(socket: &UnixStream, mut bytes: &[u8], mut descriptor: Option<OwnedFd>) -> io::Result<()> {
    while !bytes.is_empty() {
        let write = || try_send(socket.as_fd(), bytes, descriptor.as_ref().map(AsFd::as_fd));
        let sent = socket.async_io(Interest::WRITABLE, write).await?;
        descriptor = None;
        bytes = &bytes[sent..];
    }
    Ok(())
}
