//! The command line of a peer's QEMU.
//!
//! The machine matches Pollux's (`node/compute/qemu/src/machine_config.rs`) flag for flag, including the sandbox and
//! the shared memory file. Only its connections differ: control and console use sockets and files with a path, and the
//! NIC uses QEMU's own TAP, as is common.

use std::path::Path;

use super::{CPU, MACHINE, VCPUS};
use crate::testbed::{BenchProgramPaths, BenchTestbed, MAC};

/// The machine's role in a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QemuMigrationRole {
    Source,
    Target,
}

impl QemuMigrationRole {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Target => "target",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct BenchQemuConfig<'a> {
    pub(crate) memory_mib: u32,
    pub(crate) role: QemuMigrationRole,
    /// TLS credentials for migration, with the ID `tls`.
    pub(crate) credentials: Option<&'a Path>,
    pub(crate) disk: Option<BenchQemuDisk<'a>>,
    /// Further options of the machine and of each virtio device, each with a comma before it.
    pub(crate) chipset: &'a str,
    pub(crate) virtio: &'a str,
    /// The memory is anonymous, as under libvirt.
    pub(crate) private_memory: bool,
    /// The disk has an I/O thread.
    pub(crate) io_thread: bool,
}

impl BenchQemuConfig<'_> {
    /// One without a disk, with QEMU's defaults.
    pub(crate) fn plain(memory_mib: u32, role: QemuMigrationRole) -> Self {
        Self {
            memory_mib,
            role,
            credentials: None,
            disk: None,
            chipset: "",
            virtio: "",
            private_memory: false,
            io_thread: false,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum BenchQemuDisk<'a> {
    /// A raw file, by the name [`DISK`].
    File(&'a Path),
    /// The same, with a system that boots instead of the small guest.
    BootFile(&'a Path),
    /// The socket of an NBD server.
    Nbd(&'a Path),
    /// The socket of a vhost-user-blk server.
    VhostUser(&'a Path),
    /// The options of one of QEMU's own drivers for shared storage. A write is durable when it completes.
    Shared(&'a str),
}

/// The disk's name, for QMP.
pub(crate) const DISK: &str = "disk0";

/// The program and its arguments.
pub(super) fn qemu_argv(
    programs: &BenchProgramPaths,
    machine: &BenchQemuConfig<'_>,
    tap: &str,
    qmp: &Path,
    console: &Path,
) -> Vec<String> {
    let mut line = vec![programs.qemu.to_string_lossy().into_owned()];
    let mut with = |flag: &str, value: String| line.extend([flag.to_owned(), value]);
    add_board(&mut with, machine);
    add_connections(&mut with, machine.virtio, tap, qmp, console);
    add_disk(&mut with, machine);
    if !matches!(machine.disk, Some(BenchQemuDisk::BootFile(_))) {
        with("-kernel", programs.kernel.to_string_lossy().into_owned());
        with("-initrd", programs.initrd.to_string_lossy().into_owned());
        with("-append", BenchTestbed::kernel_cmdline());
    }
    add_migration(&mut with, machine);
    line.extend(["-nodefaults", "-no-user-config", "-no-shutdown"].map(str::to_owned));
    line
}

/// Adds the sandbox, the chipset, the CPU and the memory.
fn add_board(with: &mut impl FnMut(&str, String), machine: &BenchQemuConfig<'_>) {
    let BenchQemuConfig { memory_mib, chipset, private_memory, .. } = *machine;
    with("-name", "guest=bench".into());
    with("-display", "none".into());
    with("-nic", "none".into());
    with("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny".into());
    with("-machine", format!("{MACHINE},memory-backend=ram,suppress-vmdesc=on{chipset}"));
    with("-accel", if pollux_qemu::kvm_usable() { "kvm" } else { "tcg" }.into());
    with("-cpu", CPU.into());
    with("-smp", VCPUS.into());
    with("-m", format!("{memory_mib}M"));
    let backend = if private_memory { "memory-backend-ram" } else { "memory-backend-memfd,share=on" };
    with("-object", format!("{backend},id=ram,size={memory_mib}M"));
    with("-global", "ICH9-LPC.disable_s3=1".into());
    with("-global", "ICH9-LPC.disable_s4=1".into());
    with("-rtc", "base=utc".into());
    with("-device", "pvpanic".into());
    with("-action", "panic=pause".into());
}

/// Adds QMP, the console, the guest agent's channel and the NIC.
fn add_connections(with: &mut impl FnMut(&str, String), virtio: &str, tap: &str, qmp: &Path, console: &Path) {
    with("-chardev", format!("socket,id=qmp,path={},server=on,wait=off", qmp.display()));
    with("-qmp", "chardev:qmp".into());
    with("-chardev", format!("file,id=console,path={}", console.display()));
    with("-serial", "chardev:console".into());
    with("-chardev", "null,id=agent".into());
    with("-device", format!("virtio-serial-pci,id=channels,max_ports=2,addr=0x6{virtio}"));
    with("-device", "virtserialport,bus=channels.0,nr=1,chardev=agent,name=org.qemu.guest_agent.0".into());
    with("-netdev", format!("tap,id=net0,ifname={tap},script=no,downscript=no,vhost=off"));
    with("-device", format!("virtio-net-pci,id=nic0,netdev=net0,mac={MAC},addr=0x8,romfile={virtio}"));
}

fn add_disk(with: &mut impl FnMut(&str, String), machine: &BenchQemuConfig<'_>) {
    let BenchQemuConfig { disk, virtio, io_thread, .. } = *machine;
    let mut virtio_blk = format!("virtio-blk-pci,id=vd0,drive={DISK},addr=0x10,werror=stop,rerror=stop{virtio}");
    if io_thread {
        with("-object", "iothread,id=io0".into());
        virtio_blk += ",iothread=io0";
    }
    match disk {
        None => {}
        Some(BenchQemuDisk::File(file) | BenchQemuDisk::BootFile(file)) => {
            // Both ends of a migration share this machine's page cache, so the target need not drop it in the pause.
            let options = "discard=unmap,drop-cache=off";
            with("-blockdev", format!("driver=file,node-name=file0,filename={},{options}", file.display()));
            with("-blockdev", format!("driver=raw,node-name={DISK},file=file0,discard=unmap"));
            with("-device", virtio_blk);
        }
        Some(BenchQemuDisk::Nbd(socket)) => {
            with("-blockdev", format!("driver=nbd,node-name={DISK},server.type=unix,server.path={}", socket.display()));
            with("-device", virtio_blk);
        }
        Some(BenchQemuDisk::Shared(driver)) => {
            with("-blockdev", format!("{driver},node-name={DISK},cache.direct=on"));
            with("-device", virtio_blk + ",write-cache=off");
        }
        Some(BenchQemuDisk::VhostUser(socket)) => {
            with("-chardev", format!("socket,id={DISK},path={}", socket.display()));
            // A vhost-user server can only be notified through an eventfd.
            let virtio = virtio.replace(",ioeventfd=off", "");
            with("-device", format!("vhost-user-blk-pci,id=vd0,chardev={DISK},addr=0x10{virtio}"));
        }
    }
}

fn add_migration(with: &mut impl FnMut(&str, String), machine: &BenchQemuConfig<'_>) {
    let BenchQemuConfig { role, credentials, .. } = *machine;
    if let Some(credentials) = credentials {
        let endpoint = if role == QemuMigrationRole::Source { "client" } else { "server" };
        let dir = credentials.display();
        with("-object", format!("tls-creds-x509,id=tls,dir={dir},endpoint={endpoint},verify-peer=on"));
    }
    if role == QemuMigrationRole::Target {
        with("-incoming", "defer".into());
    }
}
