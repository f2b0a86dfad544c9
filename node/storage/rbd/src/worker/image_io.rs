//! Passes the requests of the I/O socket to librbd on one thread, and sends the replies on another.

use std::{
    io::{self, BufReader, IoSlice, Read as _, Write as _},
    net::Shutdown,
    os::unix::net::UnixStream,
    sync::{Arc, mpsc},
    thread,
};

use parking_lot::Mutex;
use pollux_disk::{BufferPool, IoBuffer, TRANSFER_BYTES_MAX, all_zero};
use rustix::io::Errno;
use zerocopy::{IntoBytes as _, TryFromBytes as _};

use crate::{
    io_protocol::{IoKind, IoReply, IoRequest},
    sys::Image,
};

/// Far more than the daemon has in flight. librbd would otherwise stall whenever the daemon does not read.
const REPLIES_MAX: usize = 4096;

pub(super) struct ImageIo {
    replies: mpsc::SyncSender<FinishedIo>,
    admission: Mutex<Admission>,
}

struct FinishedIo {
    request: IoRequest,
    /// The number of bytes that were read.
    result: Result<usize, Errno>,
    buffer: IoBuffer,
}

#[derive(Default)]
struct Admission {
    /// Present from the takeover to the release.
    image: Option<Arc<Image>>,
    in_flight: usize,
}

impl ImageIo {
    /// Starts both threads. They end with the socket, which the daemon may close before a release.
    pub(super) fn spawn(socket: UnixStream) -> io::Result<Arc<Self>> {
        let (replies, finished) = mpsc::sync_channel(REPLIES_MAX);
        let image_io = Arc::new(Self { replies, admission: Mutex::default() });
        let mut reply_socket = socket.try_clone()?;
        let send_replies = move || finished.iter().try_for_each(|io| send_reply(&mut reply_socket, &io));
        thread::Builder::new().name("replies".into()).spawn(send_replies)?;

        let serving = Arc::clone(&image_io);
        thread::Builder::new().name("requests".into()).spawn(move || serving.serve(&socket))?;
        Ok(image_io)
    }

    pub(super) fn start(&self, image: Arc<Image>) {
        self.admission.lock().image = Some(image);
    }

    /// Refuses all further requests. True if none is in flight.
    pub(super) fn stop(&self) -> bool {
        let mut admission = self.admission.lock();
        admission.image = None;
        admission.in_flight == 0
    }

    fn serve(self: &Arc<Self>, socket: &UnixStream) {
        let buffers = BufferPool::default();
        let mut requests = BufReader::new(socket);
        while let Ok((request, buffer)) = receive(&mut requests, &buffers) {
            self.submit(request, buffer);
        }
        // After an invalid request, the daemon must not wait for replies.
        let _ = socket.shutdown(Shutdown::Both);
    }

    fn submit(self: &Arc<Self>, request: IoRequest, buffer: IoBuffer) {
        let mut admission = self.admission.lock();
        let Some(image) = admission.image.clone() else {
            drop(admission);
            return self.reply(FinishedIo { request, result: Err(Errno::BADF), buffer });
        };
        admission.in_flight += 1;
        drop(admission);

        let this = Arc::clone(self);
        image.submit(request, buffer, move |result, buffer| {
            // Before the reply, at which the daemon may ask for the release.
            this.admission.lock().in_flight -= 1;
            this.reply(FinishedIo { request, result, buffer });
        });
    }

    fn reply(&self, finished: FinishedIo) {
        // It fails only if the daemon has stopped listening.
        let _ = self.replies.send(finished);
    }
}

fn send_reply(socket: &mut UnixStream, FinishedIo { request, result, buffer }: &FinishedIo) -> io::Result<()> {
    let (errno, data): (i32, &[u8]) = match result {
        Err(errno) => (errno.raw_os_error(), &[]),
        Ok(_) if request.kind != IoKind::Read => (0, &[]),
        // Somebody has shrunk the image.
        Ok(read) if *read != buffer.len() => (Errno::RANGE.raw_os_error(), &[]),
        Ok(_) if all_zero(buffer) => (0, &[]),
        Ok(_) => (0, buffer),
    };
    let data_bytes = u32::try_from(data.len()).expect("a read is limited to a transfer");
    let reply = IoReply { tag: request.tag, errno, data_bytes };
    write_all(socket, &mut [IoSlice::new(reply.as_bytes()), IoSlice::new(data)])
}

/// The next request, with its data or with room for it.
fn receive(socket: &mut BufReader<&UnixStream>, buffers: &BufferPool) -> io::Result<(IoRequest, IoBuffer)> {
    let mut header = [0; size_of::<IoRequest>()];
    socket.read_exact(&mut header)?;
    let request = IoRequest::try_read_from_bytes(&header).map_err(|_| io::ErrorKind::InvalidData)?;

    let length = match (request.kind, u32::try_from(request.bytes)) {
        (IoKind::Zero, _) => 0,
        (IoKind::Read | IoKind::Write, Ok(length @ 1..=TRANSFER_BYTES_MAX)) => length,
        (IoKind::Read | IoKind::Write, _) => return Err(io::ErrorKind::InvalidData.into()),
    };
    let mut buffer = buffers.take(length as usize);
    if request.kind == IoKind::Write {
        socket.read_exact(&mut buffer)?;
    }
    Ok((request, buffer))
}

/// Sends a reply and its data together, so that the daemon wakes only once.
fn write_all(socket: &mut UnixStream, mut pieces: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !pieces.is_empty() {
        match socket.write_vectored(pieces) {
            Ok(sent) => IoSlice::advance_slices(&mut pieces, sent),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
