//! The protocol of a session's streams. Pure.
//!
//! ```text
//! Ask, 32 bytes                                   End, 16 bytes
//!  0  1 read, 2 write, 3 zeros, 4 zeros that       0  1 done, 2 no room, 3 failed: a text, 4 fenced,
//!     may become a hole, 5 trim, 6 copy,              5 the session is over: a text, 6 a digest
//!     7 flush, 8 note: a Note, 9 SHA-256,          1  zero
//!     10 BLAKE3
//!  1  1: durable                                   2  number of pieces
//!  2  number of pieces                             4  length of the data, text or digest, bytes
//!  4  length of the data or note, bytes            8  tag
//!  8  tag
//! 16  offset, bytes
//! 24  length of the range, bytes
//!
//! then 4 bytes for each piece: its length, with the highest bit set if it is zeros; then the data of the others, or
//! the text, the note or the digest
//! ```
//! Integers are little-endian. A frame that breaks a rule ends the session, because the start of the next one is then
//! unknown.

use std::{collections::VecDeque, ops::Range};

use bytes::{Bytes, BytesMut};
use pollux_disk::{Buffer, Buffers, Piece, SECTOR_BYTES, TRANSFER_BYTES_MAX};
use pollux_mirror::{Change, Digest, Epoch, Extents, Failure, Grains, Hash, Part, Tag};
use pollux_wire::{id::ReplicaId, limits::Limit, record};
use serde::{Deserialize, Serialize};
use zerocopy::{
    FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned,
    little_endian::{U16, U32, U64},
};

use crate::{
    client::{Ask, Done},
    digest::{self, DIGEST_BYTES},
};

/// Maximum number of pieces in one frame: more than the largest transfer can have, given the shortest hole that is
/// reported.
pub(crate) const PIECES_MAX: usize = 4096;
/// Maximum length of a text, in bytes; longer ones are cut.
const TEXT_BYTES_MAX: usize = 1024;
/// Maximum length of a note.
const NOTE: Limit = Limit::Control;
const ZEROES: u32 = 1 << 31;
/// Number of chunks that are passed to a stream at a time.
const CHUNKS_AT_ONCE: usize = 64;

