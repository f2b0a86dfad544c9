//! Moves a port's frames: one function for each direction, each a bounded amount of work that never waits. The port's
//! task calls them when there is something to do. Nothing else writes to the TAP, so a change between two calls, such as
//! closing the gate, applies to every later frame. That is the barrier that `close_gate` guarantees.

use std::{io, ops::Range, sync::Arc, time::Duration};

use pollux_wire::{
    OUTPUT_COMMIT_EVENTS,
    id::{Generation, MacAddr},
};
use rustix::io::Errno;
use tokio::time::Instant;

use crate::{
    announce::{Announcement, announces},
    counters::Counters,
    frames::{self, FRAME_BYTES_MAX, Misfit, OFFLOAD_BYTES, ethernet, plain},
    gate::{Gate, OpenRefused, Refusal, Verdict},
    hold::Hold,
    membership::{ASKED_VLANS_MAX, queries},
    port::{Drained, PortEnd},
    tap::{Status, Tap},
    wire::{self, Wire},
};

/// Frames that pass in one direction in one turn, so that those of the other get theirs.
const FRAMES_PER_TURN: usize = 64;
/// Maximum number of frames that `drain` reads. A stopped QEMU has sent fewer, for its wire holds fewer; a running one
/// could go on for ever.
const DRAIN_FRAMES_MAX: usize = 65_536;
/// Time until a full wire is tried again. It doubles while the guest takes nothing, as one without a driver does.
const FULL: Duration = Duration::from_millis(1);
const FULL_MAX: Duration = Duration::from_millis(128);

/// One NIC's two ends and what lies between them.
pub(crate) struct Pump {
    pub(crate) wire: Wire,
    pub(crate) tap: Arc<Tap>,
    /// The bridge blocked the TAP at the last check.
    held_back: bool,
    /// Somebody has deleted the TAP: nothing passes until there is another.
    pub(crate) tap_is_gone: bool,
    pub(crate) gate: Gate,
    pub(crate) counters: Counters,
    stamp: Generation,
    /// The last frame from the bridge.
    inbound: Box<[u8]>,
    /// It found no room on the wire.
    stuck: Option<Stuck>,
    announcement: Option<Announcement>,
    /// Output of the guest waits for its second node.
    hold: Option<Hold>,
    held_for: u64,
}

/// A frame that waits for a guest that does not keep up. Later ones stay in the TAP, where those that are too many are
/// dropped at no cost.
#[derive(Debug, Clone, Copy)]
struct Stuck {
    bytes: usize,
    pause: Duration,
    until: Instant,
}

impl Pump {
    pub(crate) fn new(wire: Wire, tap: Tap, stamp: Generation) -> Self {
        Self {
            wire,
            tap: Arc::new(tap),
            held_back: false,
            tap_is_gone: false,
            gate: Gate::closed(),
            counters: Counters::default(),
            stamp,
            inbound: vec![0; OFFLOAD_BYTES + FRAME_BYTES_MAX].into_boxed_slice(),
            stuck: None,
            announcement: None,
            hold: None,
            held_for: 0,
        }
    }

    /// Frames pass through this TAP from here on. Returns the previous one.
    pub(crate) fn plug(&mut self, tap: Arc<Tap>) -> Arc<Tap> {
        self.tap_is_gone = false;
        std::mem::replace(&mut self.tap, tap)
    }

    /// Takes over the kernel's view of the TAP.
    pub(crate) fn update(&mut self, status: Status) {
        self.counters.dropped_in_full = self.counters.dropped_in_full.max(status.dropped);
        self.held_back = status.held_back;
        // After a slow check the whole announcement may have been sent in vain.
        if let Some(announcement) = self.announcement.as_mut().filter(|it| status.held_back && it.due().is_none()) {
            announcement.step(Instant::now(), true);
        }
    }

    /// One turn in each direction.
    pub(crate) fn turn(&mut self) -> Result<(), PortEnd> {
        self.take_out(FRAMES_PER_TURN, Wire::try_recv)?;
        self.take_in()
    }

