//! The operations that this client sends.

use bytes::Bytes;

use super::xdr::XdrWriter;

/// The numbers of the operations.
pub(crate) mod opcode {
    pub(crate) const ACCESS: u32 = 3;
    pub(crate) const CLOSE: u32 = 4;
    pub(crate) const COMMIT: u32 = 5;
    pub(crate) const GETATTR: u32 = 9;
    pub(crate) const GETFH: u32 = 10;
    pub(crate) const LOOKUP: u32 = 15;
    pub(crate) const OPEN: u32 = 18;
    pub(crate) const PUTFH: u32 = 22;
    pub(crate) const PUTROOTFH: u32 = 24;
    pub(crate) const READ: u32 = 25;
    pub(crate) const READDIR: u32 = 26;
    pub(crate) const REMOVE: u32 = 28;
    pub(crate) const RENAME: u32 = 29;
    pub(crate) const SAVEFH: u32 = 32;
    pub(crate) const WRITE: u32 = 38;
    pub(crate) const EXCHANGE_ID: u32 = 42;
    pub(crate) const CREATE_SESSION: u32 = 43;
    pub(crate) const DESTROY_SESSION: u32 = 44;
    pub(crate) const SEQUENCE: u32 = 53;
    pub(crate) const DESTROY_CLIENTID: u32 = 57;
    pub(crate) const RECLAIM_COMPLETE: u32 = 58;
    pub(crate) const DEALLOCATE: u32 = 62;
}

/// The numbers of the attributes.
pub(super) mod attribute {
    pub(in crate::wire) const SIZE: u32 = 4;
    pub(in crate::wire) const FSID: u32 = 8;
    pub(in crate::wire) const LEASE_TIME: u32 = 10;
    pub(in crate::wire) const FILEID: u32 = 20;
    pub(in crate::wire) const MAXREAD: u32 = 30;
    pub(in crate::wire) const MAXWRITE: u32 = 31;
    pub(in crate::wire) const MODE: u32 = 33;
    pub(in crate::wire) const SPACE_AVAIL: u32 = 42;
    pub(in crate::wire) const SPACE_FREE: u32 = 43;
    pub(in crate::wire) const SPACE_TOTAL: u32 = 44;
}

/// The most data in one READ or WRITE, in bytes.
pub(crate) const TRANSFER_BYTES_MAX: u32 = 1 << 20;
/// Room for everything in a message but the data, in bytes.
pub(crate) const OVERHEAD_BYTES: u32 = 1024;
/// The flavor of credentials that are empty.
pub(super) const AUTH_NONE: u32 = 0;
/// The requests that a session may have in flight, if the server grants that many.
pub(crate) const SLOTS_MAX: u32 = 32;
/// The permission to change a file, or the entries of a directory.
pub(super) const ACCESS_MODIFY: u32 = 4;
/// Data and metadata are on stable storage before the reply.
pub(super) const FILE_SYNC: u32 = 2;

const USE_NON_PNFS: u32 = 0x1_0000;
const OPERATIONS_MAX: u32 = 8;
/// Servers set this much memory aside for each slot. No request is ever repeated in its slot.
const CACHED_REPLY_BYTES: u32 = 1024;
const CALLBACK_PROGRAM: u32 = 0x4000_0000;
const ACCESS_BOTH_WITHOUT_DELEGATION: u32 = 0x403;
const OPEN_OWNER: &[u8] = b"gateway";
const FILE_MODE: u32 = 0o600;
const LISTING_BYTES: u32 = 32 << 10;

/// The server's name for a file or directory. It is the same for all clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileHandle(pub(super) Vec<u8>);

/// The server's name for a file that one client has open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StateId(pub(super) [u8; 16]);

impl StateId {
    /// Stands for a file that is not open.
    pub(crate) const ANONYMOUS: Self = Self([0; 16]);
}

/// The server's name for one incarnation of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClientId(pub(super) u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionId(pub(super) [u8; 16]);

/// The place at which the listing of a directory continues. The default is its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ListingPosition {
    pub(super) cookie: u64,
    pub(super) verifier: [u8; 8],
}

