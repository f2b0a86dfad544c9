//! The first copy of a guest for lockstep: rounds as in a move, and a trial.
//!
//! ```text
//!   rounds -> trial: halt, device state, rest of the pages | guest runs; they travel, and are loaded over there -> rounds -> epoch 1
//! ```
//! The guest's output is not held yet. If the guest writes faster than the link carries, it is held back in the last
//! rounds, as it will be in lockstep: otherwise the first epoch would be very large and delay the guest's answers.

use std::{mem, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_hooks::fault_points::{self, Place};
use pollux_memory::PageSet;
use pollux_state::limits::PAIR_FENCE_MS;
use pollux_vm::message::ToTarget;
use pollux_wire::{fault::RemoteError, limits::PAGE_BYTES};
use tokio::time::{Instant, timeout};

use super::{
    Session,
    aside::Aside,
    brake::Brake,
    epoch::ASIDE_PAGES_MAX,
    resync::{Lacking, Proof},
};
use crate::{
    ReplicationError, Result,
    control::send_message,
    flow::Link,
    pages::{Way, unless_stalled},
    readers::Reader,
    source::LANDING_MS_MAX,
};

/// The copy is close enough when this many pages are left, or as many as the link carries in a moment, if that is less;
const LEFT_PAGES_MAX: u64 = 4096;
const LEFT_PAGES_LEAST: u64 = 256;
/// or after this many rounds: the rest is then sent with the first epoch.
const ROUNDS_MAX: u32 = 16;
/// Maximum time for the secondary's trial, in milliseconds.
const TRIAL_MS_MAX: u64 = 60_000;
/// Maximum round trip to the secondary, in milliseconds: an epoch has to be sent, taken in and acknowledged within the
/// time of the kernel's fence (safety rule 11).
pub(super) const ROUND_TRIP_MS_MAX: u64 = PAIR_FENCE_MS * 3 / 4;
/// Number of round trips of which one has to be short enough.
const ROUND_TRIPS: u32 = 5;

/// Sends the first copy, within the limits of the user and of the node.
struct FirstCopy(Arc<Session>);

#[async_trait]
impl Way for FirstCopy {
    async fn may_send(&self, bytes: u64) {
        self.0.budget.take(bytes).await;
        self.0.services.bulk.take(bytes).await;
    }

    fn sent_bytes(&self) -> u64 {
        self.0.services.sent_bytes(&self.0.to)
    }

    fn starved_ms_max(&self) -> u64 {
        LANDING_MS_MAX
    }
}

/// The first copy, without the latest writes.
pub(super) struct Copied {
    pub(super) reader: Reader,
    pub(super) pending: PageSet,
    pub(super) link: Link,
    /// Released when the first epoch begins.
    pub(super) brake: Option<Brake>,
    /// See [`Lacking::is_unproven`].
    pub(super) is_unproven: bool,
    /// The time of the last scan.
    scanned: Instant,
}

impl Copied {
    pub(super) fn of(reader: Reader, pending: PageSet) -> Self {
        Self { reader, pending, link: Link::default(), brake: None, is_unproven: false, scanned: Instant::now() }
    }
}

/// The changes of a paused guest, and its device state.
struct Specimen {
    set: PageSet,
    aside: Aside,
    state: Bytes,
    /// Pages written since the previous scan.
    written: u64,
    halted: Instant,
}

impl Session {
    /// Copies the guest's memory. Returns the pages written since. The secondary has shown by a trial that it can run
    /// the guest.
    pub(super) async fn copy(self: &Arc<Self>, proof: Proof) -> Result<Copied> {
        let reader = self.guest.track().await.map_err(ReplicationError::Tracking)?;
        self.connect().await?;
        // A standby takes time to start; the core gives up on one that never does.
        let _ = self.ready.subscribe().wait_for(|ready| *ready).await;
        self.is_near().await?;
        let Lacking { pages, is_unproven } = self.lacking(&reader, proof).await?;
        let mut copied = Copied { is_unproven, ..Copied::of(reader, pages) };
        self.approach(&mut copied, false).await?;
        self.have_it_tried(&mut copied).await?;
        self.approach(&mut copied, true).await?;
        Ok(copied)
    }

    /// Refuses a secondary whose acknowledgements would be too late to release any output.
    async fn is_near(self: &Arc<Self>) -> Result<()> {
        let mut shortest = Duration::MAX;
        for _ in 0..ROUND_TRIPS {
            let (mut landed, asked) = (self.landed.subscribe(), Instant::now());
            self.say(&ToTarget::RoundEnd { frames: 0 }).await?;
            let _ = landed.changed().await;
            shortest = shortest.min(asked.elapsed());
            if shortest <= Duration::from_millis(ROUND_TRIP_MS_MAX) {
                return Ok(());
            }
        }
        Err(ReplicationError::LatencyTooHigh { ms: shortest.as_millis(), ms_max: ROUND_TRIP_MS_MAX })
    }

    /// Sends pending pages, and those written meanwhile, until few are left or further rounds do not help. With
    /// `brakes`, a guest that writes too fast is held back more and more.
    async fn approach(self: &Arc<Self>, copied: &mut Copied, brakes: bool) -> Result<()> {
        for round in 1..=ROUNDS_MAX {
            let (set, began) = (mem::replace(&mut copied.pending, PageSet::empty(self.greeting.pages)), Instant::now());
            let pages = set.len();
            self.send_counted(
                round.into(),
                set,
                self.guest.memory(),
                Arc::new(FirstCopy(self.clone())),
                self.next_round(),
            )
            .await?;
            self.has_landed().await?;
            copied.link.carried(pages, began.elapsed());
            self.guest.scan(&copied.reader, &mut copied.pending).await.map_err(ReplicationError::Tracking)?;
            copied.scanned = Instant::now();
            let left = copied.pending.len();
            if left <= LEFT_PAGES_LEAST || (left <= LEFT_PAGES_MAX && copied.link.carries_in_time(left)) {
                return Ok(());
            }
            if left > pages / 2 {
                // The rest must be small enough to be copied aside for the trial.
                if !brakes && left <= ASIDE_PAGES_MAX / 2 {
                    return Ok(());
                }
                let percent = copied.brake.as_ref().map_or(0, Brake::percent);
                copied.brake = Some(self.brake(Brake::harder(percent))?);
            }
        }
        Ok(())
    }

    fn brake(&self, percent: u8) -> Result<Brake> {
        let most = self.terms.borrow().max_held_back_percent;
        if let Some(most) = most.filter(|most| percent > *most) {
            return Err(ReplicationError::CopyThrottleLimit(most));
        }
        tracing::info!(percent, "the guest writes faster than its memory can be copied, and is held back");
        Ok(Brake::pull(&self.services, &self.guest, percent))
    }

    /// The secondary loads the guest's current state into a machine that is then discarded (safety rule 8).
    async fn have_it_tried(self: &Arc<Self>, copied: &mut Copied) -> Result<()> {
        let pending = mem::replace(&mut copied.pending, PageSet::empty(self.greeting.pages));
        let (session, reader) = (self.clone(), copied.reader.clone());
        // A separate task, so that dropping this future cannot leave the guest halted.
        let taken = self.services.tasks.spawn(async move { session.specimen(&reader, pending).await });
        let Specimen { set, aside, mut state, written, halted } = taken.await??;
        let lacks = copied.link.lacks_percent(halted - copied.scanned, written);
        if lacks > 0 {
            copied.brake = Some(self.brake(lacks)?);
        }
        self.send_counted(0, set, Arc::new(aside), Arc::new(FirstCopy(self.clone())), self.next_round()).await?;
        fault_points::at(Place::Trial).await;
        if fault_points::once(Place::SpoilTrial) {
            state.truncate(state.len() / 2);
        }
        self.say_trial(&state).await?;
        let mut tried = self.tried.subscribe();
        let refused = match timeout(Duration::from_millis(TRIAL_MS_MAX), tried.wait_for(Option::is_some)).await {
            Ok(tried) => tried
                .ok()
                .and_then(|tried| tried.clone())
                .flatten()
                .map(RemoteError)
                .map(ReplicationError::TrialRefused),
            Err(_) => Some(ReplicationError::TrialTimeout { ms: TRIAL_MS_MAX }),
        };
        // The guest ran meanwhile.
        self.guest.scan(&copied.reader, &mut copied.pending).await.map_err(ReplicationError::Tracking)?;
        refused.map_or(Ok(()), Err)
    }

    /// Halts the guest briefly to copy its state.
    async fn specimen(&self, reader: &Reader, mut pending: PageSet) -> Result<Specimen> {
        self.guest.before_halt().await;
        self.guest.halt_to_save().await?;
        let (halted, mut written) = (Instant::now(), PageSet::empty(self.greeting.pages));
        let looked = async {
            let state = self.guest.sample_state().await?;
            self.guest.scan(reader, &mut written).await.map_err(ReplicationError::Tracking)?;
            pending.union_with(&written);
            if pending.len() > ASIDE_PAGES_MAX {
                let left_mib = (pending.len() * PAGE_BYTES as u64) >> 20;
                return Err(ReplicationError::NotConverging { left_mib });
            }
            let aside = Aside::copy(&pending, &*self.guest.memory());
            Ok(Specimen { set: pending, aside, state, written: written.len(), halted })
        };
        let looked = looked.await;
        self.guest.go_on().await?;
        looked
    }

    async fn say_trial(self: &Arc<Self>, state: &Bytes) -> Result<()> {
        let (connection, packed) = (self.connected()?, lz4_flex::block::compress(state));
        let frames = connection.frames().await;
        let (state_bytes, packed_bytes) = (state.len() as u64, packed.len() as u64);
        let said = async {
            let mut control = connection.control.lock().await;
            send_message(&mut control, &ToTarget::Trial { frames, state_bytes, packed_bytes }).await?;
            control.write_all(&packed).await.map_err(ReplicationError::Stream)
        };
        unless_stalled(&FirstCopy(self.clone()), said).await
    }
}
