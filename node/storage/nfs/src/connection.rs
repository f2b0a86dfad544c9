//! One TCP connection to a server, which any number of sessions share. Its task ends when it fails or is dropped.

use std::{
    collections::HashMap,
    io::{self, IoSlice},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use pollux_disk::BufferPool;
use rustix::{io::Errno, net::sockopt};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{
        TcpSocket, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::{
    error::NfsError,
    wire::{
        reply::Reply,
        rpc::{self, Compound, Credentials, LAST_FRAGMENT, REPLY_BYTES_MAX},
    },
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The connection fails if the server's TCP acknowledges nothing for so long. A new one finds a server that has come back
/// sooner than TCP's retransmissions would.
const SILENCE_MS_MAX: u32 = 20_000;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The source ports that the kernel's NFS client uses. Most exports admit only ports that need privileges.
const RESERVED_PORTS: RangeInclusive<u16> = 665..=1023;
/// Requests that wait for the socket, and that one system call sends at most.
const QUEUED_REQUESTS_MAX: usize = 64;
/// It takes many small replies at once. Large ones bypass it.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
/// Fragments of one reply, at most.
const FRAGMENTS_MAX: usize = 1024;

/// The receivers of the replies, by request ID.
type AwaitedReplies = Arc<Mutex<HashMap<u32, oneshot::Sender<Bytes>>>>;

#[derive(Debug)]
pub(crate) struct Connection {
    credentials: Credentials,
    requests: mpsc::Sender<[Bytes; 3]>,
    awaited: AwaitedReplies,
    next_xid: AtomicU32,
    /// Cancelled once it has failed.
    pub(crate) lost: CancellationToken,
    _task: JoinSet<()>,
}

/// Removes a request from those that are awaited, also if its caller gives up.
struct AwaitedReply<'a> {
    awaited: &'a AwaitedReplies,
    xid: u32,
}

impl Connection {
    pub(crate) async fn open(server: SocketAddr, credentials: Credentials) -> Result<Self, NfsError> {
        let connected = timeout(CONNECT_TIMEOUT, connect(server)).await.unwrap_or(Err(Errno::TIMEDOUT.into()));
        let mut stream =
            connected.map_err(|error| NfsError::Unreachable(Errno::from_io_error(&error).unwrap_or(Errno::IO)))?;
        let (requests, queued) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let awaited = AwaitedReplies::default();
        let lost = CancellationToken::new();

        let receivers = Arc::clone(&awaited);
        let marks_lost = lost.clone().drop_guard();
        let mut task = JoinSet::new();
        task.spawn(async move {
            // An owned half would send a FIN when it is dropped, after which the port stays taken for a minute.
            let (reader, writer) = stream.split();
            // Any end of either is the end of the connection, which is all that the sessions need to know.
            tokio::select! {
                _ = send_requests(writer, queued) => {}
                _ = receive_replies(reader, receivers) => {}
            }
            drop(marks_lost);
        });
        Ok(Self { credentials, requests, awaited, next_xid: AtomicU32::new(fastrand::u32(..)), lost, _task: task })
    }

    /// Sends a request, and waits for its reply, or until `lost` is cancelled. That is [`Self::lost`] or a child of it.
    pub(crate) async fn call(&self, compound: &Compound<'_>, lost: &CancellationToken) -> Result<Reply, NfsError> {
        let xid = self.next_xid.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();
        self.awaited.lock().insert(xid, sender);
        let _awaited = AwaitedReply { awaited: &self.awaited, xid };

        let exchange = async {
            self.requests.send(rpc::encode_call(xid, self.credentials, compound)).await.ok()?;
            reply.await.ok()
        };
        let message = lost.run_until_cancelled(exchange).await.flatten().ok_or(NfsError::SessionLost)?;
        let reply = Reply::decode(message)?;
        if reply.failure.is_none() && reply.succeeded != 1 + compound.rest.len() {
            return Err(NfsError::Protocol("a reply lacks a result"));
        }
        Ok(reply)
    }
}

impl Drop for AwaitedReply<'_> {
    fn drop(&mut self) {
        self.awaited.lock().remove(&self.xid);
    }
}

async fn connect(server: SocketAddr) -> io::Result<TcpStream> {
    let socket = if server.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_tcp_user_timeout(&socket, SILENCE_MS_MAX)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    // Closing frees the port at once, instead of after a minute.
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;

    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let mut ports: Vec<u16> = RESERVED_PORTS.collect();
    fastrand::shuffle(&mut ports);
    // If none can be had, the kernel chooses another port, which an `insecure` export admits.
    let _ = ports.into_iter().find(|port| socket.bind(SocketAddr::new(any, *port)).is_ok());
    socket.connect(server).await
}

async fn send_requests(mut socket: WriteHalf<'_>, mut queued: mpsc::Receiver<[Bytes; 3]>) -> io::Result<()> {
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, QUEUED_REQUESTS_MAX).await > 0 {
        let pieces = batch.iter().flatten().filter(|piece| !piece.is_empty());
        let mut pieces: Vec<IoSlice<'_>> = pieces.map(|piece| IoSlice::new(piece)).collect();
        let mut unsent = &mut pieces[..];
        while !unsent.is_empty() {
            let sent = socket.write_vectored(unsent).await?;
            IoSlice::advance_slices(&mut unsent, sent);
        }
        batch.clear();
    }
    Ok(())
}

async fn receive_replies(socket: ReadHalf<'_>, awaited: AwaitedReplies) -> io::Result<()> {
    let mut socket = BufReader::with_capacity(RECEIVE_BUFFER_BYTES, socket);
    let buffers = BufferPool::default();
    loop {
        let message = read_message(&mut socket, &buffers).await?;
        let (xid, reply) = rpc::split_reply(message).map_err(io::Error::other)?;
        let receiver = awaited.lock().remove(&xid);
        if let Some(receiver) = receiver {
            // Its caller may have given up just now.
            let _ = receiver.send(reply);
        }
    }
}

/// Reads the fragments of one message.
pub(crate) async fn read_message(socket: &mut (impl AsyncRead + Unpin), buffers: &BufferPool) -> io::Result<Bytes> {
    let mut earlier = Vec::new();
    for _ in 0..FRAGMENTS_MAX {
        let marker = socket.read_u32().await?;
        let length = (marker & !LAST_FRAGMENT) as usize;
        if earlier.len() + length > REPLY_BYTES_MAX {
            break;
        }

        let mut fragment = buffers.take(length);
        socket.read_exact(&mut fragment).await?;
        let is_last = marker & LAST_FRAGMENT != 0;
        if is_last && earlier.is_empty() {
            return Ok(fragment.freeze());
        }
        earlier.extend_from_slice(&fragment);
        if is_last {
            return Ok(earlier.into());
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}