/// The file that an OPEN is for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OpenTarget<'a> {
    /// In the current directory.
    Existing(&'a str),
    /// The same, but it is created if it is missing.
    ExistingOrNew(&'a str),
    /// The current file, which this client had open before the server restarted.
    Reclaimed,
}

/// The access that an open file denies to other clients. The OPEN fails if one has that access already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deny {
    Nothing = 0,
    Writing = 2,
    Everything = 3,
}

/// Most act on the *current file*, which an earlier operation of the same request has set.
#[derive(Debug)]
pub(crate) enum Operation<'a> {
    /// Another `incarnation` under a known `owner` means that the client has rebooted.
    ExchangeId {
        owner: &'a str,
        incarnation: u64,
    },
    /// Confirms a client ID, which ends the sessions of the owner's earlier incarnation.
    CreateSession {
        client: ClientId,
        sequence: u32,
    },
    DestroySession(SessionId),
    DestroyClient(ClientId),
    /// Comes first in every request of a session.
    Sequence {
        session: SessionId,
        sequence: u32,
        slot: u32,
        highest_slot: u32,
    },
    ReclaimComplete,
    PutRoot,
    PutFile(&'a FileHandle),
    /// Makes the current directory the source of a [`Self::Rename`].
    SaveFile,
    GetFile,
    Lookup(&'a str),
    GetSizeAndId,
    /// Asks whether this user may change the current file.
    CheckModify,
    /// The limits and the space of the current file's file system.
    GetFileSystem,
    List(ListingPosition),
    Remove(&'a str),
    Rename {
        from: &'a str,
        to: &'a str,
    },
    Open {
        client: ClientId,
        target: OpenTarget<'a>,
        deny: Deny,
    },
    Close(StateId),
    Read {
        state: StateId,
        offset: u64,
        bytes: u32,
    },
    Write {
        state: StateId,
        offset: u64,
        data: Bytes,
    },
    Deallocate {
        state: StateId,
        offset: u64,
        bytes: u64,
    },
    Commit,
}

impl Operation<'_> {
    /// Appends everything but the data of a write.
    pub(super) fn encode(&self, out: &mut XdrWriter) {
        use attribute::{LEASE_TIME, MAXREAD, MAXWRITE, SIZE, SPACE_AVAIL, SPACE_FREE, SPACE_TOTAL};

        match self {
            Self::ExchangeId { owner, incarnation } => {
                // No state protection, and no name of the implementation.
                out.u32(opcode::EXCHANGE_ID).u64(*incarnation).opaque(owner.as_bytes()).u32(USE_NON_PNFS).u32(0).u32(0)
            }
            Self::CreateSession { client, sequence } => encode_create_session(out, *client, *sequence),
            Self::DestroySession(session) => out.u32(opcode::DESTROY_SESSION).fixed(&session.0),
            Self::DestroyClient(client) => out.u32(opcode::DESTROY_CLIENTID).u64(client.0),
            Self::Sequence { session, sequence, slot, highest_slot } => {
                let caches_reply = false;
                out.u32(opcode::SEQUENCE).fixed(&session.0).u32(*sequence).u32(*slot).u32(*highest_slot);
                out.u32(caches_reply.into())
            }
            // For all file systems.
            Self::ReclaimComplete => out.u32(opcode::RECLAIM_COMPLETE).u32(0),
            Self::PutRoot => out.u32(opcode::PUTROOTFH),
            Self::PutFile(file) => out.u32(opcode::PUTFH).opaque(&file.0),
            Self::SaveFile => out.u32(opcode::SAVEFH),
            Self::GetFile => out.u32(opcode::GETFH),
            Self::Lookup(name) => out.u32(opcode::LOOKUP).opaque(name.as_bytes()),
            Self::GetSizeAndId => encode_bitmap(out.u32(opcode::GETATTR), &[SIZE, attribute::FILEID]),
            Self::CheckModify => out.u32(opcode::ACCESS).u32(ACCESS_MODIFY),
            Self::GetFileSystem => {
                let attributes = [attribute::FSID, LEASE_TIME, MAXREAD, MAXWRITE, SPACE_AVAIL, SPACE_FREE, SPACE_TOTAL];
                encode_bitmap(out.u32(opcode::GETATTR), &attributes)
            }
            Self::List(from) => {
                out.u32(opcode::READDIR).u64(from.cookie).fixed(&from.verifier).u32(LISTING_BYTES).u32(LISTING_BYTES);
                encode_bitmap(out, &[])
            }
            Self::Remove(name) => out.u32(opcode::REMOVE).opaque(name.as_bytes()),
            Self::Rename { from, to } => out.u32(opcode::RENAME).opaque(from.as_bytes()).opaque(to.as_bytes()),
            Self::Open { client, target, deny } => encode_open(out, *client, *target, *deny),
            // Its sequence number is unused since NFS 4.1.
            Self::Close(state) => out.u32(opcode::CLOSE).u32(0).fixed(&state.0),
            Self::Read { state, offset, bytes } => out.u32(opcode::READ).fixed(&state.0).u64(*offset).u32(*bytes),
            Self::Write { state, offset, data } => {
                out.u32(opcode::WRITE).fixed(&state.0).u64(*offset).u32(FILE_SYNC).length(data.len())
            }
            Self::Deallocate { state, offset, bytes } => {
                out.u32(opcode::DEALLOCATE).fixed(&state.0).u64(*offset).u64(*bytes)
            }
            // The whole file.
            Self::Commit => out.u32(opcode::COMMIT).u64(0).u32(0),
        };
    }
}

fn encode_bitmap<'a>(out: &'a mut XdrWriter, attributes: &[u32]) -> &'a mut XdrWriter {
    let mut words = [0_u32; 2];
    for attribute in attributes {
        words[*attribute as usize / 32] |= 1 << (attribute % 32);
    }
    out.length(words.len()).u32(words[0]).u32(words[1])
}

