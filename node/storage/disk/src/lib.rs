//! The block path of one node: from QEMU's requests to a virtual disk, down to a file in a pool.
//!
//! ```text
//!   QEMU --NBD, AF_UNIX--> nbd::serve --operations--> Disk --jobs--> io_uring or threads --> POOL/NAME/data
//!        <-----------------           <-completions-- (a Replica, or a mirror of several)
//! ```
//!
//! [`nbd`] is the server: a pure part that converts between bytes and operations, and a thin one with the socket. It
//! serves a [`BlockBackend`] of any kind. [`Pool`] and [`Replica`] implement one copy of a volume on this node. It must
//! never depend on who may write, nor on other copies: packages above it decide that.
//!
//! Data is copied once on its way in, from the socket to the memory from which the file is written, and once on its way
//! out.

mod allocation_map;
mod block_backend;
mod buffer_pool;
mod engine;
mod faults;
pub mod nbd;
mod replica;
mod sidecar_kind;
mod zero_detection;

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

pub use block_backend::{
    BLOCK_BYTES, BlockBackend, DataOrHoleExtent, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag,
    ReadSegment, SECTOR_BYTES, TRANSFER_BYTES_MAX, check_range, perform, poll_idle, read,
};
pub use buffer_pool::{BufferPool, IoBuffer, release_idle_buffers};
pub use engine::IoEngineKind;
pub use faults::{InjectedIoFault, PoolFaultInjector};
pub use replica::{
    LockedReplicaDirectory, MEMORY_FS_TYPES, PointInTimeClone, Pool, PoolDirectoryError, PoolSpace, Replica,
    ReplicaCreateError, ReplicaDeleteError, ReplicaFileInfo, ReplicaGrowError, ReplicaOpenError, VOLUME_BYTES_MAX,
    is_full,
};
pub use sidecar_kind::SidecarKind;
pub use zero_detection::all_zero;
