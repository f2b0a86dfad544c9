//! Follows a shared replica to another gateway, and repeats the guest's requests that fail meanwhile.
//!
//! That happens after every migration. QEMU would repeat them just the same (safety rule 16), but only after it has
//! paused the guest.

use std::time::Duration;

use pollux_mirror::{MirrorInput, ReplicaOpError};

use super::{PendingGuestIo, Requester, Volume};

/// The age up to which a request is repeated. It covers the time to notice that a host has lost its path to the storage.
const REPEAT_FOR: Duration = Duration::from_secs(20);

impl Volume {
    /// Stops using former gateways. Those may be dead. Or they still work, until they are fenced: a write that passed
    /// through one would be missing in the undo log of a lockstep secondary (safety rule 13).
    pub(super) fn leave_former_gateways(&mut self) {
        for replica in self.peers.leave_former_gateways() {
            self.cancel_probes(replica);
            self.apply(MirrorInput::Disconnected { replica, reason: "it has another gateway".to_owned() });
        }
    }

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
