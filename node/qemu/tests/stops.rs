//! A guest that stands still although nobody paused it: QEMU says that it stopped, and why has to be asked.

use std::{
    fs,
    io::{Read, Write},
    os::unix::{fs::PermissionsExt, net::UnixStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use crate::guest::{Disguise, PATIENCE, World, counts_on, kvm_opens, memory, sector, until};
use pollux_disk::{
    Completion, Disk, DiskError, Operation, Outcome, Piece, Tag,
    nbd::{ServeOptions, serve},
};
use pollux_qemu::{DiskFd, Launch, Machine, MachineEvent, Role, Status};
use rustix::io::Errno;
use serde_json::json;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Waits until the machine says that the guest stopped, and asks why.
async fn stopped(machine: &Machine) -> Status {
    let stopped = async { while machine.next_event().await != MachineEvent::Stopped {} };
    tokio::time::timeout(PATIENCE, stopped).await.expect("it stops");
    machine.status().await.unwrap()
}

#[tokio::test]
async fn a_command_that_is_sent_ahead_does_nothing_until_it_is_given() {
    let (world, memory) = (World::new(), memory());
    let machine = world.start("castor", &memory, Disguise::Sector, Role::Fresh).await;

    // Each question withdraws it.
    for _ in 0..100 {
        machine.qmp().expect("cont", json!({}));
        assert_eq!(machine.status().await.unwrap(), Status::Paused("prelaunch".to_owned()));
    }
    machine.qmp().expect("stop", json!({}));
    machine.qmp().expect("cont", json!({}));
    machine.cont().await.unwrap();
    machine.qmp().expect("stop", json!({}));
    counts_on(&machine, 5).await;
    machine.stop().await.unwrap();

    assert_eq!(machine.status().await.unwrap(), Status::Paused("paused".to_owned()));
    assert_eq!(machine.qmp().late_replies(), 0);
}

/// For ever: reads a sector of the second disk, and prints `r` when it has it or `e` when it cannot be had.
///
/// ```text
///         xor ax, ax; mov ds, ax; mov ss, ax; mov sp, 0x7c00
///   read: mov si, what; mov ah, 0x42; mov dl, 0x81; int 0x13
///         mov dx, 0x3f8; mov al, 'r'; jnc put; mov al, 'e'
///   put:  out dx, al; jmp read
///   what: db 16, 0; dw 1, 0x8000, 0; dq 8                  one sector, to 0:8000, from sector 8 on
/// ```
const READS: [u8; 46] = [
    0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xd0, 0xbc, 0x00, 0x7c, 0xbe, 0x1e, 0x7c, 0xb4, 0x42, 0xb2, 0x81, 0xcd, 0x13, 0xba,
    0xf8, 0x03, 0xb0, 0x72, 0x73, 0x02, 0xb0, 0x65, 0xee, 0xeb, 0xeb, 0x10, 0x00, 0x01, 0x00, 0x00, 0x80, 0x00, 0x00,
    0x08, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00,
];
/// Offset on the disk that the program reads, in bytes. QEMU and the firmware read others.
const READ_AT: u64 = 8 * 512;

/// A disk of zeros, of which a part cannot be read as long as `refuses` says so.
struct Moody {
    refuses: Arc<AtomicBool>,
    done: Vec<Completion>,
}

impl Disk for Moody {
    fn size(&self) -> u64 {
        1 << 20
    }

    fn fast_zeroes(&self) -> bool {
        false
    }

    fn submit(&mut self, tag: Tag, operation: Operation) {
        let result = match operation {
            Operation::Read { offset: offset @ READ_AT, bytes } if self.refuses.load(Ordering::Relaxed) => {
                Err(DiskError::Io { doing: "reading", offset, bytes: bytes.into(), source: Errno::IO })
            }
            Operation::Read { bytes, .. } => Ok(Outcome::Read(vec![Piece::Zeroes(bytes)])),
            Operation::Write { .. }
            | Operation::WriteZeroes { .. }
            | Operation::Trim { .. }
            | Operation::Flush
            | Operation::BlockStatus { .. } => Ok(Outcome::Done),
        };
        self.done.push(Completion { tag, result });
    }

    fn poll(&mut self, _: &mut Context<'_>, done: &mut Vec<Completion>) -> Poll<()> {
        done.append(&mut self.done);
        if done.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }
}

/// QEMU tells of a failed request once a second at most: more failures than that are known by the guest's standing still.
#[tokio::test]
async fn a_guest_whose_disk_fails_again_at_once_is_seen_to_wait_each_time() {
    let (world, memory) = (World::new(), memory());
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    let ours = tokio::net::UnixStream::from_std(ours).unwrap();
    let (refuses, stop, tasks) = (Arc::new(AtomicBool::new(true)), CancellationToken::new(), TaskTracker::new());
    let mut disk = Moody { refuses: refuses.clone(), done: Vec::new() };
    let served = {
        let stop = stop.clone();
        let options = ServeOptions { name: String::new(), read_only: false };
        tasks.spawn(async move { serve(ours, &mut disk, &options, &stop).await })
    };
    let launch = Launch {
        boot: sector(&world.path("reads"), &READS),
        disks: vec![DiskFd { at: 0, serial: "moody".to_owned(), socket: theirs.into() }],
        ..world.launch("patient", &memory, Disguise::Sector, Role::Fresh)
    };
    let machine = Machine::start(&world.spawner, launch).await.unwrap();

    for _ in 0..5 {
        machine.cont().await.unwrap();
        assert_eq!(stopped(&machine).await, Status::DiskFailed);
        assert_eq!(machine.failed_disks().await.unwrap(), [(0, "a request failed")]);
    }
    assert_eq!(machine.console().log(), b"", "the guest knows nothing of it");

    refuses.store(false, Ordering::Relaxed);
    machine.cont().await.unwrap();
    until("the guest to have what it asked for", || machine.console().log().starts_with(b"r")).await;
    assert_eq!(machine.status().await.unwrap(), Status::Running);
    machine.kill();
    machine.child().exited().await;
    stop.cancel();
    served.await.unwrap();
}

/// By a debugger, of which no event tells either.
#[tokio::test]
async fn a_guest_that_something_else_stops_is_none_that_was_paused() {
    let (world, memory) = (World::new(), memory());
    let machine = world.start("debugged", &memory, Disguise::Sector, Role::Fresh).await;
    machine.cont().await.unwrap();
    counts_on(&machine, 1).await;
    machine.stop().await.unwrap();
    assert_eq!(stopped(&machine).await, Status::Paused("paused".to_owned()));

    // QEMU, which is nobody, makes the socket.
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let socket = directory.path().join("gdb");
    let command = format!("gdbserver unix:{},server=on,wait=off", socket.display());
    machine.qmp().execute("human-monitor-command", json!({ "command-line": command }), PATIENCE).await.unwrap();
    let mut debugger = UnixStream::connect(&socket).unwrap();
    // A breakpoint at the beginning of each round, then on.
    debugger.write_all(b"$Z0,7c09,1#16").unwrap();
    let mut answer = [0; 7];
    debugger.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"+$OK#9a");
    debugger.write_all(b"+$c#63").unwrap();
    assert_eq!(stopped(&machine).await, Status::Failed("debug".to_owned()));
}

/// Instructions that KVM cannot execute: `fsin`, on a host where KVM must emulate each one, and a jump to an address
/// without memory, `jmp 0xa000:0`, on a host whose processor computes the sine.
const ASTRAY: [u8; 7] = [0xd9, 0xfe, 0xea, 0x00, 0x00, 0x00, 0xa0];

#[tokio::test]
async fn a_guest_that_kvm_gives_up_on_has_failed() {
    if !kvm_opens() {
        return;
    }
    let (world, memory) = (World::new(), memory());
    let boot = sector(&world.path("astray"), &ASTRAY);
    let launch = Launch { boot, ..world.launch_kvm("astray", &memory, Role::Fresh) };
    let machine = Machine::start(&world.spawner, launch).await.unwrap();
    machine.cont().await.unwrap();
    assert_eq!(stopped(&machine).await, Status::Failed("internal-error".to_owned()));
    assert!(machine.cont().await.is_err(), "nothing continues it");
}
