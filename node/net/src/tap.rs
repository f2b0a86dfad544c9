//! A TAP: the port of a bridge through which a guest's frames pass. It is not persistent: when its file closes, even
//! because a process was killed, the interface disappears and the bridge forgets it.

use std::{
    fs::File,
    io::{self, IoSliceMut},
    os::fd::{AsFd, BorrowedFd},
};

use pollux_wire::id::{MacAddr, VmId};
use rustix::io::Errno;
use tokio::io::{Interest, unix::AsyncFd};

use crate::{
    bridge_mtu::{self, BRIDGE_PORTS_MAX, BridgeMtu, MTU_DEFAULT, bridge_mtu, bridges},
    netlink::{self, NetInterfaceSettingsPatch},
    offload_header::{FRAME_BYTES_MAX, FRAME_BYTES_MIN, OFFLOAD_BYTES, with_empty_header},
    sys::{self, NAME_BYTES_MAX},
    vlans::VlanConfig,
};

/// Prefix of a TAP's own MAC: locally administered, and as high as possible. A bridge without a fixed address takes the
/// lowest of its ports', so adding or removing a TAP never changes it.
const ADDRESS_PREFIX: [u8; 3] = [0xfe, b'p', b'x'];
/// Bytes a frame may have beyond its header and the MTU: two VLAN tags. The kernel takes the outer one out before it
/// measures.
const VLAN_TAGS_BYTES: usize = 8;

/// A TAP attached to a bridge and up. Frames written to it enter the bridge; frames the bridge sends to it are read.
#[derive(Debug)]
pub struct Tap {
    name: String,
    index: u32,
    bridge: String,
    mtu: u32,
    vlans: VlanConfig,
    file: AsyncFd<File>,
}

/// The kernel's view of a TAP.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TapStatus {
    /// Frames for the guest that were dropped because nobody read them.
    pub(crate) dropped: u64,
    /// The bridge blocks all traffic of this port, temporarily or permanently.
    pub(crate) blocked: bool,
}

/// The result of checking a TAP's attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TapAttachmentStatus {
    OnBridge,
    /// On no bridge, or in other VLANs than its own; it has been restored.
    BackOnBridge,
    /// Nowhere: somebody has deleted it.
    Gone,
}

/// There is no TAP; nothing of it was left behind.
#[derive(Debug, thiserror::Error)]
pub enum TapCreateError {
    /// The name does not fit.
    #[error("'{name}' is not a valid interface name: 1 to {max} bytes, no '/' and no white space", max = NAME_BYTES_MAX)]
    BadName { name: String },
    /// The bridge is not there.
    #[error(
        "the bridge '{bridge}' is not on this host; create it with `ip link add {bridge} type bridge` and `ip link \
         set {bridge} up`, or choose another{}", bridge_hint(.bridges)
    )]
    NoBridge { bridge: String, bridges: Vec<String> },
    /// The interface is something else.
    #[error("'{bridge}' is a network interface of this host, but not a bridge{}", bridge_hint(.bridges))]
    NotABridge { bridge: String, bridges: Vec<String> },
    /// The bridge has no free port.
    #[error("the bridge has no port for '{name}': Linux allows {BRIDGE_PORTS_MAX}; move VMs to another bridge or host")]
    BridgeFull { name: String },
    /// Someone else has an interface of that name.
    #[error("the interface '{name}' already exists; stop the process that owns it, or run `ip link delete {name}`")]
    Busy { name: String },
    /// The process may not make interfaces.
    #[error("creating the TAP '{name}' needs CAP_NET_ADMIN in this network namespace; run as root")]
    NotPermitted { name: String },
    /// The kernel has no TAPs.
    #[error("creating the TAP '{name}' needs /dev/net/tun, which is missing; load it with `modprobe tun`")]
    NoTunDevice { name: String },
    /// The MTU of the bridge, or of one of its ports, is too small.
    #[error(
        "the bridge '{bridge}' is limited to {carried} bytes by the MTU of '{by}', but a NIC needs {mtu}; run `ip \
         link set {by} mtu {mtu}` if the network supports it, or lower the NIC's MTU"
    )]
    MtuTooSmall { bridge: String, by: String, carried: u32, mtu: u32 },
    /// The bridge would ignore the VLANs of the port.
    #[error(
        "the bridge '{bridge}' does not filter VLANs, but a NIC uses them; use a bridge that does (`vlan_filtering \
         1`), or one bridge for each VLAN"
    )]
    NoFiltering { bridge: String },
    /// The kernel does not take such an MTU.
    #[error("the TAP '{name}' cannot have an MTU of {mtu} bytes")]
    BadMtu { name: String, mtu: u32, source: io::Error },
    /// Nothing passes through it.
    #[error("the interface '{name}' is down; `ip link set {name} up`")]
    Down { name: String },
    /// The bridge lets nothing pass between it and the network.
    #[error(
        "the bridge '{bridge}' is not forwarding for '{name}' yet: the spanning tree protocol blocks new ports for \
         twice the forward delay"
    )]
    Blocked { name: String, bridge: String },
    /// Anything else the kernel refused.
    #[error("{what} failed for the TAP '{name}'")]
    Kernel { name: String, what: &'static str, source: io::Error },
}

