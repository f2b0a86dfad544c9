//! The worker process: its limits, its threads and its end.
//!
//! Its standard input is a socket to the daemon. Each thread takes the next request from it, and executes that. The
//! main thread ends the process when the daemon has gone, or the repository's file system hangs.

mod location_hazards;
mod reading;
mod session;
mod verification;

use std::{
    io::{self, Read as _, Write as _},
    os::{fd::AsFd as _, unix::net::UnixStream},
    panic::{AssertUnwindSafe, catch_unwind},
    process::ExitCode,
    sync::mpsc,
    thread,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Resource, Rlimit, setrlimit},
};

use self::session::{Reply, Session};
use crate::protocol::{FATAL, FrameHeader, HEADER_BYTES, REQUESTS_MAX, Request, WorkerError, WorkerErrorKind};

/// The first argument that makes `pollux` a worker. The second is its memory limit, in bytes.
pub const WORKER_ARGUMENT: &str = "--backup-worker";
/// The time for an unfinished backup to index its packs and drop its lock, after the daemon has gone.
pub(crate) const EXIT_GRACE: Duration = Duration::from_secs(10);
const WATCHDOG_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
/// The daemon's threads go first, and the kernel's OOM killer prefers this process to the daemon and the guests.
const NICE: i32 = 10;
const OOM_SCORE_ADJUSTMENT: &str = "1000";

struct Worker {
    requests: Mutex<UnixStream>,
    replies: Mutex<UnixStream>,
    session: Session,
}

/// Serves the daemon on standard input until that closes.
pub fn run_worker(memory_bytes: u64) -> ExitCode {
    match run(memory_bytes) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(%error, "the backup process has failed");
            ExitCode::FAILURE
        }
    }
}

fn limit_resources(memory_bytes: u64) -> io::Result<()> {
    for (resource, limit) in [(Resource::Data, memory_bytes), (Resource::Core, 0)] {
        setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?;
    }
    let inherited_nice = rustix::process::getpriority_process(None)?;
    rustix::process::setpriority_process(None, NICE.max(inherited_nice))?;
    // A container may forbid it, and the limit holds anyway.
    let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJUSTMENT);
    Ok(())
}

/// Waits for one watchdog interval at most. True if the daemon has closed the socket.
fn wait_for_hangup(socket: &UnixStream) -> bool {
    let mut watched = [PollFd::new(socket, PollFlags::RDHUP)];
    poll(&mut watched, Some(&WATCHDOG_INTERVAL)).is_ok_and(|ready| ready > 0)
}

fn run(memory_bytes: u64) -> io::Result<()> {
    limit_resources(memory_bytes)?;

    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let requests = Mutex::new(socket.try_clone()?);
    let replies = Mutex::new(socket.try_clone()?);
    // The threads are never joined: they may hang in the kernel.
    let worker: &'static Worker = Box::leak(Box::new(Worker { requests, replies, session: Session::default() }));
    for _ in 0..REQUESTS_MAX {
        thread::Builder::new().spawn(move || while worker.serve_one().is_ok() {})?;
    }

    while !wait_for_hangup(&socket) {
        if let Some(error) = worker.session.hang_error() {
            return worker.reply(FATAL, Err(error));
        }
    }

    // The cleanup may hang as well, so it gets a thread and a time limit.
    let (done, finished) = mpsc::sync_channel(1);
    thread::Builder::new().spawn(move || {
        worker.session.close();
        done.send(())
    })?;
    finished
        .recv_timeout(EXIT_GRACE)
        .map_err(|_| io::Error::other("it could not clean up in time; its lock will expire"))
}

impl Worker {
    fn serve_one(&self) -> io::Result<()> {
        let (id, request, data) = self.receive()?;
        let executed = catch_unwind(AssertUnwindSafe(|| self.session.execute(request, &data)));
        let result = executed.unwrap_or_else(|_panic| {
            Err(WorkerError::new(WorkerErrorKind::Crashed, "the backup process has panicked; see the daemon's log"))
        });
        self.reply(id, result)
    }

    fn receive(&self) -> io::Result<(u64, Request, Vec<u8>)> {
        // The lock is held for the whole message, since all threads read from the same socket.
        let mut socket = self.requests.lock();
        let mut header = [0; HEADER_BYTES];
        socket.read_exact(&mut header)?;
        let FrameHeader { id, json_bytes, data_bytes } = FrameHeader::decode(header)?;
        let mut read = |bytes: usize| {
            let mut part = Vec::with_capacity(bytes);
            let count = (&mut *socket).take(bytes as u64).read_to_end(&mut part)?;
            if count == bytes { Ok(part) } else { Err(io::Error::from(io::ErrorKind::UnexpectedEof)) }
        };
        let json = read(json_bytes)?;
        let data = read(data_bytes)?;
        Ok((id, serde_json::from_slice(&json)?, data))
    }

    fn reply(&self, id: u64, result: Result<Reply, WorkerError>) -> io::Result<()> {
        let (json, data) = match result {
            Ok(Reply { json, data }) => (json, data),
            Err(error) => (serde_json::to_vec(&Err::<(), _>(error))?, Vec::new()),
        };
        let header = FrameHeader { id, json_bytes: json.len(), data_bytes: data.iter().map(Bytes::len).sum() };
        let header = match header.encode() {
            Ok(header) => header,
            // The reply is too large for a message.
            Err(error) => return self.reply(id, Err(WorkerError::new(WorkerErrorKind::Invalid, error))),
        };

        let mut socket = self.replies.lock();
        socket.write_all(&[header, json].concat())?;
        for piece in &data {
            socket.write_all(piece)?;
        }
        Ok(())
    }
}