/// The bytes violate the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the other side broke the protocol: {0}")]
pub(crate) struct Malformed(&'static str);

/// Information for a replica, about others and itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Note {
    Miss(ReplicaId),
    Regained(ReplicaId),
    Returned(ReplicaId),
    Welcome(Extents),
    Settled(Extents),
    Lacks(ReplicaId, Grains),
    Epoch(Option<Epoch>),
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(crate) struct AskHeader {
    kind: u8,
    durable: u8,
    pieces: U16,
    rest: U32,
    tag: U64,
    offset: U64,
    bytes: U64,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(crate) struct EndHeader {
    outcome: u8,
    zero: u8,
    pieces: U16,
    rest: U32,
    tag: U64,
}

const READ: u8 = 1;
const WRITE: u8 = 2;
const ZERO: u8 = 3;
const PUNCH: u8 = 4;
const TRIM: u8 = 5;
const COPY: u8 = 6;
const FLUSH: u8 = 7;
const NOTED: u8 = 8;
const SHA256: u8 = 9;
const BLAKE3: u8 = 10;

const DONE: u8 = 1;
const NO_SPACE: u8 = 2;
const FAILED: u8 = 3;
const FENCED: u8 = 4;
const OVER: u8 = 5;
const DIGESTED: u8 = 6;

/// The fixed beginning of a frame.
pub(crate) trait Header: Copy + FromBytes + IntoBytes + Immutable + KnownLayout {
    /// The frame that begins with this header.
    type Frame;

    /// The number of pieces, and the length of the rest in bytes.
    fn sizes(&self) -> (usize, usize);

    /// Maximum length of the rest, in bytes, if the frame has no data.
    fn body_max(&self) -> usize;

    /// Builds the frame from its parts.
    fn read(self, pieces: Vec<Piece>, body: &[u8]) -> Result<Self::Frame, Malformed>;
}

/// A message from the replica's side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum End {
    Of(Done),
    /// The session is over, for this reason.
    Over(String),
}

impl Header for AskHeader {
    type Frame = Ask;

    fn sizes(&self) -> (usize, usize) {
        (self.pieces.get().into(), self.rest.get() as usize)
    }

    fn body_max(&self) -> usize {
        if self.kind == NOTED { NOTE.bytes() } else { 0 }
    }

    fn read(self, data: Vec<Piece>, body: &[u8]) -> Result<Ask, Malformed> {
        let (start, bytes) = (self.offset.get(), self.bytes.get());
        let end = start.checked_add(bytes).ok_or(Malformed("a range that overflows"))?;
        let durable = match self.durable {
            0 => false,
            1 if matches!(self.kind, WRITE | ZERO | PUNCH | TRIM) => true,
            _ => return Err(Malformed("a durable ask of a kind that cannot be")),
        };
        let change = |change| Part::Change { change, durable };
        let part = match self.kind {
            READ => Part::Read,
            WRITE => change(Change::Write),
            ZERO => change(Change::Zero { punch: false }),
            PUNCH => change(Change::Zero { punch: true }),
            TRIM => change(Change::Trim),
            COPY => Part::Copy { read: Tag(0) },
            FLUSH => Part::Flush,
            SHA256 => Part::Digest(Hash::Sha256),
            BLAKE3 => Part::Digest(Hash::Blake3),
            NOTED => match record::decode(body, NOTE).map_err(|_| Malformed("a malformed note"))? {
                Note::Miss(replica) => Part::Miss(replica),
                Note::Regained(replica) => Part::Regained(replica),
                Note::Returned(replica) => Part::Returned(replica),
                Note::Welcome(extents) => Part::Welcome(extents),
                Note::Settled(extents) => Part::Settled(extents),
                Note::Lacks(replica, lacks) => Part::Lacks(replica, lacks),
                Note::Epoch(epoch) => Part::Epoch(epoch),
            },
            _ => return Err(Malformed("an ask of an unknown kind")),
        };
        let written = if matches!(self.kind, WRITE | COPY) { bytes } else { 0 };
        if length(&data) != written {
            return Err(Malformed("data that is not as long as its range"));
        }
        if matches!(self.kind, READ | SHA256 | BLAKE3) && bytes > u64::from(TRANSFER_BYTES_MAX) {
            return Err(Malformed("a read above the maximum length"));
        }
        Ok(Ask { tag: Tag(self.tag.get()), part, range: start..end, data })
    }
}

impl Header for EndHeader {
    type Frame = End;

    fn sizes(&self) -> (usize, usize) {
        (self.pieces.get().into(), self.rest.get() as usize)
    }

    fn body_max(&self) -> usize {
        match self.outcome {
            FAILED | OVER => TEXT_BYTES_MAX,
            DIGESTED => DIGEST_BYTES,
            _ => 0,
        }
    }

    fn read(self, pieces: Vec<Piece>, body: &[u8]) -> Result<End, Malformed> {
        if self.zero != 0 {
            return Err(Malformed("an end with unused fields set"));
        }
        if self.outcome != DONE && !pieces.is_empty() {
            return Err(Malformed("an end with both a failure and data"));
        }
        let text = || String::from_utf8_lossy(body).into_owned();
        let outcome = match self.outcome {
            DONE => Ok(pieces),
            DIGESTED if body.len() == DIGEST_BYTES => Ok(vec![Piece::Data(Bytes::copy_from_slice(body))]),
            NO_SPACE => Err(Failure::NoSpace),
            FAILED => Err(Failure::Io(text())),
            FENCED => Err(Failure::Fenced),
            OVER => return Ok(End::Over(text())),
            _ => return Err(Malformed("an end of an unknown kind")),
        };
        Ok(End::Of(Done { tag: Tag(self.tag.get()), outcome }))
    }
}

pub(crate) fn length(pieces: &[Piece]) -> u64 {
    pieces.iter().map(|piece| u64::from(piece.bytes())).sum()
}

/// The queue of data to send, in order.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    chunks: VecDeque<Bytes>,
    bytes: usize,
}

impl Outgoing {
    fn push(&mut self, chunk: Bytes) {
        self.bytes += chunk.len();
        self.chunks.push_back(chunk);
    }

