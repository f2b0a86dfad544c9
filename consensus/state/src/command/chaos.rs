//! Proposals for fault injection.

use alloc::{collections::BTreeSet, string::String};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{
    UnixMs,
    chaos::FaultKind,
    id::{NodeId, OpId, VmId},
};

/// A fault injection command ([`crate::chaos`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum ChaosCommand {
    /// A user permits faults. Refused while another permission is in force.
    AllowFaults {
        /// The time at which the permission expires.
        until: UnixMs,
        /// The nodes that may have faults.
        nodes: BTreeSet<NodeId>,
        kinds: BTreeSet<FaultKind>,
        /// Number of faults.
        count: u32,
        /// The user.
        operator: String,
    },
    /// `proposer` begins a fault of its own. It does nothing before the log has accepted this.
    BeginFault {
        /// The permission that it relies on.
        permission: OpId,
        kind: FaultKind,
        /// Its length in milliseconds, from the time of the proposal on.
        ms: u64,
        /// The VM that is to be killed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        vm: Option<VmId>,
    },
    /// A fault of `proposer` has ended, or never started because its commit was confirmed too late.
    EndFault {
        /// The proposal that began it.
        fault: OpId,
        /// The reason why the injection failed; empty on success.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        failure: String,
    },
    /// A user ends the fault in force, and withdraws the permission. Accepted even if there is neither.
    AbortFaults {
        /// The user; optional, so that an abort is quick.
        operator: String,
    },
}
