//! A guest whose written pages and whose output are known exactly, and how to start it.
#![allow(unreachable_pub, reason = "shared by the test modules")]

mod flaky_disk;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use pollux_memory::{DirtyTracker, GuestMemory};
use pollux_net::{NicPortQemuEndpoint, OFFLOAD_BYTES};
use pollux_qemu::{
    Accelerator, BootSource, DirtyTrackingHandles, DirtyTrackingRequirement, MachineConfig, NicTapFd,
    QemuLaunchPurpose, QemuMachine, QemuMachineEvent, QemuProcessUser, QemuSpawner, VirtioOptions,
};

pub use QemuLaunchPurpose::{Fresh, Incoming, Trial};
pub use TestGuestFileFormat::{Kernel, Sector};
pub use flaky_disk::FlakyDisk;

pub const MIB: u64 = 1 << 20;
pub const MEMORY_BYTES: u64 = 32 * MIB;
/// Nobody and nogroup.
pub const NOBODY: QemuProcessUser = QemuProcessUser { uid: 65534, gid: 65534 };
/// Longest wait for anything, in any test.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The pages the guest writes once per round; it writes no other.
pub const PAGES_WRITTEN: std::ops::Range<u64> = 0x20..0x80;

/// For ever: adds one to the first word of each of 96 pages, then prints the first of them as a line of eight digits.
///
/// ```text
///          cli; mov ss, 0x2000; mov sp, 0x1000     the stack is in the first of the pages
///   round: mov bx, 0x2000
///   page:  mov es, bx; inc dword es:[0]
///          add bx, 0x100; cmp bx, 0x8000; jne page
///          mov ebx, ss:[0]; mov cx, 8
///   digit: rol ebx, 4; mov al, bl; and al, 15; add al, '0'; cmp al, '9'; jbe put; add al, 39
///   put:   call send; loop digit
///          mov al, 10; call send; jmp round
///   send:  mov ah, al; mov dx, 0x3fd
///   wait:  in al, dx; test al, 0x20; jz wait       until the serial port takes a byte
///          mov dx, 0x3f8; mov al, ah; out dx, al; ret
/// ```
const PROGRAM: [u8; 84] = [
    0xfa, 0xb8, 0x00, 0x20, 0x8e, 0xd0, 0xbc, 0x00, 0x10, 0xbb, 0x00, 0x20, 0x8e, 0xc3, 0x26, 0x66, 0xff, 0x06, 0x00,
    0x00, 0x81, 0xc3, 0x00, 0x01, 0x81, 0xfb, 0x00, 0x80, 0x75, 0xee, 0x36, 0x66, 0x8b, 0x1e, 0x00, 0x00, 0xb9, 0x08,
    0x00, 0x66, 0xc1, 0xc3, 0x04, 0x88, 0xd8, 0x24, 0x0f, 0x04, 0x30, 0x3c, 0x39, 0x76, 0x02, 0x04, 0x27, 0xe8, 0x09,
    0x00, 0xe2, 0xeb, 0xb0, 0x0a, 0xe8, 0x02, 0x00, 0xeb, 0xc6, 0x88, 0xc4, 0xba, 0xfd, 0x03, 0xec, 0xa8, 0x20, 0x74,
    0xfb, 0xba, 0xf8, 0x03, 0x88, 0xe0, 0xee, 0xc3,
];

/// The QEMU under test: the installed one, or another version named in the environment.
pub fn qemu() -> PathBuf {
    std::env::var_os("POLLUX_TEST_QEMU").map_or_else(|| "/usr/bin/qemu-system-x86_64".into(), PathBuf::from)
}

/// The kind of file that holds the guest.
#[derive(Clone, Copy, PartialEq)]
pub enum TestGuestFileFormat {
    /// The first sector of a disk.
    Sector,
    /// A Linux kernel, of which the boot loader starts the real-mode part: the way real guests boot.
    Kernel,
}

/// One test's spawner and temporary directory.
pub struct QemuFixture {
    pub spawner: QemuSpawner,
    directory: tempfile::TempDir,
}

