//! Checks compressed clusters at the very end of a file.
//!
//! Their length is stored in whole sectors, and some programs do not pad the last one. So a file that ends within it
//! may be complete, or lack a few bytes, which `qemu-img` would invent. Only decompression can tell.

use miniz_oxide::inflate::decompress_to_vec_with_limit;
use ruzstd::{decoding::StreamingDecoder, io::Read as _};

/// The method by which an image compresses its clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskImageCompression {
    /// Deflate, without a header.
    Deflate,
    /// Zstandard, one frame.
    Zstandard,
}

impl DiskImageCompression {
    /// Tells whether `data` begins with all of a compressed cluster of `bytes` bytes.
    pub(super) fn is_complete(self, data: &[u8], bytes: usize) -> bool {
        match self {
            Self::Deflate => decompress_to_vec_with_limit(data, bytes).is_ok_and(|cluster| cluster.len() == bytes),
            Self::Zstandard => {
                let Ok(mut frame) = StreamingDecoder::new(data) else { return false };
                let mut cluster = vec![0; bytes];
                frame.read_exact(&mut cluster).is_ok()
            }
        }
    }
}
