//! The RPC envelope of a COMPOUND request and of its reply.

use bytes::Bytes;

use super::{
    operation::{AUTH_NONE, OVERHEAD_BYTES, Operation, TRANSFER_BYTES_MAX},
    xdr::{XdrReader, XdrWriter, padding},
};
use crate::error::NfsError;

/// The largest reply that is accepted, in bytes. Some servers do not count the envelope.
pub(crate) const REPLY_BYTES_MAX: usize = (TRANSFER_BYTES_MAX + 4 * OVERHEAD_BYTES) as usize;
/// In the marker before a fragment of a message. The other bits are its length.
pub(crate) const LAST_FRAGMENT: u32 = 1 << 31;

const CALL: u32 = 0;
const REPLY: u32 = 1;
const RPC_VERSION: u32 = 2;
const NFS_PROGRAM: u32 = 100_003;
const NFS_VERSION: u32 = 4;
const COMPOUND_PROCEDURE: u32 = 1;
const AUTH_SYS: u32 = 1;
/// Servers may count it as a part of the client's identity, so it is the same on all hosts.
const MACHINE_NAME: &[u8] = b"pollux";

const ACCEPTED: u32 = 0;
const SUCCESS: u32 = 0;
const PROGRAM_UNAVAILABLE: u32 = 1;
const PROGRAM_MISMATCH: u32 = 2;

/// The user as whom files are accessed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Credentials {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// Operations that the server carries out in order, up to the first that fails.
#[derive(Debug)]
pub(crate) struct Compound<'a> {
    pub(crate) minor_version: u32,
    pub(crate) first: &'a Operation<'a>,
    /// Only the last may be a write.
    pub(crate) rest: &'a [Operation<'a>],
}

/// The pieces of a request, in order. The data of a write is not copied.
pub(crate) fn encode_call(xid: u32, credentials: Credentials, compound: &Compound<'_>) -> [Bytes; 3] {
    let mut user = XdrWriter::default();
    // A time stamp comes first, and the number of further groups last.
    user.u32(0).opaque(MACHINE_NAME).u32(credentials.uid).u32(credentials.gid).u32(0);

    let mut call = XdrWriter::default();
    // The marker is filled in below.
    call.u32(0).u32(xid).u32(CALL).u32(RPC_VERSION).u32(NFS_PROGRAM).u32(NFS_VERSION).u32(COMPOUND_PROCEDURE);
    call.u32(AUTH_SYS).opaque(&user.into_bytes()).u32(AUTH_NONE).opaque(b"");
    call.opaque(b"").u32(compound.minor_version).length(1 + compound.rest.len());
    compound.first.encode(&mut call);
    for operation in compound.rest {
        operation.encode(&mut call);
    }

    let mut head = call.into_bytes();
    let data = if let Some(Operation::Write { data, .. }) = compound.rest.last() { data.clone() } else { Bytes::new() };
    let padding = padding(data.len());
    let length = u32::try_from(head.len() - 4 + data.len() + padding.len()).expect("no request is that large");
    head[..4].copy_from_slice(&(LAST_FRAGMENT | length).to_be_bytes());
    [head.into(), data, Bytes::from_static(padding)]
}

/// The ID of the request that a message answers, and the rest of the message.
pub(crate) fn split_reply(message: Bytes) -> Result<(u32, Bytes), NfsError> {
    let mut reader = XdrReader::new(message);
    let xid = reader.u32()?;
    if reader.u32()? != REPLY {
        return Err(NfsError::Protocol("a callback has arrived, although none was asked for"));
    }
    Ok((xid, reader.into_rest()))
}

/// Reads up to the result of the COMPOUND procedure.
pub(super) fn read_acceptance(reader: &mut XdrReader) -> Result<(), NfsError> {
    if reader.u32()? != ACCEPTED {
        return Err(NfsError::Unauthenticated);
    }
    let _verifier_flavor = reader.u32()?;
    let _verifier = reader.opaque()?;
    match reader.u32()? {
        SUCCESS => Ok(()),
        PROGRAM_UNAVAILABLE | PROGRAM_MISMATCH => Err(NfsError::UnsupportedVersion),
        _ => Err(NfsError::Protocol("the server could not process a request")),
    }
}
