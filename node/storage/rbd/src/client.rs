//! The daemon's side of a worker's control socket.

use std::{
    io,
    os::fd::OwnedFd,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use pollux_disk::SidecarKind;
use pollux_gateway::GatewayClaim;
use rustix::net::sockopt;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    process::{Child, Command},
    sync::Mutex,
};
use zerocopy::IntoBytes as _;

use crate::{
    access::CephAccess,
    control_protocol::{
        self, CephPoolSpace, ControlReply, ControlRequest, ControlResult, MessageHeader, SIDECAR_BYTES_MAX,
    },
    error::RbdError,
    replica::RbdReplica,
};

/// The buffer of each direction of the I/O socket, in bytes, as far as the host allows.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// A worker that is connected to a pool, and has no image open. Dropping it kills the process.
///
/// Only connecting has a time limit: while Ceph is down, requests wait. Dropping the future of one kills the
/// process, since the request's outcome is unknown.
#[derive(Debug)]
pub struct RbdWorker {
    channel: SharedChannel,
    process: WorkerProcess,
    io: UnixStream,
    pid: u32,
}

/// The requests about an open replica other than reads and writes. They wait like those of [`RbdWorker`]. Clones share
/// the worker, and dropping the last one kills it.
#[derive(Debug, Clone)]
pub struct RbdControl {
    channel: SharedChannel,
    process: WorkerProcess,
    size: Arc<AtomicU64>,
}

/// It is apart from the channel, which a request in a hung Ceph keeps locked.
#[derive(Debug, Clone)]
struct WorkerProcess(Arc<parking_lot::Mutex<Child>>);

/// `None`: a request has failed or was abandoned, or the replica is closed.
#[derive(Debug, Clone)]
struct SharedChannel(Arc<Mutex<Option<ControlChannel>>>);

#[derive(Debug)]
struct ControlChannel {
    socket: UnixStream,
    process: WorkerProcess,
}

impl RbdWorker {
    /// Starts a worker, and connects it. `command` must run [`crate::run_worker`] of this build.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn start(command: Command, access: CephAccess) -> Result<Self, RbdError> {
        let spawned = async { tokio::task::spawn_blocking(move || Self::spawn(command)).await? };
        let worker = spawned.await.map_err(worker_ended)?;
        worker.channel.call(ControlRequest::Connect(access), &[]).await?;
        Ok(worker)
    }

    fn spawn(mut command: Command) -> io::Result<Self> {
        let (socket, their_control) = socket_pair()?;
        let (io, their_io) = socket_pair()?;
        command.stdin(Stdio::from(their_control)).stdout(Stdio::from(their_io)).kill_on_drop(true);
        let process = command.spawn()?;
        let pid = process.id().ok_or(io::ErrorKind::NotFound)?;
        let process = WorkerProcess(Arc::new(parking_lot::Mutex::new(process)));
        let channel = ControlChannel { socket, process: process.clone() };
        Ok(Self { channel: SharedChannel(Arc::new(Mutex::new(Some(channel)))), process, io, pid })
    }

    /// The ID of its process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Waits for a response from an OSD and from the monitors, and returns the pool's space. `None`: no manager of Ceph
    /// has reported it.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn probe(&self) -> Result<Option<CephPoolSpace>, RbdError> {
        let (ControlReply::Space(space), _) = self.channel.call(ControlRequest::Probe, &[]).await? else {
            return Err(unexpected_reply());
        };
        Ok(space)
    }

    /// The names of all images in the pool's namespace.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn list(&self) -> Result<Vec<String>, RbdError> {
        let (_, names) = self.channel.call(ControlRequest::List, &[]).await?;
        let names = names.split(|byte| *byte == 0).filter(|name| !name.is_empty());
        Ok(names.map(|name| String::from_utf8_lossy(name).into_owned()).collect())
    }

    /// The gateway that [`Self::open`] would have to fence, because it has not released the image.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn holder(&self, image: &str) -> Result<Option<GatewayClaim>, RbdError> {
        let request = ControlRequest::FindHolder { image: image.to_owned() };
        let (ControlReply::Holder(holder), _) = self.channel.call(request, &[]).await? else {
            return Err(unexpected_reply());
        };
        Ok(holder)
    }

    /// Creates an empty image of `size` bytes.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn create(&self, image: &str, size: u64) -> Result<(), RbdError> {
        self.channel.call(ControlRequest::Create { image: image.to_owned(), size }, &[]).await.map(drop)
    }

    /// Checks that another program's image can be adopted, and that nobody has it open. Returns its size in bytes,
    /// and its first bytes.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn inspect(&self, image: &str) -> Result<(u64, Vec<u8>), RbdError> {
        let request = ControlRequest::Inspect { image: image.to_owned() };
        let (ControlReply::Size(size), first_bytes) = self.channel.call(request, &[]).await? else {
            return Err(unexpected_reply());
        };
        Ok((size, first_bytes))
    }

    /// Repeats [`Self::inspect`], turns the image's object map off, and renames it. Does nothing if `to` exists.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn adopt(&self, from: &str, to: &str) -> Result<(), RbdError> {
        self.channel.call(ControlRequest::Adopt { from: from.to_owned(), to: to.to_owned() }, &[]).await.map(drop)
    }

    /// Becomes the gateway of an image. No earlier gateway can change what is read or written from here on.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn open(self, image: &str, claim: GatewayClaim) -> Result<(RbdReplica, RbdControl), RbdError> {
        let size = self.channel.call_for_size(ControlRequest::Open { image: image.to_owned(), claim }).await?;
        let size = Arc::new(AtomicU64::new(size));
        Ok((
            RbdReplica::new(self.io, Arc::clone(&size)),
            RbdControl { channel: self.channel, process: self.process, size },
        ))
    }
}