    /// Reads the wire until nothing is left in it, whatever tokio believes about its readiness: the kernel decides.
    pub(crate) fn drain(&mut self) -> Result<Drained, PortEnd> {
        let before = self.counters;
        let complete = self.take_out(DRAIN_FRAMES_MAX, Wire::recv_now)?;
        Ok(Drained { frames: self.counters.seen_out() - before.seen_out(), complete })
    }

    /// From here on QEMU runs under `stamp`. What it emitted before was emitted under the former one and is judged so.
    pub(crate) fn restamp(&mut self, stamp: Generation) -> Result<(), PortEnd> {
        self.drain()?;
        self.stamp = stamp;
        Ok(())
    }

    /// The right to run the guest goes on under another generation while it runs: for frames that were sent and those to come.
    pub(crate) fn advance(&mut self, generation: Generation) -> Result<(), OpenRefused> {
        self.gate.open(generation)?;
        self.stamp = generation;
        Ok(())
    }

    /// Output of the guest waits from here on, for the `number`th second node, as part of this `epoch`.
    pub(crate) fn hold(&mut self, number: u64, epoch: u64) {
        self.held_for = number;
        self.hold.get_or_insert_with(Hold::new).begin_anew(epoch);
    }

    /// Ends an epoch of a guest that stands still, with everything it has sent. 0: nothing is held.
    pub(crate) fn seal(&mut self) -> Result<u64, PortEnd> {
        self.drain()?;
        Ok(self.hold.as_mut().map_or(0, Hold::seal))
    }

    /// Lets out what waits of the epochs up to `epoch`, as far as the gate is open. How long the oldest of it had waited.
    pub(crate) fn release(&mut self, epoch: u64) -> Option<Duration> {
        let mut oldest: Option<Instant> = None;
        while let Some(hold) = &mut self.hold
            && let Some(frame) = hold.next_of(epoch)
        {
            match self.gate.check(self.stamp) {
                Verdict::Pass => {
                    self.tap_is_gone |= put(&self.tap, &mut self.counters, &frame.bytes, Some(frame.epoch))
                }
                Verdict::Refuse(reason) => self.counters.refuse(reason),
            }
            oldest.get_or_insert(frame.since);
        }
        oldest.map(|since| since.elapsed())
    }

    /// Lets out all that waits, and holds nothing any more; unless it waits for a later second node than the `number`th by now.
    pub(crate) fn let_go(&mut self, number: u64) {
        if self.held_for > number {
            return;
        }
        self.release(u64::MAX);
        self.hold = None;
    }

