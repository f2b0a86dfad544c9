//! Long-running operations, with progress and statistics.

use serde::{Deserialize, Serialize};

use crate::ErrorCode;

/// Kind of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OperationKind {
    /// Migration of a VM to another node.
    Migrate,
    /// Storage migration of a replica to another pool, or its rebuild there.
    MoveVolume,
    /// Drain of a node; each VM migration is a separate operation.
    Drain,
    /// Balancing of the hosts; each VM migration is a separate operation.
    Balance,
    /// A value of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// Result of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum OperationResult {
    /// Done.
    Succeeded,
    /// Not done; the state is the same as before.
    Failed,
    /// Cancelled by a user; the state is the same as before.
    Cancelled,
}

/// A long-running operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct OperationView {
    /// 32 hexadecimal digits; any unambiguous prefix identifies it.
    pub id: String,
    /// Kind of the operation.
    pub kind: OperationKind,
    /// The VM; for a storage migration the volume, for a drain the node; empty for balancing.
    pub vm: String,
    /// Source node; for a storage migration, the source as `NODE:POOL`.
    pub from: String,
    /// Target node, or target as `NODE:POOL`; empty if there are several.
    pub to: String,
    /// Downtime limit in milliseconds; 0: none.
    pub blackout_ms_max: u32,
    /// Bandwidth limit for the copy, in bytes per second, if the user gave one.
    #[serde(default)]
    pub bandwidth: Option<u64>,
    /// True if the guest may be throttled.
    #[serde(default)]
    pub allow_throttle: bool,
    /// Phase in the cluster state, available even if the nodes do not respond: `mirroring` until the volumes are at the
    /// target, `queued` until both nodes have a free migration slot, `moving` until the switchover commits, then
    /// `arriving`, `ended`. A storage migration: `copying`, `comparing`, `kept` (it can still be undone), `ended`. A
    /// drain: `emptying`, `ended`. Balancing: `balancing`, `ended`.
    #[serde(default)]
    pub phase: String,
    /// True if a user has cancelled it.
    pub cancel: bool,
    /// Time at which it was accepted.
    pub started: u64,
    /// Time at which it ended.
    pub ended: Option<u64>,
    /// Result; `null` while it runs.
    pub result: Option<OperationResult>,
    /// Reason for the failure.
    pub reason: Option<String>,
    /// Stable code of that reason. Daemons before 0.4.0 send none.
    #[serde(default)]
    pub code: Option<ErrorCode>,
    /// Statistics of a migration.
    pub report: Option<MigrationStatsView>,
    /// Progress reported by the source; `null` if it does not respond or has not started.
    pub progress: Option<ProgressView>,
    /// Statistics of a finished storage migration.
    #[serde(default)]
    pub copy: Option<StorageMigrationStatsView>,
    /// For a drain, the VMs that are still on the node.
    #[serde(default)]
    pub left: Vec<String>,
    /// For a drain that takes replicas along, the volumes that still have one on the node.
    #[serde(default)]
    pub volumes_left: Vec<String>,
    /// True for a storage migration that replaces a lost replica. `from` is empty if that no longer exists.
    #[serde(default)]
    pub rebuild: bool,
    /// The reason why the cluster started it by itself; `null`: a user did.
    #[serde(default)]
    pub trigger: Option<String>,
}

/// Statistics of a storage migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "CopyView")]
pub struct StorageMigrationStatsView {
    /// Copied bytes, without holes, and including new writes during the copy.
    pub copied_bytes: u64,
    /// Time until the new replica was in sync, in milliseconds.
    pub copy_ms: u64,
    /// Duration of the comparison after that, in milliseconds.
    pub compare_ms: u64,
}

/// Progress of a migration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ProgressView {
    /// Current phase, in this order: `mirroring`, `comparing`, `preparing`, `copying`, `switching`, `arriving`. In the
    /// first two the other fields are about volumes, later about memory.
    pub phase: String,
    /// Number of the current pass over memory, from 1.
    pub round: u32,
    /// Guest memory sent so far in bytes, zero pages counted in full.
    pub sent_bytes: u64,
    /// Bytes sent over the network for it.
    pub wire_bytes: u64,
    /// Pages that are not at the target yet.
    pub pages_left: u64,
    /// Pages that the guest dirties per second.
    pub dirty_pages_per_s: u64,
    /// Rate at which memory is sent, in MiB per second.
    pub mib_per_s: f64,
    /// Expected downtime of a switchover now, in milliseconds.
    pub predicted_blackout_ms: Option<u64>,
    /// Expected seconds until the end; `null`: unknown.
    pub eta_s: Option<u64>,
    /// Current throttling of the guest, in percent.
    #[serde(default)]
    pub throttle_percent: u8,
    /// Time of this report by the source.
    pub updated: u64,
}

/// Statistics of a migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "ReportView")]
pub struct MigrationStatsView {
    /// Passes over memory, the last one (paused) included.
    pub rounds: u32,
    /// Payload bytes sent over the network.
    pub wire_bytes: u64,
    /// Pages sent, zero pages included.
    pub pages: u64,
    /// Zero pages, sent as a single bit each.
    pub zero_pages: u64,
    /// Time from the pause at the source to the resume at the target, in milliseconds.
    pub pause_ms: u32,
    /// Total duration in milliseconds.
    pub total_ms: u64,
    /// Breakdown of the pause.
    #[serde(default)]
    pub parts: DowntimeBreakdownView,
    /// Strongest throttling of the guest, in percent.
    #[serde(default)]
    pub throttle_percent: u8,
    /// Time without a frame from the guest, from the pause at the source to its first frame at the target, in
    /// milliseconds: the interruption as clients see it. `null`: the guest has not sent a frame yet.
    #[serde(default)]
    pub silence_ms: Option<u32>,
}

/// Breakdown of a pause, in microseconds. Saving overlaps with sending the last pages, and loading with committing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "PauseView")]
pub struct DowntimeBreakdownView {
    /// Time until the guest was paused and all its frames had left.
    pub stop_us: u32,
    /// Finding and sending the last pages.
    pub pages_us: u32,
    /// Saving the device state.
    pub save_us: u32,
    /// Committing the switchover.
    pub commit_us: u32,
    /// Loading the device state.
    pub load_us: u32,
    /// Time from the end of loading and committing until the guest ran.
    pub resume_us: u32,
}
