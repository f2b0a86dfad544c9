//! One epoch, on the owner: from the halt of the guest to the release of its output.
//!
//! ```text
//!   QEMU:    stop | saves the devices             | continue
//!   daemon:       | scan, copy aside | pages leave | device state leaves | acknowledged | release
//! ```
//! Saving a device changes no memory of the guest: in its own moves QEMU has sent the last pages by then, too. So neither
//! waits for the other. Many pages leave after the guest has gone on, so that it does not wait for the work on them.

use std::{
    pin::pin,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use pollux_hooks::fault_points::{self, Place};
use pollux_memory::PageSet;
use pollux_state::limits::PAIR_FENCE_MS;
use pollux_vm::message::{Slice, ToTarget};
use pollux_wire::{OUTPUT_COMMIT_EVENTS, limits::PAGE_BYTES};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, timeout},
};
use tracing::Instrument as _;

use super::{Epochs, Session, aside::Aside, copy::ROUND_TRIP_MS_MAX};
use crate::{
    ConsoleLog, ReplicationError, Result,
    control::{send_console, send_message},
    copies::Copies,
    cost::Took,
    flow::Link,
    pages::{BUSY_BYTES, unless_stalled},
    readers::Reader,
    staging::STAGED_BYTES_MAX,
};

/// The test that skips a page applies to epochs of more pages than this.
const SKIPPED_OF: u64 = 1_000;
/// Maximum number of pages that are copied aside while the guest is paused. If there are more, the guest stays paused
/// until they have been sent.
pub(super) const ASIDE_PAGES_MAX: u64 = 65_536;
/// Up to this many pages leave while the guest is paused. More of them must have arrived before the device state is sent.
const ON_THE_WAY_PAGES: u64 = 512;
/// Silence after which a secondary counts as lost, in milliseconds.
const SILENCE_MS_MAX: u64 = 1_000;
/// It also does after this many epochs in a row that it acknowledged too late for the kernel. A busy moment of a host
/// passes before.
const LATE_MAX: u32 = 3;
/// Fewer will do if the link is to blame: one less for each of these that its mean round trip has grown to. At the second no
/// pair would begin.
const SLOW_LINK_MS: [u64; 2] = [PAIR_FENCE_MS / 2, ROUND_TRIP_MS_MAX];

/// The result of an epoch.
pub(super) struct Ended {
    /// `false`: it was merged into the next one.
    pub(super) sent: bool,
    pub(super) took: Took,
    pub(super) pages: u64,
    /// CPU time of its processors until it was halted.
    pub(super) worked: Vec<Duration>,
    /// The time at which the guest was resumed.
    pub(super) went_on: Instant,
    /// Time from sending the epoch to its arrival at the secondary.
    pub(super) arrived: Duration,
}

/// State that the secondary has, kept to send only differences.
#[derive(Default)]
pub(super) struct Sent {
    /// The device state of the last epoch.
    state: Bytes,
    copies: Copies,
    /// Number of the last epochs that it acknowledged too late for the kernel.
    late: u32,
}

/// The changes of an epoch.
struct Snapshot {
    pages: Pages,
    said: ConsoleLog,
    state: Bytes,
}

/// The pages that were written in an epoch.
struct Pages {
    set: PageSet,
    place: Whereabouts,
    /// A part of the memory to compare.
    slice: Option<Slice>,
    /// The time from which the guest waits for nothing but them.
    begun: Instant,
}

enum Whereabouts {
    /// They are few, and this task sends copies of them. It returns the number of bytes.
    Leaving(JoinHandle<Result<u64>>),
    /// They have been copied.
    Aside(Aside),
    /// They were too many for that, and have been sent.
    Sent,
}

/// A device state as it travels.
struct Packed {
    bytes: Vec<u8>,
    state_bytes: u64,
    /// It is the difference to the last one.
    difference: bool,
}

