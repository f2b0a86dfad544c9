//! Proposed changes of one volume.

use alloc::{collections::BTreeSet, string::String};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{
    UnixMs,
    id::{Generation, Incarnation, OpId, PoolId, ReplicaId, VmId, VolumeId},
    operation::ReplicaCopyReport,
    volume::VolumeHoldPurpose,
};

/// A change of one volume. Commands that change who may write to it compare its generation; those about its replicas
/// compare the version of its set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum VolumeCommand {
    /// The volume's writer, with writes paused, takes a snapshot: a volume whose replicas start as copies. Outcome:
    /// [`super::ApplyOutcome::VolumeCreated`].
    Snapshot {
        volume: VolumeId,
        /// The writer's generation.
        expect: Generation,
        /// The name of the snapshot.
        label: String,
        /// Replicas that are up to date at this moment.
        sources: BTreeSet<ReplicaId>,
        /// The time: see [`crate::volume::VolumeSnapshot::taken_at`].
        moment: UnixMs,
    },
    /// The node that took a snapshot confirms the copies created before writes resumed; the others are dropped.
    /// Outcome: [`super::ApplyOutcome::NewSetVersion`].
    #[serde(rename = "KeepSnapshot")]
    #[strum(serialize = "KeepSnapshot")]
    FinishSnapshot {
        /// The snapshot.
        volume: VolumeId,
        /// Its replicas that were created in time.
        #[serde(rename = "made")]
        created_replicas: BTreeSet<ReplicaId>,
    },
    /// A new volume with the content of a snapshot. Outcome: [`super::ApplyOutcome::VolumeCreated`].
    CloneVolume {
        /// The snapshot.
        volume: VolumeId,
        /// The name of the new volume.
        name: String,
        /// Replicas of the snapshot whose nodes can copy them now.
        sources: BTreeSet<ReplicaId>,
    },
    /// Delete an unused volume, with all of its data.
    DeleteVolume {
        volume: VolumeId,
        /// The generation that the user saw: it differs if the volume was used since then.
        expect: Generation,
    },
    /// Grow a volume; its nodes see this and extend their replicas. A volume in use can grow from level 4 on.
    GrowVolume {
        volume: VolumeId,
        /// The new size in bytes, larger than the current one.
        size: u64,
    },
    /// Change the tags of an unattached volume, or the site that manages it.
    AnnotateVolume {
        volume: VolumeId,
        change: crate::annotations::AnnotationChange,
    },
    /// Set the serial number that guests see. No VM may run with the volume.
    SetSerial {
        volume: VolumeId,
        /// The new serial number.
        serial: String,
    },
    RenameVolume {
        volume: VolumeId,
        name: String,
    },
    /// `proposer` created a replica in one of its pools, or found that a failed one works again.
    ReplicaMade {
        volume: VolumeId,
        replica: ReplicaId,
    },
    /// `proposer` cannot create or use a replica in one of its pools.
    ReplicaFailed {
        volume: VolumeId,
        replica: ReplicaId,
        /// A human-readable reason.
        reason: String,
    },
    /// Add a replica, outside the set until the writer has copied everything. Outcome:
    /// [`super::ApplyOutcome::ReplicaAdded`].
    AddReplica {
        volume: VolumeId,
        pool: PoolId,
        /// The version of the set that the user saw.
        version: u64,
    },
    /// Delete a replica, with all of its data. Never the last of the set.
    RemoveReplica {
        volume: VolumeId,
        replica: ReplicaId,
        /// The version of the set that the user saw.
        version: u64,
    },
    /// An operator declares the nodes or disks of the in-sync set permanently lost: a stale replica becomes the only
    /// one, and all others are dropped. Outcome: [`super::ApplyOutcome::NewSetVersion`].
    #[serde(rename = "AcceptReplica")]
    #[strum(serialize = "AcceptReplica")]
    ForceStaleReplica {
        volume: VolumeId,
        replica: ReplicaId,
        /// The volume's generation that the operator saw.
        expect: Generation,
        /// The version the operator saw.
        version: u64,
        operator: String,
    },
    /// The writer removes a replica from the set: version + 1. The version rises even if the replica was not in the
    /// set, which voids a pending `JoinSet` of unknown outcome. Outcome: [`super::ApplyOutcome::NewSetVersion`].
    LeaveSet {
        volume: VolumeId,
        replica: ReplicaId,
        /// The volume's generation at which the writer writes.
        generation: Generation,
        /// The set's version as the writer knows it.
        version: u64,
        /// A human-readable reason.
        why: String,
    },
    /// The writer reports that a replica has every acknowledged write; it is in the set from here on: version + 1.
    /// Outcome: [`super::ApplyOutcome::NewSetVersion`].
    JoinSet {
        volume: VolumeId,
        replica: ReplicaId,
        /// The volume's generation at which the writer writes.
        generation: Generation,
        /// The set's version as the writer knows it.
        version: u64,
    },
    /// Attach a volume to a stopped VM: the volume's generation + 1.
    AttachVolume {
        vm: VmId,
        volume: VolumeId,
        /// The volume's generation that the user saw.
        expect: Generation,
        /// Attach it as the first disk, from which the firmware boots; otherwise as the last.
        boot: bool,
    },
    /// Detach a volume from a stopped VM: the volume's generation + 1.
    DetachVolume {
        vm: VmId,
        volume: VolumeId,
        /// The volume's generation that the user saw.
        expect: Generation,
    },
    /// `proposer` takes a volume to work on it while no VM runs with it: generation + 1. Outcome:
    /// [`super::ApplyOutcome::NewGeneration`].
    HoldVolume {
        volume: VolumeId,
        /// The volume's generation as `proposer` knows it.
        expect: Generation,
        /// The incarnation of `proposer`; must be the current one.
        incarnation: Incarnation,
        purpose: VolumeHoldPurpose,
    },
    /// `proposer`, which held the volume, has finished its work: generation + 1. Outcome:
    /// [`super::ApplyOutcome::NewGeneration`].
    #[serde(rename = "DropVolume")]
    #[strum(serialize = "DropVolume")]
    ReleaseHold {
        volume: VolumeId,
        /// The generation that the hold made.
        expect: Generation,
        /// True if the work is complete. An unfinished import leaves half a disk, which no VM may use.
        done: bool,
    },
    /// Replace `from` by a new replica in `pool`. The proposal's id becomes the operation's. Outcome:
    /// [`super::ApplyOutcome::OperationAccepted`].
    #[serde(rename = "BeginVolumeMove")]
    #[strum(serialize = "BeginVolumeMove")]
    BeginStorageMigration {
        volume: VolumeId,
        /// The replica that is replaced.
        from: ReplicaId,
        /// The pool that gets the new replica.
        pool: PoolId,
        /// Time for which the old replica is kept after the digests matched, in milliseconds.
        #[serde(rename = "keep_ms")]
        retention_ms: u64,
        /// The version of the set that the user saw.
        version: u64,
        /// Limit on the copying rate, in bytes per second: see [`crate::limits::BANDWIDTH`]. `None`: as fast as the
        /// nodes allow.
        bandwidth: Option<u64>,
    },
    /// The writer has compared the new replica of a storage migration with another one of the set.
    #[serde(rename = "Compared")]
    #[strum(serialize = "Compared")]
    RecordComparison {
        volume: VolumeId,
        /// The operation it belongs to.
        op: OpId,
        /// The volume's generation at which the writer writes.
        generation: Generation,
        /// The version of the set, unchanged throughout the comparison.
        version: u64,
        comparison: ReplicaDigestComparison,
    },
    /// Remove the old replica of a storage migration: version + 1. The proposer has waited for the retention time.
    #[serde(rename = "EndVolumeMove")]
    #[strum(serialize = "EndVolumeMove")]
    EndStorageMigration {
        volume: VolumeId,
        op: OpId,
        /// The set's version as the proposer knows it.
        version: u64,
    },
    /// Rebuild a lost replica in `pool`. The proposal's id becomes the operation's. Outcome:
    /// [`super::ApplyOutcome::OperationAccepted`].
    BeginRebuild {
        volume: VolumeId,
        /// The lost replica; `None`: one of [`crate::volume::Volume::missing_replica_count`].
        from: Option<ReplicaId>,
        /// The pool that gets the new replica.
        pool: PoolId,
        /// The version of the set that the proposer saw.
        version: u64,
    },
    /// The leader gives up a rebuild, and its new replica is removed.
    AbortRebuild {
        op: OpId,
        /// A human-readable reason.
        reason: String,
    },
    /// Add replicas, and make the resulting number the one that the volume should have.
    SetReplicaCount {
        volume: VolumeId,
        /// The pools of the new replicas, if any.
        pools: BTreeSet<PoolId>,
        /// The version of the set that the user saw.
        version: u64,
    },
    /// The volume should have at least so many replicas. Self-healing adds those that it lacks.
    WantReplicas {
        volume: VolumeId,
        count: u8,
    },
    /// Set space aside in the volume's pools until it has been filled: see [`crate::space_reservations`].
    ReserveSpace {
        volume: VolumeId,
        /// The data that each replica will get.
        bytes: u64,
    },
    /// The writer reports the result of a scrub or a verification.
    ReportMismatch {
        volume: VolumeId,
        /// The volume's generation at which the writer writes.
        generation: Generation,
        /// The version of the set that was compared.
        version: u64,
        /// The replicas that are not all equal. Empty: all replicas of the set are equal throughout.
        replicas: BTreeSet<ReplicaId>,
        /// Those of them that a majority contradicts.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        outvoted: BTreeSet<ReplicaId>,
    },
}

