//! Entry points for `tests/fuzz`; only with the feature `fuzzing`.

use crate::{
    buffer_pool::BufferPool,
    nbd::{INBOX_BYTES, NbdClientEvent, NbdDecoder, NbdExport},
};

/// Reads `bytes` as those of a client, in pieces of `piece` bytes.
///
/// # Panics
/// If the decoder waits without room for more bytes, requests something outside the disk, or produces too much output.
pub fn nbd_client(piece: usize, bytes: &[u8]) {
    let export = NbdExport { name: "v".to_owned(), size: 1 << 20, read_only: false, fast_zeroes: true };
    let mut out = Vec::new();
    let mut decoder = NbdDecoder::new(BufferPool::default(), &mut out);
    let mut rest = bytes;
    while !rest.is_empty() {
        let space = decoder.space();
        assert!(!space.is_empty(), "a waiting decoder has buffer space");
        let count = piece.max(1).min(space.len()).min(rest.len());
        space[..count].copy_from_slice(&rest[..count]);
        decoder.filled(count);
        rest = &rest[count..];
        loop {
            out.clear();
            match decoder.next(&export, &mut out) {
                Ok(Some(NbdClientEvent::Request { operation, .. })) => {
                    assert!(operation.check(export.size).is_ok(), "{operation:?}")
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
            assert!(out.len() < INBOX_BYTES, "too much output for the input");
        }
    }
}
