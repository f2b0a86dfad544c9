//! Keeps a port's TAP on its bridge.
//!
//! Somebody who reconfigures a host's network may delete a TAP, or a bridge; a bridge that is created again has lost
//! its ports. The guest's network card would then be cut off without a sign. So the port's task checks every second,
//! restores what is missing, and reports what it cannot restore. The check runs on another thread, and frames flow meanwhile.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::{
    fence::{Fence, FenceError},
    pump::Pump,
    rtnl,
    tap::{Place, Status, Tap, TapError},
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
    due: Instant,
    running: Option<Pin<Box<dyn Future<Output = Check> + Send>>>,
    trouble: watch::Sender<Option<String>>,
}

/// The result of one check.
pub(crate) struct Check {
    place: Result<Place, TapError>,
    /// The attempt to replace a TAP that is gone. The new one has no fence yet.
    replacement: Option<Result<Tap, TapError>>,
    status: Status,
}

impl Check {
    /// Blocks.
    fn of(tap: &Tap, is_gone: bool) -> Self {
        let place = if is_gone { Ok(Place::Gone) } else { tap.reattach() };
        let replacement = matches!(place, Ok(Place::Gone)).then(|| tap.again());
        Self { place, replacement, status: Tap::status(tap.name()) }
    }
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
        (Self { fence, terms, due: Instant::now() + LOOK_EVERY, running: None, trouble }, told)
    }

    /// Waits for the result of the next check. Cancel safe.
    pub(crate) async fn checked(&mut self, pump: &Pump) -> Check {
        if self.running.is_none() {
            sleep_until(self.due).await;
        }
        let running = self.running.get_or_insert_with(|| {
            let (tap, is_gone) = (pump.tap.clone(), pump.tap_is_gone);
            Box::pin(rtnl::run(move || Check::of(&tap, is_gone)))
        });
        let check = running.await;
        (self.running, self.due) = (None, Instant::now() + LOOK_EVERY);
        check
    }

    /// Starts the next check at once.
    pub(crate) fn check_now(&mut self) {
        self.due = Instant::now();
    }

    /// Waits for a check that is under way, because it keeps the TAP open.
    pub(crate) async fn finish(&mut self) -> Option<Check> {
        Some(self.running.take()?.await)
    }

    /// Applies the result of a check to the pump, and reports any trouble.
    pub(crate) async fn apply(&mut self, check: Check, pump: &mut Pump) {
        let tap = pump.tap.name().to_owned();
        pump.update(check.status);
        let trouble = match self.repair(check, pump).await {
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
    }

    async fn repair(&mut self, check: Check, pump: &mut Pump) -> Result<Place, CutOff> {
        let Some(replacement) = check.replacement else { return Ok(check.place?) };
        pump.tap_is_gone = true;
        let tap = Arc::new(replacement?);
        let mut fenced = Ok(());
        if let Some((time, clock)) = self.terms {
            // The old one goes first, for they share a name. The new one is locked: the log is asked again.
            drop(self.fence.slot().fence.take());
            fenced = Fence::raise_by(&tap, time, clock).await.map(|fence| self.fence.install(fence));
        }
        let unused = if fenced.is_ok() { pump.plug(tap) } else { tap };
        rtnl::run(move || drop(unused)).await;
        Ok(fenced.map(|()| Place::Gone)?)
    }
}
