//! Point-in-time snapshots of a VM's volumes, or of an unattached volume.

use serde::{Deserialize, Serialize};

/// Identifies a snapshot by its name and its VM or volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotRef {
    /// The VM; or give `volume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// The volume; or give `vm`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Name of the snapshot: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
    pub name: String,
}

/// Create a VM or volume from a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloneSnapshot {
    pub of: SnapshotRef,
    /// Name of the new VM or volume.
    pub to: String,
    /// Give the new VM the original's entire cloud-init configuration, such as `packages` and `runcmd`. Otherwise it
    /// gets only the login and system settings, unless the original was never started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_cloud_init: bool,
}

/// The content of one or more volumes at one point in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SnapshotView {
    pub name: String,
    /// The VM that has its volumes.
    pub vm: Option<String>,
    /// Time at which it was taken, in milliseconds since 1970.
    pub taken: u64,
    pub volumes: Vec<SnapshotMemberVolume>,
    /// False if it was never completed: delete it.
    pub usable: bool,
    /// Says if it has only one copy, or none that can be reached. Its wording may change.
    #[serde(default)]
    pub trouble: Option<String>,
    /// True if the guest agent flushed and froze all file systems; false: the guest was only paused, and its disks are
    /// crash-consistent. Only returned when the snapshot is taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<bool>,
    /// Time for which the guest was paused, in milliseconds. Only returned when the snapshot is taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_ms: Option<u64>,
    /// Volumes that the VM had then, and that a rollback has left as they are. Only returned by a rollback.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub detached: Vec<String>,
}

/// One volume's part of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "SnapshotVolume")]
pub struct SnapshotMemberVolume {
    /// The source volume.
    pub of: String,
    /// Its own name, for `volume show`, `volume export` and the like.
    pub name: String,
    /// Size of the disk in bytes.
    pub size_bytes: u64,
    /// Pools that hold it.
    pub places: Vec<String>,
}

/// The result of cloning a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "ClonedView")]
pub struct SnapshotCloneResultView {
    /// The new VM, stopped.
    pub vm: Option<String>,
    /// The new volumes.
    pub volumes: Vec<String>,
    /// True if cloud-init gives the new guest its own host name, SSH host keys and address at first boot. Otherwise it
    /// keeps the original's until they are changed in the guest.
    #[serde(default)]
    pub own_identity: bool,
    /// Keys of the original's cloud-init configuration that the new VM does not get. `user-data` stands for a
    /// configuration without keys, such as a script.
    #[serde(default)]
    pub left_out: Vec<String>,
    /// Volumes that the original had at the time of the snapshot, but no longer has. They are not cloned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub detached: Vec<String>,
}
