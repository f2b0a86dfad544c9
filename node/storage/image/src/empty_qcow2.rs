//! Builds an empty qcow2 for `qemu-img` to fill: it cannot create one without opening a file.
//!
//! docs/interop/qcow2.txt of QEMU, "Host cluster management".

use crate::qcow2::{CLUSTER, Qcow2Header, l1_entries};

/// The first bytes of an unallocated qcow2 with a virtual size of `size` bytes: header, refcount table, one refcount
/// block and L1 table.
pub(crate) fn qcow2(size: u64) -> Vec<u8> {
    let used = 3 + (l1_entries(size) * 8).div_ceil(CLUSTER);
    let mut image = vec![0; usize::try_from(used * CLUSTER).unwrap_or_default()];
    let head = Qcow2Header { size, l1_offset: 3 * CLUSTER, refcounts: (CLUSTER, 1), ..Qcow2Header::default() }.encode();
    image[..head.len()].copy_from_slice(&head);

    let offset = |cluster: u64| usize::try_from(cluster * CLUSTER).unwrap_or_default();
    // The refcount table in cluster 1 points to the block in cluster 2, which counts each used cluster once.
    image[offset(1)..offset(1) + 8].copy_from_slice(&(2 * CLUSTER).to_be_bytes());
    for count in image[offset(2)..].as_chunks_mut::<2>().0.iter_mut().take(usize::try_from(used).unwrap_or_default()) {
        count.copy_from_slice(&1u16.to_be_bytes());
    }
    image
}

/// An upper bound, in bytes, for a fully allocated image built on [`qcow2`]: data, tables and refcounts.
pub(crate) fn bytes_max(size: u64) -> u64 {
    size.next_multiple_of(CLUSTER) + size / 1024 + (16 << 20)
}
