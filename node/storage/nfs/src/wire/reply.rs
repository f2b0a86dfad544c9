//! Parses a server's reply. It allocates no more than the reply's own size justifies, whatever its counts claim.

use bytes::Bytes;

use super::{
    operation::{
        ACCESS_MODIFY, ClientId, FILE_SYNC, FileHandle, ListingPosition, SessionId, StateId, attribute, opcode,
    },
    rpc::read_acceptance,
    status::NfsStatus,
    xdr::XdrReader,
};
use crate::error::NfsError;

/// RFC 8881's `NFS4_FHSIZE`.
const FILE_HANDLE_BYTES_MAX: usize = 128;

/// The results of a request's operations. No request has two that return the same kind.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    /// The operations that have succeeded.
    pub(crate) succeeded: usize,
    /// The status of the operation after those.
    pub(crate) failure: Option<NfsStatus>,
    pub(crate) client: Option<NewClient>,
    pub(crate) session: Option<NewSession>,
    pub(crate) file: Option<FileHandle>,
    pub(crate) attributes: Attributes,
    /// True if the server knows that this user may not change the file.
    pub(crate) denies_modify: bool,
    pub(crate) listing: Option<Listing>,
    pub(crate) opened: Option<StateId>,
    pub(crate) read: Option<ReadData>,
    /// The bytes that are on stable storage.
    pub(crate) written: Option<u32>,
}

/// A client ID that is yet to be confirmed, with this sequence number.
#[derive(Debug)]
pub(crate) struct NewClient {
    /// The major ID of the server's owner. Servers that differ in it share no clients (RFC 8881, 2.10.5).
    pub(crate) server_owner: Bytes,
    pub(crate) id: ClientId,
    pub(crate) sequence: u32,
}

/// A session, with the limits that the server has granted.
#[derive(Debug)]
pub(crate) struct NewSession {
    pub(crate) id: SessionId,
    pub(crate) message_bytes_max: u32,
    pub(crate) slots: u32,
}

/// A server may leave any of them out. Sizes are in bytes.
#[derive(Debug, Default)]
pub(crate) struct Attributes {
    pub(crate) size: Option<u64>,
    /// The identity of the file system.
    pub(crate) file_system: Option<[u8; 16]>,
    /// The inode's number.
    pub(crate) file_id: Option<u64>,
    pub(crate) lease_seconds: Option<u32>,
    pub(crate) read_max: Option<u64>,
    pub(crate) write_max: Option<u64>,
    /// The free space that this user may take.
    pub(crate) space_available: Option<u64>,
    pub(crate) space_free: Option<u64>,
    pub(crate) space_total: Option<u64>,
}

/// A part of a directory.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) names: Vec<String>,
    /// `None`: this is the last part.
    pub(crate) next: Option<ListingPosition>,
}

#[derive(Debug)]
pub(crate) struct ReadData {
    /// It may be shorter than asked for, even before the end of the file.
    pub(crate) data: Bytes,
    pub(crate) is_at_end: bool,
}

/// A result that the reply must have.
pub(crate) fn required<T>(result: Option<T>) -> Result<T, NfsError> {
    result.ok_or(NfsError::Protocol("a reply lacks a result"))
}

impl Reply {
    /// Parses a message from after its request ID and type.
    pub(crate) fn decode(message: Bytes) -> Result<Self, NfsError> {
        let mut reader = XdrReader::new(message);
        read_acceptance(&mut reader)?;
        let status = NfsStatus(reader.u32()?);
        let _tag = reader.opaque()?;

        let mut reply = Self { failure: (status != NfsStatus::OK).then_some(status), ..Self::default() };
        for _ in 0..reader.u32()? {
            let opcode = reader.u32()?;
            let status = NfsStatus(reader.u32()?);
            if status != NfsStatus::OK {
                reply.failure = Some(status);
                break;
            }
            reply.read_result(opcode, &mut reader)?;
            reply.succeeded += 1;
        }
        Ok(reply)
    }

