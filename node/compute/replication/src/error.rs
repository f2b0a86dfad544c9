//! The errors of replication. They become text only in an event for the VM's core, or in a message to the peer.

use pollux_link::{PeerLinkStreamError, PeerSessionOpenError};
use pollux_state::limits::PAIR_FENCE_MS;
use pollux_wire::{
    codec::{WireDecodeError, WireEncodeError},
    page::{PageFrameError, PageFrameFull, PageStreamPosition},
    rpc_error_codes::RemoteError,
};

use super::{ReplicatedGuestError, memory_verification::PagesOutOfRange};

pub(crate) type Result<T, E = ReplicationError> = std::result::Result<T, E>;

/// A migration, a lockstep session or a sample has failed.
#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    // The local guest and runtime.
    #[error(transparent)]
    Guest(#[from] ReplicatedGuestError),
    #[error("the guest's memory cannot be tracked: {0}")]
    Tracking(#[source] ReplicatedGuestError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    SemaphoreClosed(#[from] tokio::sync::AcquireError),
    #[error(transparent)]
    ChannelClosed(#[from] tokio::sync::watch::error::RecvError),

    // The connection.
    #[error(transparent)]
    Open(#[from] PeerSessionOpenError),
    #[error(transparent)]
    Stream(#[from] PeerLinkStreamError),
    #[error("connected twice")]
    AlreadyConnected,
    #[error("the target accepted no data for {} s", .ms / 1000)]
    Stalled { ms: u64 },
    #[error(
        "the link to the target was busy with other traffic, such as volume replication, and carried no data of this \
         guest for {} s",
        .ms / 1000
    )]
    Starved { ms: u64 },
    #[error("the source closed the connection")]
    SourceClosed,

    // Messages, frames and device states.
    #[error(transparent)]
    Encode(#[from] WireEncodeError),
    #[error(transparent)]
    Decode(#[from] WireDecodeError),
    #[error("a control message of {0} bytes is too long")]
    MessageTooLong(usize),
    #[error(transparent)]
    FrameFull(#[from] PageFrameFull),
    #[error(transparent)]
    InvalidFrame(#[from] PageFrameError),
    #[error("rejected a frame of {} for {} at {}", .stamp.operation, .stamp.vm, .stamp.generation)]
    FrameFenced { stamp: PageStreamPosition },
    #[error("a frame starts at page {found} of its stream, not at {expected}")]
    FrameOutOfOrder { found: u64, expected: u64 },
    #[error(transparent)]
    PagesOutOfRange(#[from] PagesOutOfRange),
    #[error("a device state of {state_bytes} bytes ({packed_bytes} compressed) is too long")]
    StateTooLong { state_bytes: u64, packed_bytes: u64 },
    #[error("the source closed the connection before the device state")]
    StateMissing,
    #[error("the device state is {found} bytes, not {expected}")]
    StateLength { found: usize, expected: usize },
    #[error("the device state cannot be decompressed: {0}")]
    Decompress(#[source] lz4_flex::block::DecompressError),

    // The source of a migration.
    #[error("tracked twice")]
    AlreadyTracked,
    #[error("the guest is not tracked")]
    NotTracked,
    #[error("dirty tracking failed: {0}")]
    Scan(#[source] ReplicatedGuestError),
    #[error("the device state could not be saved: {0}")]
    Save(#[source] ReplicatedGuestError),
    #[error("the target is not connected")]
    TargetNotConnected,
    #[error("the target closed the connection")]
    TargetClosed,
    #[error("the target did not receive round {round} within {} s", .ms / 1000)]
    RoundTimeout { round: u32, ms: u64 },
    #[error("the migration was aborted")]
    Cancelled,

    // The primary: first copy.
    #[error("the secondary is not connected")]
    SecondaryNotConnected,
    #[error("a round trip to the secondary takes {ms} ms, but lockstep allows at most {ms_max} ms")]
    LatencyTooHigh { ms: u128, ms_max: u64 },
    #[error("it writes faster than its memory can be copied, and may be throttled for at most {0} % of the time")]
    CopyThrottleLimit(u8),
    #[error("the guest writes faster than its memory can be copied: {left_mib} MiB are left")]
    NotConverging { left_mib: u64 },
    #[error("the secondary could not load the guest: {0}")]
    TrialRefused(#[source] RemoteError),
    #[error("the secondary could not load the guest: it did not report the result within {} s", .ms / 1000)]
    TrialTimeout { ms: u64 },
    #[error("the secondary reported pages outside guest memory")]
    ResyncOutOfRange,
    #[error("the secondary has no retained memory")]
    NoRetainedMemory,

    // The primary: epochs.
    #[error(
        "it was paused for {percent} % of the time because it writes or sends more than the link carries, and the \
         configured limit is {percent_max} %"
    )]
    ThrottleLimit { percent: u8, percent_max: u8 },
    #[error("the guest wrote {0} pages in one epoch, more than a secondary can stage")]
    EpochTooLarge(u64),
    #[error("the secondary takes {ms} ms to acknowledge an epoch, but the limit is {PAIR_FENCE_MS} ms")]
    AckTooLate { ms: u128 },
    #[error("the secondary has not acknowledged an epoch for {ms} ms")]
    AckTimeout { ms: u64 },
    #[error("the pair has ended")]
    PairEnded,

    // The primary: switchover to the next pair.
    #[error("its copy was aborted")]
    CopyEnded,
    #[error("no epoch was usable as the pair's final one")]
    NoFinalEpoch,
    #[error("its memory changed after its last epoch; try again")]
    MemoryChanged,
    #[error("a new pair has taken over the guest")]
    Superseded,
    #[error("its new secondary was not ready within {ms} ms")]
    ReadyTimeout { ms: u64 },

    // The sink.
    #[error("there is no standby yet")]
    NoStandby,
    #[error("its owner has been unresponsive for {ms} ms")]
    HeartbeatTimeout { ms: u64 },
    #[error("expected a migration, but epochs began")]
    UnexpectedLockstep,
    #[error("expected a migration, but received an epoch")]
    UnexpectedEpoch,
    #[error("epoch {epoch} does not follow epoch {last}")]
    EpochOutOfOrder { epoch: u64, last: u64 },
    #[error("an epoch's console output exceeds the buffer")]
    ConsoleOverflow,
    #[error("the device state of epoch {0} is invalid: {1}")]
    InvalidState(u64, #[source] ReplicatedGuestError),
    #[error("its last device state is invalid: {0}")]
    InvalidFinalState(#[source] ReplicatedGuestError),
    #[error("the secondary could not load the guest: {0}")]
    TrialFailed(#[source] ReplicatedGuestError),

    // Samples.
    #[error("the target cannot be reached: {0}")]
    TargetUnreachable(#[source] PeerSessionOpenError),
    #[error("the target does not accept pages: {0}")]
    SampleRefused(#[source] PeerLinkStreamError),
    #[error("the target did not receive 16 MiB within {} s", .ms / 1000)]
    SampleTimeout { ms: u64 },
    #[error("the sample has more than {0} frames")]
    SampleTooLarge(u32),
}