impl QemuFixture {
    pub fn new() -> Self {
        Self { spawner: QemuSpawner::start().unwrap(), directory: tempfile::tempdir().unwrap() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The configuration for running the guest on `memory`.
    pub fn config(&self, memory: &GuestMemory, format: TestGuestFileFormat, role: QemuLaunchPurpose) -> MachineConfig {
        MachineConfig {
            name: "castor".to_owned(),
            binary: qemu(),
            accelerator: Accelerator::Tcg,
            machine: "pc-q35-7.2".to_owned(),
            cpu: "max".to_owned(),
            vcpus: 1,
            memory_bytes: memory.bytes(),
            hot_add: Default::default(),
            memory: memory.fd().try_clone_to_owned().unwrap(),
            boot: format.boot(self.directory.path()),
            ports: false,
            disk_ports: 8,
            uuid: None,
            watchdog: false,
            screen: false,
            cdroms: Vec::new(),
            boot_order: Vec::new(),
            virtio: VirtioOptions::default(),
            nics: Vec::new(),
            disks: Vec::new(),
            agent: None,
            firmware: None,
            tpm: None,
            windows: false,
            hardware_version: 0,
            rng: false,
            generation_id: None,
            role,
            identity: rustix::process::geteuid().is_root().then_some(NOBODY),
            cgroup: None,
            host_cpus: Default::default(),
            tracking: DirtyTrackingRequirement::Required,
            rescue_monitor: None,
        }
    }

    /// The same under KVM. A real-mode guest runs wherever `/dev/kvm` opens, even if the CPU shows no virtualisation
    /// flag.
    pub fn kvm_config(&self, memory: &GuestMemory, role: QemuLaunchPurpose) -> MachineConfig {
        MachineConfig {
            accelerator: Accelerator::Kvm,
            machine: "pc-i440fx-7.2".to_owned(),
            cpu: "max,-arch-capabilities".to_owned(),
            // Not the unprivileged user, who may not open the device here.
            identity: None,
            ..self.config(memory, TestGuestFileFormat::Sector, role)
        }
    }

    pub async fn start(
        &self,
        memory: &GuestMemory,
        format: TestGuestFileFormat,
        role: QemuLaunchPurpose,
    ) -> QemuMachine {
        self.launch(self.config(memory, format, role)).await
    }

    pub async fn launch(&self, config: MachineConfig) -> QemuMachine {
        QemuMachine::start(&self.spawner, config).await.unwrap()
    }
}

/// Tells whether this host has KVM, and prints a note if it has not.
pub fn kvm_opens() -> bool {
    let opened = fs::OpenOptions::new().read(true).write(true).open("/dev/kvm");
    if let Err(error) = &opened {
        eprintln!("skipped: /dev/kvm does not open here: {error}");
    }
    opened.is_ok()
}

pub fn memory() -> GuestMemory {
    GuestMemory::create("pollux-test", MEMORY_BYTES).unwrap()
}

impl TestGuestFileFormat {
    fn boot(self, directory: &Path) -> BootSource {
        match self {
            Self::Sector => sector(&directory.join("sector"), &PROGRAM),
            Self::Kernel => {
                let kernel = directory.join("kernel");
                let initrd = directory.join("initrd");
                fs::write(&kernel, bzimage()).unwrap();
                fs::write(&initrd, [0x5a; 5000]).unwrap();
                BootSource::Kernel { kernel, initrd: Some(initrd), append: "quiet, \"x\"=y".to_owned() }
            }
        }
    }
}

/// A disk whose first sector is a program.
pub fn sector(path: &Path, program: &[u8]) -> BootSource {
    // The firmware reads no disk of a single sector.
    let mut disk = vec![0; 1 << 20];
    disk[..program.len()].copy_from_slice(program);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(path, disk).unwrap();
    BootSource::Sector(path.to_owned())
}

/// A file with the header of a Linux kernel (boot protocol 2.6) whose real-mode part is the program.
fn bzimage() -> Vec<u8> {
    const SETUP_SECTORS: u8 = 4;
    const ENTRY: usize = 0x200;
    const CODE: usize = 0x280;
    let mut image = vec![0; 512 * (1 + usize::from(SETUP_SECTORS)) + 4096];
    image[0x1f1] = SETUP_SECTORS;
    image[0x1fe..0x200].copy_from_slice(&[0x55, 0xaa]);
    // A short jump over the rest of the header.
    image[ENTRY..ENTRY + 2].copy_from_slice(&[0xeb, u8::try_from(CODE - ENTRY - 2).unwrap()]);
    image[0x202..0x206].copy_from_slice(b"HdrS");
    image[0x206..0x208].copy_from_slice(&[0x06, 0x02]);
    image[0x211] = 1; // the protected-mode part goes to 1 MiB
    image[0x22c..0x230].copy_from_slice(&0x37ff_ffff_u32.to_le_bytes());
    image[CODE..CODE + PROGRAM.len()].copy_from_slice(&PROGRAM);
    image
}

/// The numbers the guest has printed, whole lines only.
pub fn numbers(log: &[u8]) -> Vec<u32> {
    let text = String::from_utf8_lossy(log);
    let complete = text.rfind('\n').map_or("", |end| &text[..end]);
    // The log's first line may be the end of one.
    complete.lines().filter(|line| line.len() == 8).filter_map(|line| u32::from_str_radix(line, 16).ok()).collect()
}

/// Polls every few milliseconds until `condition` holds.
pub async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("waited {TIMEOUT:?} for {what}"));
}

