//! Volumes: virtual disks, their replicas, and requests about them.

use serde::{Deserialize, Serialize};

impl VolumeView {
    /// True if all its replicas are on one host. A shared pool has its own redundancy.
    #[must_use]
    pub fn has_one_copy(&self) -> bool {
        let Some(first) = self.replicas.first() else { return false };
        !first.node.is_empty() && self.replicas.iter().all(|replica| replica.node == first.node)
    }
}

/// Health of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VolumeHealth {
    /// Its replicas are still being created; it cannot be used yet.
    Making,
    /// All replicas are in sync and reachable.
    Ready,
    /// It can be used, but some replicas are not in sync or not reachable.
    Degraded,
    /// No replica in sync is reachable.
    Failed,
    /// A value of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// State of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaState {
    /// Its node has not created it yet.
    Making,
    /// It holds every acknowledged write.
    Insync,
    /// It misses some writes, and will receive them.
    Behind,
    /// Its node cannot use it.
    Failed,
    /// Its node does not respond, or the node that uses the volume cannot reach it.
    Unreachable,
    /// A value of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// One copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ReplicaView {
    /// Its number, never reused.
    pub id: u64,
    /// Its pool, as `NODE:POOL`.
    pub place: String,
    /// The pool's node; empty if the pool is shared.
    pub node: String,
    /// The node through which a shared replica is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    pub state: ReplicaState,
    /// True if it is in the in-sync set of the cluster's log.
    pub in_sync: bool,
    /// True if it is the authority: its content is the valid one after all nodes were off at once.
    pub authority: bool,
    /// Missing bytes, as known by the node that uses the volume; `null`: unknown.
    pub lacks_bytes: Option<u64>,
    /// Current or last fault.
    pub why: Option<String>,
    /// Time at which it was last in sync, if it is not now and the cluster remembers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks_since: Option<u64>,
}

/// A storage migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VolumeMoveView {
    pub operation: String,
    /// Source pool, as `NODE:POOL`.
    pub from: String,
    /// Target pool, as `NODE:POOL`.
    pub to: String,
    /// `copying`, `comparing`, or `kept`: both replicas are in sync, and the old one is kept for a time.
    pub phase: String,
    /// Time for which the old replica is kept after the comparison, in milliseconds.
    pub keep_ms: u64,
}

/// The node that has the right to write to a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct WriterView {
    pub node: String,
    /// Its use of the volume: `running VM web`, or `importing it`.
    pub doing: String,
}

/// A virtual disk, with its replicas and their health.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VolumeView {
    /// Its number, never reused.
    pub id: u64,
    pub name: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Serial number in the guest: Linux calls the disk `/dev/disk/by-id/virtio-SERIAL`.
    #[serde(default)]
    pub serial: String,
    pub health: VolumeHealth,
    /// True if an import into it has not ended: its content is incomplete, and no VM can use it.
    #[serde(default)]
    pub incomplete: bool,
    /// VM to which it is attached.
    pub vm: Option<String>,
    /// True if it holds the variables of the VM's firmware, and is not a disk of the guest.
    #[serde(default)]
    pub firmware: bool,
    /// True if it holds the state of the VM's TPM, and is not a disk of the guest.
    #[serde(default)]
    pub tpm: bool,
    /// True if it is an ISO in one of the VM's CD-ROM drives.
    #[serde(default)]
    pub disc: bool,
    /// Node that may write to it now.
    pub writer: Option<WriterView>,
    /// Generation of the right to write, used for fencing.
    pub generation: u64,
    /// Version of its replicas and its in-sync set; rises with each change.
    pub version: u64,
    /// All replicas, including those that are not in sync.
    pub replicas: Vec<ReplicaView>,
    /// Number of replicas that it should have.
    #[serde(default)]
    pub wanted_replicas: u64,
    /// Current storage migration.
    #[serde(rename = "move")]
    pub moving: Option<VolumeMoveView>,
    /// Number of in-flight guest requests; `null`: the volume is not in use, or its node did not respond.
    pub open_requests: Option<u64>,
    /// Error of the guest's last request; cleared by the next success.
    pub trouble: Option<String>,
    /// Result of the last comparison of its replicas; `null`: unknown.
    #[serde(default)]
    pub compared: Option<ComparedView>,
    /// Present while its data is arriving from a backup.
    #[serde(default)]
    pub restore: Option<VolumeRestoreView>,
    /// Time at which it was created.
    pub created: u64,
    /// The tags of its VM; without one, those of its last VM or its own.
    #[serde(default)]
    pub tags: Vec<String>,
    /// The site whose files define it; empty: none.
    #[serde(default)]
    pub managed_by: String,
    /// The image that it belongs to, which makes it read-only.
    #[serde(default)]
    pub image: Option<String>,
}

