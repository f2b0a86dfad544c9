//! The frames on a worker's I/O socket. Replies come in any order. Both ends are the same build.

use zerocopy::{FromBytes, Immutable, IntoBytes, TryFromBytes};

#[derive(Debug, Clone, Copy, PartialEq, Eq, TryFromBytes, IntoBytes, Immutable)]
#[repr(u64)]
pub(crate) enum IoKind {
    Read,
    /// Its data follows the request.
    Write,
    /// Makes the range read as zeros, and frees its space where Ceph can.
    Zero,
}

#[derive(Debug, Clone, Copy, TryFromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct IoRequest {
    pub(crate) tag: u64,
    pub(crate) kind: IoKind,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct IoReply {
    pub(crate) tag: u64,
    /// 0 for success. A change is then durable.
    pub(crate) errno: i32,
    /// The length of the data that follows. A read that has found only zeros has none.
    pub(crate) data_bytes: u32,
}
