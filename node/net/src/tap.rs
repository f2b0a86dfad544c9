//! A TAP: the port of a bridge through which a guest's frames pass. Non-persistent, so that it cannot outlive its
//! owner: when the file closes, on purpose or because the process was killed, the interface disappears and the bridge
//! forgets it.

use std::{
    fs::File,
    io::{self, IoSliceMut},
};

use pollux_wire::id::{MacAddr, VmId};
use rustix::io::Errno;
use tokio::io::{Interest, unix::AsyncFd};

use crate::{
    bridge::{self, BRIDGE, Carried, MTU_DEFAULT, bridges, carried},
    frames::{FRAME_BYTES_MAX, FRAME_BYTES_MIN, OFFLOAD_BYTES, plain},
    netlink::{self, Change},
    sys::{self, NAME_BYTES_MAX},
    vlans::Vlans,
};

/// The first bytes of a TAP's own address: locally administered, and the highest there are. A bridge without a fixed
/// address takes the lowest of its ports', so a TAP that comes or goes never changes it.
const ADDRESS_PREFIX: [u8; 3] = [0xfe, b'p', b'x'];
/// Bytes a frame may have beyond its header and the MTU: two VLAN tags. The kernel takes the outer one out before it measures.
const VLAN_TAGS_BYTES: usize = 8;

/// A TAP attached to a bridge and up. Frames written to it enter the bridge; frames the bridge sends to it are read.
#[derive(Debug)]
pub struct Tap {
    name: String,
    index: u32,
    bridge: String,
    mtu: u32,
    vlans: Vlans,
    file: AsyncFd<File>,
}

/// The kernel's view of a TAP.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Status {
    /// Frames for the guest that were dropped because nobody read them.
    pub(crate) dropped: u64,
    /// The bridge blocks all traffic of this port, for now or for good.
    pub(crate) held_back: bool,
}

/// The place where a TAP was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// On a bridge.
    OnBridge,
    /// On no bridge, or in other VLANs than its own; it has been restored.
    BackOnBridge,
    /// Nowhere: somebody has deleted it.
    Gone,
}

/// There is no TAP; nothing of it was left behind.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    /// The name does not fit.
    #[error("'{name}' cannot name a network interface: 1 to {max} bytes, no '/' and no white space", max = NAME_BYTES_MAX)]
    BadName {
        /// The name asked for.
        name: String,
    },
    /// The bridge is not there.
    #[error(
        "the bridge '{bridge}' is not on this host; make it with `ip link add {bridge} type bridge` and \
         `ip link set {bridge} up`, or name another{}", known(.bridges)
    )]
    NoBridge {
        /// The bridge asked for.
        bridge: String,
        /// Those there are.
        bridges: Vec<String>,
    },
    /// The interface is something else.
    #[error("'{bridge}' is a network interface of this host, but not a bridge{}", known(.bridges))]
    NotABridge {
        /// The interface asked for.
        bridge: String,
        /// The bridges there are.
        bridges: Vec<String>,
    },
    /// Someone else has an interface of that name.
    #[error("the interface '{name}' is there already; end the process that has it, or `ip link delete {name}`")]
    Busy {
        /// The name asked for.
        name: String,
    },
    /// The process may not make interfaces.
    #[error("making the TAP '{name}' needs CAP_NET_ADMIN in this network namespace; run as root")]
    NotPermitted {
        /// The name asked for.
        name: String,
    },
    /// The kernel has no TAPs.
    #[error("making the TAP '{name}' needs /dev/net/tun, which is not there; load it with `modprobe tun`")]
    NoTunDevice {
        /// The name asked for.
        name: String,
    },
    /// The bridge, or a port of it, carries smaller frames only.
    #[error(
        "the bridge '{bridge}' carries frames of {carried} bytes, by the MTU of '{by}', and a network card asks for {mtu}; \
         `ip link set {by} mtu {mtu}` where the network behind it carries them, or make the card's MTU smaller"
    )]
    Narrow {
        /// The bridge asked for.
        bridge: String,
        /// The interface that carries no more.
        by: String,
        /// The largest payload it carries, in bytes.
        carried: u32,
        /// The MTU asked for, in bytes.
        mtu: u32,
    },
    /// The bridge would ignore the VLANs of the port.
    #[error(
        "the bridge '{bridge}' does not filter VLANs, and a network card has some; use a bridge that does (`vlan_filtering 1`), or \
         one bridge for each VLAN"
    )]
    NoFiltering {
        /// The bridge asked for.
        bridge: String,
    },
    /// The kernel does not take such an MTU.
    #[error("the TAP '{name}' cannot have an MTU of {mtu} bytes")]
    BadMtu {
        /// The name asked for.
        name: String,
        /// The MTU asked for, in bytes.
        mtu: u32,
        /// The error from the kernel.
        #[source]
        source: io::Error,
    },
    /// Nothing passes through it.
    #[error("the interface '{name}' is down; `ip link set {name} up`")]
    Down {
        /// The TAP, or its bridge.
        name: String,
    },
    /// The bridge lets nothing pass between it and the network.
    #[error(
        "the bridge '{bridge}' lets nothing of '{name}' pass yet: it speaks the spanning tree protocol, which keeps new ports back for \
         twice its forward delay"
    )]
    HeldBack {
        /// The TAP.
        name: String,
        /// Its bridge.
        bridge: String,
    },
    /// Anything else the kernel refused.
    #[error("{what} failed for the TAP '{name}'")]
    Kernel {
        /// The name asked for.
        name: String,
        /// The step that failed.
        what: &'static str,
        /// The error from the kernel.
        #[source]
        source: io::Error,
    },
}

