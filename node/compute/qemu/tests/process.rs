//! The lifecycle of a QEMU process: its start, its user, and that nothing outlives its owner.

use std::{fs, process::Stdio, time::Duration};

use crate::guest::*;
use pollux_qemu::{
    DirtyTrackingRequirement, MachineConfig, QemuExitStatus, QemuMachine, QemuMachineEvent, QemuMachineStatus,
    QemuSpawnError, QemuSpawner, QemuStartError,
};
use rustix::process::{Pid, Signal, kill_process};

#[tokio::test]
async fn a_machine_starts_paused_as_nobody_and_leaves_nothing() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let name = "polite, isn't it".to_owned();
    let machine = fixture.launch(MachineConfig { name, ..fixture.config(&memory, Sector, Fresh) }).await;
    let pid = machine.child().pid();

    assert_eq!(machine.status().await.unwrap(), QemuMachineStatus::Paused("prelaunch".to_owned()));
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let field =
        |name: &str| status.lines().find(|line| line.starts_with(name)).unwrap().split_ascii_whitespace().nth(1);
    assert_eq!(field("TracerPid:"), Some("0"), "nobody traces it any more");
    assert_eq!(field("NoNewPrivs:"), Some("1"));
    assert_eq!(field("Seccomp:"), Some("2"), "the sandbox is on");
    let oom_score =
        |of: &str| fs::read_to_string(format!("/proc/{of}/oom_score_adj")).unwrap().trim().parse::<i32>().unwrap();
    assert_eq!(oom_score(&pid.to_string()), (oom_score("self") + 500).min(1000), "it is killed before the daemon");
    if rustix::process::geteuid().is_root() {
        assert_eq!(field("Uid:").unwrap(), NOBODY.uid.to_string());
        assert_eq!(field("Groups:"), None, "no supplementary groups");
    }

    machine.kill();
    assert_eq!(machine.next_event().await, QemuMachineEvent::Exited(machine.child().exited().await));
    assert_eq!(machine.child().exit().unwrap().status, QemuExitStatus::Signal(9));
    assert!(!exists(pid), "it is reaped");
    assert!(machine.cont().await.is_err());
}

/// Neither the daemon's, which a panic may write, nor QEMU's.
#[tokio::test]
async fn a_guests_memory_is_in_no_core_dump() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let machine = fixture.start(&memory, Sector, Fresh).await;
    for process in ["self".to_owned(), machine.child().pid().to_string()] {
        let smaps = fs::read_to_string(format!("/proc/{process}/smaps")).unwrap();
        let mut lines = smaps.lines();
        let mut mappings = 0;
        while lines.any(|line| line.contains("/memfd:pollux-test")) {
            let flags = lines.find(|line| line.starts_with("VmFlags:")).unwrap();
            assert!(flags.split_ascii_whitespace().any(|flag| flag == "dd"), "process {process} dumps it: {flags}");
            mappings += 1;
        }
        assert!(mappings > 0, "process {process} does not map it");
    }
}

#[tokio::test]
async fn quit_exits_and_reports_events() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let machine = fixture.start(&memory, Kernel, Fresh).await;
    machine.cont().await.unwrap();
    assert_eq!(machine.status().await.unwrap(), QemuMachineStatus::Running);
    machine.quit().await.unwrap();

    let mut events = Vec::new();
    let exit = loop {
        let event = machine.next_event().await;
        if let QemuMachineEvent::Exited(exit) = event {
            break exit;
        }
        events.push(event);
    };
    assert_eq!(exit.status, QemuExitStatus::Code(0));
    assert!(events.contains(&QemuMachineEvent::Resumed), "{events:?}");
    let quit = QemuMachineEvent::GuestShutdown { guest: false, reason: "host-qmp-quit".to_owned() };
    assert!(events.contains(&quit), "{events:?}");
    assert_eq!(machine.next_event().await, QemuMachineEvent::Exited(exit), "the end is told to whoever asks again");
}