impl VolumeView {
    /// The reason why its deletion could not be undone now, if there is one.
    #[must_use]
    pub fn undelete_obstacle(&self, pools: &[crate::PoolView]) -> Option<String> {
        if self.restore.is_some() || self.incomplete {
            return Some(format!("volume {} lacks some of its data", self.name));
        }
        let is_short = |place: &&str| pools.iter().any(|pool| pool.place == *place && pool.purges_deleted);
        let usable = self.replicas.iter().filter(|replica| replica.in_sync && replica.state != ReplicaState::Failed);
        let places: Vec<&str> = usable.map(|replica| replica.place.as_str()).collect();
        (!places.is_empty() && places.iter().all(is_short))
            .then(|| format!("the space of volume {} is needed at once in {}", self.name, places.join(" and ")))
    }
}

/// The last comparison of a volume's replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ComparedView {
    /// Time at which it ended, or found a difference.
    pub at: u64,
    /// `verify` if a user requested it, or `scrub` if it ran in the background.
    pub by: String,
    /// True if it has ended; otherwise it is still running, and has found a difference.
    pub whole: bool,
    /// Bytes that could not be compared.
    pub left_out_bytes: u64,
    /// Replicas that differ from the majority or, without one, from the authority.
    pub differs: Vec<DifferingReplica>,
}

/// A replica that was found to differ.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DifferingReplica {
    /// Its pool, as `NODE:POOL`.
    pub place: String,
    /// Size of the ranges that differ, in bytes.
    pub bytes: u64,
    /// Offset of the first of them, in bytes.
    pub first: u64,
}

/// Request for a new volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// Unique: 1 to 40 of `a-z 0-9 -`, starting with a letter.
    pub name: String,
    /// Size in bytes, a multiple of 512.
    pub size_bytes: u64,
    /// One replica in each of these pools (`NODE:POOL`), at most three; if empty, in those with the most room on two
    /// nodes. A name alone stands for the pools of that name on two nodes.
    #[serde(default)]
    pub pools: Vec<String>,
    /// The site whose files define it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub managed_by: String,
}

/// Enlarge a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GrowVolume {
    /// New size in bytes, larger than the current one.
    pub size_bytes: u64,
}

/// The progress of a volume's restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VolumeRestoreView {
    pub repository: String,
    /// The backup's ID.
    pub backup: String,
    /// The data that is still to come, at most, in bytes.
    pub missing_bytes: u64,
    /// The reason why it makes no progress.
    pub failure: Option<String>,
}

/// Delete a volume and its data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteVolume {
    /// Generation that the user saw. The request is refused if the volume has been used since.
    pub generation: u64,
    /// Delete permanently. Otherwise it can be undeleted for a day.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
}

/// Attach a volume to a stopped VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AttachVolume {
    pub vm: String,
    /// Attach it as the first disk, from which the firmware boots.
    #[serde(default)]
    pub boot: bool,
}

/// Migrate a replica to another pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveVolume {
    /// Target pool, as `NODE:POOL`.
    pub to: String,
    /// Pool of the replica to migrate; optional if the volume has only one.
    #[serde(default)]
    pub from: Option<String>,
    /// Time for which the old replica stays in sync after the comparison, in milliseconds. Until then the migration can
    /// be undone.
    #[serde(default)]
    pub keep_ms: u64,
    /// Bandwidth limit for the copy and the comparison, in bytes per second.
    #[serde(default)]
    pub bandwidth: Option<u64>,
}

/// Add a replica to a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddReplica {
    /// Pool for the replica, as `NODE:POOL`.
    pub pool: String,
}

/// A volume as a disk of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DiskView {
    /// Name of the volume.
    pub volume: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// True if it is the first disk that the firmware tries.
    pub boot: bool,
    /// True if the volume is, or was before a rename, named like those that are created with the VM.
    #[serde(default)]
    pub made_with_vm: bool,
    /// Serial number in the guest: Linux calls the disk `/dev/disk/by-id/virtio-SERIAL`.
    #[serde(default)]
    pub serial: String,
    /// True for a SATA disk, which Linux calls `/dev/disk/by-id/ata-QEMU_HARDDISK_SERIAL`.
    #[serde(default)]
    pub sata: bool,
}