impl Packed {
    fn of(state: &[u8], last: &[u8]) -> Self {
        let difference = state.len() == last.len();
        let bytes = if difference {
            let changed: Vec<u8> = state.iter().zip(last).map(|(now, then)| now ^ then).collect();
            lz4_flex::block::compress(&changed)
        } else {
            lz4_flex::block::compress(state)
        };
        Self { bytes, state_bytes: state.len() as u64, difference }
    }
}

impl Session {
    /// Halts the guest briefly, sends its changes, and waits until the secondary has them.
    pub(super) async fn epoch(
        self: &Arc<Self>,
        epoch: u64,
        ran: Duration,
        link: &Link,
        reader: &Reader,
        dirty: &mut PageSet,
        sent: &mut Sent,
    ) -> Result<Ended> {
        let began = Instant::now();
        self.guest.halt_to_save().await?;
        let worked = self.guest.worked();
        tracing::trace!(epoch, "the guest stands still");
        fault_points::at(Place::EpochHalted).await;
        let stopped = self.snapshot(epoch, reader, dirty, &mut sent.copies).await;
        let pages = stopped.as_ref().map_or(0, |snapshot| snapshot.pages.set.len());
        tracing::trace!(epoch, pages, "its changes are copied aside");
        let go_on = async {
            let went_on = self.guest.go_on().await.map_err(ReplicationError::Guest);
            tracing::trace!(epoch, "the guest goes on");
            went_on.map(|()| began.elapsed())
        };
        let snapshot = match stopped {
            Ok(snapshot) => snapshot,
            Err(why) => return go_on.await.and(Err(why)),
        };
        // A guest that has sent too much is resumed when that output has left.
        let stand = if self.guest.output_is_full() { Duration::MAX } else { link.stand(ran, pages) };
        let (begun, are_few) = (snapshot.pages.begun, matches!(snapshot.pages.place, Whereabouts::Leaving(_)));
        // A lost secondary will never receive it, and the guest must not stay paused for that.
        let mut sending = pin!(self.unless_lost(self.send_epoch(epoch, snapshot, sent, (reader, dirty))));
        let sent = if stand.is_zero() { None } else { timeout(stand, &mut sending).await.ok() };
        let held_back = begun.elapsed();
        let (halted, wire_bytes) = match sent {
            Some(sent) => (go_on.await?, sent?),
            None if are_few => {
                let (halted, sent) = tokio::join!(biased; go_on, sending);
                (halted?, sent?)
            }
            None => (go_on.await?, sending.await?),
        };
        let took = Took { halted, held_back, waited: None, wire_bytes: wire_bytes.unwrap_or_default() };
        Ok(Ended { sent: wire_bytes.is_some(), took, pages, worked, went_on: began + halted, arrived: begun.elapsed() })
    }

    /// Ends an epoch of a halted guest, and leaves it halted. Returns its device state if the secondary has that, and all of its output has left.
    pub(super) async fn epoch_at_rest(
        self: &Arc<Self>,
        epoch: u64,
        reader: &Reader,
        dirty: &mut PageSet,
        there: &mut Sent,
    ) -> Result<Option<Bytes>> {
        let snapshot = self.snapshot(epoch, reader, dirty, &mut there.copies).await?;
        let sent = self.unless_lost(self.send_epoch(epoch, snapshot, there, (reader, dirty))).await?;
        let is_last = sent.is_some() && there.late == 0 && self.is_tried() && !self.lost.is_cancelled();
        Ok(is_last.then(|| there.state.clone()))
    }

