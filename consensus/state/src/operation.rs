//! Long-running operations: migrations, rebuilds, drains and balancing.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::{
    UnixMs,
    id::{Generation, NodeId, OpId, PoolId, ReplicaId, VmId, VolumeId},
};

/// An operation with its subject, state and result. Finished ones are kept, up to [`crate::limits::OPERATIONS_MAX`];
/// the oldest go first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Its id. `pollux op` accepts any unambiguous prefix of it.
    pub id: OpId,
    /// Its kind and subject.
    pub kind: OperationKind,
    /// A user asked to cancel it. It continues until the source acts on that.
    #[serde(rename = "cancel")]
    pub cancel_requested: bool,
    /// The position in the log at which it was accepted. It orders operations, independently of clocks.
    #[serde(rename = "index")]
    pub accepted_index: u64,
    /// The time at which it was accepted.
    #[serde(rename = "started")]
    pub accepted_at: UnixMs,
    /// The time at which it left the queue; `None` while it waits for free slots on its nodes.
    #[serde(rename = "begun")]
    pub dequeued_at: Option<UnixMs>,
    /// The time and the result, once it has ended.
    pub ended: Option<(UnixMs, OperationResult)>,
    /// The reason why the cluster started it; `None` if a user did.
    #[serde(rename = "trigger", default, skip_serializing_if = "Option::is_none")]
    pub automatic_reason: Option<String>,
}

impl OperationResult {
    /// True if it achieved what the user asked for.
    #[must_use]
    pub fn is_success(&self) -> bool {
        match self {
            Self::Succeeded(_)
            | Self::VolumeMoved(_)
            | Self::ColdMigrated
            | Self::Drained
            | Self::Rebuilt
            | Self::Balanced => true,
            Self::Failed { .. } | Self::Cancelled => false,
        }
    }
}

impl Operation {
    /// True if it has ended and achieved what the user asked for.
    #[must_use]
    pub fn has_succeeded(&self) -> bool {
        self.ended.as_ref().is_some_and(|(_, result)| result.is_success())
    }

    /// True if it is still queued.
    #[must_use]
    pub fn is_queued(&self) -> bool {
        self.dequeued_at.is_none() && self.ended.is_none()
    }

    /// The name of its VM, volume or node, as it was when the operation was accepted.
    #[must_use]
    pub fn subject_name(&self) -> &str {
        match &self.kind {
            OperationKind::Migrate { vm_name, .. } => vm_name,
            OperationKind::MigrateVolume { volume_name, .. } | OperationKind::Rebuild { volume_name, .. } => {
                volume_name
            }
            OperationKind::Balance => "",
            OperationKind::Drain { node_name, .. } => node_name,
        }
    }
}

/// The kind of an operation, with its parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    /// A VM migrates to another node: live, or only its home if it was stopped at acceptance. Volumes whose
    /// [`crate::volume::StorageMigration`] names this operation migrate ahead of it.
    Migrate {
        vm: VmId,
        /// Its name, kept in case the VM is deleted.
        vm_name: String,
        from: NodeId,
        to: NodeId,
        /// The generation for which it was accepted. A VM whose owner changed while it was queued is not migrated.
        generation: Generation,
        #[serde(rename = "wishes")]
        options: MigrationOptions,
        /// True if the VM was stopped. It stays stopped.
        cold: bool,
    },
    /// A replica of a volume is replaced by one in another pool, whether or not the volume is in use. The volume has
    /// the progress: [`crate::volume::StorageMigration`].
    #[serde(rename = "move_volume")]
    MigrateVolume {
        volume: VolumeId,
        /// Its name, kept in case the volume is deleted.
        volume_name: String,
        /// The old replica.
        from: ReplicaId,
        /// The new replica.
        to: ReplicaId,
        /// The location of the old replica, as `NODE:POOL`, kept for after its removal.
        #[serde(rename = "from_place")]
        from_location: String,
        /// The location of the new replica, as `NODE:POOL`.
        #[serde(rename = "to_place")]
        to_location: String,
        /// Time for which the old replica is kept in sync after the digests matched, in milliseconds. Until then the
        /// migration can be undone.
        #[serde(rename = "keep_ms")]
        retention_ms: u64,
        /// Limit on the copying rate, in bytes per second: see [`crate::limits::BANDWIDTH`]. `None`: as fast as the
        /// nodes allow.
        bandwidth: Option<u64>,
    },
    /// A node is drained: its VMs migrate to others, in separate operations.
    Drain {
        node: NodeId,
        /// Its name, kept in case the node is removed.
        node_name: String,
    },
    /// A lost replica of a volume is replaced: see [`crate::rebuild`].
    Rebuild {
        volume: VolumeId,
        /// Its name, kept in case the volume is deleted.
        volume_name: String,
        /// The lost replica; `None`: it had already been removed.
        from: Option<ReplicaId>,
        /// The node of the lost replica.
        from_node: Option<NodeId>,
        /// The new replica.
        to: ReplicaId,
        /// The location of the lost replica, as `NODE:POOL`; empty without one.
        #[serde(rename = "from_place")]
        from_location: String,
        /// The location of the new replica, as `NODE:POOL`.
        #[serde(rename = "to_place")]
        to_location: String,
    },
    /// The hosts are balanced: VMs migrate, in separate operations.
    Balance,
}