fn encode_create_session(out: &mut XdrWriter, client: ClientId, sequence: u32) -> &mut XdrWriter {
    // Without flags: the session is not persistent, and has no callbacks.
    out.u32(opcode::CREATE_SESSION).u64(client.0).u32(sequence).u32(0);
    // The limits of callbacks are required all the same.
    for (message_bytes, slots) in [(TRANSFER_BYTES_MAX + OVERHEAD_BYTES, SLOTS_MAX), (4096, 1)] {
        // No padding of headers, and no RDMA.
        out.u32(0).u32(message_bytes).u32(message_bytes).u32(CACHED_REPLY_BYTES).u32(OPERATIONS_MAX).u32(slots).u32(0);
    }
    out.u32(CALLBACK_PROGRAM).length(1).u32(AUTH_NONE)
}

fn encode_open<'a>(out: &'a mut XdrWriter, client: ClientId, target: OpenTarget<'_>, deny: Deny) -> &'a mut XdrWriter {
    const NO_CREATE: u32 = 0;
    const CREATE: u32 = 1;
    const UNCHECKED: u32 = 0;
    const CLAIM_BY_NAME: u32 = 0;
    const CLAIM_PREVIOUS: u32 = 1;
    const NO_DELEGATION: u32 = 0;

    out.u32(opcode::OPEN).u32(0).u32(ACCESS_BOTH_WITHOUT_DELEGATION).u32(deny as u32).u64(client.0).opaque(OPEN_OWNER);
    match target {
        OpenTarget::Existing(name) => out.u32(NO_CREATE).u32(CLAIM_BY_NAME).opaque(name.as_bytes()),
        OpenTarget::ExistingOrNew(name) => {
            encode_bitmap(out.u32(CREATE).u32(UNCHECKED), &[attribute::MODE]).opaque(&FILE_MODE.to_be_bytes());
            out.u32(CLAIM_BY_NAME).opaque(name.as_bytes())
        }
        OpenTarget::Reclaimed => out.u32(NO_CREATE).u32(CLAIM_PREVIOUS).u32(NO_DELEGATION),
    }
}
