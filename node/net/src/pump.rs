//! Moves a port's frames: one function for each direction, each a bounded amount of work that never waits. The port's
//! task calls them when there is something to do. Nothing else uses the TAP, so a change between two calls, such as
//! closing the gate, applies to every later frame. That is the barrier that `close_gate` guarantees.

use std::{io, sync::Arc, time::Duration};

use pollux_wire::id::{Generation, MacAddr};
use rustix::{
    io::Errno,
    net::{RecvFlags, recv},
};
use tokio::{net::UnixStream, time::Instant};

use crate::{
    announce::{Announcement, announces},
    counters::Counters,
    frames::{Cut, FRAME_BYTES_MAX, FRAME_BYTES_MIN, FrameQueue, FrameReader},
    gate::{Gate, OpenRefused, Refusal, Verdict},
    hold::Hold,
    membership::queries,
    port::{Drained, PortEnd},
    tap::Tap,
};

/// Frames taken from the bridge in one turn, so that the guest's own frames get theirs.
const FRAMES_IN_PER_TURN: usize = 256;
/// Maximum number of bytes that `drain` reads. A stopped QEMU has sent less than its socket's buffer; a running one
/// could go on for ever.
const DRAIN_BYTES_MAX: usize = 64 * 1024 * 1024;

/// One NIC's two ends and what lies between them.
pub(crate) struct Pump {
    pub(crate) qemu: UnixStream,
    pub(crate) tap: Tap,
    /// Somebody has deleted the TAP: nothing passes until there is another.
    pub(crate) tap_is_gone: bool,
    pub(crate) gate: Gate,
    pub(crate) counters: Counters,
    stamp: Generation,
    reader: FrameReader,
    queue: FrameQueue,
    scratch: Box<[u8]>,
    announcement: Option<Announcement>,
    /// Output of the guest waits for its second node.
    hold: Option<Hold>,
    held_for: u64,
}

impl Pump {
    pub(crate) fn new(qemu: UnixStream, tap: Tap, stamp: Generation) -> Self {
        let reader = FrameReader::new(tap.frame_bytes_max());
        Self {
            qemu,
            tap,
            tap_is_gone: false,
            gate: Gate::closed(),
            counters: Counters::default(),
            stamp,
            reader,
            queue: FrameQueue::new(),
            scratch: vec![0; FRAME_BYTES_MAX].into_boxed_slice(),
            announcement: None,
            hold: None,
            held_for: 0,
        }
    }

    /// Frames pass through this TAP from here on.
    pub(crate) fn plug(&mut self, tap: Tap) {
        (self.tap, self.tap_is_gone) = (tap, false);
    }

    /// One turn in each direction.
    pub(crate) fn turn(&mut self) -> Result<(), PortEnd> {
        match self.qemu.try_read(self.reader.space()) {
            Ok(0) => return Err(PortEnd::QemuClosed),
            Ok(count) => self.emit(count),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(socket_failed(error)),
        }
        if !self.tap_is_gone {
            self.take_in();
        }
        self.flush()
    }

    /// Reads QEMU's socket until nothing is left in it, whatever tokio believes about its readiness: the kernel decides.
    pub(crate) fn drain(&mut self) -> Result<Drained, PortEnd> {
        let before = self.counters;
        let mut read = 0;
        let mut complete = false;
        while read < DRAIN_BYTES_MAX {
            match recv(&self.qemu, self.reader.space(), RecvFlags::DONTWAIT) {
                Ok((_, 0)) => return Err(PortEnd::QemuClosed),
                Ok((_, count)) => {
                    read += count;
                    self.emit(count);
                }
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    complete = true;
                    break;
                }
                Err(error) => return Err(socket_failed(error.into())),
            }
        }
        let frames = self.counters.seen_out() - before.seen_out();
        Ok(Drained { frames, partial_bytes: self.reader.partial_bytes(), complete })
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

    /// Output of the guest waits from here on, for the `number`th second node.
    pub(crate) fn hold(&mut self, number: u64) {
        self.held_for = number;
        match &mut self.hold {
            Some(hold) => hold.begin_anew(),
            None => self.hold = Some(Hold::new()),
        }
    }

    /// Ends an epoch of a guest that stands still, with everything it has sent. 0: nothing is held.
    pub(crate) fn seal(&mut self) -> Result<u64, PortEnd> {
        self.drain()?;
        Ok(self.hold.as_mut().map_or(0, Hold::seal))
    }

    /// Lets out what waits of the epochs up to `epoch`, as far as the gate is open. How long the oldest of it had waited.
    pub(crate) fn release(&mut self, epoch: u64) -> Option<Duration> {
        let before = self.counters.frames_out;
        let waited = self.let_out(epoch);
        if waited.is_some() {
            tracing::trace!(
                tap = self.tap.name(),
                epoch,
                frames = self.counters.frames_out - before,
                "held frames leave"
            );
        }
        waited
    }

