//! A model of the kernel fence on a NIC (safety rule 5, `node/net/src/fence.rs`). Frames pass for a limited time after
//! a confirmation from the log; each renewal within that time extends it.

use std::{collections::BTreeMap, time::Duration};

use pollux_state::limits::{CONFIRMATION_AGE_MS, FENCE_MS};
use tokio::time::Instant;

/// Starts locked.
pub(super) struct SimKernelNicFence {
    /// Frames pass until then.
    open_until: Option<Instant>,
    /// Pending requests, each with the deadline for its reply.
    requests: BTreeMap<u64, Instant>,
    /// Duration of later permissions.
    time: Duration,
}

impl SimKernelNicFence {
    pub(super) fn locked() -> Self {
        Self { open_until: None, requests: BTreeMap::new(), time: Duration::from_millis(FENCE_MS) }
    }

    /// Call this before sending the request.
    pub(super) fn note_request(&mut self, request: u64) {
        let now = Instant::now();
        self.requests.retain(|_, until| *until > now);
        self.requests.insert(request, now + self.time.min(Duration::from_millis(CONFIRMATION_AGE_MS)));
    }

    /// Handles the reply to a request. Returns `false` if it is too late.
    pub(super) fn unlock(&mut self, request: u64) -> bool {
        let now = Instant::now();
        let granted = self.requests.remove(&request).is_some_and(|until| now < until);
        if granted {
            self.open_until = Some(now + self.time);
        }
        granted
    }

    /// Returns `false` if the grant has expired; only a new reply can unlock the fence then.
    pub(super) fn renew(&mut self) -> bool {
        let renewed = self.is_open();
        self.open_until = renewed.then(|| Instant::now() + self.time);
        renewed
    }

    /// Sets the duration of future grants, and invalidates all pending requests.
    pub(super) fn reset(&mut self, time: Duration) {
        *self = Self { time, ..Self::locked() };
    }

    pub(super) fn lock(&mut self) {
        self.open_until = None;
    }

    pub(super) fn is_open(&self) -> bool {
        self.open_until.is_some_and(|until| Instant::now() < until)
    }
}