    /// Sends an epoch, waits until the secondary has it, and releases the guest's output up to it. Returns the number
    /// of bytes sent; `None`: it was merged into the next one, to which its pages now belong.
    async fn send_epoch(
        self: &Arc<Self>,
        epoch: u64,
        Snapshot { pages: Pages { mut set, place, slice, .. }, said, state }: Snapshot,
        there: &mut Sent,
        (reader, dirty): (&Reader, &mut PageSet),
    ) -> Result<Option<u64>> {
        let counts = self.guest.can_go_on_from(&state);
        let packed = Packed::of(&state, &there.state);
        let mut wire_bytes = match place {
            // Also of an epoch that is merged: later copies of these pages must not overtake them.
            Whereabouts::Leaving(task) => self.unless_silent(task).await???,
            Whereabouts::Aside(mut aside) if counts => {
                aside.reduce(&mut set, &mut there.copies);
                self.unless_silent(Box::pin(self.send(
                    epoch,
                    set.clone(),
                    Arc::new(aside),
                    Arc::new(Epochs(self.clone())),
                )))
                .await??
            }
            Whereabouts::Aside(_) | Whereabouts::Sent => 0,
        };
        if !counts {
            tracing::trace!(epoch, "a driver was setting up a device");
            self.merged.fetch_add(1, Ordering::Relaxed);
            dirty.union_with(&set);
            if slice.is_some() {
                // It is compared with the next epoch.
                self.comparing.ended(0, 0);
            }
            fault_points::at(Place::EpochMerged).await;
            return Ok(None);
        }
        let number = epoch - self.merged.load(Ordering::Relaxed);
        tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "epoch_numbered", epoch, number);
        if set.len() > ON_THE_WAY_PAGES || there.late > 0 {
            // The kernel counts the time from the next message on, and would not allow for these pages. On a thin link
            // it does not for fewer, either.
            self.unless_silent(Box::pin(self.has_landed())).await??;
        }
        // The epoch cannot be acknowledged without the next message. If the kernel was told about it before it knew how
        // short such an acknowledgement counts, its output is released with the next epoch.
        let protects = *self.protects.borrow();
        let noted = Instant::now();
        self.guest.note_epoch(epoch);
        wire_bytes += self.unless_silent(Box::pin(self.say_state(number, &said, packed, slice))).await??;
        there.state = state;
        tracing::trace!(epoch, wire_bytes, "everything is on its way");
        fault_points::at(Place::EpochSent).await;
        self.is_acknowledged(self.acknowledged.subscribe(), number).await?;
        tracing::trace!(epoch, "acknowledged");
        reader.confirm();
        fault_points::at(Place::EpochAcknowledged).await;
        if !protects || self.lost.is_cancelled() || self.guest.release(epoch).await {
            there.late = 0;
            return Ok(Some(wire_bytes));
        }
        tracing::debug!(epoch, "acknowledged too late for the kernel; its output waits for the next epoch");
        // Otherwise the guest would not be heard for as long as the link is slow.
        there.late += 1;
        let round_trip = self.services.round_trip(&self.to);
        let slowness: u32 = SLOW_LINK_MS.map(|ms| u32::from(round_trip >= Duration::from_millis(ms))).iter().sum();
        if there.late + slowness >= LATE_MAX {
            return Err(ReplicationError::AckTooLate { ms: noted.elapsed().as_millis() });
        }
        Ok(Some(wire_bytes))
    }

    /// The changes of a paused guest.
    async fn snapshot(
        self: &Arc<Self>,
        epoch: u64,
        reader: &Reader,
        dirty: &mut PageSet,
        copies: &mut Copies,
    ) -> Result<Snapshot> {
        let state = async {
            let state = self.guest.checkpoint(epoch).await;
            tracing::trace!(epoch, "its devices are saved");
            state
        };
        let (pages, state) = tokio::join!(biased; self.pages(epoch, reader, dirty, copies), state);
        let (state, mut pages) = (state?, pages?);
        if !matches!(pages.place, Whereabouts::Sent) {
            // The link is not to blame for the save.
            pages.begun = Instant::now();
        }
        Ok(Snapshot { state, pages, said: self.guest.said_since(self.said.load(Ordering::Relaxed)) })
    }

    /// Finds the pages that a paused guest has written. When this returns, the guest may write them again.
    async fn pages(
        self: &Arc<Self>,
        epoch: u64,
        reader: &Reader,
        dirty: &mut PageSet,
        copies: &mut Copies,
    ) -> Result<Pages> {
        self.guest.scan(reader, dirty).await?;
        tracing::trace!(epoch, "its memory is scanned");
        let wrong = std::mem::take(&mut *self.wrong.lock().unwrap_or_else(PoisonError::into_inner));
        for page in wrong {
            copies.forget(page);
            dirty.insert(page);
        }
        let mut set = std::mem::replace(dirty, PageSet::empty(self.greeting.pages));
        let memory = self.guest.memory();
        if set.len() > SKIPPED_OF && fault_points::once(Place::SkipPage) {
            let page = set.iter().nth(usize::try_from(set.len() / 2).unwrap_or_default());
            page.into_iter().for_each(|page| set.remove(page));
        }
        let slice = self.comparing.next(&*memory);
        if set.len() * PAGE_BYTES as u64 > STAGED_BYTES_MAX as u64 {
            return Err(ReplicationError::EpochTooLarge(set.len()));
        }
        let way = Arc::new(Epochs(self.clone()));
        if set.len() > ASIDE_PAGES_MAX {
            set.iter().for_each(|page| copies.forget(page));
            let begun = Instant::now();
            self.unless_lost(async { self.unless_silent(Box::pin(self.send(0, set.clone(), memory, way))).await? })
                .await?;
            return Ok(Pages { set, place: Whereabouts::Sent, slice, begun });
        }
        let mut aside = Aside::copy(&set, &*memory);
        let begun = Instant::now();
        if set.len() > ON_THE_WAY_PAGES {
            return Ok(Pages { set, place: Whereabouts::Aside(aside), slice, begun });
        }
        let (session, mut lacking) = (self.clone(), set.clone());
        aside.reduce(&mut lacking, copies);
        let sending = async move { session.send(epoch, lacking, Arc::new(aside), way).await };
        Ok(Pages {
            set,
            place: Whereabouts::Leaving(self.services.tasks.spawn(sending.in_current_span())),
            slice,
            begun,
        })
    }

    /// Sends the rest of an epoch after its pages: console output and the device state.
    async fn say_state(
        self: &Arc<Self>,
        epoch: u64,
        said: &ConsoleLog,
        Packed { bytes: packed, state_bytes, difference }: Packed,
        slice: Option<Slice>,
    ) -> Result<u64> {
        let connection = self.connected()?;
        let frames = connection.frames().await;
        let packed_bytes = packed.len() as u64;
        let said = async {
            let mut control = connection.control.lock().await;
            self.said.store(send_console(&mut control, said).await?, Ordering::Relaxed);
            let epoch = ToTarget::Epoch { epoch, frames, state_bytes, packed_bytes, difference, slice };
            send_message(&mut control, &epoch).await?;
            control.write_all(&packed).await.map_err(ReplicationError::Stream)
        };
        unless_stalled(&Epochs(self.clone()), said).await?;
        Ok(packed_bytes)
    }

    /// Waits until the secondary has `acknowledged` this epoch.
    pub(super) async fn is_acknowledged(&self, mut acknowledged: watch::Receiver<u64>, epoch: u64) -> Result<()> {
        // The sender lives as long as this.
        let has = async { acknowledged.wait_for(|acknowledged| *acknowledged >= epoch).await.is_ok() };
        self.unless_silent(has).await.map(drop)
    }

    /// Waits for a step of an epoch that needs the secondary. The guest's clients wait, too, so the link's own time limits are too long.
    async fn unless_silent<T>(&self, step: impl Future<Output = T>) -> Result<T> {
        let mut step = pin!(step);
        loop {
            let before = self.services.sent_bytes(&self.to);
            if let Ok(done) = timeout(Duration::from_millis(SILENCE_MS_MAX), &mut step).await {
                return Ok(done);
            }
            // Data that has left the guest's node may still be in transit on a slow link.
            if self.services.sent_bytes(&self.to).saturating_sub(before) < BUSY_BYTES {
                return Err(ReplicationError::AckTimeout { ms: SILENCE_MS_MAX });
            }
        }
    }
}
