//! The daemon's side of a worker process.
//!
//! One task for each worker owns its socket and its process. It sends requests, hands out replies, and logs the
//! worker's standard error. When the last handle is dropped, it closes the socket, and the worker cleans up and exits.

use std::{
    collections::HashMap,
    io,
    ops::Range,
    os::fd::OwnedFd,
    path::PathBuf,
    process::Stdio,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use pollux_disk::ReadSegment;
use pollux_state::{
    UnixMs,
    backup::{BackupJob, BackupJobSettings},
};
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    process::{Child, Command},
    sync::{mpsc, oneshot},
};
use tokio_util::task::TaskTracker;

use crate::{
    protocol::{
        BackupContents, BackupFiles, BackupInfo, BackupList, BackupPlan, FATAL, FrameHeader, HEADER_BYTES,
        LocationHazard, OpenWith, PruneResult, RepositoryAccess, RepositoryKeys, Request, VerifyFindings, WorkerError,
        WorkerErrorKind,
    },
    worker::{EXIT_GRACE, WORKER_ARGUMENT},
};

/// Requests that wait for the socket. Their callers limit the data.
const QUEUE_MAX: usize = 4;
/// A longer reply is parsed outside the runtime, in bytes.
const INLINE_JSON_BYTES_MAX: usize = 64 << 10;
const LOG_LINE_BYTES_MAX: u64 = 4096;
/// The buffer of each direction of the socket, in bytes, as far as the host allows.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// The time for a worker that has closed its socket to be gone.
const CRASH_TIMEOUT: Duration = Duration::from_secs(2);

/// The program for workers: this one.
#[derive(Debug, Clone)]
pub struct WorkerProgram {
    pub path: PathBuf,
    /// The limit for the memory of each worker, in bytes.
    pub memory_bytes: u64,
}

/// A worker with an open repository. Each method fails with a [`WorkerError`].
#[derive(Debug, Clone)]
pub struct BackupWorker {
    calls: mpsc::Sender<Call>,
    failure: Arc<OnceLock<WorkerError>>,
}

#[derive(Debug)]
struct Call {
    json: Vec<u8>,
    data: Vec<ReadSegment>,
    reply: ReplySender,
}

/// The receiver of a reply's JSON and data.
type ReplySender = oneshot::Sender<(Bytes, Bytes)>;
type PendingCalls = Mutex<HashMap<u64, ReplySender>>;

impl WorkerProgram {
    /// Starts a worker, and opens a repository with it.
    ///
    /// # Errors
    /// See [`WorkerErrorKind`].
    pub async fn open(
        &self,
        access: RepositoryAccess,
        with: OpenWith,
    ) -> Result<(BackupWorker, RepositoryKeys), WorkerError> {
        let worker = self.start().await?;
        let keys = worker.call(&Request::Open(Box::new(access), with)).await?;
        Ok((worker, keys))
    }

    /// Lets a worker examine the file system of a directory, which need not have a repository yet. `pools` has the
    /// name and the directory of each of this host's pools. The caller limits the time.
    ///
    /// # Errors
    /// See [`WorkerErrorKind`].
    pub async fn location_hazards(
        &self,
        directory: PathBuf,
        pools: Vec<(String, PathBuf)>,
    ) -> Result<Vec<LocationHazard>, WorkerError> {
        self.start().await?.call(&Request::LocationHazards { directory, pools }).await
    }

    async fn start(&self) -> Result<BackupWorker, WorkerError> {
        let program = self.clone();
        let started = async { pollux_panics::spawn_blocking(move || program.spawn()).await? };
        let (socket, child) = started.await.map_err(|error: io::Error| {
            WorkerError::new(WorkerErrorKind::Crashed, format!("cannot start the backup process: {error}"))
        })?;

        let (calls, queue) = mpsc::channel(QUEUE_MAX);
        let failure = Arc::default();
        TaskTracker::new().spawn(supervise(socket, child, queue, Arc::clone(&failure)));
        Ok(BackupWorker { calls, failure })
    }

    fn spawn(&self) -> io::Result<(UnixStream, Child)> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        for end in [&ours, &theirs] {
            rustix::net::sockopt::set_socket_send_buffer_size(end, SOCKET_BUFFER_BYTES)?;
        }

