//! The end of one pair and the beginning of the next, with the guest standing still in between (safety rule 25).
//!
//! ```text
//!   old session:  halt | an epoch like any other; its output leaves | the last state to the successor | Standing ... the log decides
//!   new session:  track, hold output | PairCopied | the guest runs ... protected() | epoch 1
//! ```
//! The old session lets the guest go on if the succession is called off or the pair ends, and the new one if only the secondary has changed.
//! A guest whose gate was closed does not run again, whoever lets it go on.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pollux_hooks::fault_points::{self, Place};
use pollux_memory::PageSet;
use pollux_state::{
    id::{NodeId, OpId},
    operation::MoveReport,
};
use pollux_vm::{Event, message::ToTarget};
use tokio::{
    sync::{MutexGuard, watch},
    time::{Instant, timeout},
};

use super::{Epochs, Primary, Session, Successor, copy::Copied, epoch::Sent};
use crate::{
    Heir, ReplicationError, Result,
    control::{send_console, send_message},
    millis,
    pages::unless_stalled,
    readers::Reader,
};

/// Maximum time for the secondary of a new pair to be ready, in milliseconds. No output of the guest leaves meanwhile.
const READY_MS_MAX: u64 = 1_000;
/// Maximum number of epochs at whose end the guest cannot stand: a driver sets up a device, or the secondary is late.
const ATTEMPTS_MAX: u32 = 2_000;

/// The order to keep the guest halted for a new pair.
#[derive(Clone)]
pub struct Stand {
    /// The succession.
    pub op: OpId,
    /// The owner of the new pair.
    pub owner: NodeId,
    /// Its secondary.
    pub secondary: NodeId,
    /// The node that was copied to; `None`: owner and secondary change places.
    pub successor: Option<Successor>,
}

/// The end of the last pair, from which the next one goes on.
#[derive(Debug, Clone)]
pub struct Base {
    /// The number by which the guest's volumes know its last epoch.
    pub epoch: u64,
    /// The guest is halted on this node, and waits for the new session to let it go on: this has every write since that epoch.
    pub halted: Option<Reader>,
}

/// A session's part in a succession.
#[derive(Default)]
pub(super) struct Regrouping {
    /// It copies to a successor, not to the secondary.
    pub(super) is_successors: bool,
    wanted: watch::Sender<Option<Stand>>,
    /// Epochs at whose end the guest could not stand.
    attempts: AtomicU32,
    stood: Mutex<Option<Stood>>,
    /// Number of last states that the other node has.
    has_last: watch::Sender<u64>,
}

/// A guest that stands. Whoever takes this lets it go on.
struct Stood {
    epoch: u64,
    reader: Reader,
    /// The state for this node, if it is to be the secondary.
    own: Option<Bytes>,
}

impl Regrouping {
    pub(super) fn has_last(&self) {
        self.has_last.send_modify(|count| *count += 1);
    }

    /// The loss of a successor is not that of the secondary.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a session reports no other loss")]
    pub(super) fn as_reported(&self, op: OpId, event: Event) -> Event {
        match event {
            Event::SessionLost(why) | Event::PeerRefused(why) if self.is_successors => Event::SuccessorLost { op, why },
            other => other,
        }
    }

