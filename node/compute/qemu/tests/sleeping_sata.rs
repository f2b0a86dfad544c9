//! Migrating a guest that has put its SATA disks to sleep, as Windows does.

use std::{
    fs,
    os::{fd::OwnedFd, unix::net::UnixStream},
};

use crate::guest::*;
use pollux_disk::nbd::{NbdServeOptions, serve};
use pollux_memory::GuestMemory;
use pollux_qemu::{DiskNbdSocket, MachineConfig, QemuLaunchPurpose, QemuMachine};
use serde_json::json;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// With this many started ports QEMU runs out of bounce buffers, so its bug fails the load instead of corrupting memory.
const DISKS: usize = 4;

async fn start(fixture: &QemuFixture, memory: &GuestMemory, role: QemuLaunchPurpose) -> QemuMachine {
    let disk = |slot| {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let ours = tokio::net::UnixStream::from_std(ours).unwrap();
        let mut disk = FlakyDisk { refuses: Default::default(), done: Vec::new() };
        let options = NbdServeOptions { name: String::new(), read_only: false };
        TaskTracker::new().spawn(async move { serve(ours, &mut disk, &options, &CancellationToken::new()).await });
        DiskNbdSocket { slot, serial: format!("disk{slot}"), socket: theirs.into(), sata_port: Some(slot) }
    };
    let disks = (0..DISKS).map(disk).collect();
    fixture.launch(MachineConfig { disks, ..fixture.config(memory, Kernel, role) }).await
}

/// Clears the PCI command register of the controller in slot 4. The firmware has started its ports, and left them so.
async fn put_disks_to_sleep(machine: &QemuMachine) {
    for line in ["o /w 0xcf8 0x80002004", "o /h 0xcfc 0"] {
        machine.qmp().execute("human-monitor-command", json!({ "command-line": line }), TIMEOUT).await.unwrap();
    }
}

/// Hands QEMU a state as it is. Returns whether it has loaded it.
async fn loads_unchanged(fixture: &QemuFixture, machine: &QemuMachine, state: &[u8]) -> bool {
    fs::write(fixture.path("state"), state).unwrap();
    let file = OwnedFd::from(fs::File::open(fixture.path("state")).unwrap());
    machine.qmp().begin("getfd", json!({ "fdname": "state" }), Some(file)).unwrap().wait(TIMEOUT).await.unwrap();
    // QEMU may exit before it replies.
    let _ = machine.qmp().execute("migrate-incoming", json!({ "uri": "fd:state" }), TIMEOUT).await;
    machine.qmp().migration_ended().await.is_ok()
}

#[tokio::test]
async fn guest_with_sleeping_sata_disks_migrates() {
    let fixture = QemuFixture::new();
    let (source_memory, target_memory) = (memory(), memory());
    let source = start(&fixture, &source_memory, Fresh).await;
    source.cont().await.unwrap();
    wait_for_count(&source, 1).await;
    source.stop().await.unwrap();
    put_disks_to_sleep(&source).await;
    let state = source.save_state().await.unwrap();

    let control = start(&fixture, &memory(), Incoming).await;
    assert!(!loads_unchanged(&fixture, &control, &state).await, "this QEMU needs no workaround");

    let target = start(&fixture, &target_memory, Incoming).await;
    copy_memory(&source_memory, &target_memory);
    target.load_state(state).await.unwrap();
    target.cont().await.unwrap();
    wait_for_count(&target, 1).await;
}
