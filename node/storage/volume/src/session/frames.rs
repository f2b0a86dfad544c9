//! Wire format of a replica session. Pure.
//!
//! ```text
//! Request, 32 bytes                               Reply, 16 bytes
//!  0  1 read, 2 write, 3 zeros, 4 zeros that       0  1 done, 2 no space, 3 failed: a text, 4 fenced,
//!     may become a hole, 5 trim, 6 copy,              5 session closed: a text, 6 a digest
//!     7 flush, 8 metadata update, 9 SHA-256,       1  the replica's time if requested, or zero
//!     10 BLAKE3
//!  1  1: durable                                   2  number of pieces
//!  2  number of pieces                             4  length of the data, text or digest, bytes
//!  4  length of the data or update, bytes          8  tag
//!  8  tag
//! 16  offset, bytes
//! 24  length of the range, bytes
//!
//! then 4 bytes for each piece: its length, with the highest bit set if it is zeros; then the data of the others, or
//! the text, the update or the digest
//! ```
//! Integers are little-endian. A malformed frame ends the session, because the start of the next one is then unknown.

use std::{collections::VecDeque, ops::Range};

use bytes::{Bytes, BytesMut};
use pollux_disk::{BufferPool, IoBuffer, ReadSegment, SECTOR_BYTES, TRANSFER_BYTES_MAX};
use pollux_mirror::{
    ChangedBlocksUpdate, DiskRangeDigest, EpochBoundary, ExtentSet, RangeDigestAlgorithm, ReplicaOp, ReplicaOpError,
    ReplicaOpTag, VolumeChunkSet, WriteKind,
};
use pollux_wire::{cbor_record, id::ReplicaId, limits::EncodedSizeLimit};
use serde::{Deserialize, Serialize};
use zerocopy::{
    FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned,
    little_endian::{U16, U32, U64},
};

use super::service_time::ServiceTime;
use crate::{
    range_digest::{self, DIGEST_BYTES},
    replica_client::{ReplicaReply, ReplicaRequest},
};

/// Maximum number of pieces in one frame: more than the largest transfer can have, given the shortest hole that is
/// reported.
pub(crate) const PIECES_MAX: usize = 4096;
/// Maximum length of a text, in bytes; longer ones are cut.
const TEXT_BYTES_MAX: usize = 1024;
/// Maximum length of a metadata update.
const METADATA_LIMIT: EncodedSizeLimit = EncodedSizeLimit::Control;
/// The bit in the length of a piece that marks it as zeros.
const ZEROES: u32 = 1 << 31;
/// Number of chunks that are passed to a stream at a time.
const SEND_BATCH_CHUNKS: usize = 64;

/// The bytes violate the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the peer violated the protocol: {0}")]
pub(crate) struct MalformedReplicaFrame(&'static str);

/// An update to a replica's dirty map or epoch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum ReplicaMetadataUpdate {
    Miss(ReplicaId),
    Regained(ReplicaId),
    Returned(ReplicaId),
    Welcome(ExtentSet),
    Settled(ExtentSet),
    Lacks(ReplicaId, VolumeChunkSet),
    Epoch(Option<EpochBoundary>),
    Changes(ChangedBlocksUpdate),
}

