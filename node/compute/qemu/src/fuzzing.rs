//! Entry points for `tests/fuzz`; only with the feature `fuzzing`.

use crate::console::ring::{CONSOLE_RING_BYTES, ConsoleRing};

/// Bytes before each piece: its position, and its length.
const HEADER_BYTES: usize = 9;

/// Feeds a console ring with pieces, each after its position and length: output reported by other nodes, and output of
/// the local guest.
///
/// # Panics
/// The ring exceeds its limit, or does not end with the last piece.
pub fn console(mut bytes: &[u8]) {
    let mut ring = ConsoleRing::default();
    while let Some((head, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() {
        let [position @ .., length] = *head;
        let piece = &rest[..usize::from(length).min(rest.len())];
        bytes = &rest[piece.len()..];
        ring.restore(u64::from_be_bytes(position), piece);
        ring.add(b"login: ");
        let (_, kept) = ring.between(0, ring.written);
        assert!(kept.len() <= CONSOLE_RING_BYTES);
        assert!(kept.ends_with(&[piece, b"login: "].concat()));
    }
}

/// Reads one line of QEMU's control protocol.
pub fn qmp_line(line: &[u8]) {
    crate::qmp::read_line(line);
}
