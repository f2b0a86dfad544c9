//! Frames as they pass a port: each behind the offload header of virtio-net. Pure.
//!
//! ```text
//!   0  flags: 1 = the checksum is still to be made    4  size of a segment's payload
//!   1  kind of segments; 0: it is one frame           6  start of the checksummed part
//!   2  length of the headers of a segment             8  place of the checksum in that
//! ```
//! Numbers have the host's byte order. So a guest hands over up to 64 KiB of a TCP stream at once, and the last interface
//! on their way cuts them into frames and makes the checksums.

/// Length of the offload header, in bytes.
pub const OFFLOAD_BYTES: usize = 10;
/// The largest frame of any network card, in bytes: 64 KiB of payload and the Ethernet header with two VLAN tags.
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
/// A tag follows the two addresses.
const TAG_AT: usize = OFFLOAD_BYTES + 12;

/// The reason why a card does not carry a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Misfit {
    /// It has no Ethernet header.
    Short,
    /// It is too large, or its segments are. QEMU passes on whatever a guest hands to its card, up to 69,632 bytes.
    Oversize,
}

/// A frame with a header that asks for nothing.
pub(crate) fn plain(frame: &[u8]) -> Vec<u8> {
    [&[0; OFFLOAD_BYTES], frame].concat()
}

/// The frame without its offload header.
pub(crate) fn ethernet(frame: &[u8]) -> &[u8] {
    frame.get(OFFLOAD_BYTES..).unwrap_or_default()
}

/// Checks a frame for a card whose frames on a wire have at most `largest` bytes.
pub(crate) fn fits(frame: &[u8], largest: usize) -> Result<(), Misfit> {
    let bytes = ethernet(frame).len();
    if bytes < FRAME_BYTES_MIN {
        return Err(Misfit::Short);
    }
    let segment = |header| usize::from(number(frame, CHECKSUMMED_AT)) + header + usize::from(number(frame, SEGMENT_AT));
    let on_a_wire = match frame[SEGMENTS_AT] {
        0 => bytes,
        UDP_SEGMENTS => segment(UDP_HEADER_BYTES),
        _ => segment(TCP_HEADER_BYTES_MIN),
    };
    if on_a_wire <= largest && bytes <= FRAME_BYTES_MAX { Ok(()) } else { Err(Misfit::Oversize) }
}

/// Puts back the VLAN tag that the kernel has taken out of a frame. `spaced`: room for a tag, then the frame; afterwards
/// all of it is the frame. The kernel finds no tag in one without both addresses.
pub(crate) fn put_tag_back(spaced: &mut [u8], tag: [u8; TAG_BYTES]) {
    if spaced.len() < TAG_AT + TAG_BYTES {
        return;
    }
    spaced.copy_within(TAG_BYTES..TAG_BYTES + TAG_AT, 0);
    spaced[TAG_AT..][..TAG_BYTES].copy_from_slice(&tag);
    let moved = [(HEADERS_AT, spaced[SEGMENTS_AT] != 0), (CHECKSUMMED_AT, spaced[0] & NEEDS_CHECKSUM != 0)];
    for (at, _) in moved.into_iter().filter(|(_, counts)| *counts) {
        let later = number(spaced, at).saturating_add(4);
        spaced[at..at + 2].copy_from_slice(&later.to_ne_bytes());
    }
}

fn number(frame: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([frame[at], frame[at + 1]])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A header for segments of TCP over IPv4 with this payload each, whose own headers begin at `tcp_at`.
    fn segments(payload: u16, tcp_at: u16) -> Vec<u8> {
        [
            [NEEDS_CHECKSUM, 1],
            (tcp_at + 20).to_ne_bytes(),
            payload.to_ne_bytes(),
            tcp_at.to_ne_bytes(),
            16_u16.to_ne_bytes(),
        ]
        .concat()
    }

    #[test]
    fn a_frame_fits_if_it_or_each_of_its_segments_does() {
        let of = |header: Vec<u8>, bytes| fits(&[header, vec![0; bytes]].concat(), 1_522);
        assert_eq!(
            [13, 14, 1_522, 1_523].map(|bytes| of(plain(&[]), bytes)),
            [Err(Misfit::Short), Ok(()), Ok(()), Err(Misfit::Oversize)]
        );
        assert_eq!(of(segments(1_460, 34), FRAME_BYTES_MAX), Ok(()));
        assert_eq!(of(segments(1_460, 34), FRAME_BYTES_MAX + 1), Err(Misfit::Oversize));
        assert_eq!(of(segments(1_469, 34), 20_000), Err(Misfit::Oversize));
        assert_eq!(fits(&[], 1_522), Err(Misfit::Short));
    }

    #[test]
    fn a_tag_goes_behind_the_addresses_and_moves_what_follows() {
        let (addresses, tag, rest) = (vec![7; 12], [0x81, 0, 0, 42], vec![9; 100]);
        for (before, after) in [(plain(&[]), plain(&[])), (segments(1_460, 34), segments(1_460, 38))] {
            let mut spaced = [vec![0; TAG_BYTES], before, addresses.clone(), rest.clone()].concat();
            put_tag_back(&mut spaced, tag);
            assert_eq!(spaced, [after, addresses.clone(), tag.to_vec(), rest.clone()].concat());
        }
    }
}