fn known(bridges: &[String]) -> String {
    if bridges.is_empty() { String::new() } else { format!(" (there are: {})", bridges.join(", ")) }
}

/// The name of the TAP of NIC number `nic` of `vm`: `px12n0`.
///
/// # Errors
/// The numbers are too long for an interface's name, which is beyond 9,999,999,999 VMs ever made.
pub fn tap_name(vm: VmId, nic: u8) -> Result<String, TapError> {
    let name = format!("px{}n{nic}", vm.0);
    if name.len() > NAME_BYTES_MAX { Err(TapError::BadName { name }) } else { Ok(name) }
}

impl Tap {
    /// Makes the TAP `name` in the calling thread's network namespace, attaches it to `bridge` with an MTU of `mtu` bytes,
    /// and sets it up. A bridge is asked whether it carries that unless it is [`MTU_DEFAULT`], which goes without saying.
    ///
    /// # Errors
    /// See [`TapError`].
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn open(name: &str, bridge: &str, mtu: u32) -> Result<Self, TapError> {
        Self::open_in(name, bridge, mtu, Vlans::default())
    }

    /// The same in these VLANs, and at no moment in another.
    ///
    /// # Errors
    /// See [`TapError`].
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn open_in(name: &str, bridge: &str, mtu: u32, vlans: Vlans) -> Result<Self, TapError> {
        let valid = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b'%';
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(valid) {
            return Err(TapError::BadName { name: name.to_owned() });
        }
        let failed = |what| move |source| TapError::Kernel { name: name.to_owned(), what, source };
        let bridge_index = find_bridge(name, bridge, mtu, &vlans)?;
        let file = sys::make_tap(name, true).map_err(|source| refine(name, source))?;
        sys::take_offloads(&file).map_err(failed("switching offloads on"))?;
        let made = netlink::link(name)
            .and_then(|link| link.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound)))
            .map_err(failed("finding the new interface"))?;

        // Before it is up: it should not speak for itself, not even once. A kernel without IPv6 has nothing to silence.
        let silence = Change { no_ipv6_address: true, ..Change::default() };
        if let Err(error) = netlink::change(made.index, silence) {
            tracing::debug!(tap = name, %error, "the TAP keeps its IPv6 settings");
        }
        let identity = Change { address: Some(own_address(name)), mtu: Some(mtu), ..Change::default() };
        netlink::change(made.index, identity).map_err(|source| TapError::BadMtu {
            name: name.to_owned(),
            mtu,
            source,
        })?;

        let file = sys::watch(file).map_err(failed("watching the file"))?;
        let tap = Self { name: name.to_owned(), index: made.index, bridge: bridge.to_owned(), mtu, vlans, file };
        tap.attach(bridge_index).map(|()| tap)
    }

    /// Makes it a port of the bridge with this number, and sets it up. A bridge puts a new port into its default VLAN, so a port
    /// with VLANs of its own is down until it has them.
    fn attach(&self, bridge: u32) -> Result<(), TapError> {
        let failed = |what| move |source| TapError::Kernel { name: self.name.clone(), what, source };
        let attach = Change { bridge: Some(bridge), up: self.vlans.is_empty(), ..Change::default() };
        if self.vlans.is_empty() {
            return netlink::change(self.index, attach).map_err(failed("attaching to the bridge"));
        }
        netlink::detach(self.index).map_err(failed("switching it off"))?;
        netlink::change(self.index, attach).map_err(failed("attaching to the bridge"))?;
        let up = Change { up: true, ..Change::default() };
        let set =
            netlink::set_members(self.index, &self.vlans.members()).and_then(|()| netlink::change(self.index, up));
        if set.is_err() {
            // So that the next look tries again. It is down in any case.
            let _ = netlink::detach(self.index);
        }
        set.map_err(failed("setting the VLANs"))
    }

    /// Puts it back on its bridge if it is on none any more: whoever deletes a bridge and makes it again leaves its ports behind. On
    /// another bridge it is because somebody wants it there. One that has lost its VLANs gets them again, or stays off its bridge.
    ///
    /// # Errors
    /// See [`TapError`].
    pub(crate) fn reattach(&self) -> Result<Place, TapError> {
        let failed = |what| move |source| TapError::Kernel { name: self.name.clone(), what, source };
        match netlink::link(&self.name).map_err(failed("looking at the interface"))? {
            Some(link) if link.index != self.index => Ok(Place::Gone),
            Some(link) if link.master.is_none() => self.restore(),
            Some(link) if self.has_lost_vlans(&link).map_err(failed("looking at the VLANs"))? => {
                netlink::detach(self.index).map_err(failed("switching it off"))?;
                self.restore()
            }
            Some(link) => self.is_up(&link).map(|()| Place::OnBridge),
            None => Ok(Place::Gone),
        }
    }

    fn restore(&self) -> Result<Place, TapError> {
        self.attach(find_bridge(&self.name, &self.bridge, self.mtu, &self.vlans)?).map(|()| Place::BackOnBridge)
    }

    /// True if it is up on its own bridge, and that does not keep it in its VLANs: somebody has attached it anew, or has
    /// switched the filtering off.
    fn has_lost_vlans(&self, tap: &netlink::Link) -> io::Result<bool> {
        if self.vlans.is_empty() || !tap.up {
            return Ok(false);
        }
        let Some(bridge) = netlink::link(&self.bridge)?.filter(|bridge| Some(bridge.index) == tap.master) else {
            return Ok(false);
        };
        Ok(!bridge.filters_vlans() || !self.vlans.are(&netlink::members(self.index)?))
    }

    /// Its VLANs.
    pub(crate) fn vlans(&self) -> &Vlans {
        &self.vlans
    }

    /// Tells whether frames pass between it and its bridge. Who switched one of them off may have meant it, so nobody switches it on again.
    fn is_up(&self, tap: &netlink::Link) -> Result<(), TapError> {
        let down = |name: &str| TapError::Down { name: name.to_owned() };
        if !tap.up {
            return Err(down(&self.name));
        }
        match netlink::link(&self.bridge) {
            Ok(Some(bridge)) if Some(bridge.index) == tap.master && !bridge.up => Err(down(&self.bridge)),
            _ if tap.held_back => Err(TapError::HeldBack { name: self.name.clone(), bridge: self.bridge.clone() }),
            _ => Ok(()),
        }
    }

    /// Makes it anew, after somebody has deleted it.
    ///
    /// # Errors
    /// As [`Tap::open`].
    pub(crate) fn again(&self) -> Result<Self, TapError> {
        Self::open_in(&self.name, &self.bridge, self.mtu, self.vlans.clone())
    }

    /// The largest frame that it carries, in bytes: by the rule by which the kernel forwards to it.
    pub(crate) fn frame_bytes_max(&self) -> usize {
        let bytes = usize::try_from(self.mtu).unwrap_or(usize::MAX).saturating_add(FRAME_BYTES_MIN + VLAN_TAGS_BYTES);
        bytes.min(FRAME_BYTES_MAX)
    }

    /// Queries the kernel; the default if the interface is gone.
    pub(crate) fn status(name: &str) -> Status {
        let link = netlink::link(name).ok().flatten();
        link.map_or_else(Status::default, |link| Status { dropped: link.tx_dropped, held_back: link.held_back })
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
        self.file.async_io(Interest::WRITABLE, |file| Ok(rustix::io::write(file, &plain(frame))?)).await.map(drop)
    }

    /// Waits until there may be a frame to read.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        // The guard is let go without clearing: whoever reads next finds out, and clears then.
        self.file.readable().await.map(drop)
    }

    /// The next frame with its offload header, if there is one.
    pub(crate) fn try_recv(&self, frame: &mut [u8]) -> io::Result<usize> {
        self.file.try_io(Interest::READABLE, |file| Ok(rustix::io::read(file, &mut *frame)?))
    }

    /// One frame with its offload header, if the kernel takes it at once. A TAP takes a frame whole or not at all.
    pub(crate) fn try_send(&self, frame: &[u8]) -> io::Result<()> {
        Ok(rustix::io::write(self.file.get_ref(), frame).map(drop)?)
    }
}

