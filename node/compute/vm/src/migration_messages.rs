//! Control stream messages between a migration's source and target. Pages use separate streams (`pollux_wire::page`).
//! Messages affect only speed and reporting, never safety: the log decides.

use alloc::{string::String, vec::Vec};
use core::ops::Range;

use pollux_state::{
    id::{Generation, OpId, Owner, VmId},
    operation::MigrationReport,
    vm::HotpluggableDevice,
};
use serde::{Deserialize, Serialize};

/// The header with which the source opens the control stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlStreamHeader {
    pub vm: VmId,
    pub op: OpId,
    /// The generation at which the source owns it. The receiver refuses any other (safety rule 4).
    pub generation: Generation,
    pub from: Owner,
    /// Position in the log at which the source saw the decision; the target catches up with it first.
    pub index: u64,
    /// Guest RAM in pages of 4 KiB.
    pub pages: u64,
    /// Number of page streams that follow, 1 to 16.
    pub streams: u16,
    /// Lockstep: the earlier pairs since which the source has tracked the guest's writes. `None`: the target's memory
    /// must be empty.
    #[serde(rename = "traces", default, skip_serializing_if = "Option::is_none")]
    pub traced_pairs: Option<Vec<OpId>>,
}

/// The header of each page stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageStreamHeader {
    pub vm: VmId,
    pub op: OpId,
    /// As in [`ControlStreamHeader`]: the streams may arrive in any order.
    pub index: u64,
    /// The number of this stream, from 0.
    pub stream: u16,
}

/// The header of a stream whose pages are only used for measuring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BandwidthProbeHeader {
    /// Guest RAM in pages of 4 KiB.
    pub pages: u64,
}

/// A message from source to target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageToTarget {
    /// The guest is paused and every page has been sent, in `frames` frames in total. The device state follows on the
    /// same stream, as one LZ4 block of `packed_bytes`: it is mostly zeros and ROM, and its transfer is part of the
    /// blackout.
    Complete {
        /// Page frames sent over all streams since the beginning.
        frames: u64,
        /// Length of the device state, in bytes.
        state_bytes: u64,
        /// Length of the compressed block, in bytes.
        packed_bytes: u64,
        /// The measurements so far, with `pause_ms` up to now.
        report: MigrationReport,
    },
    /// The source has proposed to abort the migration; the log decides.
    Abandon { reason: String },
    /// A round has been sent, in `frames` frames in total so far. Answer: [`MessageToSource::FramesApplied`].
    RoundEnd {
        /// Page frames sent over all streams since the beginning.
        frames: u64,
    },
    /// Console output of the guest. It continues the previous message of this kind, or replaces it.
    Console {
        /// Position of the first byte in everything that the guest ever wrote.
        start: u64,
        /// The bytes, at most [`CONSOLE_BYTES_MAX`].
        bytes: Vec<u8>,
    },
    /// Lockstep: the target has the guest's memory as of some moment. From here on pages belong to epochs, which count
    /// only if complete.
    BeginEpochs,
    /// Lockstep: all pages of an epoch have been sent; its device state follows, as after `Complete`. Answer:
    /// [`MessageToSource::Acknowledged`].
    Epoch {
        /// The number of the epoch, from 1.
        epoch: u64,
        /// Page frames sent over all streams since the beginning.
        frames: u64,
        /// Length of the device state, in bytes.
        state_bytes: u64,
        /// Length of the compressed block, in bytes.
        packed_bytes: u64,
        /// The block holds the difference to the previous epoch's state, byte by byte (XOR).
        #[serde(rename = "difference")]
        is_state_delta: bool,
        /// Checksums of a part of the guest's memory as of this epoch. Answer: [`MessageToSource::SliceCompared`].
        #[serde(rename = "slice", default, skip_serializing_if = "Option::is_none")]
        checksums: Option<PageChecksums>,
        /// The time that the guest's clock should show now, if its guest agent responds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        clock: Option<GuestClockTarget>,
    },
    /// Lockstep: the primary's heartbeat, sent periodically while there is no other message.
    #[serde(rename = "Alive")]
    Heartbeat,
    /// Lockstep: the guest does not continue at its owner, which releases no more output.
    HandOff { reason: String },
    /// Lockstep, before its epochs: the target has the guest's memory as of some moment; the device state of the same
    /// moment follows, as after `Complete`. Answer: [`MessageToSource::TrialEnded`]; no pages are sent until then.
    #[serde(rename = "Trial")]
    TrialLoad {
        /// Page frames sent over all streams since the beginning.
        frames: u64,
        /// Length of the device state, in bytes.
        state_bytes: u64,
        /// Length of the compressed block, in bytes.
        packed_bytes: u64,
    },
    /// Lockstep, to a successor: the guest is paused and all its pages have been sent. The successor's device state
    /// follows, as after `Complete`. Reply: [`MessageToSource::FinalStateReceived`].
    #[serde(rename = "Last")]
    FinalState {
        /// The number by which the guest's volumes know its last epoch.
        epoch: u64,
        /// Page frames sent over all streams since the beginning.
        frames: u64,
        /// Length of the device state, in bytes.
        state_bytes: u64,
        /// Length of the compressed block, in bytes.
        packed_bytes: u64,
        /// The migration's measurements so far for the next primary; `None` for the next secondary.
        report: Option<MigrationReport>,
    },
    /// Lockstep: the log has a new pair. This session ends, and its owner is not lost.
    #[serde(rename = "Regrouped")]
    PairChanged,
    /// Lockstep, after [`MessageToSource::RetainedMemory`] and before any page: digests of consecutive pages. Answer:
    /// [`MessageToSource::DigestsCompared`].
    Digests {
        /// The number of the first page.
        first: u64,
        /// XXH3 of each page, in 64 bits, seeded by the pair.
        digests: Vec<u64>,
    },
    /// Lockstep: the secondary needs a standby with different devices. Epochs continue meanwhile. Reply:
    /// [`MessageToSource::StandbyRebuilt`].
    #[serde(rename = "Refit")]
    RebuildStandby(MigrationStandbyDevices),
}