        let mut command = Command::new(&self.path);
        command.arg0("pollux").arg(WORKER_ARGUMENT).arg(self.memory_bytes.to_string()).env("RUST_BACKTRACE", "0");
        let child = command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        ours.set_nonblocking(true)?;
        Ok((UnixStream::from_std(ours)?, child))
    }
}

impl BackupWorker {
    /// Lets the VMs of the daemon with this control group go first on a busy host. Not for a worker that a guest waits
    /// for.
    pub async fn run_in_background(&self, cgroup: &str) -> Result<(), WorkerError> {
        self.call(&Request::RunInBackground { cgroup: cgroup.into() }).await
    }

    /// Lists all backups.
    pub async fn list(&self) -> Result<BackupList, WorkerError> {
        self.call(&Request::List).await
    }

    /// Begins a backup of disks with these names and sizes. Its base is `last`, or else the VM's newest backup.
    pub async fn begin(
        &self,
        vm_identity: &str,
        last: Option<u64>,
        disks: Vec<(String, u64)>,
    ) -> Result<BackupPlan, WorkerError> {
        self.call(&Request::Begin { vm_identity: vm_identity.into(), last, disks }).await
    }

    /// Sets the content of whole chunks. Returns the length of those that differ from the base, in bytes.
    pub async fn write(&self, disk: &str, range: Range<u64>, mut data: Vec<ReadSegment>) -> Result<u64, WorkerError> {
        // A request without data stands for zeros.
        if ReadSegment::data_bytes(&data) == 0 {
            data.clear();
        }
        let (changed_bytes, _) = self.exchange(&Request::Write { disk: disk.into(), range }, data).await?;
        Ok(changed_bytes)
    }

    /// Completes the backup, which is listed from then on.
    pub async fn commit(&self, info: BackupInfo, files: BackupFiles) -> Result<BackupInfo, WorkerError> {
        self.call(&Request::Commit(info, files)).await
    }

    /// Gives up an unfinished backup, and waits a while for it to unlock the repository.
    pub async fn abort(&self) {
        // Whatever fails here is tried again when the worker exits.
        let _ = tokio::time::timeout(EXIT_GRACE, self.call::<()>(&Request::Abort)).await;
    }

    /// The backups of a job that its retention policy no longer needs, except for `spared`.
    pub async fn expired(
        &self,
        job: &BackupJob,
        now: UnixMs,
        new_backup: u64,
        spared: Vec<u64>,
    ) -> Result<Vec<u64>, WorkerError> {
        let BackupJobSettings { retention: keep, time_zone: zone, .. } = job.settings.clone();
        self.call(&Request::Expired { job: job.name.clone(), keep, zone, now, new_backup, spared }).await
    }

    /// Extends the object locks if they end too soon. Takes and returns their end.
    pub async fn extend_lock(&self, until: Option<UnixMs>) -> Result<Option<UnixMs>, WorkerError> {
        self.call(&Request::ExtendLock { until }).await
    }

    /// Deletes backups.
    pub async fn delete(&self, backups: Vec<u64>) -> Result<(), WorkerError> {
        self.call(&Request::Delete(backups)).await
    }

    /// Deletes the snapshot files that cannot be read, and returns their paths.
    pub async fn delete_damaged_snapshots(&self) -> Result<Vec<String>, WorkerError> {
        self.call(&Request::DeleteDamagedSnapshots).await
    }

    /// Records that a backup has passed a restore test.
    pub async fn mark_proven(&self, backup: u64) -> Result<(), WorkerError> {
        self.call(&Request::MarkProven(backup)).await
    }

    /// Frees unneeded data: with `now` at once, otherwise that which an earlier prune has found.
    pub async fn prune(&self, now: bool) -> Result<PruneResult, WorkerError> {
        self.call(&Request::Prune { now }).await
    }

    /// Opens the repository with its recovery key, as a new cluster would.
    pub async fn check_recovery_key(&self) -> Result<VerifyFindings, WorkerError> {
        self.call(&Request::CheckRecoveryKey).await
    }

    /// Checks all that a restore in a new cluster needs, and reads a share of the data.
    pub async fn verify(&self, percent: u8) -> Result<VerifyFindings, WorkerError> {
        self.call(&Request::Verify { percent }).await
    }

