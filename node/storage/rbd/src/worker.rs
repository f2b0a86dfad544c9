//! The worker process: its threads and its end.
//!
//! Its standard input is the control socket, and its standard output the I/O socket. Their threads may hang
//! in Ceph's libraries. So the main thread only waits for the daemon to go, and then ends the process.

mod adoption;
mod blocklist;
mod connection;
mod fence;
mod image_io;
mod pool_space;
mod session;
mod sidecars;

use std::{
    fs,
    io::{self, Read as _, Write as _},
    os::{fd::AsFd as _, unix::net::UnixStream},
    process::ExitCode,
    thread,
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    io::retry_on_intr,
    process::{DumpableBehavior, Signal, getpid, kill_process, set_dumpable_behavior},
};
use zerocopy::IntoBytes as _;

use self::{image_io::ImageIo, session::Session};
use crate::control_protocol::{self, MessageHeader};

/// As for QEMU, so that the larger of the two is killed.
const OOM_SCORE_ABOVE_DAEMON: i32 = 500;

/// Serves an [`crate::RbdWorker`] until that is gone. Returns only if it cannot start.
pub fn run_worker() -> ExitCode {
    // A panic on any thread leaves a request without its reply.
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report_panic(panic);
        exit_at_once();
    }));

    if let Err(error) = serve() {
        eprintln!("the RBD worker cannot start: {error}");
        return ExitCode::FAILURE;
    }
    exit_at_once()
}

fn serve() -> io::Result<()> {
    // A container may forbid it.
    let _ = raise_oom_score();
    // A core dump would contain the key and the guest's data.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    let control = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let image_io = ImageIo::spawn(UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?))?;
    // Nothing that the libraries print may reach a socket.
    rustix::stdio::dup2_stdout(io::stderr())?;

    let mut session = Session::new(image_io);
    let requests = control.try_clone()?;
    thread::Builder::new().name("control".into()).spawn(move || {
        // Only its socket can fail, and the daemon notices that by itself.
        let _ = serve_control(requests, &mut session);
        exit_at_once()
    })?;

    retry_on_intr(|| poll(&mut [PollFd::new(&control, PollFlags::RDHUP)], None))?;
    Ok(())
}

/// The systemd unit exempts the daemon from the OOM killer. A worker is replaced without harm to its guest, so one that has
/// grown large should be killed before a guest is.
fn raise_oom_score() -> io::Result<()> {
    const PATH: &str = "/proc/self/oom_score_adj";
    let inherited: i32 = fs::read_to_string(PATH)?.trim().parse().map_err(io::Error::other)?;
    fs::write(PATH, (inherited + OOM_SCORE_ABOVE_DAEMON).min(1000).to_string())
}

fn serve_control(mut socket: UnixStream, session: &mut Session) -> io::Result<()> {
    loop {
        let mut header = MessageHeader::default();
        socket.read_exact(header.as_mut_bytes())?;
        let (mut record, mut data) = header.buffers()?;
        socket.read_exact(&mut record)?;
        socket.read_exact(&mut data)?;

        let (result, data) = match session.execute(control_protocol::decode(&record)?, &data) {
            Ok((reply, data)) => (Ok(reply), data),
            Err(error) => (Err(error), Vec::new()),
        };
        socket.write_all(&control_protocol::encode(&result, data.len())?)?;
        socket.write_all(&data)?;
    }
}

/// An ordinary exit would run the libraries' destructors beside their threads, and those may crash or hang.
fn exit_at_once() -> ! {
    let _ = kill_process(getpid(), Signal::KILL);
    std::process::abort()
}
