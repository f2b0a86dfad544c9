//! A guest's network cards and disks, and their places in the machine: the same definition for the command line and for
//! devices that come while the guest runs.
//!
//! Without ports they sit on the root bus, and stay for as long as the machine exists. With ports each has a PCI Express
//! port of its own, so it can come and go. Ports are part of the machine whether or not a device is behind them.

use std::{fmt::Write as _, os::fd::OwnedFd};

use serde_json::{Map, Value, json};

use crate::video::VIDEO_BYTES;

/// Maximum number of network cards per machine.
pub const NICS_MAX: usize = 8;
/// Maximum number of disks per machine.
pub const DISKS_MAX: usize = 8;

/// Number of drives for discs in a machine with a screen.
pub const DISC_DRIVES: u8 = 2;

/// PCI slots of the video card and of the controller for the pointer.
const VIDEO_SLOT: usize = 0x1;
const USB_SLOT: usize = 0x2;
/// PCI slot of the channels to programs in the guest.
const CHANNELS_SLOT: usize = 0x6;
/// PCI slot of the first network card on the root bus; the others follow. The slots below it belong to the chipset and
/// to Pollux's own devices.
const FIRST_NIC_SLOT: usize = 0x8;
/// PCI slot of the first disk.
const FIRST_DISK_SLOT: usize = FIRST_NIC_SLOT + NICS_MAX;
/// PCI slots of the ports: disks, then network cards, eight in each. The slots above belong to the chipset.
const PORT_SLOTS: [(&str, usize); 2] =
    [("disk", FIRST_DISK_SLOT + DISKS_MAX), ("nic", FIRST_DISK_SLOT + DISKS_MAX + 1)];
/// A PCI slot has this many functions.
const FUNCTIONS: usize = 8;
const _: () = assert!(NICS_MAX <= FUNCTIONS && DISKS_MAX <= FUNCTIONS);

/// A network card: its address, and the TAP that its frames go through. If that has offload headers, the card offers its
/// guest to make checksums and segments, and its state loads only into a card that does, too.
#[derive(Debug)]
pub struct NicFd {
    /// Its place among the network cards, below [`NICS_MAX`]. Must be equal on both sides of a move.
    pub at: usize,
    /// Address, six hexadecimal bytes with colons.
    pub mac: String,
    /// The TAP.
    pub tap: OwnedFd,
    /// The MTU that the card reports to the guest, in bytes. `None`: it reports none, which makes it a different
    /// device. Must be equal on both sides of a move.
    pub mtu: Option<u16>,
}

/// A disk: the serial number that the guest sees, and the socket for its requests, a connected `AF_UNIX` stream.
///
/// An NBD server must be at the other end when QEMU starts: QEMU asks it for the size before it answers a command. A
/// failed request is parked in the device and the guest is paused ([`crate::Status::DiskFailed`]); `cont` issues the
/// request again, also on another node (safety rule 16).
#[derive(Debug)]
pub struct DiskFd {
    /// Its place among the disks, below [`DISKS_MAX`]. Must be equal on both sides of a move.
    pub at: usize,
    /// Its serial number in the guest: 1 to 20 letters, digits and `-_.`. Must be equal on both sides of a move.
    pub serial: String,
    /// QEMU's end of the connection.
    pub socket: OwnedFd,
}

/// A disc: its drive, and a socket as for a [disk](DiskFd), which is only read.
#[derive(Debug)]
pub struct DiscFd {
    /// Its drive, below [`DISC_DRIVES`].
    pub drive: u8,
    /// QEMU's end of the connection.
    pub socket: OwnedFd,
}

/// Options of the virtio devices of a machine that its guest does not notice. Both sides of a move may have others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VirtioOptions {
    /// Leaves the registers of 1,024 possible queues out of each device's state, which would be most of the work of a save.
    /// They only matter while a driver sets the device up ([`crate::being_set_up`]). QEMU 10.1 and later always saves them.
    pub short_states: bool,
    /// A vCPU that notifies a device does the device's work itself, instead of waking QEMU's main thread by an eventfd. QEMU
    /// removes these eventfds at each stop and adds them again, which is a fifth of a pause in lockstep.
    pub without_ioeventfd: bool,
    /// QEMU has UDP tunnel offloads (10.2 and later), which are to stay off: packet sockets do not carry them.
    pub without_tunnel_offloads: bool,
}

/// A device as QEMU takes it.
pub(crate) struct Device {
    driver: &'static str,
    properties: Vec<(&'static str, Value)>,
}

impl Device {
    fn new(driver: &'static str, properties: impl IntoIterator<Item = (&'static str, Value)>) -> Self {
        Self { driver, properties: properties.into_iter().collect() }
    }

    /// A virtio device with these options.
    fn virtio(
        driver: &'static str,
        VirtioOptions { short_states, without_ioeventfd, .. }: VirtioOptions,
        properties: impl IntoIterator<Item = (&'static str, Value)>,
    ) -> Self {
        let off = [without_ioeventfd.then_some("ioeventfd"), short_states.then_some(MIGRATE_EXTRA)];
        Self::new(driver, properties.into_iter().chain(off.into_iter().flatten().map(|name| (name, json!(false)))))
    }

    /// For `-device`.
    pub(crate) fn words(&self) -> String {
        let mut words = self.driver.to_owned();
        for (name, value) in &self.properties {
            let written = match value {
                Value::String(text) => write!(words, ",{name}={text}"),
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
                    write!(words, ",{name}={value}")
                }
            };
            let Ok(()) = written else { unreachable!("a string takes everything") };
        }
        words
    }