impl ReplicaMetadataUpdate {
    fn into_op(self) -> ReplicaOp {
        match self {
            Self::Miss(replica) => ReplicaOp::RecordLeave(replica),
            Self::Regained(replica) => ReplicaOp::Resynced(replica),
            Self::Returned(replica) => ReplicaOp::RemoveBitmap(replica),
            Self::Welcome(extents) => ReplicaOp::Joined(extents),
            Self::Settled(extents) => ReplicaOp::Settled(extents),
            Self::Lacks(replica, missing) => ReplicaOp::RecordMissing(replica, missing),
            Self::Epoch(epoch) => ReplicaOp::Epoch(epoch),
            Self::Changes(update) => ReplicaOp::TrackChanges(update),
        }
    }
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(crate) struct ReplicaRequestHeader {
    kind: u8,
    durable: u8,
    pieces: U16,
    payload_len: U32,
    tag: U64,
    offset: U64,
    bytes: U64,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(crate) struct ReplicaReplyHeader {
    outcome: u8,
    service_time: u8,
    pieces: U16,
    payload_len: U32,
    tag: U64,
}

const READ: u8 = 1;
const WRITE: u8 = 2;
const ZERO: u8 = 3;
const PUNCH: u8 = 4;
const TRIM: u8 = 5;
const COPY: u8 = 6;
const FLUSH: u8 = 7;
const METADATA: u8 = 8;
const SHA256: u8 = 9;
const BLAKE3: u8 = 10;

const DONE: u8 = 1;
const NO_SPACE: u8 = 2;
const FAILED: u8 = 3;
const FENCED: u8 = 4;
const CLOSED: u8 = 5;
const DIGEST: u8 = 6;

/// The fixed beginning of a frame.
pub(crate) trait ReplicaFrameHeader: Copy + FromBytes + IntoBytes + Immutable + KnownLayout {
    /// The frame that begins with this header.
    type Frame;

    /// The number of pieces, and the length of the rest in bytes.
    fn sizes(&self) -> (usize, usize);

    /// Maximum length of the rest, in bytes, if the frame has no data.
    fn body_max(&self) -> usize;

    /// Builds the frame from its parts.
    fn read(self, pieces: Vec<ReadSegment>, body: &[u8]) -> Result<Self::Frame, MalformedReplicaFrame>;
}

/// A message from the replica's side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReplicaReplyFrame {
    Reply(ReplicaReply, ServiceTime),
    /// The session is over, for this reason.
    Closed(String),
}

impl ReplicaFrameHeader for ReplicaRequestHeader {
    type Frame = ReplicaRequest;

    fn sizes(&self) -> (usize, usize) {
        (self.pieces.get().into(), self.payload_len.get() as usize)
    }

    fn body_max(&self) -> usize {
        if self.kind == METADATA { METADATA_LIMIT.bytes() } else { 0 }
    }

    fn read(self, data: Vec<ReadSegment>, body: &[u8]) -> Result<ReplicaRequest, MalformedReplicaFrame> {
        let start = self.offset.get();
        let bytes = self.bytes.get();
        // The decoder does not know the volume's size. The replica checks the range against it.
        let end = start.checked_add(bytes).ok_or(MalformedReplicaFrame("a range that overflows"))?;
        let durable = match self.durable {
            0 => false,
            1 if matches!(self.kind, WRITE | ZERO | PUNCH | TRIM) => true,
            _ => return Err(MalformedReplicaFrame("an invalid durable flag")),
        };

        let change = |change| ReplicaOp::Modify { change, durable };
        let op = match self.kind {
            READ => ReplicaOp::Read,
            WRITE => change(WriteKind::Write),
            ZERO => change(WriteKind::Zero { punch: false }),
            PUNCH => change(WriteKind::Zero { punch: true }),
            TRIM => change(WriteKind::Trim),
            // The read's tag is not sent: only the writer needs it, to find the data.
            COPY => ReplicaOp::Copy { read: ReplicaOpTag(0) },
            FLUSH => ReplicaOp::Flush,
            SHA256 => ReplicaOp::Digest(RangeDigestAlgorithm::Sha256),
            BLAKE3 => ReplicaOp::Digest(RangeDigestAlgorithm::Blake3),
            METADATA => {
                let update: ReplicaMetadataUpdate = cbor_record::decode(body, METADATA_LIMIT)
                    .map_err(|_| MalformedReplicaFrame("a malformed metadata update"))?;
                update.into_op()
            }
            _ => return Err(MalformedReplicaFrame("an unknown request type")),
        };

        let written = if matches!(self.kind, WRITE | COPY) { bytes } else { 0 };
        if ReadSegment::total_bytes(&data) != written {
            return Err(MalformedReplicaFrame("data length does not match the range"));
        }
        // These ranges are read into memory (safety rule 20). A write is already limited by its data, and zeroing and
        // trimming carry none.
        if matches!(self.kind, READ | SHA256 | BLAKE3) && bytes > u64::from(TRANSFER_BYTES_MAX) {
            return Err(MalformedReplicaFrame("a read above the maximum length"));
        }
        Ok(ReplicaRequest { tag: ReplicaOpTag(self.tag.get()), op, range: start..end, data })
    }
}

impl ReplicaFrameHeader for ReplicaReplyHeader {
    type Frame = ReplicaReplyFrame;

