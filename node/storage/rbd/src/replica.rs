//! The daemon's side of a worker's I/O socket.

use std::{
    collections::{HashMap, VecDeque},
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes};
use pollux_disk::{
    BLOCK_BYTES, BlockBackend, BufferPool, DataOrHoleExtent, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput,
    DiskOpTag, IoBuffer, ReadSegment,
};
use rustix::{
    io::Errno,
    net::{Shutdown, shutdown},
};
use tokio::{
    io::{AsyncRead as _, AsyncWrite as _, BufReader, ReadBuf},
    net::UnixStream,
};
use zerocopy::IntoBytes as _;

use crate::{
    error::BLOCKLISTED,
    io_protocol::{IoKind, IoReply, IoRequest},
};

/// Pieces that one system call sends, at most.
const PIECES_MAX: usize = 64;

/// The data of an open replica. Every change is durable when it completes. It works for as long as its
/// [`crate::RbdControl`] exists, and makes progress only while it is polled.
#[derive(Debug)]
pub struct RbdReplica {
    socket: BufReader<UnixStream>,
    size: u64,
    /// The size after the last growth.
    grown_size: Arc<AtomicU64>,
    unsent: VecDeque<Bytes>,
    in_flight: HashMap<u64, IoRequest>,
    incoming: IncomingReply,
    buffers: BufferPool,
    done: Vec<DiskOpCompletion>,
    /// The reason why the worker cannot be used any more.
    lost: Option<Errno>,
}

/// A reply of which a part has arrived.
#[derive(Debug, Default)]
struct IncomingReply {
    header: IoReply,
    /// Present once the header is complete.
    data: Option<IoBuffer>,
    /// The bytes of the header or the data that have arrived.
    filled: usize,
}

impl RbdReplica {
    pub(crate) fn new(socket: UnixStream, grown_size: Arc<AtomicU64>) -> Self {
        Self {
            socket: BufReader::new(socket),
            size: grown_size.load(Ordering::Relaxed),
            grown_size,
            unsent: VecDeque::new(),
            in_flight: HashMap::new(),
            incoming: IncomingReply::default(),
            buffers: BufferPool::default(),
            done: Vec::new(),
            lost: None,
        }
    }

    /// True once its worker has ended or was fenced. All operations fail from then on. Those that were in flight may
    /// still take effect, until another worker has opened the image.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lost.is_some()
    }

    /// Queues an operation for the worker, or returns its result if it needs none.
    fn begin(&mut self, tag: DiskOpTag, operation: DiskOp) -> Result<Option<DiskOpOutput>, DiskError> {
        operation.check(self.size)?;
        if self.is_lost() {
            return Err(DiskError::Closed);
        }

        let (kind, offset, bytes, data) = match operation {
            DiskOp::Read { offset, bytes } => (IoKind::Read, offset, bytes.into(), None),
            DiskOp::Write { offset, data, .. } => (IoKind::Write, offset, data.len() as u64, Some(data)),
            DiskOp::WriteZeroes { offset, bytes, .. } => (IoKind::Zero, offset, bytes, None),
            // RBD's own discard may leave data in place, and the replicas of a volume must stay equal.
            DiskOp::Trim { offset, bytes, .. } => {
                let block = u64::from(BLOCK_BYTES);
                let start = offset.next_multiple_of(block);
                let end = (offset + bytes) / block * block;
                if start >= end {
                    return Ok(Some(DiskOpOutput::Done));
                }
                (IoKind::Zero, start, end - start, None)
            }
            DiskOp::Flush => return Ok(Some(DiskOpOutput::Done)),
            DiskOp::BlockStatus { bytes, .. } => {
                return Ok(Some(DiskOpOutput::Extents(vec![DataOrHoleExtent { bytes, data: true }])));
            }
        };

        let request = IoRequest { tag: tag.0, kind, offset, bytes };
        self.in_flight.insert(request.tag, request);
        self.unsent.push_back(Bytes::copy_from_slice(request.as_bytes()));
        self.unsent.extend(data);
        Ok(None)
    }

    /// Sends and receives until the socket would block.
    fn exchange(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let _ = self.poll_send(cx)?;
        while let Poll::Ready((reply, data)) = self.poll_reply(cx)? {
            let request = self.in_flight.remove(&reply.tag).ok_or(io::ErrorKind::InvalidData)?;
            self.done.push(DiskOpCompletion { tag: DiskOpTag(reply.tag), result: outcome(&request, &reply, data) });
            // The second means that the lock is gone, for which librbd does not ask again.
            if [BLOCKLISTED, Errno::ROFS].map(Errno::raw_os_error).contains(&reply.errno) {
                return Err(io::Error::from_raw_os_error(reply.errno));
            }
        }
        Ok(())
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let pieces: Vec<_> = self.unsent.iter().take(PIECES_MAX).map(|piece| IoSlice::new(piece)).collect();
            let mut sent = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, &pieces))?;
            while let Some(piece) = self.unsent.pop_front_if(|piece| piece.len() <= sent) {
                sent -= piece.len();
            }
            if let Some(partly_sent) = self.unsent.front_mut() {
                partly_sent.advance(sent);
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<(IoReply, Option<Bytes>)>> {
        let IncomingReply { header, data, filled } = &mut self.incoming;
        if data.is_none() {
            ready!(poll_fill(&mut self.socket, cx, header.as_mut_bytes(), filled))?;
            if header.data_bytes == 0 {
                return Poll::Ready(Ok((*header, None)));
            }
            let is_expected =
                |request: &IoRequest| request.kind == IoKind::Read && request.bytes == u64::from(header.data_bytes);
            if !self.in_flight.get(&header.tag).is_some_and(is_expected) {
                return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
            }
        }

        let buffer = data.get_or_insert_with(|| self.buffers.take(header.data_bytes as usize));
        ready!(poll_fill(&mut self.socket, cx, buffer, filled))?;
        Poll::Ready(Ok((*header, data.take().map(IoBuffer::freeze))))
    }

    fn lose(&mut self, errno: Errno) {
        self.lost = Some(errno);
        self.unsent.clear();
        // It may be closed already.
        let _ = shutdown(self.socket.get_ref(), Shutdown::Both);
        for (tag, request) in self.in_flight.drain() {
            self.done.push(DiskOpCompletion { tag: DiskOpTag(tag), result: Err(failure(&request, errno)) });
        }
    }
}