    fn take_stood(&self) -> Option<Stood> {
        self.stood.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Primary {
    /// Keeps the guest halted at the end of the next epoch. Reports `Standing` or `SuccessorLost`.
    pub fn stand(&self, stand: Stand) {
        self.session.regrouping.attempts.store(0, Ordering::Relaxed);
        self.session.regrouping.wanted.send_replace(Some(stand));
    }

    /// The log has the same pair and no successor: a guest that stands goes on.
    pub fn call_off(&self) {
        self.session.regrouping.wanted.send_replace(None);
    }

    /// The log has a new pair, and this node is still its owner. The guest stays halted for the next session. `None`: it did not stand.
    #[must_use]
    pub fn pass_on(self) -> Option<Base> {
        let stood = self.session.regrouping.take_stood();
        self.session.part(ToTarget::Regrouped);
        stood.map(|Stood { epoch, reader, .. }| Base { epoch, halted: Some(reader) })
    }

    /// The log has a new pair with another owner. Returns the state with which this node can be its secondary. Close the gate before.
    #[must_use]
    pub fn step_down(self) -> Option<Bytes> {
        let stood = self.session.regrouping.stood.lock().unwrap_or_else(PoisonError::into_inner);
        let own = stood.as_ref().and_then(|stood| stood.own.clone());
        drop(stood);
        self.session.part(ToTarget::Regrouped);
        own
    }
}

impl Session {
    /// Waits until the guest is to stand, and the secondary has shown that it can load it. Its standby stays as it is from then on.
    pub(super) async fn wanted_stand(&self) -> (Stand, MutexGuard<'_, ()>) {
        let mut wanted = self.regrouping.wanted.subscribe();
        loop {
            self.has_been_tried().await;
            // The sender lives as long as this.
            let _ = wanted.wait_for(Option::is_some).await;
            let alone = self.changing.lock().await;
            let stand = wanted.borrow().clone();
            if let Some(stand) = stand {
                return (stand, alone);
            }
        }
    }

    /// An epoch after which the guest stands, if it can, until the log has decided.
    pub(super) async fn last_epoch(
        self: &Arc<Self>,
        stand: Stand,
        epoch: u64,
        reader: &Reader,
        dirty: &mut PageSet,
        there: &mut Sent,
    ) -> Result<()> {
        let halted = Instant::now();
        self.guest.halt_to_save().await?;
        let state = self.epoch_at_rest(epoch, reader, dirty, there).await;
        let handed = match &state {
            Ok(Some(state)) => Some(self.hand_on(&stand, self.after + epoch, state, halted, (reader, dirty)).await),
            Ok(None) => self.has_tried_enough().then_some(Err(ReplicationError::NoFinalEpoch)),
            Err(_) => None,
        };
        let (op, mut wanted) = (stand.op, self.regrouping.wanted.subscribe());
        let is_another = |wanted: &Option<Stand>| wanted.as_ref().is_none_or(|wanted| wanted.op != op);
        match handed {
            Some(Ok(stood)) => {
                *self.regrouping.stood.lock().unwrap_or_else(PoisonError::into_inner) = Some(stood);
                fault_points::at(Place::Standing).await;
                let _ = self.events.send(Event::Standing { op }).await;
                // Also if the secondary is lost: the log may have the new pair already.
                self.cancel.run_until_cancelled(async { wanted.wait_for(is_another).await.is_ok() }).await;
                if self.regrouping.take_stood().is_none() {
                    return Err(ReplicationError::Superseded);
                }
            }
            Some(Err(why)) => {
                self.regrouping.wanted.send_if_modified(|wanted| wanted.take_if(|wanted| wanted.op == op).is_some());
                let _ = self.events.send(Event::SuccessorLost { op, why: why.to_string() }).await;
            }
            None => {}
        }
        self.guest.take_back().await;
        self.guest.go_on().await?;
        if matches!(state, Ok(None)) {
            // The guest has to get on with it.
            tokio::time::sleep(halted.elapsed()).await;
        }
        state.map(drop)
    }

    fn has_tried_enough(&self) -> bool {
        self.regrouping.attempts.fetch_add(1, Ordering::Relaxed) + 1 >= ATTEMPTS_MAX
    }

    /// Gives each node of the new pair the state for its place, unless it has that. The guest has stood since `halted`.
    async fn hand_on(
        self: &Arc<Self>,
        Stand { owner, secondary, successor, .. }: &Stand,
        epoch: u64,
        state: &Bytes,
        halted: Instant,
        (reader, dirty): (&Reader, &mut PageSet),
    ) -> Result<Stood> {
        let me = self.greeting.from.node;
        let state_for = async |heir| self.guest.state_for(heir, *secondary, state.clone()).await;
        let own = if *secondary == me { Some(state_for(Heir::Secondary).await?) } else { None };
        let heir = if *owner == me { Heir::Secondary } else { Heir::Owner };
        let (state, report) = match successor {
            Some(successor) => {
                // A hand-over of volumes is never left half done: it would go on after they were taken back.
                let (state, report) = tokio::join!(state_for(heir), successor.send_rest());
                (state?, report?)
            }
            None => (state_for(heir).await?, MoveReport::default()),
        };
        if successor.is_some() {
            // Its scan has shared all that QEMU wrote since the epoch's. The successor has that, and the state does not know of it.
            reader.take(dirty);
            if !dirty.is_empty() {
                return Err(ReplicationError::MemoryChanged);
            }
        }
        let pause_ms = u32::try_from(millis(halted.elapsed())).unwrap_or(u32::MAX);
        let report = (heir == Heir::Owner).then_some(MoveReport { pause_ms, ..report });
        let to = successor.as_ref().map_or(self, Successor::session);
        to.unless_lost(to.say_last(epoch, &state, report)).await?;
        Ok(Stood { epoch, reader: reader.clone(), own })
    }

    /// Sends the last state, and waits until the other node has it.
    async fn say_last(self: &Arc<Self>, epoch: u64, state: &Bytes, report: Option<MoveReport>) -> Result<()> {
        let (connection, packed) = (self.connected()?, lz4_flex::block::compress(state));
        let (frames, has_last) = (connection.frames().await, self.regrouping.has_last.subscribe());
        let (state_bytes, packed_bytes, number) = (state.len() as u64, packed.len() as u64, *has_last.borrow() + 1);
        let said = async {
            let mut control = connection.control.lock().await;
            if self.regrouping.is_successors {
                send_console(&mut control, &self.guest.said_since(self.said.load(Ordering::Relaxed))).await?;
            }
            send_message(&mut control, &ToTarget::Last { epoch, frames, state_bytes, packed_bytes, report }).await?;
            control.write_all(&packed).await.map_err(ReplicationError::Stream)
        };
        unless_stalled(&Epochs(self.clone()), said).await?;
        self.is_acknowledged(has_last, number).await
    }

    /// Begins with a secondary that has the guest as it stands. Returns when the guest runs, and the secondary takes epochs.
    pub(super) async fn begin_after(self: &Arc<Self>, base: Base) -> Result<Copied> {
        // At once and beside the rest: the secondary takes over from an owner that it does not hear.
        let connecting = self.clone();
        self.services.spawn(self.lost.clone().run_until_cancelled_owned(async move {
            let ready = async {
                connecting.connect().await?;
                connecting.keep_alive();
                let _ = connecting.ready.subscribe().wait_for(|ready| *ready).await;
                Ok(())
            };
            let late = |_| Err(ReplicationError::ReadyTimeout { ms: READY_MS_MAX });
            if let Err(why) = timeout(Duration::from_millis(READY_MS_MAX), ready).await.unwrap_or_else(late) {
                connecting.give_up(Event::SessionLost(why.to_string()));
            }
        }));
        let held = async {
            let reader = match base.halted.clone() {
                Some(reader) => reader,
                None => self.guest.track().await.map_err(ReplicationError::Tracking)?,
            };
            self.guest.begins_epochs(self.greeting.op, &reader);
            self.hold_output(base.epoch).await?;
            Ok::<_, ReplicationError>(reader)
        };
        let held = held.await;
        if base.halted.is_some() {
            if let Err(why) = &held {
                // The secondary could not undo its writes: it runs when the log has ended the pair.
                self.give_up(Event::SessionLost(why.to_string()));
                self.cancel.cancelled().await;
            }
            self.guest.go_on().await?;
        }
        let reader = held?;
        let _ = self.events.send(Event::PairCopied).await;
        let runs = async {
            let _ = self.protects.subscribe().wait_for(|protects| *protects).await;
            let _ = self.ready.subscribe().wait_for(|ready| *ready).await;
            Ok(())
        };
        self.unless_lost(runs).await?;
        Ok(Copied::of(reader, PageSet::empty(self.greeting.pages)))
    }
}