    /// The length of the queue, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn clear(&mut self) {
        (self.chunks, self.bytes) = (VecDeque::new(), 0);
    }

    /// Sends some of the front: `send` returns the number of chunks sent, and shortens a partly sent one.
    pub(crate) fn send<E>(&mut self, send: impl FnOnce(&mut [Bytes]) -> Result<usize, E>) -> Result<(), E> {
        let chunks = self.chunks.make_contiguous();
        let most = chunks.len().min(CHUNKS_AT_ONCE);
        let some = &mut chunks[..most];
        let bytes = |chunks: &[Bytes]| chunks.iter().map(Bytes::len).sum::<usize>();
        let before = bytes(some);
        let sent = send(some)?;
        self.bytes -= before - bytes(&some[sent..]);
        self.chunks.drain(..sent);
        Ok(())
    }
}

/// Encodes frames as chunks, to be sent in order.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    /// Buffer for everything but data.
    scratch: BytesMut,
}

impl Encoder {
    /// Appends an ask.
    ///
    /// # Errors
    /// If it does not fit into a frame.
    pub(crate) fn ask(&mut self, ask: Ask, out: &mut Outgoing) -> Result<(), Failure> {
        let Ask { tag, part, range: Range { start, end }, data } = ask;
        let mut durably = false;
        let mut note = None;
        let mut noted = |what| {
            note = Some(what);
            NOTED
        };
        let kind = match part {
            Part::Read => READ,
            Part::Change { change, durable } => {
                durably = durable;
                match change {
                    Change::Write => WRITE,
                    Change::Zero { punch: false } => ZERO,
                    Change::Zero { punch: true } => PUNCH,
                    Change::Trim => TRIM,
                }
            }
            Part::Copy { .. } => COPY,
            Part::Flush => FLUSH,
            Part::Digest(Hash::Sha256) => SHA256,
            Part::Digest(Hash::Blake3) => BLAKE3,
            Part::Miss(replica) => noted(Note::Miss(replica)),
            Part::Regained(replica) => noted(Note::Regained(replica)),
            Part::Returned(replica) => noted(Note::Returned(replica)),
            Part::Welcome(extents) => noted(Note::Welcome(extents)),
            Part::Settled(extents) => noted(Note::Settled(extents)),
            Part::Lacks(replica, lacks) => noted(Note::Lacks(replica, lacks)),
            Part::Epoch(epoch) => noted(Note::Epoch(epoch)),
        };
        let body = note.map(|note| record::encode(&note, NOTE)).transpose();
        let body = body.map_err(|error| Failure::Io(error.to_string()))?.unwrap_or_default();
        let (pieces, rest) = sizes(&data, &body)?;
        let header = AskHeader {
            kind,
            durable: durably.into(),
            pieces,
            rest,
            tag: U64::new(tag.0),
            offset: U64::new(start),
            bytes: U64::new(end.saturating_sub(start)),
        };
        self.frame(header.as_bytes(), data, &body, out);
        Ok(())
    }

    /// Appends the end of an ask.
    pub(crate) fn end(&mut self, done: Done, out: &mut Outgoing) {
        let tag = done.tag;
        if let Ok(pieces) = &done.outcome
            && let Some(Digest(bytes)) = digest::read(pieces)
        {
            let rest = U32::new(u32::try_from(bytes.len()).expect("a digest is short"));
            return self.ended(DIGESTED, tag, (U16::ZERO, rest), Vec::new(), &bytes, out);
        }
        match done.outcome {
            Ok(data) => match sizes(&data, &[]) {
                Ok(sizes) => self.ended(DONE, tag, sizes, data, &[], out),
                Err(failure) => self.text(FAILED, tag, &failure.to_string(), out),
            },
            Err(Failure::NoSpace) => self.text(NO_SPACE, tag, "", out),
            Err(Failure::Fenced) => self.text(FENCED, tag, "", out),
            Err(failure @ (Failure::Io(_) | Failure::Silent(_))) => self.text(FAILED, tag, &failure.to_string(), out),
        }
    }

    /// Appends the end of the session.
    pub(crate) fn over(&mut self, why: &str, out: &mut Outgoing) {
        self.text(OVER, Tag(0), why, out);
    }