    fn sizes(&self) -> (usize, usize) {
        (self.pieces.get().into(), self.payload_len.get() as usize)
    }

    fn body_max(&self) -> usize {
        match self.outcome {
            FAILED | CLOSED => TEXT_BYTES_MAX,
            DIGEST => DIGEST_BYTES,
            _ => 0,
        }
    }

    fn read(self, pieces: Vec<ReadSegment>, body: &[u8]) -> Result<ReplicaReplyFrame, MalformedReplicaFrame> {
        if self.outcome != DONE && !pieces.is_empty() {
            return Err(MalformedReplicaFrame("a reply with both a failure and data"));
        }
        let text = || String::from_utf8_lossy(body).into_owned();
        let outcome = match self.outcome {
            DONE => Ok(pieces),
            DIGEST if body.len() == DIGEST_BYTES => Ok(vec![ReadSegment::Data(Bytes::copy_from_slice(body))]),
            NO_SPACE => Err(ReplicaOpError::NoSpace),
            FAILED => Err(ReplicaOpError::Io(text())),
            FENCED => Err(ReplicaOpError::Fenced),
            CLOSED => return Ok(ReplicaReplyFrame::Closed(text())),
            _ => return Err(MalformedReplicaFrame("an unknown reply type")),
        };
        let reply = ReplicaReply { tag: ReplicaOpTag(self.tag.get()), outcome };
        Ok(ReplicaReplyFrame::Reply(reply, ServiceTime(self.service_time)))
    }
}

/// The queue of data to send, in order.
#[derive(Debug, Default)]
pub(crate) struct ReplicaSendQueue {
    chunks: VecDeque<Bytes>,
    bytes: usize,
}

impl ReplicaSendQueue {
    fn push(&mut self, chunk: Bytes) {
        self.bytes += chunk.len();
        self.chunks.push_back(chunk);
    }

    /// The length of the queue, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn clear(&mut self) {
        self.chunks = VecDeque::new();
        self.bytes = 0;
    }

    /// Sends some of the front: `send` returns the number of chunks sent, and shortens a partly sent one.
    pub(crate) fn send<E>(&mut self, send: impl FnOnce(&mut [Bytes]) -> Result<usize, E>) -> Result<(), E> {
        let chunks = self.chunks.make_contiguous();
        let count = chunks.len().min(SEND_BATCH_CHUNKS);
        let batch = &mut chunks[..count];
        let total_bytes = |chunks: &[Bytes]| chunks.iter().map(Bytes::len).sum::<usize>();
        let before = total_bytes(batch);
        let sent = send(batch)?;
        self.bytes -= before - total_bytes(&batch[sent..]);
        self.chunks.drain(..sent);
        Ok(())
    }
}

/// Encodes frames as chunks, to be sent in order.
#[derive(Debug, Default)]
pub(crate) struct ReplicaFrameEncoder {
    /// Buffer for everything but data.
    scratch: BytesMut,
}

impl ReplicaFrameEncoder {
    /// Appends a request.
    ///
    /// # Errors
    /// If it does not fit into a frame.
    pub(crate) fn request(
        &mut self,
        request: ReplicaRequest,
        out: &mut ReplicaSendQueue,
    ) -> Result<(), ReplicaOpError> {
        let ReplicaRequest { tag, op, range: Range { start, end }, data } = request;
        let durable = matches!(op, ReplicaOp::Modify { durable: true, .. }).into();
        let (kind, update) = request_kind(op);
        let body = match update {
            Some(update) => {
                cbor_record::encode(&update, METADATA_LIMIT).map_err(|error| ReplicaOpError::Io(error.to_string()))?
            }
            None => Vec::new(),
        };

        let (pieces, payload_len) = sizes(&data, &body)?;
        let header = ReplicaRequestHeader {
            kind,
            durable,
            pieces,
            payload_len,
            tag: U64::new(tag.0),
            offset: U64::new(start),
            bytes: U64::new(end.saturating_sub(start)),
        };
        self.frame(header.as_bytes(), data, &body, out);
        Ok(())
    }