    /// Opens a backup for [`Self::read`]. A worker opens one at most.
    pub async fn open_backup(&self, backup: u64) -> Result<BackupContents, WorkerError> {
        self.call(&Request::OpenBackup(backup)).await
    }

    /// Reads any range of a disk. The result is shorter at its end.
    pub async fn read(&self, disk: &str, range: Range<u64>) -> Result<Vec<ReadSegment>, WorkerError> {
        let (pieces, mut data): (Vec<(u32, bool)>, _) =
            self.exchange(&Request::Read { disk: disk.into(), range }, Vec::new()).await?;

        let mut segments = Vec::new();
        for (bytes, is_data) in pieces {
            if !is_data {
                segments.push(ReadSegment::Zeroes(bytes));
                continue;
            }
            if data.len() < bytes as usize {
                return Err(WorkerError::new(WorkerErrorKind::Crashed, "a reply is too short"));
            }
            segments.push(ReadSegment::Data(data.split_to(bytes as usize)));
        }
        Ok(segments)
    }

    async fn call<T: DeserializeOwned + Send + 'static>(&self, request: &Request) -> Result<T, WorkerError> {
        let (reply, _) = self.exchange(request, Vec::new()).await?;
        Ok(reply)
    }

    /// Sends a request with its data, and returns the reply with its data.
    async fn exchange<T: DeserializeOwned + Send + 'static>(
        &self,
        request: &Request,
        data: Vec<ReadSegment>,
    ) -> Result<(T, Bytes), WorkerError> {
        let json = serde_json::to_vec(request).map_err(broken)?;
        let (reply, replied) = oneshot::channel();
        // If it cannot be sent, there is no reply either.
        let _ = self.calls.send(Call { json, data, reply }).await;
        let Ok((json, data)) = replied.await else {
            return Err(self.failure.get().cloned().unwrap_or_else(|| broken("the daemon is stopping")));
        };

        let is_short = json.len() <= INLINE_JSON_BYTES_MAX;
        let parse = move || serde_json::from_slice::<Result<T, WorkerError>>(&json).map_err(broken)?;
        let reply = if is_short { parse()? } else { pollux_panics::spawn_blocking(parse).await.map_err(broken)?? };
        Ok((reply, data))
    }
}

fn broken(cause: impl std::fmt::Display) -> WorkerError {
    WorkerError::new(WorkerErrorKind::Crashed, format!("cannot communicate with the backup process: {cause}"))
}

/// The reason why the exchange of messages with a worker has ended.
enum ExchangeEnd {
    /// All handles are gone.
    Unused,
    /// The worker has reported a fatal error.
    Fatal(WorkerError),
    /// The socket has closed, or carried something that is not a message.
    Broken,
}

async fn supervise(
    socket: UnixStream,
    mut child: Child,
    mut queue: mpsc::Receiver<Call>,
    failure: Arc<OnceLock<WorkerError>>,
) {
    let pending = PendingCalls::default();
    let last_line = Mutex::new(String::new());
    let stderr = child.stderr.take();
    let logging = async {
        log_lines(stderr, &last_line).await;
        std::future::pending().await
    };
    let serving = async {
        let (reader, writer) = socket.into_split();
        let end = tokio::select! {
            () = send_requests(writer, &mut queue, &pending) => ExchangeEnd::Unused,
            received = receive_replies(reader, &pending) => match received {
                Ok(error) => ExchangeEnd::Fatal(error),
                Err(_) => ExchangeEnd::Broken,
            },
        };
        let error = match end {
            ExchangeEnd::Unused => None,
            ExchangeEnd::Fatal(error) => Some(error),
            ExchangeEnd::Broken => Some(crash_error(&mut child, &last_line).await),
        };

        // The error is set first: callers look for it as soon as their calls are dropped.
        if let Some(error) = error {
            failure.get_or_init(|| error);
        }
        drop(queue);
        pending.lock().clear();

        if tokio::time::timeout(2 * EXIT_GRACE, child.wait()).await.is_err() {
            // It may be waiting for a dead file system, and is reaped whenever that lets go of it.
            let _ = child.start_kill();
        }
    };
    tokio::select! {
        biased;
        () = logging => {}
        () = serving => {}
    }
}

