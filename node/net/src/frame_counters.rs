//! The counters of a port. Every frame that came in from either side and is not waiting is in exactly one counter of
//! its direction.

use serde::{Deserialize, Serialize};

use crate::gate::FrameGateRefusal;

/// A port's monotonic counters. "Out" is from the guest to the bridge. Segments that pass as one count as one frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrameCounters {
    /// Frames of the guest that were written to the TAP.
    pub frames_out: u64,
    /// Their bytes, without offload headers.
    pub bytes_out: u64,
    /// Frames of the guest refused because the gate was closed.
    pub refused_closed: u64,
    /// Guest frames refused because their generation is stale.
    pub refused_stale: u64,
    /// Frames of the guest refused because their generation is not committed yet.
    pub refused_ahead: u64,
    /// Guest frames too short for an Ethernet header, with an unknown segmentation type, or double-tagged on a NIC with
    /// VLANs.
    pub malformed_out: u64,
    /// Guest frames too large for the NIC.
    pub oversize_out: u64,
    /// Guest frames that passed the gate but were rejected by the kernel (queue full, or interface down), or that
    /// overflowed the wire or the lockstep hold buffer.
    pub lost_out: u64,
    /// Frames from the bridge that were handed to QEMU.
    pub frames_in: u64,
    /// Their bytes, without offload headers.
    pub bytes_in: u64,
    /// Frames from the bridge dropped because the gate was closed.
    pub dropped_in_closed: u64,
    /// Frames from the bridge that the kernel dropped because the guest did not read, and both wire and TAP were full.
    /// This is the kernel's own counter.
    pub dropped_in_full: u64,
    /// Guest frames dropped because of the VM's bandwidth limit.
    #[serde(default)]
    pub limited_out: u64,
    /// The same for frames from the bridge.
    #[serde(default)]
    pub limited_in: u64,
    /// Guest frames that the guard dropped.
    #[serde(default)]
    pub guarded_out: u64,
    /// Announcements written to the TAP.
    pub announced: u64,
}

impl FrameCounters {
    /// All frames of the guest that the gate refused.
    #[must_use]
    pub const fn refused(&self) -> u64 {
        self.refused_closed + self.refused_stale + self.refused_ahead
    }

    /// All frames of the guest, whether or not they left.
    #[must_use]
    pub const fn total_out(&self) -> u64 {
        self.frames_out
            + self.refused()
            + self.malformed_out
            + self.oversize_out
            + self.lost_out
            + self.limited_out
            + self.guarded_out
    }

    pub(crate) const fn count_refusal(&mut self, reason: FrameGateRefusal) {
        match reason {
            FrameGateRefusal::Closed => self.refused_closed += 1,
            FrameGateRefusal::Stale { .. } => self.refused_stale += 1,
            FrameGateRefusal::Ahead { .. } => self.refused_ahead += 1,
        }
    }
}

impl std::ops::AddAssign for FrameCounters {
    /// Adds another port's counters.
    fn add_assign(&mut self, other: Self) {
        // A struct literal, so that no counter can be missed.
        *self = Self {
            frames_out: self.frames_out + other.frames_out,
            bytes_out: self.bytes_out + other.bytes_out,
            refused_closed: self.refused_closed + other.refused_closed,
            refused_stale: self.refused_stale + other.refused_stale,
            refused_ahead: self.refused_ahead + other.refused_ahead,
            malformed_out: self.malformed_out + other.malformed_out,
            oversize_out: self.oversize_out + other.oversize_out,
            lost_out: self.lost_out + other.lost_out,
            frames_in: self.frames_in + other.frames_in,
            bytes_in: self.bytes_in + other.bytes_in,
            dropped_in_closed: self.dropped_in_closed + other.dropped_in_closed,
            dropped_in_full: self.dropped_in_full + other.dropped_in_full,
            limited_out: self.limited_out + other.limited_out,
            limited_in: self.limited_in + other.limited_in,
            guarded_out: self.guarded_out + other.guarded_out,
            announced: self.announced + other.announced,
        };
    }
}