/// `cli`, write "S5, now" to the chipset's power register, `hlt` for ever.
const POWER_OFF: [u8; 11] = [0xfa, 0xba, 0x04, 0x06, 0xb8, 0x00, 0x20, 0xef, 0xf4, 0xeb, 0xfd];
/// `cli`, "reset" to the keyboard controller, `hlt` for ever.
const RESET: [u8; 8] = [0xfa, 0xb0, 0xfe, 0xe6, 0x64, 0xf4, 0xeb, 0xfd];

/// A guest power-off is not a machine failure: the process stays until its owner decides.
#[tokio::test]
async fn power_off_is_reported_and_process_stays() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let boot = sector(&fixture.path("off"), &POWER_OFF);
    let launch = MachineConfig { boot, ..fixture.config(&memory, Sector, Fresh) };
    let machine = fixture.launch(launch).await;
    machine.cont().await.unwrap();
    let off = QemuMachineEvent::GuestShutdown { guest: true, reason: "guest-shutdown".to_owned() };
    wait_for_event(&machine, off).await;
    wait_for_event(&machine, QemuMachineEvent::Stopped).await;
    assert_eq!(machine.status().await.unwrap(), QemuMachineStatus::Paused("shutdown".to_owned()));
    assert_eq!(machine.child().exit(), None);
}

#[tokio::test]
async fn reset_is_reported_and_powerdown_accepted() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let boot = sector(&fixture.path("reset"), &RESET);
    let launch = MachineConfig { boot, ..fixture.config(&memory, Sector, Fresh) };
    let machine = fixture.launch(launch).await;
    machine.cont().await.unwrap();
    wait_for_event(&machine, QemuMachineEvent::Reset { guest: true }).await;
    machine.powerdown().await.unwrap();
}

/// `cli`, let the watchdog in slot 5 count by the microsecond (bit 2 of its register 0x60), start it (bit 1 of 0x68), `hlt`
/// for ever. It expires after two seconds.
const HANG: [u8; 39] = [
    0xfa, 0x66, 0xb8, 0x60, 0x28, 0x00, 0x80, 0xba, 0xf8, 0x0c, 0x66, 0xef, 0xba, 0xfc, 0x0c, 0xb8, 0x04, 0x00, 0xef,
    0x66, 0xb8, 0x68, 0x28, 0x00, 0x80, 0xba, 0xf8, 0x0c, 0x66, 0xef, 0xba, 0xfc, 0x0c, 0xb0, 0x02, 0xee, 0xf4, 0xeb,
    0xfd,
];

#[tokio::test]
async fn watchdog_expiry_is_only_reported() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let boot = sector(&fixture.path("hangs"), &HANG);
    let launch = MachineConfig { boot, watchdog: true, ..fixture.config(&memory, Sector, Fresh) };
    let machine = fixture.launch(launch).await;
    machine.cont().await.unwrap();
    wait_for_event(&machine, QemuMachineEvent::WatchdogExpired).await;
    assert_eq!(machine.status().await.unwrap(), QemuMachineStatus::Running);
}

#[tokio::test]
async fn a_dropped_machine_and_a_shut_down_spawner_leave_no_process() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let dropped = fixture.start(&memory, Sector, Fresh).await;
    let pid = dropped.child().pid();
    drop(dropped);
    wait_until("the dropped machine's process to go", || !exists(pid)).await;

    let kept = fixture.start(&memory, Sector, Fresh).await;
    tokio::time::timeout(TIMEOUT, fixture.spawner.shutdown())
        .await
        .expect("shutdown waits for what it killed, not longer");
    assert!(!exists(kept.child().pid()));
    assert_eq!(kept.child().exit().unwrap().status, QemuExitStatus::Signal(9));
    let late = fixture.spawner.spawn(fixture.config(&memory, Sector, Fresh)).await;
    assert!(matches!(late, Err(QemuSpawnError::ShutDown { .. })));
}