/// The bridge's number, where it carries as large frames as are asked of it, and filters VLANs if there are any.
fn find_bridge(name: &str, bridge: &str, mtu: u32, vlans: &Vlans) -> Result<u32, TapError> {
    let failed = |source| TapError::Kernel { name: name.to_owned(), what: "looking for the bridge", source };
    let bridge = bridge.to_owned();
    let link = match netlink::link(&bridge).map_err(failed)? {
        Some(link) if link.kind.as_deref() == Some(BRIDGE) => link,
        Some(_) => return Err(TapError::NotABridge { bridge, bridges: bridges().map_err(failed)? }),
        None => return Err(TapError::NoBridge { bridge, bridges: bridges().map_err(failed)? }),
    };
    if mtu != MTU_DEFAULT
        && let Some(Carried { mtu: carried, by }) = carried(&bridge).map_err(failed)?
        && carried < mtu
    {
        return Err(TapError::Narrow { bridge, by, carried, mtu });
    }
    if !vlans.is_empty() && !link.filters_vlans() {
        return Err(TapError::NoFiltering { bridge });
    }
    Ok(link.index)
}

fn refine(name: &str, source: io::Error) -> TapError {
    let name = name.to_owned();
    match Errno::from_io_error(&source) {
        Some(Errno::BUSY | Errno::EXIST) => TapError::Busy { name },
        Some(Errno::PERM | Errno::ACCESS) => TapError::NotPermitted { name },
        Some(Errno::NOENT | Errno::NODEV | Errno::NXIO) => TapError::NoTunDevice { name },
        _ => TapError::Kernel { name, what: "making the interface", source },
    }
}

