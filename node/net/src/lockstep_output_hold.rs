//! Holds a guest's output until the secondary has the guest's state from the time of sending (safety rule 9).
//!
//! Frames are kept by epoch, in the order in which the guest sent them. An epoch is sealed while the guest is paused:
//! frames that QEMU sent before belong to it, later ones to the next. Counting a frame into a later epoch is safe, into
//! an earlier one never.

use std::collections::VecDeque;

use tokio::time::Instant;

/// Maximum size of the held frames, in bytes. Beyond it frames are lost, as in any queue; but the guest is paused long
/// before. A pair reserves as much of the memory budget for each NIC (`HELD_OUTPUT_MIB_MAX` in `pollux-state`).
const HELD_BYTES_MAX: u64 = 128 << 20;

/// The held frames of one NIC.
#[derive(Debug, Default)]
pub struct OutputHoldBuffer {
    frames: VecDeque<HeldFrame>,
    bytes: u64,
    epoch: u64,
}

/// A frame that waits for its epoch to be acknowledged.
#[derive(Debug, PartialEq, Eq)]
pub struct HeldFrame {
    /// The epoch in which the guest sent it.
    pub epoch: u64,
    /// When it began to wait.
    pub since: Instant,
    /// The frame, with its offload header.
    pub bytes: Vec<u8>,
}

impl OutputHoldBuffer {
    /// Holds what comes from here on, in epoch 1.
    pub fn new() -> Self {
        Self { epoch: 1, ..Self::default() }
    }

    /// Restarts at `epoch`, for a secondary that has nothing of this NIC. Held frames join that epoch.
    pub fn restart(&mut self, epoch: u64) {
        self.epoch = epoch;
        for frame in &mut self.frames {
            frame.epoch = epoch;
        }
    }

    /// Returns `false` if the buffer is full.
    #[must_use]
    pub fn push(&mut self, frame: &[u8]) -> bool {
        if self.bytes + frame.len() as u64 > HELD_BYTES_MAX {
            return false;
        }
        self.bytes += frame.len() as u64;
        self.frames.push_back(HeldFrame { epoch: self.epoch, since: Instant::now(), bytes: frame.to_vec() });
        true
    }

    /// Ends the current epoch, and returns its number.
    pub fn end_epoch(&mut self) -> u64 {
        let sealed = self.epoch;
        self.epoch += 1;
        sealed
    }

    /// The next frame of the epochs up to `epoch`.
    pub fn pop_up_to(&mut self, epoch: u64) -> Option<HeldFrame> {
        let frame = self.frames.pop_front_if(|frame| frame.epoch <= epoch)?;
        self.bytes -= frame.bytes.len() as u64;
        Some(frame)
    }

    /// Size of all that waits, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_leave_by_epoch_and_in_order() {
        let mut hold = OutputHoldBuffer::new();
        assert!(hold.push(b"one"));
        assert!(hold.push(b"two"));
        assert_eq!(hold.end_epoch(), 1);
        assert!(hold.push(b"three"));
        assert_eq!((hold.pop_up_to(0), hold.bytes()), (None, 11));

        let first: Vec<_> = std::iter::from_fn(|| hold.pop_up_to(1)).map(|frame| frame.bytes).collect();
        assert_eq!(first, [b"one", b"two"]);
        assert_eq!(hold.pop_up_to(1), None, "the next epoch is not acknowledged");
        assert_eq!((hold.pop_up_to(u64::MAX).map(|frame| frame.bytes), hold.bytes()), (Some(b"three".to_vec()), 0));
    }

    #[test]
    fn hotplugged_nic_waits_for_its_epoch() {
        // The control counts from the first epoch, like the original NICs.
        for (begins, waits) in [(40, true), (1, false)] {
            let mut hold = OutputHoldBuffer::new();
            hold.restart(begins);
            assert!(hold.push(b"one"));
            assert_eq!(hold.pop_up_to(39).is_none(), waits);
        }
    }

    #[test]
    fn overflow_drops_only_new_frames() {
        let mut hold = OutputHoldBuffer::new();
        let frame = vec![7; 1 << 20];
        assert_eq!((0..200).filter(|_| hold.push(&frame)).count(), 128);
        assert_eq!(std::iter::from_fn(|| hold.pop_up_to(1)).count(), 128);
        assert!(hold.push(&frame));
    }
}