    /// Bytes that wait.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.hold.as_ref().map_or(0, Hold::bytes)
    }

    /// Starts an announcement, whose first frame leaves now; an earlier one that is under way ends.
    pub(crate) fn announce(&mut self, mac: MacAddr, now: Instant) -> Result<(), Refusal> {
        self.announcement = Some(Announcement::new(mac, now));
        self.announce_due()
    }

    /// The time at which the next frame of an announcement is due.
    pub(crate) fn announcement_due(&self) -> Option<Instant> {
        self.announcement.as_ref().and_then(Announcement::due)
    }

    /// Sends the frame of the announcement that is due, through the gate and the hold like any other frame. While
    /// output is held, the kernel may still let frames pass by a permission that outlasts a takeover (safety rule 11).
    pub(crate) fn announce_due(&mut self) -> Result<(), Refusal> {
        let Some(announcement) = &mut self.announcement else { return Ok(()) };
        if let Verdict::Refuse(reason) = self.gate.check(self.stamp) {
            // The right to act belongs to another node, and the guest is there: the rest of the announcement would be
            // false.
            self.announcement = None;
            return Err(reason);
        }
        for frame in self.tap.vlans().copies(&announcement.frame()) {
            let frame = plain(&frame);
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
        announcement.step(Instant::now(), self.held_back);
        self.ask_for_groups();
        Ok(())
    }

    /// Has the guest tell the network of which multicast groups it is, see [`queries`].
    fn ask_for_groups(&mut self) {
        for query in queries(self.tap.own_address()) {
            for query in self.tap.vlans().copies(&query).iter().take(ASKED_VLANS_MAX) {
                // One that does not fit is lost, like any frame.
                let _ = self.wire.try_send(&plain(query));
            }
        }
    }

    /// A frame from the bridge has somewhere to go: to the owner's guest, if there is room on the way, or nowhere at all.
    pub(crate) fn takes_in(&self) -> bool {
        !self.tap_is_gone && self.stuck.is_none()
    }

    /// The time at which a full wire is tried again.
    pub(crate) fn stuck_until(&self) -> Option<Instant> {
        self.stuck.map(|stuck| stuck.until)
    }

    /// Judges at most so many frames of the guest. True if there are no more.
    fn take_out(&mut self, most: usize, take: fn(&mut Wire) -> io::Result<Range<usize>>) -> Result<bool, PortEnd> {
        for _ in 0..most {
            match take(&mut self.wire) {
                Ok(place) => self.emit(place),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The kernel has no header for its kind of segments, and has dropped it.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => self.counters.malformed_out += 1,
                Err(error) => return Err(wire_failed(error)),
            }
        }
        Ok(false)
    }

    /// Judges a frame from QEMU, and puts it onto the bridge if it passes.
    fn emit(&mut self, place: Range<usize>) {
        let frame = self.wire.frame(place);
        match frames::fits(frame, self.tap.frame_bytes_max()) {
            Err(Misfit::Short) => return self.counters.malformed_out += 1,
            Err(Misfit::Oversize) => return self.counters.oversize_out += 1,
            Ok(()) if self.tap.vlans().hides_a_tag(frames::ethernet(frame)) => return self.counters.malformed_out += 1,
            Ok(()) => {}
        }
        // Judged one by one, directly before the write: no answer is kept for a later frame.
        if let Verdict::Refuse(reason) = self.gate.check(self.stamp) {
            return self.counters.refuse(reason);
        }
        match &mut self.hold {
            Some(hold) => self.counters.lost_out += u64::from(!hold.push(frame)),
            None => self.tap_is_gone |= put(&self.tap, &mut self.counters, frame, None),
        }
    }

    /// Hands to QEMU what the bridge sent to this TAP.
    fn take_in(&mut self) -> Result<(), PortEnd> {
        let for_the_owner = self.gate.open_at() == Some(self.stamp);
        for _ in 0..FRAMES_PER_TURN {
            let stuck = self.stuck.take();
            let Some(bytes) = stuck.map(|stuck| stuck.bytes).or_else(|| self.read_tap()) else { break };
            if !for_the_owner {
                // Read all the same: what waits in the TAP would reach the guest much later, as old news.
                self.counters.dropped_in_closed += 1;
                continue;
            }
            match self.wire.try_send(&self.inbound[..bytes]) {
                Ok(()) => {
                    self.counters.frames_in += 1;
                    self.counters.bytes_in += bytes.saturating_sub(OFFLOAD_BYTES) as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let now = Instant::now();
                    let pause = stuck.map_or(FULL, |stuck| FULL_MAX.min(2 * stuck.pause));
                    let next = Stuck { bytes, pause, until: now + pause };
                    self.stuck = Some(stuck.filter(|stuck| now < stuck.until).unwrap_or(next));
                    break;
                }
                Err(error) if wire::is_closed(&error) => return Err(PortEnd::QemuClosed),
                Err(error) => tracing::debug!(tap = self.tap.name(), %error, "the kernel takes a frame for no guest"),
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
fn put(tap: &Tap, counters: &mut Counters, frame: &[u8], epoch: Option<u64>) -> bool {
    tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "frame_sent", epoch);
    match tap.try_send(frame) {
        // One that was held, or QEMU's own when a guest that it has loaded goes on: no word of the guest.
        Ok(()) if announces(ethernet(frame)) => counters.announced += 1,
        Ok(()) => {
            counters.frames_out += 1;
            counters.bytes_out += ethernet(frame).len() as u64;
        }
        // An interface that is full, down or gone loses frames, as a wire would. Waiting for it would stop the reading of the
        // wire, which then loses them.
        Err(error) => {
            counters.lost_out += 1;
            return is_gone(&error);
        }
    }
    false
}

fn wire_failed(error: io::Error) -> PortEnd {
    if wire::is_closed(&error) { PortEnd::QemuClosed } else { PortEnd::Socket { source: Arc::new(error) } }
}

/// The interface was deleted under the open file.
fn is_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::BADFD | Errno::NODEV | Errno::NXIO))
}
