//! A batch of guest memory pages as it crosses the wire, the unit of VM-MIG1 and VM-MIG3.
//!
//! ```text
//! header, 64 bytes                                      body
//!  0  magic "PLPG"          24  operation, 16 bytes      runs, 16 bytes each:
//!  4  version               40  generation, 8 bytes       0  first page, 8 bytes
//!  5  flags: 1 = LZ4        48  first sequence, 8 bytes   8  pages, 4 bytes
//!  6  runs, 2 bytes         56  round, 4 bytes           12  kind: 1 zero, 2 sent, 3 difference
//!  8  pages sent, 4 bytes   60  CRC-32, 4 bytes          13  zero, 3 bytes
//! 12  payload bytes, 4                                   payload: the pages sent, in the order of the runs,
//! 16  VM, 8 bytes                                        as they are or as one LZ4 block
//! ```
//! Integers are little-endian. Runs ascend and do not overlap. A difference is the change of a page since the receiver
//! got it, byte by byte (XOR); only epochs of lockstep have such pages. The CRC covers header (with the CRC itself as
//! zero) and body: the connection's own integrity check ends where its bytes are copied out, and a flipped bit in a
//! guest's memory is fatal.
//!
//! [`PageEncoder`] gathers pages in the buffer from which they are sent. [`decode()`] trusts nothing: every number is
//! checked against the limits, the guest's size and the actual length, and nothing is allocated beyond one frame.

mod decode;
mod encode;

pub use decode::{DecodedPageBatch, PageRun, decode};
pub use encode::{EncodedPageKind, PageEncoder, PageFrame, PageFrameFull};

use zerocopy::{
    FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned,
    little_endian::{U16, U32, U64},
};

use crate::{
    id::{Generation, OpId, VmId},
    limits::{PAGE_BYTES, PAGES_PER_FRAME_MAX, RUNS_PER_FRAME_MAX},
};

/// Size of a frame's header, in bytes.
pub const HEADER_BYTES: usize = 64;
/// Size of the largest body that a header can announce, in bytes.
pub const BODY_BYTES_MAX: usize = RUNS_PER_FRAME_MAX * RUN_BYTES + PAGES_PER_FRAME_MAX * PAGE_BYTES;

const RUN_BYTES: usize = 16;
const MAGIC: [u8; 4] = *b"PLPG";
/// The version of the frame's format, independent of [`crate::VERSION`]: raise it when the layout above changes.
const FORMAT: u8 = 1;
const FLAG_LZ4: u8 = 1;
const KIND_ZERO: u8 = 1;
const KIND_SENT: u8 = 2;
const KIND_DELTA: u8 = 3;

/// The replication to which a frame belongs, and its position there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageStreamPosition {
    /// The VM whose memory it is.
    pub vm: VmId,
    /// The operation that sends it.
    pub operation: OpId,
    /// The VM's generation at the source; the sink refuses any other (safety rule 4).
    pub generation: Generation,
    /// The number of the round or epoch.
    pub round: u32,
    /// Number of pages (zero or sent) that the stream carried before this frame.
    pub first_sequence: u64,
}

/// The bytes are not a frame, or must not be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PageFrameError {
    /// No frame starts here.
    #[error("the bytes are not a page frame")]
    NotAFrame,
    /// A frame of another format.
    #[error("the frame has format {theirs}, this build reads {ours}", ours = FORMAT)]
    Format { theirs: u8 },
    /// An unknown flag.
    #[error("the frame has unknown flags {0:#04x}")]
    Flags(u8),
    /// More runs, pages or payload than the limits permit.
    #[error("the frame's header exceeds the size limits")]
    TooLarge,
    /// The body's length contradicts the header.
    #[error("the body has {found_bytes} bytes, but the header declares {announced_bytes}")]
    Length { announced_bytes: usize, found_bytes: usize },
    /// The checksum does not match.
    #[error("the frame's checksum does not match")]
    Checksum,
    /// A run is empty, of an unknown kind or out of order, or the pages do not add up.
    #[error("the frame's runs are invalid")]
    Runs,
    /// A page beyond the guest's memory.
    #[error("page {page} is beyond the guest's {guest_pages} pages")]
    OutOfRange { page: u64, guest_pages: u64 },
    /// The LZ4 block does not decompress to the announced pages.
    #[error("the frame's payload does not decompress to its pages")]
    Payload,
}