/// Tells whether an interface is the TAP of a guest on this host.
pub(crate) fn is_ours(link: &netlink::Link) -> bool {
    let number = link.name.strip_prefix("px").and_then(|rest| rest.split_once('n')).map(|(vm, nic)| [vm, nic]);
    let numbered = number.is_some_and(|parts| parts.iter().all(|part| part.parse::<u64>().is_ok()));
    numbered && link.kind.as_deref() == Some(bridge::TAP)
}

/// An address for the host's side of the TAP. Nothing is ever sent to or from it; it only has to differ between the TAPs
/// of one bridge, and FNV-1a over their names does that well enough.
fn own_address(name: &str) -> [u8; 6] {
    const FNV_OFFSET: u32 = 0x811c_9dc5;
    const FNV_PRIME: u32 = 0x0100_0193;
    let hash = name.bytes().fold(FNV_OFFSET, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(FNV_PRIME));
    let [_, x, y, z] = hash.to_be_bytes();
    let [a, b, c] = ADDRESS_PREFIX;
    [a, b, c, x, y, z]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taps_name_tells_its_vm_and_nic_and_always_fits() {
        assert_eq!(tap_name(VmId(7), 0).unwrap(), "px7n0");
        assert_eq!(tap_name(VmId(9_999_999_999), 15).unwrap(), "px9999999999n15");
        assert!(matches!(tap_name(VmId(u64::MAX), 0), Err(TapError::BadName { .. })));
    }

    #[test]
    fn a_taps_own_address_is_local_unicast_and_its_own() {
        let address = own_address("px1n0");

        assert_eq!(address[0] & 0b11, 0b10, "locally administered, not multicast");
        assert_ne!(address, own_address("px2n0"));
    }
}
