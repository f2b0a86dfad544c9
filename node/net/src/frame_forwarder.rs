//! Forwards a port's frames: one function per direction, each doing bounded work without waiting, called by the port's
//! task. Nothing else writes to the TAP, so a change between two calls, such as closing the gate, applies to every
//! later frame. That is the barrier that `close_gate` guarantees.

use std::{io, ops::Range, sync::Arc, time::Duration};

use pollux_wire::{
    OUTPUT_COMMIT_EVENTS,
    id::{Generation, MacAddr},
};
use rustix::io::Errno;
use tokio::time::Instant;

use crate::{
    bandwidth_limit::NicBandwidthLimit,
    frame_counters::FrameCounters,
    gate::{FrameGateOpenError, FrameGateRefusal, FrameGateVerdict, NicGenerationGate},
    inner_macs::InnerMacs,
    lockstep_output_hold::OutputHoldBuffer,
    multicast_query::{QUERIED_VLANS_MAX, queries},
    nic_port_task::{NicPortConfig, NicPortDrainResult, NicPortExitReason},
    offload_header::{self, EthernetFrameSizeError, FRAME_BYTES_MAX, OFFLOAD_BYTES, ethernet, with_empty_header},
    port_guard::PortGuard,
    qemu_tap_wire::{self, NicPortQemuEndpoint},
    rarp_announce::{RarpAnnouncement, is_announcement, rarp},
    tap::{Tap, TapStatus},
    vlans::with_tag,
};

/// Frames forwarded in one direction per turn, so that the other is not starved.
const FRAMES_PER_TURN: usize = 64;
/// Maximum number of frames that `drain` reads. A stopped QEMU has sent fewer, for its wire holds fewer; a running one
/// could go on for ever.
const DRAIN_FRAMES_MAX: usize = 65_536;
/// Time until a full wire is tried again. It doubles while the guest takes nothing, as one without a driver does.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(128);

/// Forwards one NIC's frames between its wire and its TAP.
pub(crate) struct FrameForwarder {
    pub(crate) wire: NicPortQemuEndpoint,
    pub(crate) tap: Arc<Tap>,
    /// The bridge blocked the TAP at the last check.
    blocked: bool,
    /// Somebody has deleted the TAP: nothing passes until there is another.
    pub(crate) tap_is_gone: bool,
    pub(crate) gate: NicGenerationGate,
    pub(crate) counters: FrameCounters,
    pub(crate) limit: NicBandwidthLimit,
    mac: MacAddr,
    guard: PortGuard,
    inner_macs: InnerMacs,
    /// The generation under which QEMU runs; the gate compares it with the committed one.
    stamp: Generation,
    /// The last frame from the bridge.
    inbound: Box<[u8]>,
    /// Set if that frame did not fit on the wire.
    pending: Option<PendingInboundFrame>,
    announcement: Option<RarpAnnouncement>,
    /// Guest output held for the secondary.
    hold: Option<OutputHoldBuffer>,
    /// The number of the secondary for which output is held.
    held_for: u64,
}

/// A frame that waits for a guest that does not keep up. Later ones stay in the TAP, where those that are too many are
/// dropped at no cost.
#[derive(Debug, Clone, Copy)]
struct PendingInboundFrame {
    bytes: usize,
    backoff: Duration,
    until: Instant,
}

impl PendingInboundFrame {
    /// Schedules the next attempt for a frame that did not fit. `previous` is its last schedule, if it had one.
    fn after_full_wire(bytes: usize, previous: Option<Self>) -> Self {
        let now = Instant::now();
        let backoff = match previous {
            None => BACKOFF_MIN,
            // Every turn tries the frame again. Only an attempt that was due lengthens the backoff.
            Some(previous) if now < previous.until => return previous,
            Some(previous) => BACKOFF_MAX.min(2 * previous.backoff),
        };
        Self { bytes, backoff, until: now + backoff }
    }
}

