//! Limits on sizes and counts. Both sides of a connection check each of them, so that neither has to trust the other
//! (safety rule 20).

use core::time::Duration;

/// One KiB in bytes.
pub const KIB: usize = 1 << 10;
/// One MiB in bytes.
pub const MIB: usize = 1 << 20;

/// Maximum size of a small message, such as a proposal or an operator's request, in bytes.
pub const SMALL_BYTES_MAX: usize = 64 * KIB;
/// Maximum size of a control message between daemons, such as an answer that lists many objects, in bytes.
pub const CONTROL_BYTES_MAX: usize = MIB;
/// Maximum size of a consensus message, such as a batch of log entries or one chunk of a snapshot, in bytes. Large
/// enough for [`ENTRIES_PER_APPEND_MAX`] entries of ordinary size, small enough to be sent within a heartbeat on a
/// gigabit link.
pub const CONSENSUS_BYTES_MAX: usize = 4 * MIB;
/// Maximum size of the whole cluster state, encoded as one value on disk or assembled from chunks, never as one
/// message; in bytes.
pub const STATE_BYTES_MAX: usize = 576 * MIB;

/// Maximum size of the device state of one VM, in bytes. Usual are a few hundred KiB, or a few MiB with UEFI firmware.
pub const DEVICE_STATE_BYTES_MAX: usize = 64 * MIB;

/// Maximum number of log entries in one append.
pub const ENTRIES_PER_APPEND_MAX: usize = 64;
/// Size of a snapshot's chunk in one message, in bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = MIB;
/// Maximum length of a fault's text, in bytes; longer texts are cut at a character boundary.
pub const FAULT_TEXT_BYTES_MAX: usize = 4 * KIB;
/// Maximum size of a session's header, in bytes.
pub const SESSION_HEADER_BYTES_MAX: usize = 64 * KIB;
/// Maximum size of a join request or its reply, in bytes.
pub const JOIN_BYTES_MAX: usize = 64 * KIB;
/// Maximum length of a node's name, in bytes; one DNS label.
pub const NODE_NAME_BYTES_MAX: usize = 63;
/// Maximum number of addresses in one join token.
pub const TOKEN_ADDRESSES_MAX: usize = 16;

/// Maximum number of concurrent calls on one connection, at the receiver.
pub const CALLS_PER_CONNECTION_MAX: usize = 128;
/// Maximum number of concurrent sessions on one connection, at the receiver. Every remote replica in use has one, so
/// this is enough for all volumes and VMs that a cluster may have, between the same two hosts.
pub const SESSIONS_PER_CONNECTION_MAX: usize = 1 << 18;
/// Maximum deadline of a call. A receiver stops serving a call at its caller's deadline.
pub const DEADLINE_MAX: Duration = Duration::from_secs(600);

/// Size of one page of guest memory, in bytes.
pub const PAGE_BYTES: usize = 4096;
/// Maximum number of pages with content in one page frame: 1 MiB of guest memory.
pub const PAGES_PER_FRAME_MAX: usize = 256;
/// Maximum number of runs in one page frame. A run is a sequence of pages that are all zero or all sent; in the worst
/// case they alternate.
pub const RUNS_PER_FRAME_MAX: usize = 512;

/// The size classes of encoded values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EncodedSizeLimit {
    /// [`SMALL_BYTES_MAX`].
    Small,
    /// [`CONTROL_BYTES_MAX`].
    Control,
    /// [`CONSENSUS_BYTES_MAX`].
    Consensus,
    /// [`STATE_BYTES_MAX`].
    State,
}

impl EncodedSizeLimit {
    /// The limit in bytes.
    #[must_use]
    pub const fn bytes(self) -> usize {
        match self {
            Self::Small => SMALL_BYTES_MAX,
            Self::Control => CONTROL_BYTES_MAX,
            Self::Consensus => CONSENSUS_BYTES_MAX,
            Self::State => STATE_BYTES_MAX,
        }
    }
}
