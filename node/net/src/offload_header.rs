//! Frames in a port, each prefixed with the virtio-net offload header. Pure.
//!
//! ```text
//!   0  flags: 1 = checksum needed                  4  segment payload size
//!   1  segmentation type; 0: a single frame        6  checksum start
//!   2  header length of a segment                  8  checksum offset from that start
//! ```
//! Numbers are in host byte order. A guest can thus pass up to 64 KiB of a TCP stream in one piece, and the last
//! interface on the path segments it and computes the checksums.

use pollux_guard::Offloads;

/// Length of the offload header, in bytes.
pub const OFFLOAD_BYTES: usize = 10;
/// The largest frame of any NIC, in bytes: 64 KiB of payload and the Ethernet header with two VLAN tags.
pub const FRAME_BYTES_MAX: usize = 65_558;
/// Minimum size of a frame, in bytes: the Ethernet header.
pub const FRAME_BYTES_MIN: usize = 14;
/// Length of a VLAN tag, in bytes.
pub(crate) const TAG_BYTES: usize = 4;

const NEEDS_CHECKSUM: u8 = 1;
const UDP_SEGMENTS: u8 = 5;
const UDP_HEADER_BYTES: usize = 8;
const TCP_HEADER_BYTES_MIN: usize = 20;
const SEGMENTS_AT: usize = 1;
const HEADERS_AT: usize = 2;
const SEGMENT_AT: usize = 4;
const CHECKSUMMED_AT: usize = 6;
const CHECKSUM_OFFSET_AT: usize = 8;
/// A tag follows the two addresses.
const TAG_AT: usize = OFFLOAD_BYTES + 12;

/// Why a NIC cannot carry a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EthernetFrameSizeError {
    /// It has no Ethernet header.
    Short,
    /// It or its segments are too large. QEMU forwards whatever a guest gives its NIC, up to 69,632 bytes.
    Oversize,
}

/// Prefixes a frame with a header that requests no offloads.
pub(crate) fn with_empty_header(frame: &[u8]) -> Vec<u8> {
    [&[0; OFFLOAD_BYTES], frame].concat()
}

/// The frame without its offload header.
pub(crate) fn ethernet(frame: &[u8]) -> &[u8] {
    frame.get(OFFLOAD_BYTES..).unwrap_or_default()
}

/// The work that the header of a frame requests. The frame has passed [`check_size`].
pub(crate) fn offloads(frame: &[u8]) -> Offloads {
    let checksum_at = usize::from(u16_at(frame, CHECKSUMMED_AT)) + usize::from(u16_at(frame, CHECKSUM_OFFSET_AT));
    Offloads {
        checksum_at: (frame[0] & NEEDS_CHECKSUM != 0).then_some(checksum_at),
        is_segmented: frame[SEGMENTS_AT] != 0,
    }
}

/// Checks a frame for a NIC that sends at most `largest` bytes per frame after segmentation.
pub(crate) fn check_size(frame: &[u8], largest: usize) -> Result<(), EthernetFrameSizeError> {
    let bytes = ethernet(frame).len();
    if bytes < FRAME_BYTES_MIN {
        return Err(EthernetFrameSizeError::Short);
    }

    // A segment consists of the headers before the checksum's start, the transport header, and its payload.
    let segment = |header| usize::from(u16_at(frame, CHECKSUMMED_AT)) + header + usize::from(u16_at(frame, SEGMENT_AT));
    let wire_bytes = match frame[SEGMENTS_AT] {
        0 => bytes,
        UDP_SEGMENTS => segment(UDP_HEADER_BYTES),
        _ => segment(TCP_HEADER_BYTES_MIN),
    };
    if wire_bytes <= largest && bytes <= FRAME_BYTES_MAX { Ok(()) } else { Err(EthernetFrameSizeError::Oversize) }
}

/// Reinserts the VLAN tag that the kernel stripped. `buffer` has space for a tag, then the frame; afterwards all of it
/// is the frame. The kernel finds no tag in a frame without both addresses.
pub(crate) fn restore_vlan_tag(buffer: &mut [u8], tag: [u8; TAG_BYTES]) {
    if buffer.len() < TAG_AT + TAG_BYTES {
        return;
    }
    buffer.copy_within(TAG_BYTES..TAG_BYTES + TAG_AT, 0);
    buffer[TAG_AT..][..TAG_BYTES].copy_from_slice(&tag);

    // The tag moves everything behind it, so the offsets that the header uses move too.
    if buffer[SEGMENTS_AT] != 0 {
        add_tag_length(buffer, HEADERS_AT);
    }
    if buffer[0] & NEEDS_CHECKSUM != 0 {
        add_tag_length(buffer, CHECKSUMMED_AT);
    }
}

/// Adds the length of a VLAN tag to the header's field at `at`.
fn add_tag_length(buffer: &mut [u8], at: usize) {
    let moved = u16_at(buffer, at).saturating_add(4);
    buffer[at..at + 2].copy_from_slice(&moved.to_ne_bytes());
}

fn u16_at(frame: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([frame[at], frame[at + 1]])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A header for segments of TCP over IPv4 with this payload each, whose own headers begin at `tcp_at`.
    fn segments(payload: u16, tcp_at: u16) -> Vec<u8> {
        let fields = [tcp_at + 20, payload, tcp_at, 16].map(u16::to_ne_bytes);
        [&[NEEDS_CHECKSUM, 1], fields.as_flattened()].concat()
    }

    #[test]
    fn a_frame_fits_if_it_or_each_of_its_segments_does() {
        let of = |header: Vec<u8>, bytes| check_size(&[header, vec![0; bytes]].concat(), 1_522);
        assert_eq!(
            [13, 14, 1_522, 1_523].map(|bytes| of(with_empty_header(&[]), bytes)),
            [Err(EthernetFrameSizeError::Short), Ok(()), Ok(()), Err(EthernetFrameSizeError::Oversize)]
        );
        assert_eq!(of(segments(1_460, 34), FRAME_BYTES_MAX), Ok(()));
        assert_eq!(of(segments(1_460, 34), FRAME_BYTES_MAX + 1), Err(EthernetFrameSizeError::Oversize));
        assert_eq!(of(segments(1_469, 34), 20_000), Err(EthernetFrameSizeError::Oversize));
        assert_eq!(check_size(&[], 1_522), Err(EthernetFrameSizeError::Short));
    }

    #[test]
    fn restored_tag_shifts_offload_offsets() {
        let addresses = vec![7; 12];
        let tag = [0x81, 0, 0, 42];
        let rest = vec![9; 100];
        for (before, after) in
            [(with_empty_header(&[]), with_empty_header(&[])), (segments(1_460, 34), segments(1_460, 38))]
        {
            let mut buffer = [vec![0; TAG_BYTES], before, addresses.clone(), rest.clone()].concat();
            restore_vlan_tag(&mut buffer, tag);
            assert_eq!(buffer, [after, addresses.clone(), tag.to_vec(), rest.clone()].concat());
        }
    }
}