async fn crash_error(child: &mut Child, last_line: &Mutex<String>) -> WorkerError {
    let status = match tokio::time::timeout(CRASH_TIMEOUT, child.wait()).await {
        Ok(Ok(status)) => status.to_string(),
        Ok(Err(_)) | Err(_) => "it closed its socket".to_owned(),
    };
    // Lets its last words be read.
    tokio::task::yield_now().await;
    let cause = [status, last_line.lock().clone()].join("; ");
    let hint = "if it ran out of memory, raise `pollux node run --backup-memory`";
    WorkerError::new(
        WorkerErrorKind::Crashed,
        format!("the backup process has crashed ({}); {hint}", cause.trim_end_matches("; ")),
    )
}

async fn log_lines(stderr: Option<impl AsyncRead + Unpin>, last_line: &Mutex<String>) {
    let Some(stderr) = stderr else { return };
    let mut stderr = BufReader::new(stderr);
    loop {
        // A longer line is logged in pieces, so that whatever follows it is still read.
        let mut bytes = Vec::new();
        let read = (&mut stderr).take(LOG_LINE_BYTES_MAX).read_until(b'\n', &mut bytes).await;
        if matches!(read, Ok(0) | Err(_)) {
            return;
        }

        let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        tracing::warn!(line, "a backup process reports");
        // After a panic, Rust's note about backtraces would hide the message.
        if !line.starts_with("note:") {
            *last_line.lock() = line;
        }
    }
}

/// Returns when all handles are gone.
async fn send_requests(mut socket: OwnedWriteHalf, queue: &mut mpsc::Receiver<Call>, pending: &PendingCalls) {
    for id in FATAL + 1.. {
        let Some(Call { json, data, reply }) = queue.recv().await else { return };
        pending.lock().insert(id, reply);
        if send(&mut socket, id, &json, &data).await.is_err() {
            // The other direction tells why.
            let _ = socket.shutdown().await;
            return std::future::pending().await;
        }
    }
}

async fn send(socket: &mut OwnedWriteHalf, id: u64, json: &[u8], data: &[ReadSegment]) -> io::Result<()> {
    let data_bytes = data.iter().map(|segment| segment.bytes() as usize).sum();
    let header = FrameHeader { id, json_bytes: json.len(), data_bytes }.encode()?;
    socket.write_all(&[&header, json].concat()).await?;
    for segment in data {
        match segment {
            ReadSegment::Data(data) => socket.write_all(data).await?,
            ReadSegment::Zeroes(bytes) => socket.write_all(&vec![0; *bytes as usize]).await?,
        }
    }
    Ok(())
}

/// Returns the worker's fatal error.
async fn receive_replies(mut socket: OwnedReadHalf, pending: &PendingCalls) -> io::Result<WorkerError> {
    loop {
        let mut header = [0; HEADER_BYTES];
        socket.read_exact(&mut header).await?;
        let FrameHeader { id, json_bytes, data_bytes } = FrameHeader::decode(header)?;
        let mut body = BytesMut::with_capacity(json_bytes + data_bytes);
        let mut rest = (&mut socket).take((json_bytes + data_bytes) as u64);
        while rest.limit() > 0 {
            if rest.read_buf(&mut body).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let json = body.split_to(json_bytes).freeze();

        if id == FATAL {
            return match serde_json::from_slice::<Result<(), WorkerError>>(&json)? {
                Err(fatal) => Ok(fatal),
                Ok(()) => Err(io::ErrorKind::InvalidData.into()),
            };
        }
        let reply = pending.lock().remove(&id);
        if let Some(reply) = reply {
            // The caller may have stopped waiting.
            let _ = reply.send((json, body.freeze()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_message_is_kept_after_a_long_or_binary_line() {
        let stderr = [&[b'x'; 10_000][..], b"\n\xff\nindex out of bounds\nnote: run with RUST_BACKTRACE\n"].concat();
        let last_line = Mutex::default();
        log_lines(Some(&stderr[..]), &last_line).await;
        assert_eq!(*last_line.lock(), "index out of bounds");
    }
}