/// The result of comparing two replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaDigestComparison {
    /// Their digests are equal.
    Equal(ReplicaCopyReport),
    /// Their digests differ at the described location. The migration has failed.
    Different(String),
}

impl VolumeCommand {
    /// The volume and the generation that the command compares, if it changes the right to write or comes from the
    /// volume's writer.
    pub(super) fn expected_generation(&self) -> Option<(VolumeId, Generation)> {
        match self {
            Self::DeleteVolume { volume, expect }
            | Self::LeaveSet { volume, generation: expect, .. }
            | Self::JoinSet { volume, generation: expect, .. }
            | Self::RecordComparison { volume, generation: expect, .. }
            | Self::ReportMismatch { volume, generation: expect, .. }
            | Self::AttachVolume { volume, expect, .. }
            | Self::DetachVolume { volume, expect, .. }
            | Self::HoldVolume { volume, expect, .. }
            | Self::ForceStaleReplica { volume, expect, .. }
            | Self::Snapshot { volume, expect, .. }
            | Self::ReleaseHold { volume, expect, .. } => Some((*volume, *expect)),
            Self::GrowVolume { .. }
            | Self::RenameVolume { .. }
            | Self::SetSerial { .. }
            | Self::AnnotateVolume { .. }
            | Self::FinishSnapshot { .. }
            | Self::CloneVolume { .. }
            | Self::ReplicaMade { .. }
            | Self::ReplicaFailed { .. }
            | Self::AddReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::BeginStorageMigration { .. }
            | Self::BeginRebuild { .. }
            | Self::AbortRebuild { .. }
            | Self::SetReplicaCount { .. }
            | Self::WantReplicas { .. }
            | Self::ReserveSpace { .. }
            | Self::EndStorageMigration { .. } => None,
        }
    }
}
