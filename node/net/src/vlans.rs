//! The VLANs of a guest's port on a bridge that filters them (IEEE 802.1Q).
//!
//! The bridge adds, removes and checks the tags; QEMU, the wire and the gate pass frames as they are. It looks at one
//! tag only, so the port drops frames with more.

use std::ops::RangeInclusive;

use pollux_wire::id::MacAddr;

use crate::netlink::VlanEntry;

/// The EtherType of a tag.
const TAG: [u8; 2] = [0x81, 0];
/// That of a provider's tag (802.1ad), which the bridge takes for no tag at all.
const SERVICE_TAG: [u8; 2] = [0x88, 0xa8];
/// Offset of the tag in a frame: behind both addresses.
const TAG_AT: usize = 12;
const TAG_BYTES: usize = 4;

/// The VLANs of a port. The default has none, and leaves the port as its bridge makes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VlanConfig {
    /// The VLAN of frames without a tag.
    pub untagged: Option<u16>,
    /// The VLANs whose frames keep their tags: rising ranges without `untagged`.
    pub tagged: Vec<RangeInclusive<u16>>,
}

impl VlanConfig {
    /// True for the default.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.untagged.is_none() && self.tagged.is_empty()
    }

    /// The numbers of all of them.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u16> {
        self.untagged.into_iter().chain(self.tagged.iter().cloned().flatten())
    }

    /// The entries that the bridge needs for them.
    pub(crate) fn entries(&self) -> Vec<VlanEntry> {
        let untagged = self.untagged.map(VlanEntry::untagged);
        untagged.into_iter().chain(self.tagged.iter().cloned().map(VlanEntry::tagged)).collect()
    }

    /// True if a port with these entries is in exactly these VLANs.
    pub(crate) fn matches(&self, members: &[VlanEntry]) -> bool {
        let sorted_vlans = |members: &[VlanEntry]| {
            let mut all: Vec<_> = members.iter().flat_map(VlanEntry::each).collect();
            all.sort_unstable();
            all
        };
        sorted_vlans(members) == sorted_vlans(&self.entries())
    }

    /// True if a frame of the guest has a tag that the bridge would not check. Where its VLAN has no tag of its own,
    /// such as the native one of a switch, that tag would choose another.
    pub(crate) fn has_hidden_tag(&self, frame: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }
        let Some((_, behind_tag)) = split_at_tag(frame) else { return false };
        behind_tag.starts_with(&TAG) || behind_tag.starts_with(&SERVICE_TAG)
    }

    /// A frame without a tag, once for each VLAN, as the guest would send it there.
    pub(crate) fn tagged_copies(&self, frame: &[u8]) -> Vec<Vec<u8>> {
        let mut copies = Vec::new();
        if self.untagged.is_some() || self.is_empty() {
            copies.push(frame.to_vec());
        }
        for vlan in self.tagged.iter().cloned().flatten() {
            copies.push(with_tag(frame, vlan));
        }
        copies
    }
}

/// A frame without a tag, with that of `vlan`.
pub(crate) fn with_tag(frame: &[u8], vlan: u16) -> Vec<u8> {
    let (addresses, rest) = frame.split_at(TAG_AT.min(frame.len()));
    [addresses, &TAG, &vlan.to_be_bytes(), rest].concat()
}

/// The source address of a frame, and the VLAN in its tag if it names one.
pub(crate) fn source_and_vlan(frame: &[u8]) -> Option<(MacAddr, Option<u16>)> {
    let (addresses, rest) = frame.split_at_checked(TAG_AT)?;
    // The upper four bits are the frame's priority.
    let vlan = rest.strip_prefix(&TAG).and_then(<[u8]>::first_chunk).map(|tag| u16::from_be_bytes(*tag) & 0xfff);
    Some((MacAddr(*addresses.last_chunk()?), vlan.filter(|vlan| *vlan != 0)))
}

/// The addresses of a frame, and everything behind its tag, if it has one.
pub(crate) fn split_at_tag(frame: &[u8]) -> Option<(&[u8], &[u8])> {
    let (addresses, rest) = frame.split_at_checked(TAG_AT)?;
    let behind_tag = if rest.starts_with(&TAG) { rest.get(TAG_BYTES..)? } else { rest };
    Some((addresses, behind_tag))
}

/// Formats VLANs as `5, 10-30`.
pub(crate) fn format_ranges(numbers: impl Iterator<Item = u16>) -> String {
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(number) => *last = number,
            _ => ranges.push((number, number)),
        }
    }
    let format_range =
        |(first, last): (u16, u16)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    ranges.into_iter().map(format_range).collect::<Vec<_>>().join(", ")
}