impl FrameForwarder {
    pub(crate) fn new(wire: NicPortQemuEndpoint, tap: Tap, config: NicPortConfig, inner_macs: InnerMacs) -> Self {
        Self {
            wire,
            tap: Arc::new(tap),
            blocked: false,
            tap_is_gone: false,
            gate: NicGenerationGate::closed(),
            counters: FrameCounters::default(),
            limit: NicBandwidthLimit::default(),
            mac: config.mac,
            guard: config.guard,
            inner_macs,
            stamp: config.generation,
            inbound: vec![0; OFFLOAD_BYTES + FRAME_BYTES_MAX].into_boxed_slice(),
            pending: None,
            announcement: None,
            hold: None,
            held_for: 0,
        }
    }

    /// Frames pass through this TAP from here on. Returns the previous one.
    pub(crate) fn replace_tap(&mut self, tap: Arc<Tap>) -> Arc<Tap> {
        self.tap_is_gone = false;
        std::mem::replace(&mut self.tap, tap)
    }

    /// Takes over the kernel's view of the TAP.
    pub(crate) fn update(&mut self, status: TapStatus) {
        self.counters.dropped_in_full = self.counters.dropped_in_full.max(status.dropped);
        self.blocked = status.blocked;
        // After a slow check, the entire announcement may have hit a blocked port.
        if status.blocked
            && let Some(announcement) = &mut self.announcement
            && announcement.due().is_none()
        {
            announcement.step(Instant::now(), true);
        }
    }

    /// One turn in each direction.
    pub(crate) fn forward(&mut self) -> Result<(), NicPortExitReason> {
        self.forward_outbound(FRAMES_PER_TURN, NicPortQemuEndpoint::try_recv)?;
        self.forward_inbound()
    }

    /// Reads the wire until nothing is left in it, whatever tokio believes about its readiness: the kernel decides.
    pub(crate) fn drain(&mut self) -> Result<NicPortDrainResult, NicPortExitReason> {
        let before = self.counters;
        let complete = self.forward_outbound(DRAIN_FRAMES_MAX, NicPortQemuEndpoint::recv_now)?;
        Ok(NicPortDrainResult { frames: self.counters.total_out() - before.total_out(), complete })
    }

    /// Sets QEMU's generation to `stamp`. Earlier frames are checked with the old one.
    pub(crate) fn restamp(&mut self, stamp: Generation) -> Result<(), NicPortExitReason> {
        self.drain()?;
        self.stamp = stamp;
        Ok(())
    }

    /// Advances a running guest to another generation, for both pending and future frames.
    pub(crate) fn advance(&mut self, generation: Generation) -> Result<(), FrameGateOpenError> {
        self.gate.open(generation)?;
        self.stamp = generation;
        Ok(())
    }

    /// Starts holding output for the `number`th secondary, as part of `epoch`.
    pub(crate) fn hold(&mut self, number: u64, epoch: u64) {
        self.held_for = number;
        self.hold.get_or_insert_with(OutputHoldBuffer::new).restart(epoch);
    }

    /// Ends the epoch of a paused guest, including all it has sent. Returns 0 if not holding.
    pub(crate) fn seal(&mut self) -> Result<u64, NicPortExitReason> {
        self.drain()?;
        Ok(self.hold.as_mut().map_or(0, OutputHoldBuffer::end_epoch))
    }

    /// Releases the frames of all epochs up to `epoch` through the gate. Returns how long the oldest was held.
    pub(crate) fn release(&mut self, epoch: u64) -> Option<Duration> {
        let mut oldest: Option<Instant> = None;
        while let Some(hold) = &mut self.hold
            && let Some(frame) = hold.pop_up_to(epoch)
        {
            // The gate may have closed while the frame was held.
            match self.gate.check(self.stamp) {
                FrameGateVerdict::Pass => {
                    self.tap_is_gone |= send_to_bridge(&self.tap, &mut self.counters, &frame.bytes, Some(frame.epoch))
                }
                FrameGateVerdict::Refuse(reason) => self.counters.count_refusal(reason),
            }
            oldest.get_or_insert(frame.since);
        }
        oldest.map(|since| since.elapsed())
    }

    /// Releases all frames and stops holding, unless they are now held for a later secondary than the `number`th.
    pub(crate) fn stop_holding(&mut self, number: u64) {
        // A late call for an earlier secondary must not release what the current one has not acknowledged.
        if self.held_for > number {
            return;
        }
        self.release(u64::MAX);
        self.hold = None;
    }

