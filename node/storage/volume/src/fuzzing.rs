//! Entry points for `tests/fuzz`; only with the feature `fuzzing`.

use bytes::Bytes;
use pollux_disk::{BufferPool, ReadSegment, TRANSFER_BYTES_MAX};

use crate::{
    activity_log::frames as log,
    session::frames::{
        ReplicaFrameDecoder, ReplicaFrameEncoder, ReplicaReplyFrame, ReplicaReplyHeader, ReplicaRequestHeader,
        ReplicaSendQueue,
    },
};

/// Decodes `bytes` as session requests and as replies, in chunks of `chunk` bytes.
///
/// # Panics
/// If a decoded message exceeds the message limits, or cannot be re-encoded.
pub fn session(chunk: usize, bytes: &[u8]) {
    let mut requests = ReplicaFrameDecoder::<ReplicaRequestHeader>::new(BufferPool::default());
    let mut replies = ReplicaFrameDecoder::<ReplicaReplyHeader>::new(BufferPool::default());
    let mut encoder = ReplicaFrameEncoder::default();
    let mut requests_failed = false;
    let mut replies_failed = false;
    for chunk in bytes.chunks(chunk.max(1)) {
        requests.feed(Bytes::copy_from_slice(chunk));
        while !requests_failed {
            match requests.next() {
                Ok(Some(request)) => {
                    assert!(request.range.start <= request.range.end);
                    assert!(ReadSegment::total_bytes(&request.data) <= u64::from(TRANSFER_BYTES_MAX));
                    encoder
                        .request(request, &mut ReplicaSendQueue::default())
                        .expect("a decoded request can be encoded");
                }
                Ok(None) => break,
                Err(_) => requests_failed = true,
            }
        }
        replies.feed(Bytes::copy_from_slice(chunk));
        while !replies_failed {
            match replies.next() {
                Ok(Some(ReplicaReplyFrame::Reply(done, time))) => {
                    encoder.reply(done, time, &mut ReplicaSendQueue::default())
                }
                Ok(Some(ReplicaReplyFrame::Closed(_)) | None) => break,
                Err(_) => replies_failed = true,
            }
        }
    }
}

/// Reads `bytes` as a replica's log: as they are, and with valid checksums.
///
/// # Panics
/// If the log ends beyond its bytes.
pub fn log(bytes: &[u8]) {
    let mut fixed = bytes.to_vec();
    log::fix_checksums(&mut fixed);
    for replayed in [bytes, &fixed].into_iter().flat_map(log::replay) {
        assert!(replayed.end <= bytes.len() && replayed.records >= 2);
        assert!(log::new_file(replayed.fence, &replayed.dirty_map).is_ok(), "what was read can be written");
    }
}