    /// Appends a reply.
    pub(crate) fn reply(
        &mut self,
        ReplicaReply { tag, outcome }: ReplicaReply,
        ServiceTime(service_time): ServiceTime,
        out: &mut ReplicaSendQueue,
    ) {
        let data = match outcome {
            Ok(data) => data,
            Err(failure) => return self.failure(tag, &failure, out),
        };
        // A digest needs its own reply type, because the decoder accepts only pieces of whole sectors.
        if let Some(DiskRangeDigest(bytes)) = range_digest::decode(&data) {
            return self.short_reply(DIGEST, tag, &bytes, out);
        }
        match sizes(&data, &[]) {
            Ok((pieces, payload_len)) => {
                let header =
                    ReplicaReplyHeader { outcome: DONE, service_time, pieces, payload_len, tag: U64::new(tag.0) };
                self.frame(header.as_bytes(), data, &[], out);
            }
            Err(too_large) => self.failure(tag, &too_large, out),
        }
    }

    fn failure(&mut self, tag: ReplicaOpTag, failure: &ReplicaOpError, out: &mut ReplicaSendQueue) {
        match failure {
            ReplicaOpError::NoSpace => self.text(NO_SPACE, tag, "", out),
            ReplicaOpError::Fenced => self.text(FENCED, tag, "", out),
            ReplicaOpError::Io(_) | ReplicaOpError::Timeout(_) => self.text(FAILED, tag, &failure.to_string(), out),
        }
    }

    /// Appends the end of the session.
    pub(crate) fn close(&mut self, reason: &str, out: &mut ReplicaSendQueue) {
        self.text(CLOSED, ReplicaOpTag(0), reason, out);
    }

    fn text(&mut self, outcome: u8, tag: ReplicaOpTag, text: &str, out: &mut ReplicaSendQueue) {
        let end = text.floor_char_boundary(TEXT_BYTES_MAX);
        self.short_reply(outcome, tag, &text.as_bytes()[..end], out);
    }

    fn short_reply(&mut self, outcome: u8, tag: ReplicaOpTag, body: &[u8], out: &mut ReplicaSendQueue) {
        let payload_len = U32::new(u32::try_from(body.len()).expect("texts and digests are short"));
        let header =
            ReplicaReplyHeader { outcome, service_time: 0, pieces: U16::ZERO, payload_len, tag: U64::new(tag.0) };
        self.frame(header.as_bytes(), Vec::new(), body, out);
    }

    fn frame(&mut self, header: &[u8], data: Vec<ReadSegment>, body: &[u8], out: &mut ReplicaSendQueue) {
        self.scratch.extend_from_slice(header);
        for piece in &data {
            let zeroes = if matches!(piece, ReadSegment::Zeroes(_)) { ZEROES } else { 0 };
            self.scratch.extend_from_slice(&(piece.bytes() | zeroes).to_le_bytes());
        }
        self.scratch.extend_from_slice(body);
        out.push(self.scratch.split().freeze());

        // The data is queued without being copied.
        for piece in data {
            if let ReadSegment::Data(data) = piece {
                out.push(data);
            }
        }
    }
}