impl BlockBackend for RbdReplica {
    fn size(&self) -> u64 {
        self.size
    }

    fn refresh_size(&mut self) -> u64 {
        self.size = self.grown_size.load(Ordering::Relaxed);
        self.size
    }

    fn fast_zeroes(&self) -> bool {
        true
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        if let Some(result) = self.begin(tag, operation).transpose() {
            self.done.push(DiskOpCompletion { tag, result });
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        if !self.is_lost()
            && let Err(error) = self.exchange(cx)
        {
            self.lose(Errno::from_io_error(&error).unwrap_or(Errno::PIPE));
        }

        if self.done.is_empty() {
            return Poll::Pending;
        }
        done.append(&mut self.done);
        Poll::Ready(())
    }
}

/// Reads until `buffer` is full. `filled` keeps the progress between polls, and is 0 afterwards.
fn poll_fill(
    socket: &mut BufReader<UnixStream>,
    cx: &mut Context<'_>,
    buffer: &mut [u8],
    filled: &mut usize,
) -> Poll<io::Result<()>> {
    while *filled < buffer.len() {
        let mut rest = ReadBuf::new(&mut buffer[*filled..]);
        ready!(Pin::new(&mut *socket).poll_read(cx, &mut rest))?;
        if rest.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        *filled += rest.filled().len();
    }
    *filled = 0;
    Poll::Ready(Ok(()))
}

fn outcome(request: &IoRequest, reply: &IoReply, data: Option<Bytes>) -> Result<DiskOpOutput, DiskError> {
    if reply.errno != 0 {
        return Err(failure(request, Errno::from_raw_os_error(reply.errno)));
    }
    if request.kind != IoKind::Read {
        return Ok(DiskOpOutput::Done);
    }
    let bytes = u32::try_from(request.bytes).expect("a read is limited to a transfer");
    Ok(DiskOpOutput::Read(vec![data.map_or(ReadSegment::Zeroes(bytes), ReadSegment::Data)]))
}

fn failure(request: &IoRequest, errno: Errno) -> DiskError {
    let IoRequest { kind, offset, bytes, .. } = *request;
    let action = match kind {
        IoKind::Read => "reading",
        IoKind::Write => "writing",
        IoKind::Zero => "zeroing",
    };
    match errno {
        Errno::NOSPC | Errno::DQUOT => DiskError::NoSpace { offset, bytes },
        // Even blocklisting is not `DiskError::Fenced`: the guest may continue through the next gateway.
        source => DiskError::Io { action, offset, bytes, source },
    }
}
