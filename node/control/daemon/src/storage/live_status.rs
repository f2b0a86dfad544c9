//! The current state of a volume in use, known only to the node that uses it.

use std::collections::BTreeSet;

use pollux_state::id::VolumeId;
use pollux_volume::VolumeStatus;

use crate::{
    local_runtime::LocalRuntime,
    peers::rpc::{LiveReplicaStatus, LiveVolumeStatus},
};

/// The state of a volume that this node uses.
pub(crate) fn local_volume_status(local: &LocalRuntime, volume: VolumeId) -> Option<LiveVolumeStatus> {
    local.volumes()?.status(volume).map(LiveVolumeStatus::from)
}

/// Bytes copied to these replicas, and bytes left to copy.
pub(super) fn copy_progress<'a>(
    reports: impl Iterator<Item = &'a LiveVolumeStatus>,
    replicas: &BTreeSet<u64>,
) -> (u64, u64) {
    let selected = reports.flat_map(|live| &live.replicas).filter(|replica| replicas.contains(&replica.id));
    selected.fold((0, 0), |(copied, left), replica| (copied + replica.copied, left + replica.lacks))
}

impl From<VolumeStatus> for LiveVolumeStatus {
    fn from(status: VolumeStatus) -> Self {
        let trouble = status.current_error().or_else(|| status.stop_reason.map(|reason| reason.to_string()));
        let replicas = status.replicas.into_iter().map(|replica| LiveReplicaStatus {
            id: replica.id.0,
            sound: replica.healthy,
            reached: replica.reachable,
            lacks: replica.missing_bytes,
            copied: replica.copied_bytes,
            why: replica.last_error,
        });
        Self { replicas: replicas.collect(), open: status.pending_requests as u64, trouble }
    }
}
