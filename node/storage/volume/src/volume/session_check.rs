//! Checks that the session with a replica still works.
//!
//! An idle volume sends nothing, so it learns only from a keep-alive that a replica's daemon has restarted.

use pollux_mirror::ReplicaOpTag;
use pollux_wire::id::ReplicaId;
use tokio::sync::oneshot;

use super::{Volume, VolumeHandle, handle::VolumeControlRequest, replica_connections::PROBE_BYTES};

/// A read that a replica has not answered yet.
pub(super) struct PendingSessionCheck {
    pub(super) replica: ReplicaId,
    answered: oneshot::Sender<()>,
}

impl VolumeHandle {
    /// Waits for an answer from a replica. `false`: it is not in sync, its session has ended, or the volume is no
    /// longer in use. The caller limits the time.
    pub async fn check_session(&self, replica: ReplicaId) -> bool {
        self.call(|answered| VolumeControlRequest::CheckSession { replica, answered }).await.is_some()
    }
}

impl Volume {
    pub(super) fn check_session(&mut self, replica: ReplicaId, answered: oneshot::Sender<()>) {
        if self.mirror.is_healthy(replica) && self.peers.is_shared(replica) {
            // It stays in the set when its session ends, and its gateway may be changing just now.
            let _ = answered.send(());
            return;
        }
        // A hung replica would otherwise collect the checks that their callers have given up.
        self.session_checks.retain(|_, check| !check.answered.is_closed());
        if self.mirror.is_healthy(replica)
            && let Some(tag) = self.peers.probe(replica, 0..PROBE_BYTES)
        {
            self.session_checks.insert(tag, PendingSessionCheck { replica, answered });
        }
    }

    pub(super) fn on_session_checked(&mut self, tag: ReplicaOpTag) {
        if let Some(check) = self.session_checks.remove(&tag) {
            // The caller may have stopped waiting.
            let _ = check.answered.send(());
        }
    }
}
