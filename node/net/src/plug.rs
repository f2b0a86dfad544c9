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
pub(crate) struct SharedFence {
    /// Lock order: this, then `time` or the fence's own locks.
    fence: Arc<Mutex<Option<Fence>>>,
    /// The duration of permissions, if it was changed: also applies to the next fence.
    time: Arc<Mutex<Option<Duration>>>,
}

impl SharedFence {
    pub(crate) fn new(fence: Option<Fence>) -> Self {
        Self { fence: Arc::new(Mutex::new(fence)), time: Arc::default() }
    }

    fn get(&self) -> MutexGuard<'_, Option<Fence>> {
        self.fence.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn time(&self) -> MutexGuard<'_, Option<Duration>> {
        self.time.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_time(&self, time: Duration) {
        *self.time() = Some(time);
        let current = self.get();
        if let Some(fence) = &*current {
            fence.set_time(time);
        }
    }

    /// Applies an operation to the fence, if there is one.
    pub(crate) fn with(&self, done: impl FnOnce(&Fence) -> Result<(), FenceError>) -> Result<(), FenceError> {
        self.get().as_ref().map_or(Ok(()), done)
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
        let terms = fence.get().as_ref().map(Fence::terms);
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
                drop(self.fence.get().take());
                let fence = Fence::raise_by(&tap, time, clock).await?;
                // In a pair its word is shorter (safety rule 11).
                // Locked first, so that a concurrent `set_time` is either read here or finds the new fence.
                let mut current = self.fence.get();
                let changed = *self.fence.time();
                changed.into_iter().for_each(|time| fence.set_time(time));
                *current = Some(fence);
            }
            pump.plug(tap);
        }
        Ok(place)
    }
}