    /// Bytes that wait.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.hold.as_ref().map_or(0, OutputHoldBuffer::bytes)
    }

    /// Starts an announcement, whose first frame leaves now; an earlier one that is under way ends.
    pub(crate) fn announce(&mut self, now: Instant) -> Result<(), FrameGateRefusal> {
        self.announcement = Some(RarpAnnouncement::new(now));
        self.announce_due()
    }

    /// The time at which the next frame of an announcement is due.
    pub(crate) fn announcement_due(&self) -> Option<Instant> {
        self.announcement.as_ref().and_then(RarpAnnouncement::due)
    }

    /// Sends the frame of the announcement that is due, through the gate and the hold like any other frame. While
    /// output is held, the kernel may still let frames pass by a permission that outlasts a takeover (safety rule 11).
    pub(crate) fn announce_due(&mut self) -> Result<(), FrameGateRefusal> {
        let Some(mut announcement) = self.announcement.take() else { return Ok(()) };
        if let FrameGateVerdict::Refuse(reason) = self.gate.check(self.stamp) {
            // Another node owns the guest now, so the rest of the announcement would be false.
            return Err(reason);
        }

        for frame in self.announcement_frames() {
            let frame = with_empty_header(&frame);
            match &mut self.hold {
                Some(hold) => self.counters.lost_out += u64::from(!hold.push(&frame)),
                None => match self.tap.try_send(&frame) {
                    Ok(()) => {
                        tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "frame_sent");
                        self.counters.announced += 1;
                    }
                    Err(error) => {
                        tracing::warn!(tap = self.tap.name(), %error, "an announcement was not sent");
                        break;
                    }
                },
            }
        }

        announcement.step(Instant::now(), self.blocked);
        self.announcement = Some(announcement);
        self.query_multicast();
        Ok(())
    }

    /// One frame for the NIC in each of its VLANs, and one for each address behind it that the guard still permits.
    fn announcement_frames(&self) -> Vec<Vec<u8>> {
        let mut frames = self.tap.vlans().tagged_copies(&rarp(self.mac));
        for inner in self.inner_macs.list() {
            let frame = rarp(inner.mac);
            let frame = inner.vlan.map_or_else(|| frame.to_vec(), |vlan| with_tag(&frame, vlan));
            if !self.guard.would_drop(&frame) {
                frames.push(frame);
            }
        }
        frames
    }

    /// Prompts the guest to report its multicast groups; see [`queries`].
    fn query_multicast(&mut self) {
        for query in queries(self.tap.own_address()) {
            for tagged in self.tap.vlans().tagged_copies(&query).iter().take(QUERIED_VLANS_MAX) {
                // One that does not fit is lost, like any frame.
                let _ = self.wire.try_send(&with_empty_header(tagged));
            }
        }
    }

    /// True if a frame from the bridge can be delivered or dropped now.
    pub(crate) fn accepts_inbound(&self) -> bool {
        !self.tap_is_gone && self.pending.is_none()
    }

    /// The time at which a full wire is tried again.
    pub(crate) fn retry_at(&self) -> Option<Instant> {
        self.pending.map(|pending| pending.until)
    }

    /// Forwards a limited number of guest frames. True if none remain.
    fn forward_outbound(
        &mut self,
        limit: usize,
        take: fn(&mut NicPortQemuEndpoint) -> io::Result<Range<usize>>,
    ) -> Result<bool, NicPortExitReason> {
        for _ in 0..limit {
            match take(&mut self.wire) {
                Ok(range) => self.emit(range),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The kernel has no header for its kind of segments, and has dropped it.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => self.counters.malformed_out += 1,
                Err(error) => return Err(wire_failed(error)),
            }
        }
        Ok(false)
    }

    /// Checks a frame from QEMU, and forwards it if it passes.
    fn emit(&mut self, range: Range<usize>) {
        let frame = self.wire.frame(range);
        if let Err(error) = offload_header::check_size(frame, self.tap.frame_bytes_max()) {
            match error {
                EthernetFrameSizeError::Short => self.counters.malformed_out += 1,
                EthernetFrameSizeError::Oversize => self.counters.oversize_out += 1,
            }
            return;
        }
        if self.tap.vlans().has_hidden_tag(ethernet(frame)) {
            self.counters.malformed_out += 1;
            return;
        }

        // Check each frame right before its write; never cache a verdict.
        if let FrameGateVerdict::Refuse(reason) = self.gate.check(self.stamp) {
            self.counters.count_refusal(reason);
            return;
        }
        if !self.guard.admit(frame) {
            self.counters.guarded_out += 1;
            return;
        }
        if !self.limit.outbound.admit(ethernet(frame).len()) {
            self.counters.limited_out += 1;
            return;
        }

        self.inner_macs.learn(ethernet(frame), self.mac);
        match &mut self.hold {
            Some(hold) => self.counters.lost_out += u64::from(!hold.push(frame)),
            None => self.tap_is_gone |= send_to_bridge(&self.tap, &mut self.counters, frame, None),
        }
    }

    /// Hands to QEMU what the bridge sent to this TAP.
    fn forward_inbound(&mut self) -> Result<(), NicPortExitReason> {
        let is_owner = self.gate.open_at() == Some(self.stamp);
        for _ in 0..FRAMES_PER_TURN {
            let pending = self.pending.take();
            let bytes = match pending {
                Some(pending) => pending.bytes,
                None => match self.read_tap() {
                    Some(bytes) => bytes,
                    None => break,
                },
            };

            if !is_owner {
                // Read and drop it: left in the TAP, it would reach the guest much too late.
                self.counters.dropped_in_closed += 1;
                continue;
            }
            self.inner_macs.forget(ethernet(&self.inbound[..bytes]));
            // A pending frame was charged to the limit at its first attempt.
            if pending.is_none() && !self.limit.inbound.admit(bytes.saturating_sub(OFFLOAD_BYTES)) {
                self.counters.limited_in += 1;
                continue;
            }

            match self.wire.try_send(&self.inbound[..bytes]) {
                Ok(()) => {
                    self.counters.frames_in += 1;
                    self.counters.bytes_in += bytes.saturating_sub(OFFLOAD_BYTES) as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.pending = Some(PendingInboundFrame::after_full_wire(bytes, pending));
                    break;
                }
                Err(error) if qemu_tap_wire::is_closed(&error) => return Err(NicPortExitReason::QemuClosed),
                Err(error) => {
                    tracing::debug!(tap = self.tap.name(), %error, "the kernel rejected a frame for the guest")
                }
            }
        }
        Ok(())
    }

    /// Reads the next frame from the bridge, if there is one. Returns its length.
    fn read_tap(&mut self) -> Option<usize> {
        if self.tap_is_gone {
            return None;
        }
        let error = match self.tap.try_recv(&mut self.inbound) {
            Ok(bytes) => return Some(bytes.min(self.inbound.len())),
            Err(error) => error,
        };
        if error.kind() != io::ErrorKind::WouldBlock {
            self.tap_is_gone |= is_gone(&error);
            tracing::debug!(tap = self.tap.name(), %error, "the TAP could not be read");
        }
        None
    }
}

/// Sends a frame that has passed the gate to the bridge. `epoch` is the one in which it was held, if any. Returns
/// true if the TAP has been deleted.
fn send_to_bridge(tap: &Tap, counters: &mut FrameCounters, frame: &[u8], epoch: Option<u64>) -> bool {
    tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "frame_sent", epoch);
    match tap.try_send(frame) {
        // A held announcement, or QEMU's own on resuming a loaded guest. Not guest traffic.
        Ok(()) if is_announcement(ethernet(frame)) => counters.announced += 1,
        Ok(()) => {
            counters.frames_out += 1;
            counters.bytes_out += ethernet(frame).len() as u64;
        }
        // An interface that is full, down or gone loses frames, as a wire would. Waiting for it would stop the reading
        // of the wire, which then loses them.
        Err(error) => {
            counters.lost_out += 1;
            return is_gone(&error);
        }
    }
    false
}

fn wire_failed(error: io::Error) -> NicPortExitReason {
    if qemu_tap_wire::is_closed(&error) {
        NicPortExitReason::QemuClosed
    } else {
        NicPortExitReason::Socket { source: Arc::new(error) }
    }
}

/// The interface was deleted under the open file.
fn is_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::BADFD | Errno::NODEV | Errno::NXIO))
}
