//! Incremental backup images, which hold only what changed since an earlier image.
//!
//! Such an image is a qcow2 with the earlier one as its backing file, so `qemu-img` can read it too. A header extension
//! has the digests of the disk before and after the changes, which guard against applying them to the wrong base.
//!
//! ```text
//!   header | changed clusters and L2 tables, in disk order | refcounts | L1 table
//! ```
//!
//! The header is written last. A truncated file lacks its L1 table, and is rejected when opened.

mod apply;
mod disk_digest;
mod metadata;
mod read;
mod write;

pub use apply::{apply, verify_restore};
pub(crate) use metadata::since;
pub use read::IncrementalImage;
pub use write::export_changes;