    fn text(&mut self, outcome: u8, tag: Tag, text: &str, out: &mut Outgoing) {
        let mut end = text.len().min(TEXT_BYTES_MAX);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        let text = &text.as_bytes()[..end];
        let rest = U32::new(u32::try_from(text.len()).expect("it was cut"));
        self.ended(outcome, tag, (U16::ZERO, rest), Vec::new(), text, out);
    }

    fn ended(
        &mut self,
        outcome: u8,
        tag: Tag,
        (pieces, rest): (U16, U32),
        data: Vec<Piece>,
        body: &[u8],
        out: &mut Outgoing,
    ) {
        let header = EndHeader { outcome, zero: 0, pieces, rest, tag: U64::new(tag.0) };
        self.frame(header.as_bytes(), data, body, out);
    }

    fn frame(&mut self, header: &[u8], data: Vec<Piece>, body: &[u8], out: &mut Outgoing) {
        self.scratch.extend_from_slice(header);
        for piece in &data {
            let zeroes = if matches!(piece, Piece::Zeroes(_)) { ZEROES } else { 0 };
            self.scratch.extend_from_slice(&(piece.bytes() | zeroes).to_le_bytes());
        }
        self.scratch.extend_from_slice(body);
        out.push(self.scratch.split().freeze());
        for piece in data {
            if let Piece::Data(data) = piece {
                out.push(data);
            }
        }
    }
}

/// The header fields for the pieces and the body, of which at most one is present.
fn sizes(data: &[Piece], body: &[u8]) -> Result<(U16, U32), Failure> {
    let rest = if data.is_empty() { body.len() as u64 } else { data_bytes(data) };
    let (pieces, rest_bytes) = (u16::try_from(data.len()), u32::try_from(rest));
    match (pieces, rest_bytes) {
        (Ok(pieces), Ok(rest)) if usize::from(pieces) <= PIECES_MAX && rest <= TRANSFER_BYTES_MAX => {
            Ok((U16::new(pieces), U32::new(rest)))
        }
        _ => Err(Failure::Io(format!("{rest} bytes in {} pieces are too many for one message", data.len()))),
    }
}

fn data_bytes(pieces: &[Piece]) -> u64 {
    let data = |piece: &Piece| if let Piece::Data(data) = piece { data.len() as u64 } else { 0 };
    pieces.iter().map(data).sum()
}

/// Decodes frames from chunks.
pub(crate) struct Decoder<H> {
    chunks: Chunks,
    buffers: Buffers,
    stage: Stage<H>,
}

enum Stage<H> {
    Header,
    Table(H),
    /// The lengths of the pieces are known, and their data is being read; `filling` is a partly filled buffer.
    Data {
        header: H,
        table: Vec<u32>,
        pieces: Vec<Piece>,
        filling: Option<(Buffer, usize)>,
    },
    Body(H),
}

impl<H: Header> Decoder<H> {
    pub(crate) fn new(buffers: Buffers) -> Self {
        Self { chunks: Chunks::default(), buffers, stage: Stage::Header }
    }

    /// Adds a chunk.
    pub(crate) fn feed(&mut self, chunk: Bytes) {
        self.chunks.bytes += chunk.len();
        if !chunk.is_empty() {
            self.chunks.queue.push_back(chunk);
        }
    }

