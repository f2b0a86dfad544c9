//! Keeps a port's TAP on its bridge.
//!
//! Somebody who reconfigures a host's network may delete a TAP, or a bridge; a bridge that is created again has lost
//! its ports. The guest's network card would then be cut off without a sign. So the port's task checks every second,
//! restores what is missing, and reports what it cannot restore. The check runs on another thread, and frames flow meanwhile.

use std::{pin::Pin, sync::Arc, time::Duration};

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

/// The TAP's place on its bridge, as the port's task looks after it.
pub(crate) struct Plug {
    fence: Option<Fence>,
    due: Instant,
    running: Option<Pin<Box<dyn Future<Output = Check> + Send>>>,
    trouble: watch::Sender<Option<String>>,
}

/// The result of one check.
pub(crate) struct Check {
    place: Result<Place, CutOff>,
    /// The attempt to replace a TAP that is gone.
    replacement: Option<Result<Tap, CutOff>>,
    status: Status,
}

impl Check {
    /// Blocks.
    fn of(tap: &Tap, is_gone: bool, fence: Option<&Fence>) -> Self {
        let guard = |tap: &Tap| fence.map_or(Ok(false), |fence| fence.guard(tap.index()));
        let mut place = if is_gone { Ok(Place::Gone) } else { tap.reattach().map_err(CutOff::from) };
        let replacement = matches!(place, Ok(Place::Gone)).then(|| {
            let new = tap.again()?;
            guard(&new)?;
            Ok(new)
        });
        if replacement.is_none() {
            match guard(tap) {
                Ok(false) => {}
                Ok(true) => {
                    tracing::warn!(tap = tap.name(), "other software displaced the network fence; it has been restored")
                }
                Err(error) => place = Err(error.into()),
            }
        }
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
    pub(crate) fn new(fence: Option<Fence>) -> (Self, watch::Receiver<Option<String>>) {
        let (trouble, told) = watch::channel(None);
        (Self { fence, due: Instant::now() + LOOK_EVERY, running: None, trouble }, told)
    }

    /// Waits for the result of the next check. Cancel safe.
    pub(crate) async fn checked(&mut self, pump: &Pump) -> Check {
        if self.running.is_none() {
            sleep_until(self.due).await;
        }
        let running = self.running.get_or_insert_with(|| {
            let (tap, is_gone, fence) = (pump.tap.clone(), pump.tap_is_gone, self.fence.clone());
            Box::pin(rtnl::run(move || Check::of(&tap, is_gone, fence.as_ref())))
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
        let trouble = match Self::repair(check, pump).await {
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

    async fn repair(check: Check, pump: &mut Pump) -> Result<Place, CutOff> {
        let Some(replacement) = check.replacement else { return check.place };
        pump.tap_is_gone = true;
        let unused = pump.plug(Arc::new(replacement?));
        rtnl::run(move || drop(unused)).await;
        Ok(Place::Gone)
    }
}
