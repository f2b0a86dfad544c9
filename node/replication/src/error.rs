//! The errors of replication. They become text only in an event for the VM's core, or in a message to the peer.

use pollux_link::{OpenError, StreamError};
use pollux_state::limits::PAIR_FENCE_MS;
use pollux_wire::{
    codec::{DecodeError, EncodeError},
    fault::RemoteError,
    page::{NoRoom, PageError, Stamp},
};

use super::{GuestError, comparing::PagesOutOfRange, staging::STAGED_BYTES_MAX};

pub(crate) type Result<T, E = ReplicationError> = std::result::Result<T, E>;

/// A migration, a lockstep session or a sample has failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ReplicationError {
    // The local guest and runtime.
    #[error(transparent)]
    Guest(#[from] GuestError),
    #[error("the guest's memory cannot be tracked: {0}")]
    Tracking(#[source] GuestError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    SemaphoreClosed(#[from] tokio::sync::AcquireError),
    #[error(transparent)]
    ChannelClosed(#[from] tokio::sync::watch::error::RecvError),

    // The connection.
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("connected twice")]
    AlreadyConnected,
    #[error("the target took nothing of what was sent to it for {} s", .ms / 1000)]
    Stalled { ms: u64 },
    #[error("the link to the target was busy with other traffic, such as replicas of volumes, and carried nothing of this guest for {} s", .ms / 1000)]
    Starved { ms: u64 },
    #[error("the source closed the connection")]
    SourceClosed,

    // Messages, frames and device states.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("a control message of {0} bytes is too long")]
    MessageTooLong(usize),
    #[error(transparent)]
    FrameFull(#[from] NoRoom),
    #[error(transparent)]
    InvalidFrame(#[from] PageError),
    #[error("a frame of {} for {} at {} is refused", .stamp.operation, .stamp.vm, .stamp.generation)]
    FrameFenced { stamp: Stamp },
    #[error("a frame starts at page {found} of its stream, not at {expected}")]
    FrameOutOfOrder { found: u64, expected: u64 },
    #[error(transparent)]
    PagesOutOfRange(#[from] PagesOutOfRange),
    #[error("a device state of {state_bytes} bytes in {packed_bytes} is too long")]
    StateTooLong { state_bytes: u64, packed_bytes: u64 },
    #[error("the source closed the connection before the device state")]
    StateMissing,
    #[error("the device state is {found} bytes, not {expected}")]
    StateLength { found: usize, expected: usize },
    #[error("the device state cannot be unpacked: {0}")]
    Decompress(#[source] lz4_flex::block::DecompressError),

    // The source of a migration.
    #[error("tracked twice")]
    AlreadyTracked,
    #[error("the guest is not tracked")]
    NotTracked,
    #[error("dirty tracking failed: {0}")]
    Scan(#[source] GuestError),
    #[error("the device state could not be saved: {0}")]
    Save(#[source] GuestError),
    #[error("the target is not connected")]
    TargetNotConnected,
    #[error("the target closed the connection")]
    TargetClosed,
    #[error("the target did not take in round {round} within {} s", .ms / 1000)]
    RoundTimeout { round: u32, ms: u64 },
    #[error("the move was called off")]
    Cancelled,

    // The primary: first copy.
    #[error("the secondary is not connected")]
    SecondaryNotConnected,
    #[error("a round trip to the second node takes {ms} ms, and lockstep needs {ms_max} at most")]
    LatencyTooHigh { ms: u128, ms_max: u64 },
    #[error(
        "it writes faster than its memory can be copied, and a user wants it to be held back for {0} % of its time at most"
    )]
    CopyThrottleLimit(u8),
    #[error("the guest writes faster than its memory can be copied: {left_mib} MiB are left")]
    NotConverging { left_mib: u64 },
    #[error("the second node could not load the guest: {0}")]
    TrialRefused(#[source] RemoteError),
    #[error("the second node could not load the guest: it did not report the result within {} s", .ms / 1000)]
    TrialTimeout { ms: u64 },
    #[error("the secondary names pages that are not in the guest")]
    ResyncOutOfRange,
    #[error("the secondary has no remnant")]
    NoRetainedMemory,

    // The primary: epochs.
    #[error(
        "it stood still for {percent} % of the time because it writes or sends more than the link carries, and a user wants {most} % at most"
    )]
    ThrottleLimit { percent: u8, most: u8 },
    #[error("the guest has written {0} pages within an epoch, more than a secondary takes at once")]
    EpochTooLarge(u64),
    #[error("the secondary takes {ms} ms to acknowledge an epoch, and has {PAIR_FENCE_MS}")]
    AckTooLate { ms: u128 },
    #[error("the secondary has not acknowledged an epoch for {ms} ms")]
    AckTimeout { ms: u64 },
    #[error("the pair has ended")]
    PairEnded,

    // The primary: switchover to the next pair.
    #[error("its copy has ended")]
    CopyEnded,
    #[error("no epoch could be the last one of its pair")]
    NoFinalEpoch,
    #[error("its memory changed after its last epoch; try again")]
    MemoryChanged,
    #[error("the next pair has the guest")]
    Superseded,
    #[error("its new secondary was not ready within {ms} ms")]
    ReadyTimeout { ms: u64 },

    // The sink.
    #[error("there is no standby yet")]
    NoStandby,
    #[error("its owner has said nothing for {ms} ms")]
    HeartbeatTimeout { ms: u64 },
    #[error("epochs began where a move was expected")]
    UnexpectedLockstep,
    #[error("an epoch came where a move was expected")]
    UnexpectedEpoch,
    #[error("epoch {epoch} does not follow epoch {last}")]
    EpochOutOfOrder { epoch: u64, last: u64 },
    #[error("an epoch has more console output than is kept of it")]
    ConsoleOverflow,
    #[error("the device state of epoch {0} is invalid: {1}")]
    InvalidState(u64, #[source] GuestError),
    #[error("its last device state is invalid: {0}")]
    InvalidFinalState(#[source] GuestError),
    #[error("more than {STAGED_BYTES_MAX} bytes of pages came during its trial")]
    TrialOverflow,
    #[error("the second node could not load the guest: {0}")]
    TrialFailed(#[source] GuestError),

    // Samples.
    #[error("the target cannot be reached: {0}")]
    TargetUnreachable(#[source] OpenError),
    #[error("the target does not take pages: {0}")]
    SampleRefused(#[source] StreamError),
    #[error("the target did not take 16 MiB within {} s", .ms / 1000)]
    SampleTimeout { ms: u64 },
    #[error("more than {0} frames to measure with")]
    SampleTooLarge(u32),
}