/// The devices of a standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStandbyDevices {
    /// The log index whose device list applies.
    pub index: u64,
    /// A device to omit because the guest has released it.
    #[serde(rename = "without")]
    pub omitted_device: Option<HotpluggableDevice>,
}

/// The time that a guest's clock would show without its pauses. A secondary needs it to correct, after a failover, what
/// the primary had not corrected yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestClockTarget {
    /// Microseconds since 1970.
    pub time_us: u64,
    /// The most by which the clock in this epoch's state is behind, in milliseconds.
    pub lag_ms_max: u64,
}

/// Checksums of consecutive pages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageChecksums {
    /// The number of the first page.
    pub first: u64,
    /// CRC-32 of each page.
    pub sums: Vec<u32>,
}

/// Maximum length of the console output in one message, in bytes.
pub const CONSOLE_BYTES_MAX: usize = 16 << 10;

/// A message from target to source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageToSource {
    /// The standby is ready for pages.
    Ready,
    /// The target refuses to take part.
    Refused { reason: String },
    /// The standby's memory has the pages of the first `frames` frames.
    #[serde(rename = "Landed")]
    FramesApplied {
        /// As in [`MessageToTarget::RoundEnd`].
        frames: u64,
    },
    /// Lockstep: the secondary has the complete epoch.
    Acknowledged {
        /// The number of the epoch.
        epoch: u64,
    },
    /// Lockstep: a slice was compared.
    #[serde(rename = "Compared")]
    SliceCompared {
        /// Number of its pages.
        pages: u64,
        /// The numbers of the pages that differ.
        differ: Vec<u64>,
    },
    /// Lockstep: the trial has ended; its machine has been discarded.
    #[serde(rename = "Tried")]
    TrialEnded {
        /// The reason why the guest could not be loaded, if so.
        refused: Option<String>,
    },
    /// Lockstep: the successor can take its place.
    #[serde(rename = "HasLast")]
    FinalStateReceived,
    /// Lockstep, before `Ready`: the standby starts with retained memory of the guest. May be repeated with more pages.
    #[serde(rename = "Remnant")]
    RetainedMemory {
        /// One of [`ControlStreamHeader::traced_pairs`], if the retained memory is from that pair.
        of: Option<OpId>,
        /// Then: the pages that were written on this node since the last epoch of that pair.
        written: Vec<Range<u64>>,
    },
    /// Lockstep: digests were compared.
    #[serde(rename = "Differ")]
    DigestsCompared {
        /// The numbers of the pages that differ.
        pages: Vec<u64>,
    },
    /// Lockstep: the epoch that is acknowledged next has a new device, and gets a trial.
    /// [`MessageToSource::TrialEnded`] follows.
    #[serde(rename = "Trying")]
    TrialStarted,
    /// Lockstep: the new standby has passed its trial.
    #[serde(rename = "Refitted")]
    StandbyRebuilt,
}
