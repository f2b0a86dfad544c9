//! Gathers pages into a frame.
//!
//! A frame is built in the buffer from which it is sent: its pages follow space for the largest header, which is filled
//! in last, from its end. So the content is copied only once, and the buffer can be reused after sending.

use alloc::{vec, vec::Vec};
use core::ops::{Deref, Range};

use zerocopy::{
    IntoBytes,
    little_endian::{U16, U32, U64},
};

use super::{
    FLAG_LZ4, FORMAT, HEADER_BYTES, KIND_DELTA, KIND_SENT, KIND_ZERO, MAGIC, PageFrameHeaderLayout, PageRunWireHeader,
    PageStreamPosition, RUN_BYTES, checksum,
};
use crate::limits::{PAGE_BYTES, PAGES_PER_FRAME_MAX, RUNS_PER_FRAME_MAX};

/// LZ4 has to save at least one part in this many, or the batch is sent uncompressed: decompressing has a cost for the
/// sink, too.
const MIN_SAVING_DIVISOR: usize = 16;
/// Maximum number of batches sent without trying LZ4 after one that did not compress. Random data tends to span many
/// batches, and a failed attempt costs as much as a successful one.
const SKIP_COMPRESSION_MAX: u32 = 15;
/// Space before the payload, in bytes: for a header and the maximum number of runs.
const HEADROOM_BYTES: usize = HEADER_BYTES + RUNS_PER_FRAME_MAX * RUN_BYTES;
/// Maximum content of a frame, in bytes.
const CONTENT_BYTES_MAX: usize = PAGES_PER_FRAME_MAX * PAGE_BYTES;

/// The frame cannot take this page: it is full, or the page is not after the previous ones. Finish it and begin
/// another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the page does not fit into the frame")]
pub struct PageFrameFull;

/// A finished frame, which is part of a larger buffer.
#[derive(Debug)]
pub struct PageFrame {
    buffer: Vec<u8>,
    range: Range<usize>,
}

impl PageFrame {
    /// The buffer, and the position of the frame in it. After sending, pass the buffer to [`PageEncoder::reuse`].
    #[must_use]
    pub fn into_parts(self) -> (Vec<u8>, Range<usize>) {
        (self.buffer, self.range)
    }
}

impl Deref for PageFrame {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buffer[self.range.clone()]
    }
}

/// Gathers pages and encodes them as frames. Belongs to one stream.
#[derive(Debug)]
pub struct PageEncoder {
    runs: Vec<PendingPageRun>,
    /// The space for the header, then the content.
    gathered: Vec<u8>,
    /// Bytes of content so far.
    filled: usize,
    /// The buffer for the next frame.
    spare: Option<Vec<u8>>,
    /// Number of frames still to be sent without trying LZ4.
    frames_to_skip: u32,
    /// Number of frames skipped after the last failed attempt at LZ4; 0 after a successful one.
    backoff_frames: u32,
}

#[derive(Debug, Clone, Copy)]
struct PendingPageRun {
    first: u64,
    pages: u32,
    kind: u8,
}

impl Default for PageEncoder {
    fn default() -> Self {
        Self::new()
    }
}

impl PageEncoder {
    /// An encoder with room for one frame.
    #[must_use]
    pub fn new() -> Self {
        let runs = Vec::with_capacity(RUNS_PER_FRAME_MAX);
        Self { runs, gathered: new_buffer(), filled: 0, spare: None, frames_to_skip: 0, backoff_frames: 0 }
    }

    /// Takes back the buffer of a frame that was sent. It keeps only one.
    pub fn reuse(&mut self, buffer: Vec<u8>) {
        if buffer.len() == buffer_bytes() {
            self.spare = Some(buffer);
        }
    }