    fn let_out(&mut self, epoch: u64) -> Option<Duration> {
        let mut oldest: Option<Instant> = None;
        while let Some((frame, since)) = self.hold.as_mut().and_then(|hold| hold.next_of(epoch)) {
            match self.gate.check(self.stamp) {
                Verdict::Pass => self.tap_is_gone |= put(&self.tap, &mut self.counters, &frame),
                Verdict::Refuse(reason) => self.counters.refuse(reason),
            }
            oldest.get_or_insert(since);
        }
        oldest.map(|since| since.elapsed())
    }

    /// Lets out all that waits, and holds nothing any more; unless it waits for a later second node than the `number`th by now.
    pub(crate) fn let_go(&mut self, number: u64) {
        if self.held_for > number {
            return;
        }
        self.let_out(u64::MAX);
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
        let frame = announcement.frame();
        match &mut self.hold {
            Some(hold) => self.counters.lost_out += u64::from(!hold.push(&frame)),
            None => match self.tap.try_send(&frame) {
                Ok(()) => self.counters.announced += 1,
                Err(error) => tracing::warn!(tap = self.tap.name(), %error, "an announcement was not sent"),
            },
        }
        announcement.step(Instant::now(), Tap::is_held_back(self.tap.name()));
        self.ask_for_groups();
        Ok(())
    }

    /// Has the guest tell the network of which multicast groups it is, see [`queries`].
    fn ask_for_groups(&mut self) {
        for query in queries(self.tap.own_address()) {
            // One that does not fit is lost, like any frame.
            let _ = self.queue.push_with(|space| {
                space[..query.len()].copy_from_slice(&query);
                Ok::<_, std::convert::Infallible>(query.len())
            });
        }
    }

    /// A frame from the bridge has somewhere to go: to the owner's guest, if there is room on the way, or nowhere at all. One
    /// for a guest that does not keep up stays in the TAP, where what is too much is dropped at no cost.
    pub(crate) fn takes_in(&self) -> bool {
        !self.tap_is_gone && (self.gate.open_at() != Some(self.stamp) || self.queue.has_room())
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.queue.waiting().is_empty()
    }

    /// `count` bytes came from QEMU: judges every whole frame in them and puts those that pass onto the bridge.
    fn emit(&mut self, count: usize) {
        self.reader.filled(count);
        while let Some(cut) = self.reader.next() {
            let Cut::Frame(frame) = cut else {
                self.counters.oversize_out += 1;
                continue;
            };
            if frame.len() < FRAME_BYTES_MIN {
                self.counters.malformed_out += 1;
                continue;
            }
            // Judged one by one, directly before the write: no answer is kept for a later frame.
            if let Verdict::Refuse(reason) = self.gate.check(self.stamp) {
                self.counters.refuse(reason);
                continue;
            }
            match &mut self.hold {
                Some(hold) => self.counters.lost_out += u64::from(!hold.push(frame)),
                None => self.tap_is_gone |= put(&self.tap, &mut self.counters, frame),
            }
        }
    }

    /// Takes what the bridge sent to this TAP.
    fn take_in(&mut self) {
        for _ in 0..FRAMES_IN_PER_TURN {
            let for_the_owner = self.gate.open_at() == Some(self.stamp);
            let taken = if for_the_owner {
                // A guest that does not keep up: see `takes_in`.
                let Some(queued) = self.queue.push_with(|space| self.tap.try_recv(space)) else { break };
                queued.map(|bytes| {
                    self.counters.frames_in += 1;
                    self.counters.bytes_in += bytes as u64;
                })
            } else {
                // Read all the same: what waits in the TAP would reach the guest much later, as old news.
                self.tap.try_recv(&mut self.scratch).map(|_| self.counters.dropped_in_closed += 1)
            };
            match taken {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    self.tap_is_gone |= is_gone(&error);
                    tracing::debug!(tap = self.tap.name(), %error, "the TAP could not be read");
                    break;
                }
            }
        }
    }

    /// Gives QEMU what waits for it, as far as it takes it now.
    fn flush(&mut self) -> Result<(), PortEnd> {
        while self.has_waiting() {
            match self.qemu.try_write(self.queue.waiting()) {
                Ok(count) => self.queue.written(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(socket_failed(error)),
            }
        }
        Ok(())
    }
}

/// Puts a frame onto the bridge that has passed the gate. True: somebody has deleted the TAP.
fn put(tap: &Tap, counters: &mut Counters, frame: &[u8]) -> bool {
    match tap.try_send(frame) {
        // One that was held, or QEMU's own when a guest that it has loaded goes on: no word of the guest.
        Ok(()) if announces(frame) => counters.announced += 1,
        Ok(()) => {
            counters.frames_out += 1;
            counters.bytes_out += frame.len() as u64;
        }
        // An interface that is full, down or gone loses frames, as a wire would. Waiting for it would stop the reading of QEMU's
        // socket, and QEMU drops what it cannot send without telling anyone.
        Err(error) => {
            counters.lost_out += 1;
            return is_gone(&error);
        }
    }
    false
}

fn socket_failed(error: io::Error) -> PortEnd {
    match Errno::from_io_error(&error) {
        Some(Errno::CONNRESET | Errno::PIPE) => PortEnd::QemuClosed,
        _ => PortEnd::Socket { source: Arc::new(error) },
    }
}

/// The interface was deleted under the open file.
fn is_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::BADFD | Errno::NODEV | Errno::NXIO))
}
