//! Guests that stop without being paused: QEMU reports the stop, and the reason has to be queried.

use std::{
    fs,
    io::{Read, Write},
    os::unix::{fs::PermissionsExt, net::UnixStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::guest::*;
use pollux_disk::nbd::{NbdServeOptions, serve};
use pollux_qemu::{DiskNbdSocket, MachineConfig, QemuMachine, QemuMachineEvent, QemuMachineStatus};
use serde_json::json;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Waits until the machine says that the guest stopped, and asks why.
async fn wait_for_stop(machine: &QemuMachine) -> QemuMachineStatus {
    wait_for_event(machine, QemuMachineEvent::Stopped).await;
    machine.status().await.unwrap()
}

#[tokio::test]
async fn command_sent_ahead_waits_for_completion() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let machine = fixture.start(&memory, Sector, Fresh).await;

    // Each query withdraws it.
    for _ in 0..100 {
        machine.qmp().send_ahead("cont", json!({}));
        assert_eq!(machine.status().await.unwrap(), QemuMachineStatus::Paused("prelaunch".to_owned()));
    }
    machine.qmp().send_ahead("stop", json!({}));
    machine.qmp().send_ahead("cont", json!({}));
    machine.cont().await.unwrap();
    machine.qmp().send_ahead("stop", json!({}));
    wait_for_count(&machine, 5).await;
    machine.stop().await.unwrap();

    assert_eq!(machine.status().await.unwrap(), QemuMachineStatus::Paused("paused".to_owned()));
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

/// QEMU reports at most one failed request per second; further ones show only as stops.
#[tokio::test]
async fn every_repeated_disk_failure_is_seen() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    let ours = tokio::net::UnixStream::from_std(ours).unwrap();
    let refuses = Arc::new(AtomicBool::new(true));
    let stop = CancellationToken::new();
    let tasks = TaskTracker::new();
    let mut disk = FlakyDisk { refuses: refuses.clone(), done: Vec::new() };
    let served = {
        let stop = stop.clone();
        let options = NbdServeOptions { name: String::new(), read_only: false };
        tasks.spawn(async move { serve(ours, &mut disk, &options, &stop).await })
    };
    let launch = MachineConfig {
        boot: sector(&fixture.path("reads"), &READS),
        disks: vec![DiskNbdSocket { slot: 0, serial: "moody".to_owned(), socket: theirs.into(), sata_port: None }],
        ..fixture.config(&memory, Sector, Fresh)
    };
    let machine = fixture.launch(launch).await;

    for _ in 0..5 {
        machine.cont().await.unwrap();
        assert_eq!(wait_for_stop(&machine).await, QemuMachineStatus::DiskFailed);
        assert_eq!(machine.failed_disks().await.unwrap(), [(0, "a request failed")]);
    }
    assert_eq!(machine.console().log(), b"", "the guest knows nothing of it");

    refuses.store(false, Ordering::Relaxed);
    machine.cont().await.unwrap();
    wait_until("the guest to have what it asked for", || machine.console().log().starts_with(b"r")).await;
    assert_eq!(machine.status().await.unwrap(), QemuMachineStatus::Running);
    machine.kill();
    machine.child().exited().await;
    stop.cancel();
    served.await.unwrap();
}

/// A debugger stop has no event of its own either.
#[tokio::test]
async fn debugger_stop_counts_as_failure() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let machine = fixture.start(&memory, Sector, Fresh).await;
    machine.cont().await.unwrap();
    wait_for_count(&machine, 1).await;
    machine.stop().await.unwrap();
    assert_eq!(wait_for_stop(&machine).await, QemuMachineStatus::Paused("paused".to_owned()));

    // QEMU creates the socket as user `nobody`.
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let socket = directory.path().join("gdb");
    let command = format!("gdbserver unix:{},server=on,wait=off", socket.display());
    machine.qmp().execute("human-monitor-command", json!({ "command-line": command }), TIMEOUT).await.unwrap();
    let mut debugger = UnixStream::connect(&socket).unwrap();
    // A breakpoint at the beginning of each round, then on.
    debugger.write_all(b"$Z0,7c09,1#16").unwrap();
    let mut reply = [0; 7];
    debugger.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"+$OK#9a");
    debugger.write_all(b"+$c#63").unwrap();
    assert_eq!(wait_for_stop(&machine).await, QemuMachineStatus::Failed("debug".to_owned()));
}

/// Instructions that KVM cannot execute: `fsin`, on a host where KVM must emulate each one, and a jump to an address
/// without memory, `jmp 0xa000:0`, on a host whose processor computes the sine.
const UNEXECUTABLE: [u8; 7] = [0xd9, 0xfe, 0xea, 0x00, 0x00, 0x00, 0xa0];

#[tokio::test]
async fn kvm_internal_error_counts_as_failure() {
    if !kvm_opens() {
        return;
    }
    let fixture = QemuFixture::new();
    let memory = memory();
    let boot = sector(&fixture.path("astray"), &UNEXECUTABLE);
    let launch = MachineConfig { boot, ..fixture.kvm_config(&memory, Fresh) };
    let machine = fixture.launch(launch).await;
    machine.cont().await.unwrap();
    assert_eq!(wait_for_stop(&machine).await, QemuMachineStatus::Failed("internal-error".to_owned()));
    assert!(machine.cont().await.is_err(), "nothing continues it");
}
