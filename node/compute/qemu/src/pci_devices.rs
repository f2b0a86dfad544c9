//! A guest's NICs and disks, and their PCI addresses: one definition for both the command line and hotplug.
//!
//! Without root ports they sit on the root bus for the machine's lifetime. With them, each has its own PCI Express port
//! and can be hotplugged. The ports exist whether or not a device is behind them.

use std::os::fd::OwnedFd;

use serde_json::{Map, Value, json};

use crate::video_memory::VIDEO_BYTES;

/// Maximum number of NICs per machine.
pub const NICS_MAX: usize = 8;
/// Maximum number of disks per machine. Without root ports it is [`FUNCTIONS`].
pub const DISKS_MAX: usize = 24;

/// Number of CD-ROM drives in a machine with a screen.
pub const CDROM_DRIVES: u8 = 2;

/// PCI slots of the video card and of the controller for the pointer.
const VIDEO_SLOT: usize = 0x1;
const USB_SLOT: usize = 0x2;
/// PCI slot of the random number generator.
const RNG_SLOT: usize = 0x3;
/// PCI slot of the SATA controllers for disks, one in each function. The chipset's own has the CD-ROM drives.
const SATA_SLOT: usize = 0x4;
/// Ports of a SATA controller.
const SATA_PORTS: usize = 6;
/// PCI slot of the virtio-serial controller.
const CHANNELS_SLOT: usize = 0x6;
/// PCI slot of the first NIC on the root bus; the others follow. Lower slots belong to the chipset and to Pollux's own
/// devices.
const FIRST_NIC_SLOT: usize = 0x8;
/// PCI slot of the first disk.
const FIRST_DISK_SLOT: usize = FIRST_NIC_SLOT + NICS_MAX;
/// PCI slot of the first root ports. Higher slots belong to the chipset.
const FIRST_PORT_SLOT: usize = FIRST_DISK_SLOT + FUNCTIONS;
/// The kind and number of the first port in each of those slots.
const PORT_SLOTS: [(&str, usize); 4] = [("disk", 0), ("nic", 0), ("disk", FUNCTIONS), ("disk", 2 * FUNCTIONS)];
/// A PCI slot has this many functions.
pub(crate) const FUNCTIONS: usize = 8;
const _: () = assert!(NICS_MAX <= FUNCTIONS && DISKS_MAX <= 3 * FUNCTIONS);

/// A NIC's MAC address and TAP. If the TAP has offload headers, the NIC offers checksum and segmentation offload, and
/// its state loads only into a NIC that does too.
#[derive(Debug)]
pub struct NicTapFd {
    /// Its slot, below [`NICS_MAX`]. Must match across a migration.
    pub slot: usize,
    /// Address, six hexadecimal bytes with colons.
    pub mac: String,
    pub tap: OwnedFd,
    /// The MTU advertised to the guest, in bytes. `None` advertises none, which makes it a different device. Must match
    /// across a migration.
    pub mtu: Option<u16>,
    /// It is an e1000e, which advertises no MTU, instead of a virtio device. Must match across a migration.
    pub e1000e: bool,
}

/// A disk: the serial number that the guest sees, and the socket for its requests, a connected `AF_UNIX` stream.
///
/// An NBD server must be at the other end when QEMU starts: QEMU asks it for the size before it answers a command. A
/// failed request is parked in the device and the guest is paused ([`crate::QemuMachineStatus::DiskFailed`]); `cont`
/// issues the request again, also on another node (safety rule 16).
#[derive(Debug)]
pub struct DiskNbdSocket {
    /// Its slot, below [`DISKS_MAX`]. Must match across a migration.
    pub slot: usize,
    /// Its serial number in the guest: 1 to 20 letters, digits and `-_.`. Must match across a migration.
    pub serial: String,
    /// Its port on the SATA controllers, below [`DISKS_MAX`]; `None`: it is a virtio device. Must match across a
    /// migration.
    pub sata_port: Option<usize>,
    /// QEMU's end of the connection.
    pub socket: OwnedFd,
}

/// An ISO: its CD-ROM drive, and a socket as for a [disk](DiskNbdSocket), but read-only.
#[derive(Debug)]
pub struct CdromNbdSocket {
    /// Its drive, below [`CDROM_DRIVES`].
    pub drive: u8,
    /// QEMU's end of the connection.
    pub socket: OwnedFd,
}

/// Virtio options that are invisible to the guest. They may differ across a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VirtioOptions {
    /// Leaves the registers of 1,024 possible queues out of each device's state, which would be most of the work of a
    /// save. They only matter while a driver sets the device up ([`crate::initializing_devices`]). QEMU 10.1 and later
    /// always saves them.
    pub short_states: bool,
    /// A vCPU that notifies a device does the device's work itself, instead of waking QEMU's main thread by an eventfd.
    /// QEMU removes these eventfds at each stop and adds them again, which is a fifth of a pause in lockstep.
    pub without_ioeventfd: bool,
    /// QEMU has UDP tunnel offloads (10.2 and later), which are to stay off: packet sockets do not carry them.
    pub without_tunnel_offloads: bool,
}

