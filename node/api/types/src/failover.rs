//! Successful failovers.

use serde::{Deserialize, Serialize};

/// Last failover of each kind after a host became unresponsive; `null`: none. Planned handovers do not count.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "FailoversView")]
pub struct LastFailoversView {
    /// A lockstep VM continued on its secondary.
    #[serde(default)]
    pub lockstep: Option<FailoverView>,
    /// A VM was restarted on another node.
    #[serde(default)]
    pub restart: Option<FailoverView>,
}

/// A failover. Its phases are consecutive, and each was timed by a single node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FailoverView {
    /// Name of the VM at that time.
    pub vm: String,
    /// The node that became unresponsive.
    pub from: String,
    /// The node that took over.
    pub to: String,
    /// Time at which the outage ended.
    pub at: u64,
    /// Outage in milliseconds: the sum of the phases.
    pub outage_ms: u32,
    /// Milliseconds for which the host was unresponsive before another node reacted.
    pub noticed_ms: u32,
    /// Milliseconds from then until the cluster had decided.
    pub decided_ms: u32,
    /// Milliseconds from then until the guest ran, or began to boot.
    pub started_ms: u32,
    /// Milliseconds from then until its first frame was sent; `null`: it has no NIC, or sent nothing.
    #[serde(default)]
    pub heard_ms: Option<u32>,
}
