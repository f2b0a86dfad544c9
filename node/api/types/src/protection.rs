//! VM protection against host failure: modes, overhead and dry runs.

use serde::{Deserialize, Serialize};

use crate::Blocker;

/// Protection of a VM against the loss of its host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Protection {
    /// None: when its host dies, the VM stays down until a user acts.
    #[default]
    None,
    /// A secondary has a live copy, current as of the VM's last output, and takes over.
    Lockstep,
    /// Another node reboots the VM.
    Restart,
}

/// The secondary of a lockstep VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SecondaryView {
    /// Name of the node.
    pub node: String,
    /// True if it can take over now; false while the first copy is still running.
    pub protects: bool,
    /// Time of the last change of `protects`.
    pub since: u64,
    /// True if it is being replaced: a user prefers another secondary, it is being drained, or a volume is migrating
    /// off it.
    #[serde(default)]
    pub leaves: bool,
    /// The node that is getting a copy, to replace it. Until then this one protects the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
    /// Current overhead for the guest, as reported by its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost: Option<LockstepCost>,
    /// Progress of the comparison with the guest, if a user has requested one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<MemoryVerifyProgressView>,
}

/// Time for which VMs ran without their configured protection, as far as the cluster knew.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Unprotected")]
pub struct UnprotectedTimeView {
    /// Since midnight in UTC, in milliseconds.
    pub today_ms: u64,
    /// In total, in milliseconds.
    pub total_ms: u64,
}

/// Comparison of a copy with its guest. It has ended when `bytes` equals `of_bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "ComparisonView")]
pub struct MemoryVerifyProgressView {
    /// Compared memory, in bytes.
    pub bytes: u64,
    /// Memory of the guest, in bytes.
    pub of_bytes: u64,
    /// Memory that differed, in bytes; it was sent again.
    pub differed_bytes: u64,
}

/// Lockstep overhead for a guest, over the last ten seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LockstepCost {
    /// Epochs in ten seconds; each pauses the guest for a moment.
    pub epochs_per_10_s: u32,
    /// Median length of these pauses, in microseconds.
    pub pause_us_p50: u32,
    /// 99th percentile of the pauses, in microseconds.
    pub pause_us_p99: u32,
    /// Median delay of its frames, in microseconds.
    pub delay_us_p50: u32,
    /// 99th percentile of the delay, in microseconds.
    pub delay_us_p99: u32,
    /// Longest pause or output delay of the last ten minutes, in milliseconds; 0 from a host with an older version.
    #[serde(default)]
    pub stall_ms_max: u64,
    /// Share of the time in which it runs, in percent.
    pub speed_percent: u32,
    /// Share of the time in which it is paused because it writes or sends more than the link carries, in percent.
    #[serde(default)]
    pub held_back_percent: u32,
    /// Output waiting for the secondary's acknowledgement, in bytes.
    #[serde(default)]
    pub held_bytes: u64,
    /// Bytes sent to the secondary per epoch.
    pub epoch_bytes: u64,
    /// Lag of its clock in milliseconds, unless the guest corrects it.
    pub clock_behind_ms: u64,
}

/// Set the protection of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "ProtectVm", deny_unknown_fields)]
pub struct SetVmProtectionRequest {
    /// Kind of protection.
    pub protection: Protection,
    /// In lockstep, limit for the delay of the VM's output, in milliseconds. Without it, the delay is chosen so that
    /// the VM keeps most of its speed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_latency_ms: Option<u32>,
    /// In lockstep, the maximum percentage of time for which the VM is paused because it writes or sends more than the
    /// link to its secondary carries. Above it, protection is suspended and resumes later. Without it, the VM stays in
    /// lockstep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_held_back_percent: Option<u8>,
    /// In lockstep, the preferred secondary. It replaces the current one.
    #[serde(rename = "second_node", default, skip_serializing_if = "Option::is_none")]
    pub preferred_secondary: Option<String>,
}

/// Test the failover of a VM in lockstep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "FailOverVm", deny_unknown_fields)]
pub struct FailoverDrillRequest {
    /// Kill the guest's process instead of a planned handover.
    #[serde(default)]
    pub hard: bool,
}

/// Result of a dry run of lockstep.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LockstepPreflight {
    /// Name of the VM.
    pub vm: String,
    /// The node that runs it.
    pub node: Option<String>,
    /// True if a secondary is available now.
    pub fits: bool,
    /// Blockers that apply to every node.
    pub obstacles: Vec<Blocker>,
    /// Every other node, by name.
    pub nodes: Vec<SecondaryCandidateView>,
    /// Expected overhead with the first eligible node; `null`: see `no_forecast`.
    pub forecast: Option<LockstepForecast>,
    /// Reason for a missing forecast.
    #[serde(default)]
    pub no_forecast: Option<String>,
}

/// A node, and whether it could hold the VM's lockstep secondary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "BesideView")]
pub struct SecondaryCandidateView {
    pub node: String,
    /// True if there are no blockers.
    pub fits: bool,
    /// Blockers.
    pub obstacles: Vec<Blocker>,
}

/// Expected lockstep overhead under the guest's load during the sample.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LockstepForecast {
    /// The secondary that this forecast assumes.
    pub node: String,
    /// Pause of the guest for each epoch, in microseconds.
    pub pause_us: u64,
    /// Longest delay of the guest's output, in microseconds.
    pub delay_us: u64,
    /// Share of the time in which the guest would run, in percent.
    pub speed_percent: u32,
    /// Traffic to the secondary, in bytes per second.
    pub wire_bytes_per_s: u64,
    /// Duration of the first copy, in milliseconds.
    pub copy_ms: u64,
    /// Reason why lockstep would fail, such as a guest that writes too fast.
    pub why_not: Option<String>,
    /// Set if lockstep would delay the guest's replies by more than 200 ms, with the cause.
    #[serde(default)]
    pub warning: Option<String>,
}