/// A header whose numbers are within the limits. Its checksum is not verified yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageFrameHeader {
    /// The replication to which the frame belongs.
    pub stamp: PageStreamPosition,
    /// True if the payload is one LZ4 block.
    pub compressed: bool,
    runs: usize,
    /// Only the pages with content count, not those of zeros.
    pages: usize,
    payload_bytes: usize,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct PageFrameHeaderLayout {
    magic: [u8; 4],
    format: u8,
    flags: u8,
    runs: U16,
    pages: U32,
    payload_bytes: U32,
    vm: U64,
    operation: [u8; 16],
    generation: U64,
    first_sequence: U64,
    round: U32,
    crc: U32,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct PageRunWireHeader {
    first: U64,
    pages: U32,
    kind: u8,
    zero: [u8; 3],
}

const _: () =
    assert!(size_of::<PageFrameHeaderLayout>() == HEADER_BYTES && size_of::<PageRunWireHeader>() == RUN_BYTES);

impl PageFrameHeader {
    /// Parses a header.
    ///
    /// # Errors
    /// If it is malformed, or announces more than the limits permit.
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Self, PageFrameError> {
        let raw: PageFrameHeaderLayout = zerocopy::transmute!(*bytes);
        if raw.magic != MAGIC || raw.format == 0 {
            return Err(PageFrameError::NotAFrame);
        }
        if raw.format != FORMAT {
            return Err(PageFrameError::Format { theirs: raw.format });
        }
        if raw.flags & !FLAG_LZ4 != 0 {
            return Err(PageFrameError::Flags(raw.flags));
        }

        let compressed = raw.flags & FLAG_LZ4 != 0;
        let to_usize = |number: U32| usize::try_from(number.get()).map_err(|_| PageFrameError::TooLarge);
        let runs = usize::from(raw.runs.get());
        let pages = to_usize(raw.pages)?;
        let payload_bytes = to_usize(raw.payload_bytes)?;
        if runs > RUNS_PER_FRAME_MAX || pages > PAGES_PER_FRAME_MAX || payload_bytes > pages * PAGE_BYTES {
            return Err(PageFrameError::TooLarge);
        }
        // Compression must save something; a block as long as its pages would be a second encoding of the same frame.
        let full_size = payload_bytes == pages * PAGE_BYTES;
        if compressed == full_size {
            return Err(PageFrameError::Payload);
        }

        let stamp = PageStreamPosition {
            vm: VmId(raw.vm.get()),
            operation: OpId(raw.operation),
            generation: Generation(raw.generation.get()),
            round: raw.round.get(),
            first_sequence: raw.first_sequence.get(),
        };
        Ok(Self { stamp, compressed, runs, pages, payload_bytes })
    }

    /// Length of the following body, in bytes: at most [`BODY_BYTES_MAX`].
    #[must_use]
    pub const fn body_bytes(&self) -> usize {
        self.runs * RUN_BYTES + self.payload_bytes
    }
}

/// The CRC of a frame, whatever the header's own CRC field holds.
fn checksum(mut header: PageFrameHeaderLayout, body: &[u8]) -> u32 {
    header.crc = U32::ZERO;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header.as_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// Returns the header with the correct checksum for it and the body, which a synthetic frame needs to be valid.
#[cfg(any(test, feature = "fuzzing"))]
#[must_use]
pub fn with_checksum(header: &[u8; HEADER_BYTES], body: &[u8]) -> [u8; HEADER_BYTES] {
    let mut header: PageFrameHeaderLayout = zerocopy::transmute!(*header);
    header.crc = U32::new(checksum(header, body));
    zerocopy::transmute!(header)
}

#[cfg(test)]
mod tests;