    fn read_result(&mut self, opcode: u32, reader: &mut XdrReader) -> Result<(), NfsError> {
        match opcode {
            opcode::EXCHANGE_ID => self.client = Some(read_client(reader)?),
            opcode::CREATE_SESSION => self.session = Some(read_session(reader)?),
            opcode::GETFH => self.file = Some(read_file_handle(reader)?),
            opcode::GETATTR => self.attributes = read_attributes(reader)?,
            opcode::ACCESS => {
                let checked = reader.u32()?;
                let granted = reader.u32()?;
                self.denies_modify = checked & !granted & ACCESS_MODIFY != 0;
            }
            opcode::READDIR => self.listing = Some(read_listing(reader)?),
            opcode::OPEN => self.opened = Some(read_open(reader)?),
            opcode::READ => self.read = Some(ReadData { is_at_end: reader.bool()?, data: reader.opaque()? }),
            opcode::WRITE => self.written = Some(read_write(reader)?),
            // The session, the slot and its numbers, and flags. If state was revoked, its next use fails.
            opcode::SEQUENCE => skip::<36>(reader)?,
            opcode::CLOSE => skip::<16>(reader)?,
            opcode::COMMIT => skip::<8>(reader)?,
            // The change counters of each directory.
            opcode::REMOVE => skip::<20>(reader)?,
            opcode::RENAME => skip::<40>(reader)?,
            opcode::DEALLOCATE
            | opcode::DESTROY_CLIENTID
            | opcode::DESTROY_SESSION
            | opcode::LOOKUP
            | opcode::PUTFH
            | opcode::PUTROOTFH
            | opcode::RECLAIM_COMPLETE
            | opcode::SAVEFH => {}
            _ => return Err(NfsError::Protocol("a reply has the result of an operation that was not sent")),
        }
        Ok(())
    }
}

fn skip<const BYTES: usize>(reader: &mut XdrReader) -> Result<(), NfsError> {
    reader.fixed::<BYTES>().map(drop)
}

/// EXCHANGE_ID is alone in its request, so the rest of the server's description of itself can stay unread.
fn read_client(reader: &mut XdrReader) -> Result<NewClient, NfsError> {
    const IS_CONFIRMED: u32 = 1 << 31;

    let id = ClientId(reader.u64()?);
    let sequence = reader.u32()?;
    if reader.u32()? & IS_CONFIRMED != 0 {
        // The sessions of the former gateway would live on (safety rule 39).
        return Err(NfsError::Protocol("the server takes a rebooted client for the old one"));
    }
    if reader.u32()? != 0 {
        return Err(NfsError::Protocol("the server protects state that it was not asked to"));
    }
    // The minor ID of the owner, which may differ between the connections of one server.
    skip::<8>(reader)?;
    Ok(NewClient { server_owner: reader.opaque()?, id, sequence })
}

/// CREATE_SESSION is alone in its request, so the limits of callbacks can stay unread.
fn read_session(reader: &mut XdrReader) -> Result<NewSession, NfsError> {
    let id = SessionId(reader.fixed()?);
    // The sequence number, flags, and the padding of headers.
    skip::<12>(reader)?;
    let request_bytes_max = reader.u32()?;
    let reply_bytes_max = reader.u32()?;
    // The limits of cached replies and of operations.
    skip::<8>(reader)?;
    Ok(NewSession { id, message_bytes_max: request_bytes_max.min(reply_bytes_max), slots: reader.u32()? })
}

fn read_file_handle(reader: &mut XdrReader) -> Result<FileHandle, NfsError> {
    let handle = reader.opaque()?;
    if handle.len() > FILE_HANDLE_BYTES_MAX {
        return Err(NfsError::Protocol("a file handle is too long"));
    }
    Ok(FileHandle(handle.to_vec()))
}

/// The first 64 bits of a bitmap.
fn read_bitmap(reader: &mut XdrReader) -> Result<u64, NfsError> {
    let mut bits = 0;
    for index in 0..reader.u32()? {
        let word = u64::from(reader.u32()?);
        if index < 2 {
            bits |= word << (32 * index);
        }
    }
    Ok(bits)
}

fn read_attributes(reader: &mut XdrReader) -> Result<Attributes, NfsError> {
    let present = read_bitmap(reader)?;
    let mut values = XdrReader::new(reader.opaque()?);
    let mut attributes = Attributes::default();
    for number in (0..u64::BITS).filter(|number| present & (1 << number) != 0) {
        match number {
            attribute::SIZE => attributes.size = Some(values.u64()?),
            attribute::FSID => attributes.file_system = Some(values.fixed()?),
            attribute::LEASE_TIME => attributes.lease_seconds = Some(values.u32()?),
            attribute::FILEID => attributes.file_id = Some(values.u64()?),
            attribute::MAXREAD => attributes.read_max = Some(values.u64()?),
            attribute::MAXWRITE => attributes.write_max = Some(values.u64()?),
            attribute::SPACE_AVAIL => attributes.space_available = Some(values.u64()?),
            attribute::SPACE_FREE => attributes.space_free = Some(values.u64()?),
            attribute::SPACE_TOTAL => attributes.space_total = Some(values.u64()?),
            _ => return Err(NfsError::Protocol("a reply has an attribute that was not asked for")),
        }
    }
    Ok(attributes)
}