/// A device as QEMU takes it.
pub(crate) struct QemuDevice {
    driver: &'static str,
    properties: Vec<(&'static str, Value)>,
}

impl QemuDevice {
    pub(crate) fn new(driver: &'static str, properties: impl IntoIterator<Item = (&'static str, Value)>) -> Self {
        Self { driver, properties: properties.into_iter().collect() }
    }

    /// A virtio device with these options.
    fn virtio(
        driver: &'static str,
        options: VirtioOptions,
        properties: impl IntoIterator<Item = (&'static str, Value)>,
    ) -> Self {
        let mut device = Self::new(driver, properties);
        if options.without_ioeventfd {
            device.properties.push(("ioeventfd", json!(false)));
        }
        if options.short_states {
            device.properties.push((MIGRATE_EXTRA, json!(false)));
        }
        device
    }

    /// The same device, which the firmware may boot from.
    pub(crate) fn with_boot_index(mut self, index: usize) -> Self {
        self.properties.push(("bootindex", json!(index)));
        self
    }

    /// For `-device`.
    pub(crate) fn to_cli_arg(&self) -> String {
        let mut arg = self.driver.to_owned();
        for (name, value) in &self.properties {
            match value.as_str() {
                // JSON would put it in quotes.
                Some(text) => arg.push_str(&format!(",{name}={text}")),
                None => arg.push_str(&format!(",{name}={value}")),
            }
        }
        arg
    }

    /// For `device_add`.
    pub(crate) fn to_qmp_args(&self) -> Value {
        let mut arguments = Map::new();
        arguments.insert("driver".to_owned(), json!(self.driver));
        for (name, value) in &self.properties {
            arguments.insert((*name).to_owned(), value.clone());
        }
        Value::Object(arguments)
    }
}

/// The property behind [`VirtioOptions::short_states`].
pub(crate) const MIGRATE_EXTRA: &str = "migrate-extra";
/// The properties behind [`VirtioOptions::without_tunnel_offloads`].
pub(crate) const TUNNEL_OFFLOADS: [&str; 4] = ["host_tunnel", "host_tunnel_csum", "guest_tunnel", "guest_tunnel_csum"];

/// The controller for channels to programs in the guest.
pub(crate) fn virtio_serial(virtio: VirtioOptions) -> QemuDevice {
    let properties =
        [("id", json!("channels")), ("max_ports", json!(2)), ("addr", json!(format!("{CHANNELS_SLOT:#x}")))];
    QemuDevice::virtio("virtio-serial-pci", virtio, properties)
}

/// A random number generator, fed by the host's `getrandom`.
pub(crate) fn rng(virtio: VirtioOptions) -> QemuDevice {
    QemuDevice::virtio("virtio-rng-pci", virtio, [("addr", json!(format!("{RNG_SLOT:#x}")))])
}

/// The video card, and a pointer that reports its position instead of movements. Every installer has drivers for them.
pub(crate) fn screen() -> [QemuDevice; 3] {
    let at = |slot: usize| ("addr", json!(format!("{slot:#x}")));
    [
        QemuDevice::new("VGA", [at(VIDEO_SLOT), ("vgamem_mb", json!(VIDEO_BYTES >> 20))]),
        QemuDevice::new("qemu-xhci", [("id", json!("usb")), at(USB_SLOT)]),
        QemuDevice::new("usb-tablet", [("bus", json!("usb.0"))]),
    ]
}

/// A drive on the chipset's SATA controller.
pub(crate) fn cdrom(drive: u8, has_medium: bool, boot_index: usize) -> QemuDevice {
    let mut properties = vec![
        ("id", json!(cdrom_id(drive))),
        ("bus", json!(format!("ide.{drive}"))),
        ("bootindex", json!(boot_index)),
        ("rerror", json!("stop")),
    ];
    if has_medium {
        properties.push(("drive", json!(cdrom_node(drive))));
    }
    QemuDevice::new("ide-cd", properties)
}

pub(crate) fn cdrom_id(drive: u8) -> String {
    format!("cd{drive}")
}

pub(crate) fn cdrom_node(drive: u8) -> String {
    format!("disc{drive}")
}

/// The PCI Express root ports for hotplug: for all NICs, and for this many disks.
pub(crate) fn root_ports(disks: usize) -> Vec<QemuDevice> {
    let port = |chassis: usize| {
        let slot = FIRST_PORT_SLOT + chassis / FUNCTIONS;
        let function = chassis % FUNCTIONS;
        let (what, first) = PORT_SLOTS[chassis / FUNCTIONS];
        let mut properties = vec![
            ("id", json!(format!("{what}-port{}", first + function))),
            ("bus", json!("pcie.0")),
            ("addr", json!(format!("{slot:#x}.{function}"))),
            ("chassis", json!(chassis + 1)),
            // Nothing behind it needs any, and there is not enough for all.
            ("io-reserve", json!(0)),
        ];
        if function == 0 {
            properties.push(("multifunction", json!("on")));
        }
        QemuDevice::new("pcie-root-port", properties)
    };
    (0..FUNCTIONS + disks.clamp(FUNCTIONS, DISKS_MAX)).map(port).collect()
}

/// The SATA controllers that these disks need.
pub(crate) fn sata_controllers(disks: &[DiskNbdSocket]) -> impl Iterator<Item = QemuDevice> {
    let count = disks.iter().filter_map(|disk| disk.sata_port).max().map_or(0, |last| last / SATA_PORTS + 1);
    (0..count).map(|number| {
        let id = format!("sata{number}");
        let address = format!("{SATA_SLOT:#x}.{number}");
        QemuDevice::new("ich9-ahci", [("id", json!(id)), ("addr", json!(address)), ("multifunction", json!("on"))])
    })
}

pub(crate) fn nic(nic: &NicTapFd, ports: bool, virtio: VirtioOptions) -> QemuDevice {
    let NicTapFd { slot, mac, mtu, e1000e, .. } = nic;
    let mut properties = vec![
        ("id", json!(nic_id(*slot))),
        ("netdev", json!(format!("net{slot}"))),
        ("mac", json!(mac)),
        // An e1000e has I/O ports, for which the root ports have no room.
        bus_address("nic", *slot, FIRST_NIC_SLOT, ports && !e1000e),
    ];
    let no_boot_rom = ("romfile", json!(""));
    if *e1000e {
        return QemuDevice::new("e1000e", properties.into_iter().chain([no_boot_rom]));
    }
    // Packet sockets do not carry UDP that is still to be cut into fragments.
    properties.extend([("host_ufo", json!(false)), ("guest_ufo", json!(false)), no_boot_rom]);
    if virtio.without_tunnel_offloads {
        properties.extend(TUNNEL_OFFLOADS.map(|name| (name, json!(false))));
    }
    properties.extend(mtu.map(|mtu| ("host_mtu", json!(mtu))));
    QemuDevice::virtio("virtio-net-pci", virtio, properties)
}

/// By default a disk has one queue for each vCPU that its QEMU started with. A machine that can get more vCPUs needs a
/// fixed number of `queues`, or no later QEMU could load its state.
pub(crate) fn disk(disk: &DiskNbdSocket, ports: bool, virtio: VirtioOptions, queues: Option<u32>) -> QemuDevice {
    let DiskNbdSocket { slot, serial, sata_port, .. } = disk;
    let address = match sata_port {
        Some(port) => ("bus", json!(format!("sata{}.{}", port / SATA_PORTS, port % SATA_PORTS))),
        None => bus_address("disk", *slot, FIRST_DISK_SLOT, ports),
    };
    let properties = [
        ("id", json!(disk_id(*slot))),
        ("drive", json!(format!("disk{slot}"))),
        address,
        ("serial", json!(serial)),
        // A failed request pauses the guest, which never sees the error (safety rule 16).
        ("werror", json!("stop")),
        ("rerror", json!("stop")),
    ];
    if sata_port.is_some() {
        return QemuDevice::new("ide-hd", properties);
    }
    let queues = queues.map(|queues| ("num-queues", json!(queues)));
    QemuDevice::virtio("virtio-blk-pci", virtio, properties.into_iter().chain(queues))
}

pub(crate) fn nic_id(slot: usize) -> String {
    format!("nic{slot}")
}

pub(crate) fn disk_id(slot: usize) -> String {
    format!("vd{slot}")
}

/// The ID of the disk that `query-block` calls `qdev`: a SATA disk by its ID, a virtio disk by the path of its backend.
pub(crate) fn disk_id_of(qdev: &str) -> Option<&str> {
    qdev.trim_start_matches("/machine/peripheral/").split('/').next().filter(|id| id.starts_with("vd"))
}

/// The property that places a device: behind its root port, or on the root bus, counted from `first_pci_slot`.
fn bus_address(kind: &str, slot: usize, first_pci_slot: usize, has_port: bool) -> (&'static str, Value) {
    if has_port {
        ("bus", json!(format!("{kind}-port{slot}")))
    } else {
        ("addr", json!(format!("{:#x}", first_pci_slot + slot)))
    }
}