fn bridge_hint(bridges: &[String]) -> String {
    if bridges.is_empty() { String::new() } else { format!(" (available: {})", bridges.join(", ")) }
}

/// The name of the TAP of NIC number `nic` of `vm`: `px12n0`.
///
/// # Errors
/// The numbers are too long for an interface's name, which is beyond 9,999,999,999 VMs ever made.
pub fn tap_name(vm: VmId, nic: u8) -> Result<String, TapCreateError> {
    let name = format!("px{}n{nic}", vm.0);
    if name.len() > NAME_BYTES_MAX { Err(TapCreateError::BadName { name }) } else { Ok(name) }
}

impl Tap {
    /// Creates the TAP `name` in the calling thread's network namespace, attaches it to `bridge` with an MTU of `mtu`
    /// bytes, and brings it up. The bridge's MTU is checked unless `mtu` is [`MTU_DEFAULT`].
    ///
    /// # Errors
    /// See [`TapCreateError`].
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn open(name: &str, bridge: &str, mtu: u32) -> Result<Self, TapCreateError> {
        Self::open_with_vlans(name, bridge, mtu, VlanConfig::default())
    }

    /// The same in these VLANs, and at no moment in another.
    ///
    /// # Errors
    /// See [`TapCreateError`].
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn open_with_vlans(name: &str, bridge: &str, mtu: u32, vlans: VlanConfig) -> Result<Self, TapCreateError> {
        let valid = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b'%';
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(valid) {
            return Err(TapCreateError::BadName { name: name.to_owned() });
        }

        let failed = |what| move |source| TapCreateError::Kernel { name: name.to_owned(), what, source };
        let bridge_index = find_bridge(name, bridge, mtu, &vlans)?;
        let file = sys::create_tap(name, true).map_err(|source| classify_error(name, source))?;
        sys::enable_offloads(&file).map_err(failed("enabling offloads"))?;
        let index = netlink::index_of(name).map_err(failed("finding the new interface"))?;

        // Before it is up, so that the host never sends on it. Not needed on a kernel without IPv6.
        let no_ipv6 = NetInterfaceSettingsPatch { no_ipv6_address: true, ..NetInterfaceSettingsPatch::default() };
        if let Err(error) = netlink::set_link(index, no_ipv6) {
            tracing::debug!(tap = name, %error, "the TAP keeps its IPv6 settings");
        }
        let identity = NetInterfaceSettingsPatch {
            address: Some(own_address(name)),
            mtu: Some(mtu),
            ..NetInterfaceSettingsPatch::default()
        };
        netlink::set_link(index, identity).map_err(|source| TapCreateError::BadMtu {
            name: name.to_owned(),
            mtu,
            source,
        })?;

        let file = sys::watch(file).map_err(failed("watching the file"))?;
        let tap = Self { name: name.to_owned(), index, bridge: bridge.to_owned(), mtu, vlans, file };
        tap.attach(bridge_index)?;
        Ok(tap)
    }