impl OperationKind {
    /// Limit on the copying rate, in bytes per second, if a user set one.
    #[must_use]
    pub const fn bandwidth(&self) -> Option<u64> {
        match self {
            Self::Migrate { options, .. } => options.bandwidth,
            Self::MigrateVolume { bandwidth, .. } => *bandwidth,
            Self::Drain { .. } | Self::Rebuild { .. } | Self::Balance => None,
        }
    }

    /// The VM and its target, if this is a VM migration.
    #[must_use]
    pub const fn vm_migration(&self) -> Option<(VmId, NodeId)> {
        if let Self::Migrate { vm, to, .. } = self { Some((*vm, *to)) } else { None }
    }
}

/// A user's options for a VM migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationOptions {
    /// Maximum blackout, in milliseconds: see [`crate::limits::BLACKOUT_MS`].
    pub blackout_ms_max: u32,
    /// Limit on the copying rate, in bytes per second: see [`crate::limits::BANDWIDTH`]. `None`: as fast as the nodes
    /// allow.
    pub bandwidth: Option<u64>,
    /// The guest may be slowed down if it writes faster than its memory can be copied.
    #[serde(rename = "throttle")]
    pub may_throttle: bool,
    /// The guest is paused for the whole copy: a single pass over its memory, which certainly ends.
    #[serde(rename = "warm")]
    pub pause_throughout: bool,
}

/// A volume that migrates with its VM: a new replica on the target replaces another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMigratingWithVm {
    pub volume: VolumeId,
    /// The replica that is removed once the VM has arrived.
    pub from: ReplicaId,
    /// The pool at the target for the new replica.
    pub pool: PoolId,
    /// The version of the volume's set that the user saw.
    pub version: u64,
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationResult {
    /// The VM has migrated, with these statistics.
    Succeeded(MigrationReport),
    /// It failed; the VM is where it was.
    Failed {
        /// A human-readable reason.
        reason: String,
    },
    /// A user cancelled it; the VM is where it was.
    Cancelled,
    /// A volume has migrated, with these statistics.
    VolumeMoved(ReplicaCopyReport),
    /// The home of a stopped VM is now at the target.
    #[serde(rename = "relocated")]
    ColdMigrated,
    /// The node has no VMs left except those that may stay.
    #[serde(rename = "emptied")]
    Drained,
    /// The new replica is in sync.
    Rebuilt,
    /// No further migration would help.
    Balanced,
}

/// Measurements of copying a replica, reported by the volume's writer with the comparison of the digests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCopyReport {
    /// Bytes copied, without holes, with writes that arrived during the copy.
    pub copied_bytes: u64,
    /// Time from the beginning until the new replica joined the in-sync set, in milliseconds.
    pub copy_ms: u64,
    /// Duration of the comparison, in milliseconds.
    pub compare_ms: u64,
}

/// Statistics of a migration, reported by its target with `CompleteMigration`. All times are in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationReport {
    /// Passes over the guest's memory, the last one (paused) included.
    pub rounds: u32,
    /// Payload bytes sent.
    pub wire_bytes: u64,
    /// Pages sent, zero pages included.
    pub pages: u64,
    /// Zero pages, each sent as one bit.
    pub zero_pages: u64,
    /// Time from the pause at the source to the continue at the target. Each side measures its own part by its
    /// monotonic clock; the source derives the network's part from the remainder.
    pub pause_ms: u32,
    /// From the beginning to `CompleteMigration`.
    pub total_ms: u64,
    /// The breakdown of the pause.
    #[serde(rename = "parts")]
    pub pause_breakdown: MigrationPauseBreakdown,
    /// Largest part of its speed that the guest lost to throttling, in percent; 0: none.
    pub throttle_percent: u8,
    /// Time during which neither node let a frame of the guest pass, in milliseconds: from the pause at the source to
    /// the first frame at the target. `None`: the guest has not sent any yet.
    #[serde(rename = "silence_ms")]
    pub network_downtime_ms: Option<u32>,
}

/// The parts of a pause, in microseconds. They overlap: the device state is saved while the last pages travel, and
/// loaded while the switchover is committed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationPauseBreakdown {
    /// Until the guest was paused, all of its frames had left and the gate was closed.
    pub stop_us: u32,
    /// Finding and sending the last pages.
    pub pages_us: u32,
    /// Saving the device state.
    pub save_us: u32,
    /// From proposing the switchover to learning that it was committed.
    pub commit_us: u32,
    /// Loading the device state.
    pub load_us: u32,
    /// From loaded and committed to the guest running.
    pub resume_us: u32,
}

/// A rebuild in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rebuild {
    pub op: OpId,
    pub volume: VolumeId,
    /// The lost replica, while it exists.
    pub from: Option<ReplicaId>,
    /// The new replica.
    pub to: ReplicaId,
}