/// The request type in the header, and the update that forms the body of a metadata request.
fn request_kind(op: ReplicaOp) -> (u8, Option<ReplicaMetadataUpdate>) {
    let metadata = |update| (METADATA, Some(update));
    match op {
        ReplicaOp::Read => (READ, None),
        ReplicaOp::Modify { change: WriteKind::Write, .. } => (WRITE, None),
        ReplicaOp::Modify { change: WriteKind::Zero { punch: false }, .. } => (ZERO, None),
        ReplicaOp::Modify { change: WriteKind::Zero { punch: true }, .. } => (PUNCH, None),
        ReplicaOp::Modify { change: WriteKind::Trim, .. } => (TRIM, None),
        ReplicaOp::Copy { .. } => (COPY, None),
        ReplicaOp::Flush => (FLUSH, None),
        ReplicaOp::Digest(RangeDigestAlgorithm::Sha256) => (SHA256, None),
        ReplicaOp::Digest(RangeDigestAlgorithm::Blake3) => (BLAKE3, None),
        ReplicaOp::RecordLeave(replica) => metadata(ReplicaMetadataUpdate::Miss(replica)),
        ReplicaOp::Resynced(replica) => metadata(ReplicaMetadataUpdate::Regained(replica)),
        ReplicaOp::RemoveBitmap(replica) => metadata(ReplicaMetadataUpdate::Returned(replica)),
        ReplicaOp::Joined(extents) => metadata(ReplicaMetadataUpdate::Welcome(extents)),
        ReplicaOp::Settled(extents) => metadata(ReplicaMetadataUpdate::Settled(extents)),
        ReplicaOp::RecordMissing(replica, missing) => metadata(ReplicaMetadataUpdate::Lacks(replica, missing)),
        ReplicaOp::Epoch(epoch) => metadata(ReplicaMetadataUpdate::Epoch(epoch)),
        ReplicaOp::TrackChanges(changes) => metadata(ReplicaMetadataUpdate::Changes(changes)),
    }
}

/// The header fields for the pieces and the body, of which at most one is present.
fn sizes(data: &[ReadSegment], body: &[u8]) -> Result<(U16, U32), ReplicaOpError> {
    let payload_len = if data.is_empty() { body.len() as u64 } else { ReadSegment::data_bytes(data) };
    let count = data.len();
    match (u16::try_from(count), u32::try_from(payload_len)) {
        (Ok(pieces), Ok(payload_len)) if usize::from(pieces) <= PIECES_MAX && payload_len <= TRANSFER_BYTES_MAX => {
            Ok((U16::new(pieces), U32::new(payload_len)))
        }
        _ => Err(ReplicaOpError::Io(format!("{payload_len} bytes in {count} pieces are too many for one message"))),
    }
}

/// Decodes frames from chunks.
pub(crate) struct ReplicaFrameDecoder<H> {
    chunks: ReplicaRecvBuffer,
    buffers: BufferPool,
    stage: ReplicaFrameDecodeStage<H>,
}

enum ReplicaFrameDecodeStage<H> {
    /// Between two frames.
    FrameHeader,
    /// Waiting for the lengths of the pieces.
    Table(H),
    /// The lengths of the pieces are known, and their data is being read; `filling` is a partly filled buffer.
    Data { header: H, table: Vec<u32>, pieces: Vec<ReadSegment>, filling: Option<(IoBuffer, usize)> },
    /// Waiting for a text, a digest or a metadata update.
    Body(H),
}

impl<H: ReplicaFrameHeader> ReplicaFrameDecoder<H> {
    pub(crate) fn new(buffers: BufferPool) -> Self {
        Self { chunks: ReplicaRecvBuffer::default(), buffers, stage: ReplicaFrameDecodeStage::FrameHeader }
    }

    /// Adds a chunk.
    pub(crate) fn feed(&mut self, chunk: Bytes) {
        self.chunks.bytes += chunk.len();
        if !chunk.is_empty() {
            self.chunks.queue.push_back(chunk);
        }
    }

