//! The wire between a QEMU and its port ([ADR 0035]): QEMU has a TAP that is on no bridge, and the port a packet socket on it.
//!
//! That TAP is alone in a network namespace without a name or an address, so a frame of the guest reaches nothing but the
//! port. Namespace and TAP exist for as long as their files are open. The kernel cuts up frames for a guest whose driver
//! takes no large ones.
//!
//! [ADR 0035]: ../../../docs/adr/0035-a-wire-is-a-tap-of-its-own.md

use std::{fs::File, io, os::fd::OwnedFd};

use rustix::{
    io::Errno,
    net::{AddressFamily, SendFlags, SocketFlags, SocketType, send, socket_with, sockopt},
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::oneshot,
};

use crate::{
    frames::{FRAME_BYTES_MAX, OFFLOAD_BYTES, TAG_BYTES, put_tag_back},
    netlink::{self, Change},
    sys,
};

const NAME: &str = "wire";
/// The highest MTU of a TAP. The port and the TAP on the bridge apply the card's.
const MTU: u32 = 65_521;
/// Room for the guest's frames while the daemon is busy, in bytes of the kernel's buffers. Further ones are lost.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// Room for a tag, a header, and a frame that is too large by one byte.
const BUFFER_BYTES: usize = TAG_BYTES + OFFLOAD_BYTES + FRAME_BYTES_MAX + 1;

/// The port's end of a wire.
#[derive(Debug)]
pub struct Wire {
    socket: AsyncFd<File>,
    buffer: Box<[u8]>,
}

/// There is no wire; nothing of it was left behind.
#[derive(Debug, thiserror::Error)]
#[error("cannot {step}, which needs root and a kernel with network namespaces, TAPs and packet sockets")]
pub struct WireError {
    step: &'static str,
    #[source]
    source: io::Error,
}

impl Wire {
    /// Makes a wire. Returns QEMU's end too, for `-netdev tap,fd=`. With `offloads` its card offers the guest to make
    /// checksums and segments; a device state of such a card loads only where it has them, too.
    ///
    /// # Errors
    /// The kernel refuses.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub async fn open(offloads: bool) -> Result<(Self, OwnedFd), WireError> {
        let (tell, made) = oneshot::channel();
        // A thread of its own, for it stays in that namespace until its end.
        let maker = std::thread::Builder::new().name("wire".into()).spawn(move || drop(tell.send(make(offloads))));
        maker.map_err(failed("start a thread"))?;
        let (socket, tap) = made.await.map_err(io::Error::other).map_err(failed("make the wire"))??;
        let socket = sys::watch(socket.into()).map_err(failed("watch the wire's socket"))?;
        Ok((Self { socket, buffer: vec![0; BUFFER_BYTES].into_boxed_slice() }, tap.into()))
    }

    /// Waits for the next frame of the guest. Returns it with its offload header.
    ///
    /// # Errors
    /// QEMU has closed its end.
    pub async fn recv(&mut self) -> io::Result<&[u8]> {
        loop {
            self.readable().await?;
            match self.try_recv() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                taken => return taken.map(|place| &self.buffer[place]),
            }
        }
    }

    /// Waits until there may be a frame to read, or QEMU has closed its end.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        // The guard is let go without clearing: whoever reads next finds out, and clears then.
        self.socket.ready(Interest::READABLE | Interest::ERROR).await.map(drop)
    }

    /// Takes the next frame of the guest, if the runtime knows of one. Returns its place for [`Self::frame`].
    pub(crate) fn try_recv(&mut self) -> io::Result<std::ops::Range<usize>> {
        let mut taken = self.socket.try_io(Interest::READABLE, |socket| receive(socket, &mut self.buffer));
        if taken.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            taken = self.socket.try_io(Interest::ERROR, |socket| receive(socket, &mut self.buffer));
        }
        taken
    }

    /// The same, whatever the runtime knows: the kernel decides.
    pub(crate) fn recv_now(&mut self) -> io::Result<std::ops::Range<usize>> {
        receive(self.socket.get_ref(), &mut self.buffer)
    }

    /// The frame that was taken last, with its offload header.
    pub(crate) fn frame(&self, place: std::ops::Range<usize>) -> &[u8] {
        &self.buffer[place]
    }

    /// Hands a frame with its offload header to QEMU. `WouldBlock`: its guest has not taken the earlier ones, and nothing
    /// tells when it has.
    pub(crate) fn try_send(&self, frame: &[u8]) -> io::Result<()> {
        match send(self.socket.get_ref(), frame, SendFlags::DONTWAIT) {
            Ok(_) => Ok(()),
            Err(Errno::NOBUFS) => Err(io::ErrorKind::WouldBlock.into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Number of the guest's frames that found no room since this was last asked.
    pub(crate) fn lost(&self) -> u64 {
        sys::packets_dropped(self.socket.get_ref()).map_or(0, u64::from)
    }
}

/// True if the error says that QEMU has closed its end.
pub(crate) fn is_closed(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NETDOWN | Errno::NXIO | Errno::NODEV))
}

fn receive(socket: &File, buffer: &mut [u8]) -> io::Result<std::ops::Range<usize>> {
    let (bytes, tag) = sys::receive_packet(socket, &mut buffer[TAG_BYTES..])?;
    let end = TAG_BYTES + bytes;
    let Some(tag) = tag else { return Ok(TAG_BYTES..end) };
    put_tag_back(&mut buffer[..end], tag);
    Ok(0..end)
}

fn failed<E: Into<io::Error>>(step: &'static str) -> impl FnOnce(E) -> WireError {
    move |source| WireError { step, source: source.into() }
}

/// Moves the calling thread to a new network namespace, and makes the socket and the TAP there.
fn make(offloads: bool) -> Result<(OwnedFd, File), WireError> {
    sys::leave_network().map_err(failed("make a network namespace for the wire"))?;
    // This kernel would only answer the guest itself. It may have no IPv6, or its settings may be read-only.
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1");
    let tap = sys::make_tap(NAME, offloads).map_err(failed("make the wire's TAP"))?;
    let link = netlink::link(NAME).and_then(|link| link.ok_or_else(|| io::ErrorKind::NotFound.into()));
    let index = link.map_err(failed("find the wire's TAP"))?.index;
    let _ = netlink::change(index, Change { no_ipv6_address: true, ..Change::default() });
    if let Err(error) = netlink::remove_queue(index) {
        tracing::debug!(%error, "frames for a guest that does not keep up are dropped only after they were copied");
    }
    netlink::change(index, Change { mtu: Some(MTU), up: true, ..Change::default() })
        .map_err(failed("switch the wire's TAP on"))?;

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket =
        socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None).map_err(failed("make a packet socket"))?;
    // Past the host's limit where we may, up to it where we may not.
    sockopt::set_socket_recv_buffer_size_force(&socket, WAITING_BYTES_MAX)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, WAITING_BYTES_MAX))
        .map_err(failed("enlarge the wire's socket"))?;
    sys::attach_packets(&socket, index).map_err(failed("attach the wire's socket"))?;
    Ok((socket, tap))
}