    /// Joins the bridge with this number, which keeps its MTU. By itself it would adopt that of its smallest port, for
    /// the host too.
    fn attach(&self, bridge: u32) -> Result<(), TapCreateError> {
        let failed = |what| move |source| TapCreateError::Kernel { name: self.name.clone(), what, source };
        let bridge_mtu = || Ok(netlink::link(&self.bridge)?.map(|link| link.mtu));
        let mtu_before = bridge_mtu().map_err(failed("looking for the bridge"))?;
        self.join(bridge)?;
        if bridge_mtu().map_err(failed("looking for the bridge"))? < mtu_before {
            let restore = NetInterfaceSettingsPatch { mtu: mtu_before, ..NetInterfaceSettingsPatch::default() };
            netlink::set_link(bridge, restore).map_err(failed("keeping the MTU of the bridge"))?;
        }
        Ok(())
    }

    /// Makes it a port of the bridge with this number, and sets it up. A bridge puts a new port into its default VLAN,
    /// so a port with VLANs of its own is down until it has them.
    fn join(&self, bridge: u32) -> Result<(), TapCreateError> {
        let failed = |what| move |source| TapCreateError::Kernel { name: self.name.clone(), what, source };
        let attach = NetInterfaceSettingsPatch {
            bridge: Some(bridge),
            up: self.vlans.is_empty(),
            ..NetInterfaceSettingsPatch::default()
        };
        let attach_failed = |error: io::Error| {
            if error.raw_os_error() == Some(rustix::io::Errno::XFULL.raw_os_error()) {
                return TapCreateError::BridgeFull { name: self.name.clone() };
            }
            failed("attaching to the bridge")(error)
        };
        if self.vlans.is_empty() {
            return netlink::set_link(self.index, attach).map_err(attach_failed);
        }

        netlink::detach(self.index).map_err(failed("bringing the interface down"))?;
        netlink::set_link(self.index, attach).map_err(attach_failed)?;
        let up = NetInterfaceSettingsPatch { up: true, ..NetInterfaceSettingsPatch::default() };
        let set = netlink::set_vlan_entries(self.index, &self.vlans.entries())
            .and_then(|()| netlink::set_link(self.index, up));
        if set.is_err() {
            // So that the next check retries. It is down in any case.
            let _ = netlink::detach(self.index);
        }
        set.map_err(failed("setting the VLANs"))
    }

    /// Reattaches it if it is on no bridge, as after its bridge was recreated. A move to another bridge is taken as
    /// deliberate. If it has lost its VLANs they are restored, or it stays detached.
    ///
    /// # Errors
    /// See [`TapCreateError`].
    pub(crate) fn reattach(&self) -> Result<TapAttachmentStatus, TapCreateError> {
        let failed = |what| move |source| TapCreateError::Kernel { name: self.name.clone(), what, source };
        let Some(link) = netlink::link(&self.name).map_err(failed("querying the interface"))? else {
            return Ok(TapAttachmentStatus::Gone);
        };
        if link.index != self.index {
            // Another interface has taken its name.
            return Ok(TapAttachmentStatus::Gone);
        }

        if link.master.is_none() {
            return self.restore();
        }
        if self.has_lost_vlans(&link).map_err(failed("querying the VLANs"))? {
            // Detach it first: if its VLANs cannot be restored, it must not stay in others.
            netlink::detach(self.index).map_err(failed("bringing the interface down"))?;
            return self.restore();
        }

        self.check_up(&link)?;
        Ok(TapAttachmentStatus::OnBridge)
    }