/// Waits until the guest has written each of its pages at least once more, as its memory itself tells. (What it prints
/// may have waited in a socket for long.)
pub async fn wait_for_writes(memory: &GuestMemory) {
    let rounds = || write_count(memory, PAGES_WRITTEN.end - 1);
    let before = rounds();
    // The round that is under way may be past some pages; the one after it is whole.
    wait_until("the guest to write", || rounds().wrapping_sub(before) >= 2).await;
}

/// Waits until the guest has printed `more` further numbers.
pub async fn wait_for_count(machine: &QemuMachine, more: usize) {
    let written = machine.console().written();
    let end = *written.borrow() + 9 * more as u64;
    wait_until("the guest to count", || *written.borrow() >= end).await;
}

/// Skips the machine's events up to `expected`.
pub async fn wait_for_event(machine: &QemuMachine, expected: QemuMachineEvent) {
    let wait = async {
        loop {
            let event = machine.next_event().await;
            assert!(!matches!(event, QemuMachineEvent::Exited(_)), "{event:?}");
            if event == expected {
                break;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("waited {TIMEOUT:?} for {expected:?}"));
}

/// The number of times that the guest has written a page: its first word.
pub fn write_count(memory: &GuestMemory, number: u64) -> u32 {
    let mut page = [0; 4096];
    memory.read_page(number, &mut page);
    u32::from_le_bytes([page[0], page[1], page[2], page[3]])
}

pub fn track(machine: &mut QemuMachine, memory: &GuestMemory) -> DirtyTracker {
    let DirtyTrackingHandles { pid, pidfd, uffd } = machine.take_tracking().unwrap();
    DirtyTracker::attach(pid, pidfd, uffd, memory).unwrap()
}

/// Copies a paused guest's memory to an incoming machine.
pub fn copy_memory(source: &GuestMemory, target: &GuestMemory) {
    let mut page = [0; 4096];
    // Clear anything that the incoming machine wrote at startup.
    target.zero_range(0..target.pages()).unwrap();
    for number in source.data_ranges().unwrap().into_iter().flatten() {
        source.read_page(number, &mut page);
        target.write_page(number, &page);
    }
}

/// True if the process exists, even as a zombie.
pub fn exists(pid: i32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

/// A NIC and the other end of its wire.
pub async fn nic(number: u8, offloads: bool) -> (NicTapFd, NicPortQemuEndpoint) {
    let (wire, tap) = NicPortQemuEndpoint::open(offloads).await.unwrap();
    let slot = usize::from(number) - 1;
    (NicTapFd { slot, mac: format!("52:54:00:00:00:{number:02x}"), tap, mtu: None, e1000e: false }, wire)
}

/// The next frame on a wire, if one comes within this time.
pub async fn frame(wire: &mut NicPortQemuEndpoint, within: Duration) -> Option<Vec<u8>> {
    Some(tokio::time::timeout(within, wire.recv()).await.ok()?.unwrap()[OFFLOAD_BYTES..].to_vec())
}
