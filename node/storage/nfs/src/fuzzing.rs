//! Entry points for `tests/fuzz`; only with the feature `fuzzing`.

use futures::FutureExt as _;
use pollux_disk::{BufferPool, SidecarKind};

use crate::{
    connection::read_message,
    metadata::StoredHeader,
    wire::{reply::Reply, rpc},
};

/// Reads `bytes` as those that a server sends.
///
/// # Panics
/// If a reply is larger than its limit, or has more data or names than bytes.
pub fn server_replies(mut bytes: &[u8]) {
    let buffers = BufferPool::default();
    while let Some(Ok(message)) = read_message(&mut bytes, &buffers).now_or_never() {
        let length = message.len();
        assert!(length <= rpc::REPLY_BYTES_MAX);
        let Ok(reply) = rpc::split_reply(message).and_then(|(_, rest)| Reply::decode(rest)) else { continue };
        assert!(reply.succeeded <= length);
        assert!(reply.read.is_none_or(|read| read.data.len() <= length));
        assert!(reply.listing.is_none_or(|listing| listing.names.len() <= length));
    }
}

/// Reads `bytes` as the start of a metadata file.
///
/// # Panics
/// If a header cannot be changed, or is not read back as it was written.
pub fn metadata_file(bytes: &[u8]) {
    let StoredHeader::Present { header, .. } = StoredHeader::decode(bytes) else { return };
    let header = header.with_extent(SidecarKind::UndoJournal, None);
    assert!(header.free_extent(1).offset > 0);
    assert_eq!(
        StoredHeader::decode(&header.encode().repeat(2)),
        StoredHeader::Present { header, has_equal_copy: true }
    );
}
