//! The block path of one node: from QEMU's requests to a virtual disk, down to a file in a pool.
//!
//! ```text
//!   QEMU --NBD, AF_UNIX--> nbd::serve --operations--> Disk --jobs--> io_uring or threads --> POOL/NAME/data
//!        <-----------------           <-completions-- (a Replica, or a mirror of several)
//! ```
//!
//! [`nbd`] is the server: a pure part that converts between bytes and operations, and a thin one with the socket. It
//! serves a [`Disk`] of any kind. [`Pool`] and [`Replica`] implement one copy of a volume on this node. It must never
//! depend on who may write, nor on other copies: packages above it decide that.
//!
//! Data is copied once on its way in, from the socket to the memory from which the file is written, and once on its way
//! out.

mod buffers;
mod disk;
mod engine;
mod faults;
mod map;
pub mod nbd;
mod replica;
mod zeroes;

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

pub use buffers::{Buffer, Buffers};
pub use disk::{
    BLOCK_BYTES, Completion, Disk, DiskError, Extent, Operation, Outcome, Piece, SECTOR_BYTES, TRANSFER_BYTES_MAX, Tag,
    check_range, perform,
};
pub use engine::EngineKind;
pub use faults::{Faults, Harm};
pub use replica::{
    Beside, CreateError, DeleteError, Found, GrowError, MEMORY_KINDS, OpenError, PointInTime, Pool, PoolError, Replica,
    Usage, VOLUME_BYTES_MAX, is_full,
};
