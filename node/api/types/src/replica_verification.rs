//! Comparing the replicas of a volume.

use serde::{Deserialize, Serialize};

use crate::ApiError;

/// Compare the replicas of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyVolume {
    /// Overwrite data that differs from that of most replicas, and compare again.
    #[serde(default)]
    pub repair: bool,
    /// For a repair: the pool (`NODE:POOL`) of the replica that is right where there is no majority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
}

impl VerifyVolume {
    /// The advice for a volume whose replicas differ, of which so many are in sync.
    #[must_use]
    pub fn repair_hint(volume: &str, replicas: usize) -> String {
        if replicas > 2 {
            return format!("`pollux volume verify {volume} --repair` gives all replicas the data of the majority");
        }
        format!(
            "two replicas have no majority; find the faulty disk in the hosts' kernel logs, and name the other: \
             `pollux volume verify {volume} --repair --from NODE:POOL`"
        )
    }
}

/// Result of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VerificationResult {
    /// All compared replicas are equal, possibly after a repair.
    Equal,
    /// Some replicas differ.
    Different,
    /// No difference was found, but some data could not be compared.
    Incomplete,
    /// A result of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// Bytes `start` to `end`, without `end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ByteRange {
    /// First byte.
    pub start: u64,
    /// Byte after the last one.
    pub end: u64,
}

/// A replica that was compared, or was to be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VerifiedReplica {
    /// Its number.
    pub id: u64,
    /// Its pool, as `NODE:POOL`.
    pub place: String,
    /// True if it is the authority: without a majority, differences are shown relative to it.
    pub authority: bool,
    /// True if it was compared; other replicas were out of sync, at least for a time.
    pub compared: bool,
    /// Size of the ranges in which it differs, in bytes; after a repair, those that remain.
    pub differs_bytes: u64,
    /// Size of the repaired ranges, in bytes.
    pub repaired_bytes: u64,
    /// The first of these ranges.
    pub places: Vec<ByteRange>,
}

/// A comparison. It runs on one node, and ends with that node's daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VerificationView {
    /// Its identity, 32 hexadecimal digits.
    pub id: String,
    /// The node that runs it.
    pub node: String,
    pub volume: String,
    /// True if differences are repaired.
    pub repair: bool,
    /// `preparing`, `comparing`, `comparing-again` (after a repair), `ended`.
    pub phase: String,
    /// Progress in this phase, in bytes of the volume.
    pub compared_bytes: u64,
    /// The volume's size in bytes.
    pub total_bytes: u64,
    /// Bytes that could not be compared, because the guest writes them constantly or no replica could read them.
    pub left_out_bytes: u64,
    /// Each of its replicas.
    pub replicas: Vec<VerifiedReplica>,
    /// Result; `null` while it runs, and after a failure.
    pub result: Option<VerificationResult>,
    /// Time at which it began.
    pub started: u64,
    /// Time at which it ended.
    pub ended: Option<u64>,
    /// Reason for a failure; `null` while it runs, and after a success.
    pub error: Option<ApiError>,
}