    fn restore(&self) -> Result<TapAttachmentStatus, TapCreateError> {
        let bridge_index = find_bridge(&self.name, &self.bridge, self.mtu, &self.vlans)?;
        self.attach(bridge_index)?;
        Ok(TapAttachmentStatus::BackOnBridge)
    }

    /// True if it is up on its own bridge, but not confined to its VLANs: it was reattached, or filtering was disabled.
    fn has_lost_vlans(&self, tap: &netlink::NetInterfaceInfo) -> io::Result<bool> {
        if self.vlans.is_empty() || !tap.up {
            return Ok(false);
        }
        let Some(bridge) = netlink::link(&self.bridge)? else { return Ok(false) };
        if tap.master != Some(bridge.index) {
            return Ok(false);
        }
        Ok(!bridge.filters_vlans() || !self.vlans.matches(&netlink::vlan_entries(self.index)?))
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    pub(crate) fn vlans(&self) -> &VlanConfig {
        &self.vlans
    }

    /// Checks that frames pass between it and its bridge. Either may be down deliberately, so neither is brought up
    /// again.
    fn check_up(&self, tap: &netlink::NetInterfaceInfo) -> Result<(), TapCreateError> {
        let down = |name: &str| TapCreateError::Down { name: name.to_owned() };
        if !tap.up {
            return Err(down(&self.name));
        }
        if let Ok(Some(bridge)) = netlink::link(&self.bridge)
            && tap.master == Some(bridge.index)
            && !bridge.up
        {
            return Err(down(&self.bridge));
        }
        if tap.blocked {
            return Err(TapCreateError::Blocked { name: self.name.clone(), bridge: self.bridge.clone() });
        }
        Ok(())
    }

    /// Recreates it after it was deleted.
    ///
    /// # Errors
    /// As [`Tap::open`].
    pub(crate) fn recreate(&self) -> Result<Self, TapCreateError> {
        Self::open_with_vlans(&self.name, &self.bridge, self.mtu, self.vlans.clone())
    }

    /// The largest frame that it carries, in bytes: by the rule by which the kernel forwards to it.
    pub(crate) fn frame_bytes_max(&self) -> usize {
        let bytes = usize::try_from(self.mtu).unwrap_or(usize::MAX).saturating_add(FRAME_BYTES_MIN + VLAN_TAGS_BYTES);
        bytes.min(FRAME_BYTES_MAX)
    }

    /// Queries the kernel; the default if the interface is gone.
    pub(crate) fn status(name: &str) -> TapStatus {
        let Ok(Some(link)) = netlink::link(name) else { return TapStatus::default() };
        TapStatus { dropped: link.tx_dropped, blocked: link.blocked }
    }

    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// The host's own address on this interface.
    pub(crate) fn own_address(&self) -> MacAddr {
        MacAddr(own_address(&self.name))
    }

    /// The interface's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Reads the next frame the bridge sent here, without its offload header, and waits for it.
    ///
    /// # Errors
    /// The interface is gone.
    pub async fn recv(&self, frame: &mut [u8]) -> io::Result<usize> {
        let mut header = [0; OFFLOAD_BYTES];
        let mut parts = [IoSliceMut::new(&mut header), IoSliceMut::new(frame)];
        let read = self.file.async_io(Interest::READABLE, |file| Ok(rustix::io::readv(file, &mut parts)?)).await?;
        Ok(read.saturating_sub(OFFLOAD_BYTES))
    }

    /// Puts one frame without an offload header onto the bridge, and waits until the kernel takes it.
    ///
    /// # Errors
    /// The interface is gone or down, or the frame is no frame.
    pub async fn send(&self, frame: &[u8]) -> io::Result<()> {
        let frame = with_empty_header(frame);
        self.file.async_io(Interest::WRITABLE, |_| self.try_send(&frame)).await
    }

    /// Waits until there may be a frame to read.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        // Readiness is not cleared here; the next read does that.
        self.file.readable().await.map(drop)
    }

