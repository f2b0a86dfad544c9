//! Digests of ranges. A replica sends one in place of the data.

use std::sync::OnceLock;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use pollux_disk::Piece;
use pollux_mirror::{Digest, Hash};

/// Length of a digest of either kind.
pub(crate) const DIGEST_BYTES: usize = 32;
/// Holes read as zeros and have the same digest.
static ZEROES: [u8; 64 * 1024] = [0; 64 * 1024];

/// The digest of data that was read.
pub(crate) fn of(hash: Hash, pieces: &[Piece]) -> Vec<Piece> {
    let digest = match pieces {
        [Piece::Zeroes(bytes)] => of_zeroes(hash, *bytes),
        _ => computed(hash, pieces),
    };
    vec![Piece::Data(Bytes::copy_from_slice(&digest.0))]
}

/// The digest of this many zeros. For powers of two, the usual lengths, it is cached.
pub(crate) fn of_zeroes(hash: Hash, bytes: u32) -> Digest {
    static KNOWN: [[OnceLock<Digest>; u32::BITS as usize]; 2] = [const { [const { OnceLock::new() }; _] }; _];
    let compute = || computed(hash, &[Piece::Zeroes(bytes)]);
    if !bytes.is_power_of_two() {
        return compute();
    }
    *KNOWN[usize::from(hash == Hash::Blake3)][bytes.ilog2() as usize].get_or_init(compute)
}

fn computed(hash: Hash, pieces: &[Piece]) -> Digest {
    match hash {
        Hash::Sha256 => {
            let mut context = Context::new(&SHA256);
            feed(pieces, |bytes| context.update(bytes));
            Digest(context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"))
        }
        Hash::Blake3 => {
            let mut hasher = blake3::Hasher::new();
            feed(pieces, |bytes| {
                hasher.update(bytes);
            });
            Digest(hasher.finalize().into())
        }
    }
}

/// Hands on all bytes of these pieces, in order.
fn feed(pieces: &[Piece], mut take: impl FnMut(&[u8])) {
    for piece in pieces {
        match piece {
            Piece::Data(data) => take(data),
            Piece::Zeroes(bytes) => {
                let bytes = *bytes as usize;
                (0..bytes).step_by(ZEROES.len()).for_each(|done| take(&ZEROES[..ZEROES.len().min(bytes - done)]));
            }
        }
    }
}

/// Reads a received digest; `None` if it is something else.
pub(crate) fn read(pieces: &[Piece]) -> Option<Digest> {
    let [Piece::Data(data)] = pieces else { return None };
    data[..].try_into().ok().map(Digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL_BYTES: u32 = 512 * 1024;
    const BOTH: [Hash; 2] = [Hash::Sha256, Hash::Blake3];

    #[test]
    fn it_is_of_the_bytes_and_not_of_how_they_lie_on_the_disk() {
        for hash in BOTH {
            let of = |pieces: &[Piece]| of(hash, pieces);
            let holes = of(&[data(512, 7), Piece::Zeroes(200_192), data(512, 8)]);
            assert_eq!(of(&[data(512, 7), data(512, 0), Piece::Zeroes(199_168), data(512, 0), data(512, 8)]), holes);
            assert_ne!(of(&[data(512, 7), Piece::Zeroes(199_680), data(512, 8)]), holes);
        }
        assert_eq!(read(&[Piece::Zeroes(32)]), None);
    }

    #[test]
    fn hosts_of_any_kind_have_the_same() {
        assert_eq!(BOTH.map(|hash| read(&of(hash, &[]))), [Some(Digest(EMPTY)), Some(Digest(EMPTY_BLAKE3))]);
    }

    #[test]
    fn that_of_zeros_is_the_same_however_it_is_known() {
        for hash in BOTH {
            for bytes in [512, USUAL_BYTES - 512, USUAL_BYTES, USUAL_BYTES + 512] {
                let written = of(hash, &[data(bytes as usize - 512, 0), data(512, 0)]);
                assert_eq!(read(&written), Some(of_zeroes(hash, bytes)), "{bytes}");
                assert_eq!(of(hash, &[Piece::Zeroes(bytes)]), written);
            }
        }
    }

    fn data(bytes: usize, byte: u8) -> Piece {
        Piece::Data(vec![byte; bytes].into())
    }

    /// The digest of no bytes (FIPS 180-4).
    const EMPTY: [u8; DIGEST_BYTES] = [
        0xe3, 0xb0, 0xc4, 0x42, 0x98, 0xfc, 0x1c, 0x14, 0x9a, 0xfb, 0xf4, 0xc8, 0x99, 0x6f, 0xb9, 0x24, 0x27, 0xae,
        0x41, 0xe4, 0x64, 0x9b, 0x93, 0x4c, 0xa4, 0x95, 0x99, 0x1b, 0x78, 0x52, 0xb8, 0x55,
    ];
    /// The same from the test vectors of BLAKE3.
    const EMPTY_BLAKE3: [u8; DIGEST_BYTES] = [
        0xaf, 0x13, 0x49, 0xb9, 0xf5, 0xf9, 0xa1, 0xa6, 0xa0, 0x40, 0x4d, 0xea, 0x36, 0xdc, 0xc9, 0x49, 0x9b, 0xcb,
        0x25, 0xc9, 0xad, 0xc1, 0x12, 0xb7, 0xcc, 0x9a, 0x93, 0xca, 0xe4, 0x1f, 0x32, 0x62,
    ];
}
