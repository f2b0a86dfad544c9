//! The messages on a worker's control socket: one request, then its reply. Each is a header, a record and raw data.
//! Both ends are the same build.

use std::io;

use pollux_disk::SidecarKind;
use pollux_gateway::GatewayClaim;
use pollux_wire::{cbor_record, limits::EncodedSizeLimit};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::{access::CephAccess, error::RbdError};

/// The largest sidecar, in bytes: an undo journal.
pub(crate) const SIDECAR_BYTES_MAX: usize = 512 << 20;

/// The space of a Ceph pool, in bytes of data before replication. It lags by some seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CephPoolSpace {
    /// That of all its users.
    pub stored: u64,
    /// As far as the OSDs and the pool's quota allow.
    pub free: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ControlRequest {
    Connect(CephAccess),
    Probe,
    List,
    FindHolder { image: String },
    Create { image: String, size: u64 },
    Inspect { image: String },
    Adopt { from: String, to: String },
    Open { image: String, claim: GatewayClaim },
    Grow { size: u64 },
    ReadSidecar(SidecarKind),
    WriteSidecar { sidecar: SidecarKind, offset: usize },
    ReplaceSidecar(SidecarKind),
    RemoveSidecar(SidecarKind),
    Release,
    Delete,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ControlReply {
    Done,
    /// The size of the image, in bytes.
    Size(u64),
    NoSidecar,
    Space(Option<CephPoolSpace>),
    Holder(Option<GatewayClaim>),
}

pub(crate) type ControlResult = Result<ControlReply, RbdError>;

#[derive(Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct MessageHeader {
    record_bytes: usize,
    data_bytes: usize,
}

impl MessageHeader {
    /// Buffers for the record and the data that follow.
    pub(crate) fn buffers(&self) -> io::Result<(Vec<u8>, Vec<u8>)> {
        if self.record_bytes > EncodedSizeLimit::Small.bytes() || self.data_bytes > SIDECAR_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok((vec![0; self.record_bytes], vec![0; self.data_bytes]))
    }
}

/// The header and the record of a message.
pub(crate) fn encode(record: &impl Serialize, data_bytes: usize) -> io::Result<Vec<u8>> {
    let record = cbor_record::encode(record, EncodedSizeLimit::Small).map_err(io::Error::other)?;
    let header = MessageHeader { record_bytes: record.len(), data_bytes };
    Ok([header.as_bytes(), &record].concat())
}

pub(crate) fn decode<T: DeserializeOwned>(record: &[u8]) -> io::Result<T> {
    cbor_record::decode(record, EncodedSizeLimit::Small).map_err(io::Error::other)
}