impl RbdControl {
    /// Ends the worker, so that all requests fail, also those that wait for Ceph. The next gateway has to fence it.
    pub fn kill(&self) {
        self.process.kill();
    }

    /// Extends the image to at least `size` bytes.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn grow(&self, size: u64) -> Result<(), RbdError> {
        let size = self.channel.call_for_size(ControlRequest::Grow { size }).await?;
        self.size.fetch_max(size, Ordering::Relaxed);
        Ok(())
    }

    /// The whole content of a sidecar; `None` if it does not exist.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn read_sidecar(&self, sidecar: SidecarKind) -> Result<Option<Vec<u8>>, RbdError> {
        let (reply, data) = self.channel.call(ControlRequest::ReadSidecar(sidecar), &[]).await?;
        Ok(if reply == ControlReply::NoSidecar { None } else { Some(data) })
    }

    /// Overwrites a part of a sidecar durably. A crash may tear the write.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn write_sidecar(&self, sidecar: SidecarKind, offset: usize, data: &[u8]) -> Result<(), RbdError> {
        self.channel.call(ControlRequest::WriteSidecar { sidecar, offset }, data).await.map(drop)
    }

    /// Creates or replaces a sidecar durably. After a crash, either the old or the new one is complete.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn replace_sidecar(&self, sidecar: SidecarKind, data: &[u8]) -> Result<(), RbdError> {
        self.channel.call(ControlRequest::ReplaceSidecar(sidecar), data).await.map(drop)
    }

    /// Removes a sidecar, if it exists.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn remove_sidecar(&self, sidecar: SidecarKind) -> Result<(), RbdError> {
        self.channel.call(ControlRequest::RemoveSidecar(sidecar), &[]).await.map(drop)
    }

    /// Closes the replica, so that the next gateway need not blocklist this one. That fails if a read or write is still
    /// in flight. The worker ends in any case.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn release(self) -> Result<(), RbdError> {
        self.channel.call_last(ControlRequest::Release).await
    }

    /// Like [`Self::release`], but deletes the image and everything that belongs to it. Ceph needs space for that, so
    /// in a full pool, trim the whole image and try again later.
    ///
    /// # Errors
    /// See [`RbdError`].
    pub async fn delete(self) -> Result<(), RbdError> {
        self.channel.call_last(ControlRequest::Delete).await
    }
}

impl SharedChannel {
    async fn call(&self, request: ControlRequest, data: &[u8]) -> Result<(ControlReply, Vec<u8>), RbdError> {
        if data.len() > SIDECAR_BYTES_MAX {
            return Err(RbdError::invalid_request("the sidecar is too large"));
        }
        let mut slot = self.0.lock().await;
        // It returns only with a reply. Otherwise the next request would get this one's.
        let mut channel = slot.take().ok_or_else(|| worker_ended(io::ErrorKind::NotConnected.into()))?;
        let (result, data) = channel.exchange(&request, data).await.map_err(worker_ended)?;
        *slot = Some(channel);
        Ok((result?, data))
    }

    async fn call_for_size(&self, request: ControlRequest) -> Result<u64, RbdError> {
        let (ControlReply::Size(size), _) = self.call(request, &[]).await? else { return Err(unexpected_reply()) };
        Ok(size)
    }

    async fn call_last(&self, request: ControlRequest) -> Result<(), RbdError> {
        let result = self.call(request, &[]).await;
        *self.0.lock().await = None;
        result.map(drop)
    }
}

impl WorkerProcess {
    fn kill(&self) {
        // It may have ended already.
        let _ = self.0.lock().start_kill();
    }
}

impl Drop for ControlChannel {
    fn drop(&mut self) {
        self.process.kill();
    }
}

impl ControlChannel {
    async fn exchange(&mut self, request: &ControlRequest, data: &[u8]) -> io::Result<(ControlResult, Vec<u8>)> {
        self.socket.write_all(&control_protocol::encode(request, data.len())?).await?;
        self.socket.write_all(data).await?;

        let mut header = MessageHeader::default();
        self.socket.read_exact(header.as_mut_bytes()).await?;
        let (mut record, mut data) = header.buffers()?;
        self.socket.read_exact(&mut record).await?;
        self.socket.read_exact(&mut data).await?;
        Ok((control_protocol::decode(&record)?, data))
    }
}

/// The daemon's end, and the worker's, which blocks.
fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    for end in [&ours, &theirs] {
        // The forced variant exceeds the system's maximum, and needs privileges.
        sockopt::set_socket_send_buffer_size_force(end, SOCKET_BUFFER_BYTES)
            .or_else(|_| sockopt::set_socket_send_buffer_size(end, SOCKET_BUFFER_BYTES))?;
    }
    ours.set_nonblocking(true)?;
    Ok((UnixStream::from_std(ours)?, theirs.into()))
}

fn worker_ended(error: io::Error) -> RbdError {
    RbdError::WorkerEnded(error.to_string())
}

fn unexpected_reply() -> RbdError {
    worker_ended(io::ErrorKind::InvalidData.into())
}
