//! Keeps a port's TAP on its bridge.
//!
//! Somebody who reconfigures a host's network may delete a TAP, or a bridge; a bridge that is created again has lost
//! its ports. The guest's network card would then be cut off without a sign. So the port's task checks every second,
//! restores what is missing, and reports what it cannot restore.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::watch, time::Instant};

use crate::{
    fence::{Fence, FenceError},
    pump::Pump,
    tap::{Place, TapError},
};

/// Interval between checks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The fence of a port, which stands and falls with its TAP. Dropped after it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedFence(Arc<Mutex<Slot>>);

/// Lock order: this, then the fence's own locks.
#[derive(Debug, Default)]
struct Slot {
    fence: Option<Fence>,
    /// The duration of permissions, if it was changed: also applies to the next fence.
    time: Option<Duration>,
}

impl SharedFence {
    pub(crate) fn new(fence: Option<Fence>) -> Self {
        Self(Arc::new(Mutex::new(Slot { fence, time: None })))
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_time(&self, time: Duration) {
        let mut slot = self.slot();
        slot.time = Some(time);
        if let Some(fence) = &slot.fence {
            fence.set_time(time);
        }
    }

    /// Installs the fence of a new TAP. In lockstep it keeps the shorter timeout (safety rule 11).
    fn install(&self, fence: Fence) {
        let mut slot = self.slot();
        if let Some(time) = slot.time {
            fence.set_time(time);
        }
        slot.fence = Some(fence);
    }

    /// Applies an operation to the fence, if there is one.
    pub(crate) fn with(&self, done: impl FnOnce(&Fence) -> Result<(), FenceError>) -> Result<(), FenceError> {
        self.slot().fence.as_ref().map_or(Ok(()), done)
    }
}

/// The TAP's place on its bridge, as the port's task looks after it.
pub(crate) struct Plug {
    fence: SharedFence,
    /// The parameters of the fence that has to exist.
    terms: Option<(Duration, fn() -> Duration)>,
    pub(crate) look_at: Instant,
    trouble: watch::Sender<Option<String>>,
}

/// The port is cut off from its bridge.
#[derive(Debug, thiserror::Error)]
enum CutOff {
    #[error(transparent)]
    Tap(#[from] TapError),
    #[error(transparent)]
    Fence(#[from] FenceError),
}

impl Plug {
    /// Also returns a receiver for the reason why the port is cut off, if it is.
    pub(crate) fn new(fence: SharedFence) -> (Self, watch::Receiver<Option<String>>) {
        let terms = fence.slot().fence.as_ref().map(Fence::terms);
        let (trouble, told) = watch::channel(None);
        (Self { fence, terms, look_at: Instant::now() + LOOK_EVERY, trouble }, told)
    }

    /// Checks the place of the pump's TAP, and restores it.
    pub(crate) async fn look(&mut self, pump: &mut Pump) {
        let tap = pump.tap.name().to_owned();
        let trouble = match self.mend(pump).await {
            Ok(Place::OnBridge) => None,
            Ok(place @ (Place::BackOnBridge | Place::Gone)) => {
                tracing::warn!(tap, ?place, "the TAP was removed from its bridge or its VLANs; it has been restored");
                None
            }
            Err(error) => Some(error.to_string()),
        };
        self.trouble.send_if_modified(|told| {
            let news = *told != trouble;
            if let (true, Some(why)) = (news, &trouble) {
                tracing::error!(tap, why, "a network card is cut off");
            }
            *told = trouble;
            news
        });
        self.look_at = Instant::now() + LOOK_EVERY;
    }

    async fn mend(&self, pump: &mut Pump) -> Result<Place, CutOff> {
        let place = if pump.tap_is_gone { Place::Gone } else { pump.tap.reattach()? };
        if place == Place::Gone {
            pump.tap_is_gone = true;
            let tap = pump.tap.again()?;
            if let Some((time, clock)) = self.terms {
                // The old one goes first, for they share a name. The new one is locked: the log is asked again.
                drop(self.fence.slot().fence.take());
                self.fence.install(Fence::raise_by(&tap, time, clock).await?);
            }
            pump.plug(tap);
        }
        Ok(place)
    }
}
