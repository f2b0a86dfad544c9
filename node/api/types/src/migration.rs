//! VM migrations and their dry runs.

use serde::{Deserialize, Serialize};

/// Default downtime limit in milliseconds.
pub const BLACKOUT_MS_DEFAULT: u32 = 300;

/// How a migration handles the VM's volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Storage", rename_all = "kebab-case")]
pub enum MigrationStorageMode {
    /// Volumes that are not in sync at the target are copied there first. The copy replaces the replica on the source,
    /// if there is one.
    #[default]
    Auto,
    /// The same, but the migration is rejected if a replica would stay on the source.
    With,
    /// Nothing is copied. The migration is rejected unless all volumes are in sync at the target.
    ComputeOnly,
    /// Nothing is copied. The VM uses volumes without a replica at the target over the network.
    #[serde(rename = "from-afar")]
    RemoteStorage,
}

/// Migrate a VM: live if it is running; if it is stopped, its home changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MigrateVm {
    /// Target node.
    pub to: String,
    /// Downtime limit in milliseconds.
    #[serde(default = "default_blackout_ms")]
    pub blackout_ms_max: u32,
    /// Bandwidth limit for the copy, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<u64>,
    /// Throttle the guest if it dirties memory faster than it can be copied.
    #[serde(default)]
    pub allow_throttle: bool,
    /// Pause the guest for the entire copy: more downtime, but the migration always converges.
    #[serde(default)]
    pub warm: bool,
    /// How to handle its volumes.
    #[serde(default)]
    pub storage: MigrationStorageMode,
    /// Pool at the target for the copied volumes; by default the pool with the same name as on the source, or the
    /// only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
}

impl MigrateVm {
    /// A migration to `node` with default options.
    #[must_use]
    pub fn to(node: impl Into<String>) -> Self {
        Self {
            to: node.into(),
            blackout_ms_max: BLACKOUT_MS_DEFAULT,
            bandwidth: None,
            allow_throttle: false,
            warm: false,
            storage: MigrationStorageMode::default(),
            pool: None,
        }
    }
}

/// Dry run of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Preflight {
    /// Target node; without one, all nodes are checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Downtime limit in milliseconds.
    #[serde(default = "default_blackout_ms")]
    pub blackout_ms_max: u32,
    /// Bandwidth limit for the copy, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<u64>,
    /// Throttle the guest if it dirties memory faster than it can be copied.
    #[serde(default)]
    pub allow_throttle: bool,
    /// Pause the guest for the entire copy: more downtime, but the migration always converges.
    #[serde(default)]
    pub warm: bool,
    /// How to handle its volumes.
    #[serde(default)]
    pub storage: MigrationStorageMode,
    /// Pool at the target for the copied volumes; by default the pool with the same name as on the source, or the
    /// only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
}

fn default_blackout_ms() -> u32 {
    BLACKOUT_MS_DEFAULT
}

/// Result of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PreflightView {
    pub vm: String,
    /// The node that runs it, or its home.
    pub from: Option<String>,
    /// The requested target, or all other nodes, by name.
    pub targets: Vec<MigrationDryRunTargetView>,
}

/// Result of a dry run for one target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "TargetView")]
pub struct MigrationDryRunTargetView {
    pub node: String,
    /// True if there are no blockers.
    pub fits: bool,
    /// Blockers.
    pub obstacles: Vec<Blocker>,
    /// Warnings that do not block the migration.
    #[serde(default)]
    pub notes: Vec<Blocker>,
    /// Expected cost; `null` if no target was requested, or the measurement failed.
    pub forecast: Option<MigrationForecastView>,
    /// Reason for the missing forecast.
    pub no_forecast: Option<String>,
    /// Its volumes, with the copies that the migration needs.
    #[serde(default)]
    pub disks: Vec<MigrationVolumePlanView>,
}

/// A volume of a migrating VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "DiskMoveView")]
pub struct MigrationVolumePlanView {
    /// Name of the volume.
    pub volume: String,
    /// Replica that the copy replaces, as `NODE:POOL`; `null`: nothing is copied.
    pub from: Option<String>,
    /// Pool at the target, as `NODE:POOL`; `null`: the VM uses the volume over the network.
    pub to: Option<String>,
    /// Bytes to copy, without holes; `null`: none, or unknown.
    pub copy_bytes: Option<u64>,
}

/// A blocker that prevents a VM from running on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Obstacle")]
pub struct Blocker {
    /// Category: `cpu`, `qemu`, `machine`, `memory`, `network`, `mtu`, `files`, `tracking`, `peer`,
    /// `phase`, `storage`.
    pub about: String,
    /// Description, in one sentence.
    pub what: String,
}

impl Blocker {
    /// Creates a blocker.
    #[must_use]
    pub fn new(about: &str, what: impl Into<String>) -> Self {
        Self { about: about.into(), what: what.into() }
    }
}

/// Estimated cost of a migration, from a half-second sample.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "ForecastView")]
pub struct MigrationForecastView {
    /// True if the migration converges within the downtime limit.
    pub converges: bool,
    /// Reason why it does not converge.
    pub why_not: Option<String>,
    /// Passes over memory, the last one (paused) included.
    pub rounds: u32,
    /// Total duration in milliseconds.
    pub total_ms: u64,
    /// Bytes on the wire.
    pub wire_bytes: u64,
    /// Downtime in milliseconds.
    pub blackout_ms: u64,
    /// Throttling of the guest, in percent.
    pub throttle_percent: u8,
    /// Guest memory in use, in bytes.
    pub memory_bytes: u64,
    /// Rate at which the guest dirties memory, in bytes per second. A guest that writes the same memory again and again
    /// has a higher one.
    pub dirty_bytes_per_s: u64,
    /// Memory that the guest keeps writing to, in bytes.
    #[serde(default)]
    pub working_set_bytes: u64,
    /// Rate at which its memory can be copied, in bytes per second.
    pub copy_bytes_per_s: u64,
}