    /// For `device_add`.
    pub(crate) fn arguments(&self) -> Value {
        let driver = [("driver".to_owned(), json!(self.driver))];
        let properties = self.properties.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
        Value::Object(driver.into_iter().chain(properties).collect::<Map<_, _>>())
    }
}

/// The property behind [`VirtioOptions::short_states`].
pub(crate) const MIGRATE_EXTRA: &str = "migrate-extra";
/// The properties behind [`VirtioOptions::without_tunnel_offloads`].
pub(crate) const TUNNEL_OFFLOADS: [&str; 4] = ["host_tunnel", "host_tunnel_csum", "guest_tunnel", "guest_tunnel_csum"];

/// The channels to programs in the guest.
pub(crate) fn channels(virtio: VirtioOptions) -> Device {
    let properties =
        [("id", json!("channels")), ("max_ports", json!(2)), ("addr", json!(format!("{CHANNELS_SLOT:#x}")))];
    Device::virtio("virtio-serial-pci", virtio, properties)
}

/// The video card, and a pointer that reports its position instead of movements. Every installer has drivers for them.
pub(crate) fn screen() -> [Device; 3] {
    let at = |slot: usize| ("addr", json!(format!("{slot:#x}")));
    [
        Device::new("VGA", [at(VIDEO_SLOT), ("vgamem_mb", json!(VIDEO_BYTES >> 20))]),
        Device::new("qemu-xhci", [("id", json!("usb")), at(USB_SLOT)]),
        Device::new("usb-tablet", [("bus", json!("usb.0"))]),
    ]
}

/// A drive on the chipset's SATA controller. The firmware tries it after the first disk.
pub(crate) fn disc_drive(drive: u8, has_disc: bool) -> Device {
    let properties = [
        ("id", json!(disc_id(drive))),
        ("bus", json!(format!("ide.{drive}"))),
        ("bootindex", json!(drive + 1)),
        ("rerror", json!("stop")),
    ];
    Device::new("ide-cd", properties.into_iter().chain(has_disc.then(|| ("drive", json!(disc_node(drive))))))
}

pub(crate) fn disc_id(drive: u8) -> String {
    format!("cd{drive}")
}

pub(crate) fn disc_node(drive: u8) -> String {
    format!("disc{drive}")
}

/// The ports of a machine that has them.
pub(crate) fn ports() -> Vec<Device> {
    let port = |(chassis, (what, slot, function)): (usize, (&str, usize, usize))| {
        let mut properties = vec![
            ("id", json!(format!("{what}-port{function}"))),
            ("bus", json!("pcie.0")),
            ("addr", json!(format!("{slot:#x}.{function}"))),
            ("chassis", json!(chassis + 1)),
            // Nothing behind it needs any, and there is not enough for all.
            ("io-reserve", json!(0)),
        ];
        if function == 0 {
            properties.push(("multifunction", json!("on")));
        }
        Device::new("pcie-root-port", properties)
    };
    let all = PORT_SLOTS.into_iter().flat_map(|(what, slot)| (0..FUNCTIONS).map(move |at| (what, slot, at)));
    all.enumerate().map(port).collect()
}

pub(crate) fn nic(nic: &NicFd, ports: bool, virtio: VirtioOptions) -> Device {
    let NicFd { at, mac, mtu, .. } = nic;
    let mut properties = vec![
        ("id", json!(nic_id(*at))),
        ("netdev", json!(format!("net{at}"))),
        ("mac", json!(mac)),
        place("nic", *at, FIRST_NIC_SLOT, ports),
        // Packet sockets do not carry UDP that is still to be cut into fragments.
        ("host_ufo", json!(false)),
        ("guest_ufo", json!(false)),
        ("romfile", json!("")),
    ];
    if virtio.without_tunnel_offloads {
        properties.extend(TUNNEL_OFFLOADS.map(|name| (name, json!(false))));
    }
    properties.extend(mtu.map(|mtu| ("host_mtu", json!(mtu))));
    Device::virtio("virtio-net-pci", virtio, properties)
}

pub(crate) fn disk(disk: &DiskFd, ports: bool, virtio: VirtioOptions) -> Device {
    let DiskFd { at, serial, .. } = disk;
    Device::virtio(
        "virtio-blk-pci",
        virtio,
        [
            ("id", json!(disk_id(*at))),
            ("drive", json!(format!("disk{at}"))),
            place("disk", *at, FIRST_DISK_SLOT, ports),
            ("serial", json!(serial)),
            ("werror", json!("stop")),
            ("rerror", json!("stop")),
        ],
    )
}

pub(crate) fn nic_id(at: usize) -> String {
    format!("nic{at}")
}

pub(crate) fn disk_id(at: usize) -> String {
    format!("vd{at}")
}

fn place(what: &str, at: usize, first: usize, ports: bool) -> (&'static str, Value) {
    if ports { ("bus", json!(format!("{what}-port{at}"))) } else { ("addr", json!(format!("{:#x}", first + at))) }
}
