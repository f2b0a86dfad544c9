//! Repeats the guest's requests that fail while a shared replica gets another gateway.
//!
//! That happens after every migration. QEMU would repeat them just the same (safety rule 16), but only after it has
//! paused the guest.

use std::time::Duration;

use pollux_mirror::ReplicaOpError;

use super::{PendingGuestIo, Requester, Volume};

/// The age up to which a request is repeated. It covers the time to notice that a host has lost its path to the storage.
const REPEAT_FOR: Duration = Duration::from_secs(20);

impl Volume {
    /// True if a failed request should wait for [`Self::repeat_requests`].
    pub(super) fn may_repeat(&self, request: &PendingGuestIo, failure: &ReplicaOpError) -> bool {
        matches!((&request.requester, failure), (Requester::Guest(_), ReplicaOpError::Io(_)))
            && request.since.elapsed() < REPEAT_FOR
            && self.stopped.is_none()
            && self.peers.has_healthy_shared_replica(&self.mirror)
    }

    /// Submits the waiting requests again once there is a session. Those that are too old get their last attempt.
    pub(super) fn repeat_requests(&mut self) {
        if self.to_repeat.is_empty() {
            return;
        }
        let can_proceed = self.stopped.is_some() || self.peers.has_healthy_session(&self.mirror);
        let is_due = |request: &mut PendingGuestIo| can_proceed || request.since.elapsed() >= REPEAT_FOR;
        let due: Vec<PendingGuestIo> = self.to_repeat.extract_if(.., is_due).collect();
        for PendingGuestIo { requester, operation, since, .. } in due {
            let request = self.register(requester, operation);
            if let Some(pending) = self.pending.get_mut(&request.id) {
                pending.since = since;
            }
            self.admit(request);
        }
    }
}