    /// The next frame, if it is complete.
    pub(crate) fn next(&mut self) -> Result<Option<H::Frame>, Malformed> {
        loop {
            match std::mem::replace(&mut self.stage, Stage::Header) {
                Stage::Header => {
                    let mut header = H::new_zeroed();
                    if !self.chunks.read(header.as_mut_bytes()) {
                        return Ok(None);
                    }
                    let (pieces, rest) = header.sizes();
                    let most = if pieces > 0 { TRANSFER_BYTES_MAX as usize } else { header.body_max() };
                    if pieces > PIECES_MAX || rest > most {
                        return Err(Malformed("a message above the maximum length"));
                    }
                    self.stage = if pieces > 0 { Stage::Table(header) } else { Stage::Body(header) };
                }
                Stage::Table(header) => {
                    let (count, rest) = header.sizes();
                    let mut bytes = vec![0; count * 4];
                    if !self.chunks.read(&mut bytes) {
                        self.stage = Stage::Table(header);
                        return Ok(None);
                    }
                    // Reversed, so that the next one can be popped.
                    let (entries, _) = bytes.as_chunks::<4>();
                    let table: Vec<u32> = entries.iter().rev().map(|entry| u32::from_le_bytes(*entry)).collect();
                    check_table(&table, rest)?;
                    let pieces = Vec::with_capacity(count);
                    self.stage = Stage::Data { header, table, pieces, filling: None };
                }
                Stage::Data { header, mut table, mut pieces, mut filling } => {
                    while let Some(entry) = table.last() {
                        let piece = if entry & ZEROES != 0 {
                            Some(Piece::Zeroes(entry & !ZEROES))
                        } else {
                            self.chunks.piece(*entry as usize, &self.buffers, &mut filling).map(Piece::Data)
                        };
                        let Some(piece) = piece else {
                            self.stage = Stage::Data { header, table, pieces, filling };
                            return Ok(None);
                        };
                        pieces.push(piece);
                        table.pop();
                    }
                    return header.read(pieces, &[]).map(Some);
                }
                Stage::Body(header) => {
                    let (_, rest) = header.sizes();
                    if self.chunks.bytes < rest {
                        self.stage = Stage::Body(header);
                        return Ok(None);
                    }
                    let mut body = vec![0; rest];
                    self.chunks.read(&mut body);
                    return header.read(Vec::new(), &body).map(Some);
                }
            }
        }
    }
}

/// Checks that the pieces are whole sectors, not too many, and as long as the data.
fn check_table(table: &[u32], rest: usize) -> Result<(), Malformed> {
    let bytes = |entry: &u32| u64::from(entry & !ZEROES);
    if table.iter().any(|entry| bytes(entry) == 0 || !bytes(entry).is_multiple_of(u64::from(SECTOR_BYTES))) {
        return Err(Malformed("a piece that is not whole sectors"));
    }
    if table.iter().map(bytes).sum::<u64>() > u64::from(TRANSFER_BYTES_MAX) {
        return Err(Malformed("more bytes than one transfer may have"));
    }
    let data: u64 = table.iter().filter(|entry| *entry & ZEROES == 0).map(bytes).sum();
    if data == rest as u64 { Ok(()) } else { Err(Malformed("data that is not as long as its pieces")) }
}

/// Received bytes, in order.
#[derive(Debug, Default)]
struct Chunks {
    queue: VecDeque<Bytes>,
    bytes: usize,
}

impl Chunks {
    /// Fills `out`, if there are enough bytes.
    fn read(&mut self, out: &mut [u8]) -> bool {
        if self.bytes < out.len() {
            return false;
        }
        let mut at = 0;
        while at < out.len() {
            at += self.read_some(&mut out[at..]);
        }
        true
    }

    /// Reads from the first chunk. Returns the number of bytes.
    fn read_some(&mut self, out: &mut [u8]) -> usize {
        let Some(first) = self.queue.front_mut() else { return 0 };
        let count = first.len().min(out.len());
        let part = first.split_to(count);
        out[..count].copy_from_slice(&part);
        self.bytes -= count;
        if first.is_empty() {
            self.queue.pop_front();
        }
        count
    }

    /// Takes this many bytes as one piece, without copying if they arrived in one chunk. `filling` keeps a partly
    /// filled buffer.
    fn piece(&mut self, bytes: usize, buffers: &Buffers, filling: &mut Option<(Buffer, usize)>) -> Option<Bytes> {
        if filling.is_none()
            && let Some(first) = self.queue.front_mut()
            && first.len() >= bytes
        {
            let piece = first.split_to(bytes);
            self.bytes -= bytes;
            if first.is_empty() {
                self.queue.pop_front();
            }
            return Some(piece);
        }
        let (buffer, filled) = filling.get_or_insert_with(|| (buffers.take(bytes), 0));
        while *filled < bytes && self.bytes > 0 {
            *filled += self.read_some(&mut buffer[*filled..]);
        }
        if *filled < bytes { None } else { filling.take().map(|(buffer, _)| buffer.freeze()) }
    }
}

#[cfg(test)]
#[path = "frames_tests.rs"]
mod tests;