/// Not a test of its own: the process that [`qemu_dies_with_killed_daemon`] starts and kills.
#[tokio::test]
#[ignore = "started by another test"]
async fn a_daemon_that_waits_to_be_killed() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let machine = fixture.start(&memory, Sector, Fresh).await;
    machine.cont().await.unwrap();
    // Negative control: nothing ties this one to the life of its parent.
    let mut other = tokio::process::Command::new("sleep");
    let other = other.arg("60").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let processes = format!("{} {}\n", machine.child().pid(), other.id().unwrap());
    fs::write(std::env::var("POLLUX_TEST_PID_FILE").unwrap(), processes).unwrap();
    std::future::pending::<()>().await;
}

#[tokio::test]
async fn qemu_dies_with_killed_daemon() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let mut daemon = tokio::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "process::a_daemon_that_waits_to_be_killed", "--ignored"])
        .env("POLLUX_TEST_PID_FILE", &file)
        // It gets no chance to remove its temporary files.
        .env("TMPDIR", directory.path())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let read = || fs::read_to_string(&file).unwrap_or_default();
    wait_until("the daemon to start its QEMU", || read().ends_with('\n')).await;
    let processes: Vec<i32> = read().split_ascii_whitespace().map(|process| process.parse().unwrap()).collect();
    let [qemu, other] = processes[..] else { panic!("not two processes: {processes:?}") };
    let name = fs::read_to_string(format!("/proc/{qemu}/comm")).unwrap();
    assert!(name.starts_with("qemu"), "{name}");

    daemon.kill().await.unwrap();

    // Nobody's child any more, it is reaped by whoever inherits orphans here; a zombie is dead enough.
    let gone = || fs::read_to_string(format!("/proc/{qemu}/stat")).map_or(true, |stat| stat.contains(") Z "));
    tokio::time::timeout(Duration::from_secs(5), wait_until("QEMU to follow its daemon", gone)).await.unwrap();
    let ended = kill_process(Pid::from_raw(other).unwrap(), Signal::KILL);
    assert!(ended.is_ok(), "the control itself is broken: a child that nothing ties to its parent is gone, too");
}

#[tokio::test]
async fn failed_start_gives_reason_and_leaks_nothing() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let launch = || fixture.config(&memory, Sector, Fresh);
    let spawn = |launch: MachineConfig| fixture.spawner.spawn(launch);

    let missing = spawn(MachineConfig { binary: "/nonexistent/qemu".into(), ..launch() }).await;
    assert!(matches!(missing, Err(QemuSpawnError::Exec { .. })), "{missing:?}");
    let boot = pollux_qemu::BootSource::Sector(fixture.path("nothing"));
    assert!(matches!(spawn(MachineConfig { boot, ..launch() }).await, Err(QemuSpawnError::BootFile { .. })));
    for invalid in [
        MachineConfig { machine: "q35,accel=kvm".to_owned(), ..launch() },
        MachineConfig { cpu: "max id=x".to_owned(), ..launch() },
        MachineConfig { vcpus: 0, ..launch() },
        MachineConfig { memory_bytes: 4096, ..launch() },
        MachineConfig { binary: "qemu".into(), ..launch() },
    ] {
        assert!(matches!(spawn(invalid).await, Err(QemuSpawnError::BadLaunch { .. })));
    }
    // A control group whose file takes no process number.
    let cgroup = Some(fixture.path("no such group"));
    assert!(matches!(spawn(MachineConfig { cgroup, ..launch() }).await, Err(QemuSpawnError::Step { .. })));
    let joined = spawn(MachineConfig { cgroup: Some("/dev/full".into()), ..launch() }).await;
    assert!(
        matches!(&joined, Err(QemuSpawnError::Step { step: "join the VM's control group", .. })),
        "a step that fails in the new process is named: {joined:?}"
    );

    let unknown =
        QemuMachine::start(&fixture.spawner, MachineConfig { machine: "pc-q35-0.1".to_owned(), ..launch() }).await;
    let Err(QemuStartError::Exited { exit, .. }) = unknown else { panic!("{unknown:?}") };
    assert_eq!(exit.status, QemuExitStatus::Code(1));
    assert!(exit.stderr_tail.contains("machine"), "QEMU's own message: {exit}");
    assert_eq!(children(), Vec::<i32>::new(), "no process is left");
}