    /// The next frame with its offload header, if there is one.
    pub(crate) fn try_recv(&self, frame: &mut [u8]) -> io::Result<usize> {
        self.file.try_io(Interest::READABLE, |file| Ok(rustix::io::read(file, &mut *frame)?))
    }

    /// Sends one frame with its offload header, without waiting. A TAP never accepts part of a frame.
    pub(crate) fn try_send(&self, frame: &[u8]) -> io::Result<()> {
        Ok(rustix::io::write(self.file.get_ref(), frame).map(drop)?)
    }
}

/// The bridge's index, provided it supports the MTU, and filters VLANs if any are used.
fn find_bridge(name: &str, bridge: &str, mtu: u32, vlans: &VlanConfig) -> Result<u32, TapCreateError> {
    let failed = |source| TapCreateError::Kernel { name: name.to_owned(), what: "looking for the bridge", source };
    let bridge = bridge.to_owned();
    let link = match netlink::link(&bridge).map_err(failed)? {
        Some(link) if link.is_bridge() => link,
        Some(_) => return Err(TapCreateError::NotABridge { bridge, bridges: bridges().map_err(failed)? }),
        None => return Err(TapCreateError::NoBridge { bridge, bridges: bridges().map_err(failed)? }),
    };
    if mtu != MTU_DEFAULT
        && let Some(BridgeMtu { mtu: carried, limited_by }) = bridge_mtu(&bridge).map_err(failed)?
        && carried < mtu
    {
        return Err(TapCreateError::MtuTooSmall { bridge, by: limited_by, carried, mtu });
    }
    if !vlans.is_empty() && !link.filters_vlans() {
        return Err(TapCreateError::NoFiltering { bridge });
    }
    Ok(link.index)
}

fn classify_error(name: &str, source: io::Error) -> TapCreateError {
    let name = name.to_owned();
    match Errno::from_io_error(&source) {
        Some(Errno::BUSY | Errno::EXIST) => TapCreateError::Busy { name },
        Some(Errno::PERM | Errno::ACCESS) => TapCreateError::NotPermitted { name },
        Some(Errno::NOENT | Errno::NODEV | Errno::NXIO) => TapCreateError::NoTunDevice { name },
        _ => TapCreateError::Kernel { name, what: "creating the interface", source },
    }
}

/// Tells whether an interface is the TAP of a guest on this host.
pub(crate) fn is_guest_tap(link: &netlink::NetInterfaceInfo) -> bool {
    let Some(numbers) = link.name.strip_prefix("px") else { return false };
    let Some((vm, nic)) = numbers.split_once('n') else { return false };
    vm.parse::<u64>().is_ok() && nic.parse::<u64>().is_ok() && link.kind.as_deref() == Some(bridge_mtu::TAP)
}

/// An address for the host's side of the TAP. Nothing is ever sent to or from it; it only has to differ between the
/// TAPs of one bridge, and FNV-1a over their names does that well enough.
fn own_address(name: &str) -> [u8; 6] {
    const FNV_OFFSET: u32 = 0x811c_9dc5;
    const FNV_PRIME: u32 = 0x0100_0193;
    let hash = name.bytes().fold(FNV_OFFSET, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(FNV_PRIME));
    let mut address = [0; 6];
    address[..3].copy_from_slice(&ADDRESS_PREFIX);
    address[3..].copy_from_slice(&hash.to_be_bytes()[1..]);
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tap_name_encodes_vm_and_nic() {
        assert_eq!(tap_name(VmId(7), 0).unwrap(), "px7n0");
        assert_eq!(tap_name(VmId(9_999_999_999), 15).unwrap(), "px9999999999n15");
        assert!(matches!(tap_name(VmId(u64::MAX), 0), Err(TapCreateError::BadName { .. })));
    }

    #[test]
    fn tap_address_is_unique_local_unicast() {
        let address = own_address("px1n0");

        assert_eq!(address[0] & 0b11, 0b10, "locally administered, not multicast");
        assert_ne!(address, own_address("px2n0"));
    }
}