    /// True if nothing was added since the last frame.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Number of pages, zero or sent, in the frame so far.
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.runs.iter().map(|run| u64::from(run.pages)).sum()
    }

    /// Adds consecutive zero pages.
    ///
    /// # Errors
    /// [`PageFrameFull`], with nothing added.
    pub fn zero(&mut self, first: u64, pages: u32) -> Result<(), PageFrameFull> {
        self.add_to_runs(KIND_ZERO, first, pages)
    }

    /// Adds one page with its content.
    ///
    /// # Errors
    /// [`PageFrameFull`], with nothing added.
    pub fn page(&mut self, number: u64, content: &[u8; PAGE_BYTES]) -> Result<(), PageFrameFull> {
        self.next_slot()?.copy_from_slice(content);
        self.add_to_runs(KIND_SENT, number, 1)?;
        self.filled += PAGE_BYTES;
        Ok(())
    }

    /// Adds one page whose content `read` writes in place; a page of zeros is added without content. Returns the kind.
    ///
    /// # Errors
    /// [`PageFrameFull`], with nothing added.
    pub fn gather(
        &mut self,
        number: u64,
        read: impl FnOnce(&mut [u8; PAGE_BYTES]),
    ) -> Result<EncodedPageKind, PageFrameFull> {
        let slot = self.next_slot()?;
        read(slot);
        // `filled` does not advance for a page of zeros, so the next page overwrites its slot.
        if is_zero(slot) {
            self.zero(number, 1)?;
            return Ok(EncodedPageKind::Zero);
        }
        self.add_to_runs(KIND_SENT, number, 1)?;
        self.filled += PAGE_BYTES;
        Ok(EncodedPageKind::Content)
    }

    /// Adds one page as a difference to the receiver's copy, which `read` writes in place.
    ///
    /// # Errors
    /// [`PageFrameFull`], with nothing added.
    pub fn add_delta(&mut self, number: u64, read: impl FnOnce(&mut [u8; PAGE_BYTES])) -> Result<(), PageFrameFull> {
        read(self.next_slot()?);
        self.add_to_runs(KIND_DELTA, number, 1)?;
        self.filled += PAGE_BYTES;
        Ok(())
    }

    /// The slot for the next page's content.
    fn next_slot(&mut self) -> Result<&mut [u8; PAGE_BYTES], PageFrameFull> {
        if self.filled == CONTENT_BYTES_MAX {
            return Err(PageFrameFull);
        }
        self.gathered[HEADROOM_BYTES + self.filled..].first_chunk_mut().ok_or(PageFrameFull)
    }

    /// Extends the last run if the pages continue it, and begins a new one otherwise.
    fn add_to_runs(&mut self, kind: u8, first: u64, pages: u32) -> Result<(), PageFrameFull> {
        if pages == 0 {
            return Ok(());
        }
        if first.checked_add(u64::from(pages)).is_none() {
            return Err(PageFrameFull);
        }

        if let Some(last) = self.runs.last_mut() {
            let end = last.first + u64::from(last.pages);
            if first < end {
                return Err(PageFrameFull);
            }
            if first == end && kind == last.kind {
                last.pages = last.pages.checked_add(pages).ok_or(PageFrameFull)?;
                return Ok(());
            }
        }

        if self.runs.len() == RUNS_PER_FRAME_MAX {
            return Err(PageFrameFull);
        }
        self.runs.push(PendingPageRun { first, pages, kind });
        Ok(())
    }

    /// The frame with everything added since the last one. With `compress`, LZ4 is used if it helps.
    pub fn finish(&mut self, stamp: &PageStreamPosition, compress: bool) -> PageFrame {
        let mut buffer = self.spare.take().unwrap_or_else(new_buffer);
        let compressed_bytes = if compress { self.try_compress(&mut buffer) } else { None };
        if compressed_bytes.is_none() {
            // The pages leave in the buffer in which they were gathered, and the spare one gathers the next frame.
            core::mem::swap(&mut buffer, &mut self.gathered);
        }
        let flags = if compressed_bytes.is_some() { FLAG_LZ4 } else { 0 };
        let payload_bytes = compressed_bytes.unwrap_or(self.filled);

        // The payload has a fixed place, so the frame starts as far before it as its header and runs need.
        let start = HEADROOM_BYTES - HEADER_BYTES - self.runs.len() * RUN_BYTES;
        let range = start..HEADROOM_BYTES + payload_bytes;
        let (header_slot, body) = buffer[range.clone()].split_at_mut(HEADER_BYTES);
        self.write_runs(body);
        let mut header = self.header_without_checksum(stamp, flags, payload_bytes);
        header.crc = U32::new(checksum(header, body));
        header_slot.copy_from_slice(header.as_bytes());

        self.runs.clear();
        self.filled = 0;
        PageFrame { buffer, range }
    }

    /// Writes the runs to the start of a frame's body.
    fn write_runs(&self, body: &mut [u8]) {
        for (slot, run) in body.as_chunks_mut::<RUN_BYTES>().0.iter_mut().zip(&self.runs) {
            let raw = PageRunWireHeader {
                first: U64::new(run.first),
                pages: U32::new(run.pages),
                kind: run.kind,
                zero: [0; 3],
            };
            slot.copy_from_slice(raw.as_bytes());
        }
    }

    fn header_without_checksum(
        &self,
        stamp: &PageStreamPosition,
        flags: u8,
        payload_bytes: usize,
    ) -> PageFrameHeaderLayout {
        let pages = self.filled / PAGE_BYTES;
        // The limits of a frame keep these numbers far below those of their fields.
        PageFrameHeaderLayout {
            magic: MAGIC,
            format: FORMAT,
            flags,
            runs: U16::new(u16::try_from(self.runs.len()).unwrap_or(u16::MAX)),
            pages: U32::new(u32::try_from(pages).unwrap_or(u32::MAX)),
            payload_bytes: U32::new(u32::try_from(payload_bytes).unwrap_or(u32::MAX)),
            vm: U64::new(stamp.vm.0),
            operation: stamp.operation.0,
            generation: U64::new(stamp.generation.0),
            first_sequence: U64::new(stamp.first_sequence),
            round: U32::new(stamp.round),
            crc: U32::ZERO,
        }
    }

    /// Compresses the content into the payload's place in `buffer`, and returns its size. `None` if that is not worth
    /// while.
    fn try_compress(&mut self, buffer: &mut [u8]) -> Option<usize> {
        if self.filled == 0 {
            return None;
        }
        if self.frames_to_skip > 0 {
            self.frames_to_skip -= 1;
            return None;
        }

        let content = &self.gathered[HEADROOM_BYTES..HEADROOM_BYTES + self.filled];
        let limit = content.len() - content.len() / MIN_SAVING_DIVISOR;
        // The output has room for the worst case, so compressing cannot fail; if it did, the pages would be sent
        // uncompressed.
        let size = lz4_flex::block::compress_into(content, &mut buffer[HEADROOM_BYTES..]).unwrap_or(usize::MAX);
        if size > limit {
            self.backoff_frames = (self.backoff_frames * 2 + 1).min(SKIP_COMPRESSION_MAX);
            self.frames_to_skip = self.backoff_frames;
            return None;
        }
        self.backoff_frames = 0;
        Some(size)
    }
}

/// The kind of an added page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EncodedPageKind {
    /// Only zeros.
    Zero,
    /// Any other content.
    Content,
}

/// Size of a buffer: the space for the header, and the content, compressed in the worst case.
fn buffer_bytes() -> usize {
    HEADROOM_BYTES + lz4_flex::block::get_maximum_output_size(CONTENT_BYTES_MAX)
}

fn new_buffer() -> Vec<u8> {
    vec![0; buffer_bytes()]
}

fn is_zero(page: &[u8; PAGE_BYTES]) -> bool {
    // Most non-zero pages differ in their first words. Words of 16 bytes let the compiler use vector instructions.
    page.as_chunks::<16>().0.iter().all(|word| *word == [0; 16])
}