/// Only KVM has CPU flags that block a save, such as `invtsc`. Here a device without migration support stands for them.
#[tokio::test]
async fn machine_that_qemu_cannot_save_is_not_started() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let binary = fixture.path("qemu-with-nvme");
    std::fs::write(&binary, format!("#!/bin/sh\nexec {} \"$@\" -device nvme,serial=1,addr=0x1e\n", qemu().display()))
        .unwrap();
    std::fs::set_permissions(&binary, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();

    let launch = MachineConfig { binary, identity: None, ..fixture.config(&memory, Sector, Fresh) };
    let started = QemuMachine::start(&fixture.spawner, launch).await;

    let Err(QemuStartError::Unsavable { reasons, .. }) = started else { panic!("{started:?}") };
    assert!(reasons.concat().contains("nvme"), "{reasons:?}");
}

/// A program other than QEMU starts, and exits without writing to the control socket.
#[tokio::test]
async fn non_qemu_binary_fails_to_start() {
    let fixture = QemuFixture::new();
    let memory = memory();
    let launch = fixture.config(&memory, Sector, Fresh);
    let started = QemuMachine::start(&fixture.spawner, MachineConfig { binary: "/bin/true".into(), ..launch }).await;
    assert!(matches!(started, Err(QemuStartError::Exited { .. })), "{started:?}");
}

#[tokio::test]
async fn requested_tracking_can_be_taken_once() {
    let fixture = QemuFixture::new();
    let memory = memory();
    for (mode, expected) in [
        (DirtyTrackingRequirement::Required, true),
        (DirtyTrackingRequirement::Optional, true),
        (DirtyTrackingRequirement::Off, false),
    ] {
        let launch = fixture.config(&memory, Sector, Fresh);
        let mut machine = fixture.launch(MachineConfig { tracking: mode, ..launch }).await;
        assert_eq!(machine.take_tracking().is_ok(), expected, "{mode:?}");
        assert!(machine.take_tracking().is_err());
    }
}

/// A kernel that only root may read, as some distributions install it, below a directory nobody may enter.
#[tokio::test]
async fn root_only_kernel_file_still_boots() {
    use std::os::unix::fs::PermissionsExt;
    let fixture = QemuFixture::new();
    let memory = memory();
    let launch = fixture.config(&memory, Kernel, Fresh);
    for name in ["kernel", "initrd"] {
        fs::set_permissions(fixture.path(name), fs::Permissions::from_mode(0o600)).unwrap();
    }
    let machine = fixture.launch(launch).await;
    machine.cont().await.unwrap();
    wait_for_count(&machine, 3).await;
}

#[tokio::test]
async fn the_version_is_known() {
    let version = pollux_qemu::qemu_version(&qemu()).await.unwrap();
    assert!(version.major >= 7, "{version}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_spawns_leak_no_process() {
    const MACHINES: usize = 6;
    let fixture = QemuFixture::new();
    let memories: Vec<_> = (0..MACHINES).map(|_| memory()).collect();
    for memory in &memories {
        // Cancelled before the reply.
        let launch = fixture.config(memory, Sector, Fresh);
        let _ = tokio::time::timeout(Duration::ZERO, fixture.spawner.spawn(launch)).await;
    }
    let mut machines = Vec::new();
    for memory in &memories {
        machines.push(fixture.start(memory, Sector, Fresh).await);
    }
    let mut mine: Vec<i32> = machines.iter().map(|machine| machine.child().pid()).collect();
    mine.sort_unstable();
    assert_eq!(children(), mine, "the abandoned ones are gone");
}

/// The children of this process, dead or alive; each test is a process of its own.
fn children() -> Vec<i32> {
    let mut children = Vec::new();
    for task in fs::read_dir("/proc/self/task").unwrap() {
        let list = fs::read_to_string(task.unwrap().path().join("children")).unwrap();
        children.extend(list.split_ascii_whitespace().map(|pid| pid.parse::<i32>().unwrap()));
    }
    children.sort_unstable();
    children
}

/// The spawner is shared between threads.
const _: fn() = || {
    fn shared<T: Send + Sync>() {}
    shared::<QemuSpawner>();
    shared::<QemuMachine>();
};