    /// The next frame, if it is complete.
    pub(crate) fn next(&mut self) -> Result<Option<H::Frame>, MalformedReplicaFrame> {
        loop {
            // A stage that lacks bytes puts itself back. Otherwise the next frame follows.
            match std::mem::replace(&mut self.stage, ReplicaFrameDecodeStage::FrameHeader) {
                ReplicaFrameDecodeStage::FrameHeader => {
                    let mut header = H::new_zeroed();
                    if !self.chunks.read(header.as_mut_bytes()) {
                        return Ok(None);
                    }
                    self.stage = stage_after(header)?;
                }
                ReplicaFrameDecodeStage::Table(header) => {
                    let (count, payload_len) = header.sizes();
                    let mut bytes = vec![0; count * 4];
                    if !self.chunks.read(&mut bytes) {
                        self.stage = ReplicaFrameDecodeStage::Table(header);
                        return Ok(None);
                    }
                    // Reversed, so that the next one can be popped.
                    let (entries, _) = bytes.as_chunks::<4>();
                    let table: Vec<u32> = entries.iter().rev().map(|entry| u32::from_le_bytes(*entry)).collect();
                    check_table(&table, payload_len)?;
                    let pieces = Vec::with_capacity(count);
                    self.stage = ReplicaFrameDecodeStage::Data { header, table, pieces, filling: None };
                }
                ReplicaFrameDecodeStage::Data { header, mut table, mut pieces, mut filling } => {
                    while let Some(entry) = table.last() {
                        let piece = if entry & ZEROES != 0 {
                            Some(ReadSegment::Zeroes(entry & !ZEROES))
                        } else {
                            self.chunks.piece(*entry as usize, &self.buffers, &mut filling).map(ReadSegment::Data)
                        };
                        let Some(piece) = piece else {
                            self.stage = ReplicaFrameDecodeStage::Data { header, table, pieces, filling };
                            return Ok(None);
                        };
                        pieces.push(piece);
                        table.pop();
                    }
                    return header.read(pieces, &[]).map(Some);
                }
                ReplicaFrameDecodeStage::Body(header) => {
                    let (_, payload_len) = header.sizes();
                    if self.chunks.bytes < payload_len {
                        self.stage = ReplicaFrameDecodeStage::Body(header);
                        return Ok(None);
                    }
                    let mut body = vec![0; payload_len];
                    self.chunks.read(&mut body);
                    return header.read(Vec::new(), &body).map(Some);
                }
            }
        }
    }
}

/// The stage that follows a header. The lengths are checked here, before any memory is reserved for them.
fn stage_after<H: ReplicaFrameHeader>(header: H) -> Result<ReplicaFrameDecodeStage<H>, MalformedReplicaFrame> {
    let (pieces, payload_len) = header.sizes();
    let payload_max = if pieces > 0 { TRANSFER_BYTES_MAX as usize } else { header.body_max() };
    if pieces > PIECES_MAX || payload_len > payload_max {
        return Err(MalformedReplicaFrame("a message above the maximum length"));
    }
    if pieces > 0 { Ok(ReplicaFrameDecodeStage::Table(header)) } else { Ok(ReplicaFrameDecodeStage::Body(header)) }
}

/// Checks that the pieces are whole sectors, not too many, and as long as the data.
fn check_table(table: &[u32], payload_len: usize) -> Result<(), MalformedReplicaFrame> {
    let bytes = |entry: &u32| u64::from(entry & !ZEROES);
    if table.iter().any(|entry| bytes(entry) == 0 || !bytes(entry).is_multiple_of(u64::from(SECTOR_BYTES))) {
        return Err(MalformedReplicaFrame("a segment that is not sector-aligned"));
    }
    // The header's length does not count pieces of zeros, so its check has not limited them.
    if table.iter().map(bytes).sum::<u64>() > u64::from(TRANSFER_BYTES_MAX) {
        return Err(MalformedReplicaFrame("more bytes than one transfer may have"));
    }
    let data: u64 = table.iter().filter(|entry| *entry & ZEROES == 0).map(bytes).sum();
    if data == payload_len as u64 {
        Ok(())
    } else {
        Err(MalformedReplicaFrame("data length does not match the segments"))
    }
}

/// Received bytes, in order.
#[derive(Debug, Default)]
struct ReplicaRecvBuffer {
    queue: VecDeque<Bytes>,
    bytes: usize,
}

impl ReplicaRecvBuffer {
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
        let taken = first.split_to(count);
        out[..count].copy_from_slice(&taken);
        self.bytes -= count;
        if first.is_empty() {
            self.queue.pop_front();
        }
        count
    }

    /// Takes this many bytes as one piece, without copying if they arrived in one chunk. `filling` keeps a partly
    /// filled buffer.
    fn piece(&mut self, bytes: usize, buffers: &BufferPool, filling: &mut Option<(IoBuffer, usize)>) -> Option<Bytes> {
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
        if *filled < bytes {
            return None;
        }
        let (buffer, _) = filling.take()?;
        Some(buffer.freeze())
    }
}

#[cfg(test)]
#[path = "frames_tests.rs"]
mod tests;
