//! The current state of a volume in use, known only to the node that uses it.

use std::collections::BTreeSet;

use pollux_state::id::VolumeId;
use pollux_volume::VolumeStatus;

use crate::{
    daemon_context::DaemonContext,
    peers::rpc::{LiveReplicaStatus, LiveVolumeStatus},
};

/// The state of a volume that this node uses.
pub(crate) fn local_volume_status(daemon: &DaemonContext, volume: VolumeId) -> Option<LiveVolumeStatus> {
    daemon.volumes()?.status(volume).map(LiveVolumeStatus::from)
}

/// Bytes copied to these replicas, and bytes left to copy.
pub(super) fn copy_progress<'a>(
    reports: impl Iterator<Item = &'a LiveVolumeStatus>,
    replicas: &BTreeSet<u64>,
) -> (u64, u64) {
    let of_them = reports.flat_map(|live| &live.replicas).filter(|it| replicas.contains(&it.id));
    of_them.fold((0, 0), |(copied, left), it| (copied + it.copied, left + it.lacks))
}

impl From<VolumeStatus> for LiveVolumeStatus {
    fn from(status: VolumeStatus) -> Self {
        let trouble = status.current_error().or_else(|| status.stopped.map(|over| over.to_string()));
        let replicas = status.replicas.into_iter().map(|it| LiveReplicaStatus {
            id: it.id.0,
            sound: it.healthy,
            reached: it.reachable,
            lacks: it.missing,
            copied: it.copied,
            why: it.last_error,
        });
        Self { replicas: replicas.collect(), open: status.pending as u64, trouble }
    }
}