fn read_listing(reader: &mut XdrReader) -> Result<Listing, NfsError> {
    let verifier = reader.fixed()?;
    let mut names = Vec::new();
    let mut last = None;
    while reader.bool()? {
        last = Some(ListingPosition { cookie: reader.u64()?, verifier });
        names.push(String::from_utf8_lossy(&reader.opaque()?).into_owned());
        let _attribute_numbers = read_bitmap(reader)?;
        let _attribute_values = reader.opaque()?;
    }

    let is_complete = reader.bool()?;
    if !is_complete && last.is_none() {
        return Err(NfsError::Protocol("the listing of a directory does not advance"));
    }
    Ok(Listing { names, next: last.filter(|_| !is_complete) })
}

fn read_open(reader: &mut XdrReader) -> Result<StateId, NfsError> {
    const NO_DELEGATION: u32 = 0;
    const NO_DELEGATION_WITH_REASON: u32 = 3;
    const REASONS_WITH_A_FLAG: [u32; 2] = [1, 2];

    let state = StateId(reader.fixed()?);
    // The directory's change counters, and flags.
    skip::<24>(reader)?;
    let _attributes_set = read_bitmap(reader)?;
    match reader.u32()? {
        NO_DELEGATION => {}
        NO_DELEGATION_WITH_REASON => {
            if REASONS_WITH_A_FLAG.contains(&reader.u32()?) {
                reader.bool()?;
            }
        }
        _ => return Err(NfsError::Protocol("the server has granted a delegation that it cannot recall")),
    }
    Ok(state)
}

fn read_write(reader: &mut XdrReader) -> Result<u32, NfsError> {
    let written = reader.u32()?;
    if reader.u32()? != FILE_SYNC {
        return Err(NfsError::Protocol("the server has not put a write on stable storage"));
    }
    // The verifier matters only for writes that are not durable yet.
    skip::<8>(reader)?;
    Ok(written)
}

#[cfg(test)]
mod tests {
    use super::{super::xdr::XdrWriter, *};

    /// An accepted reply with these words as its results.
    fn decode(count: u32, results: &[u32]) -> Result<Reply, NfsError> {
        let mut message = XdrWriter::default();
        for word in [0, 0, 0, 0, 0, 0, count].iter().chain(results) {
            message.u32(*word);
        }
        Reply::decode(message.into_bytes().into())
    }

    #[test]
    fn write_counts_only_if_it_is_durable() {
        let write = |stability| decode(1, &[opcode::WRITE, 0, 512, stability, 0, 0]).map(|reply| reply.written);
        assert_eq!(write(FILE_SYNC), Ok(Some(512)));
        assert!(matches!(write(0), Err(NfsError::Protocol(_))));
    }

    #[test]
    fn server_that_ignores_the_reboot_of_a_client_is_refused() {
        let exchange = |flags| decode(1, &[opcode::EXCHANGE_ID, 0, 0, 7, 1, flags, 0, 0, 0, 1, 0x6100_0000]);
        assert_eq!(exchange(0x1_0000).unwrap().client.unwrap().server_owner, "a");
        assert!(matches!(exchange(0x8001_0000), Err(NfsError::Protocol(_))));
    }

    #[test]
    fn failure_names_its_operation() {
        let reply = decode(2, &[opcode::PUTROOTFH, 0, opcode::LOOKUP, 2]).unwrap();
        assert_eq!((reply.succeeded, reply.failure), (1, Some(NfsStatus::NOENT)));
    }

    #[test]
    fn huge_counts_end_with_the_reply() {
        assert!(decode(u32::MAX, &[opcode::PUTFH, 0]).is_err());
        assert!(decode(1, &[opcode::GETATTR, 0, u32::MAX, 0]).is_err());
        assert!(decode(1, &[opcode::READ, 0, 0, u32::MAX, 0]).is_err());
    }
}
