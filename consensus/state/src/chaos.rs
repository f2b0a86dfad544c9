//! Fault injection: the permission, and the active fault.
//!
//! `pollux chaos` injects node failures to show that VMs survive them. A user permits that for a limited time, and a
//! node then proposes its own fault. The log accepts one at a time, whoever requested it:
//!
//! ```text
//!             allow                begin, one fewer left            ended by its node, or expired
//!   nothing --------> permission ------------------------> fault --------------------------------------> permission
//!                         |                                  |
//!                         '----> nothing <---- abort --------'  its node ends it as soon as it sees the abort
//! ```
//!
//! Permissions and faults expire by the proposer's clock. That has no effect on who may run a VM: the safety rules hold
//! under any number of failures. Two concurrent faults could cost the quorum, so a fault blocks others for
//! [`CLOCK_SKEW_MS`] beyond its end.

use alloc::{collections::BTreeSet, format, string::String};

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::{
    UnixMs,
    id::{NodeId, OpId, VmId},
};

/// Longest time for which faults can be permitted, in milliseconds: one day.
pub const ALLOWED_MS_MAX: u64 = 86_400_000;
/// Maximum number of faults under one permission.
pub const FAULTS_MAX: u32 = 10_000;
/// Shortest and longest fault, in milliseconds. After ten minutes everything has happened that a fault can cause.
pub const FAULT_MS: core::ops::RangeInclusive<u64> = 1_000..=600_000;
/// Greatest difference between the clocks of two nodes at which their faults still exclude each other, in milliseconds.
/// `pollux cluster status` reports much smaller ones.
pub const CLOCK_SKEW_MS: u64 = 10_000;
/// Timeout for committing a node's fault, in milliseconds. If the response comes later, the node injects nothing.
pub const COMMIT_TIMEOUT_MS: u64 = 2_000;

/// The kind of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum FaultKind {
    /// The daemon is killed along with its VMs, and stays down.
    Kill,
    /// The process of one VM is killed.
    KillVm,
    /// The daemon is stopped (SIGSTOP), and wakes up later.
    Pause,
    /// The daemon restarts as for an upgrade.
    Restart,
    /// The node is partitioned from others.
    Cut,
    /// The node's outgoing packets are delayed.
    Slow,
    /// Some packets between the node and others are dropped.
    Lose,
    /// The node's pools or its log are out of space.
    Full,
    /// The node's pools or its log fail.
    IoError,
    /// The node's pools or its log are slow.
    IoSlow,
    /// The daemon's wall clock is wrong. That of the host stays as it is.
    Clock,
    /// The kernel resets the host, as after a power cut.
    Reset,
    /// The daemon alone is killed, and starts again at once.
    Crash,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 13] = [
        Self::Kill,
        Self::KillVm,
        Self::Pause,
        Self::Restart,
        Self::Cut,
        Self::Slow,
        Self::Lose,
        Self::Full,
        Self::IoError,
        Self::IoSlow,
        Self::Clock,
        Self::Reset,
        Self::Crash,
    ];

    /// Its name, as users type it.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// True if a permission must list it explicitly. A reset also kills everything else on the host. A crash is unknown
    /// to older daemons and clients, which must be able to read the default permission.
    #[must_use]
    pub const fn is_opt_in(self) -> bool {
        matches!(self, Self::Reset | Self::Crash)
    }

    /// True if it is a fault of disks: of a node's pools, or of its log.
    #[must_use]
    pub const fn is_storage_fault(self) -> bool {
        matches!(self, Self::Full | Self::IoError | Self::IoSlow)
    }

    /// Maximum duration of a one-shot fault, in milliseconds. `None`: the user chooses the duration.
    #[must_use]
    pub const fn one_shot_ms_max(self) -> Option<u64> {
        match self {
            Self::KillVm => Some(10_000),
            // The guests are saved before the next daemon serves.
            Self::Restart | Self::Crash => Some(120_000),
            // A host tests its memory before it boots.
            Self::Reset => Some(*FAULT_MS.end()),
            Self::Kill
            | Self::Pause
            | Self::Cut
            | Self::Slow
            | Self::Lose
            | Self::Full
            | Self::IoError
            | Self::IoSlow
            | Self::Clock => None,
        }
    }

    /// Describes a node that has this fault.
    #[must_use]
    pub const fn node_state_text(self) -> &'static str {
        match self {
            Self::Kill => "down",
            Self::KillVm => "killing a VM",
            Self::Pause => "paused",
            Self::Restart => "restarting",
            Self::Cut => "cut off",
            Self::Slow => "slow to send",
            Self::Lose => "losing packets",
            Self::Full => "out of disk space",
            Self::IoError => "getting disk I/O errors",
            Self::IoSlow => "slow at disk I/O",
            Self::Clock => "running with a wrong clock",
            Self::Reset => "rebooting",
            Self::Crash => "recovering from a daemon crash",
        }
    }
}

impl core::fmt::Display for FaultKind {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name())
    }
}

/// A user's permission for faults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultInjectionPermission {
    /// The proposal that granted it. A fault refers to this ID, so that it cannot start under a later permission.
    pub id: OpId,
    /// The user who gave it.
    pub operator: String,
    /// The time at which it was given.
    pub since: UnixMs,
    /// The time at which it expires. All faults are over by then.
    pub until: UnixMs,
    /// The nodes that may have faults.
    pub nodes: BTreeSet<NodeId>,
    pub kinds: BTreeSet<FaultKind>,
    /// Number of faults that may still begin.
    #[serde(rename = "left")]
    pub faults_left: u32,
}

/// A fault of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InjectedFault {
    /// The proposal that began it.
    pub id: OpId,
    pub node: NodeId,
    pub kind: FaultKind,
    /// The VM that is killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmId>,
    /// The time at which it began.
    pub since: UnixMs,
    /// The time at which it ends by itself.
    pub until: UnixMs,
    /// The user who permitted it.
    pub operator: String,
    /// A user has aborted it. Its node may not know yet.
    #[serde(default)]
    pub aborted: bool,
}

impl InjectedFault {
    /// Describes its node's state: `down due to an injected fault until 14:05:10 UTC (ada)`.
    #[must_use]
    pub fn describe(&self) -> String {
        let state = self.kind.node_state_text();
        let operator = &self.operator;
        match self.kind.one_shot_ms_max() {
            None => format!("{state} due to an injected fault until {} ({operator})", time_of_day(self.until)),
            Some(_) => format!("{state} due to an injected fault ({operator})"),
        }
    }
}

/// The permission and the fault in force, if any. Each is only replaced or ended by an entry, so it may have expired.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChaosState {
    /// The last permission, unless it was withdrawn.
    #[serde(default)]
    pub permission: Option<FaultInjectionPermission>,
    /// The last fault, unless its node has ended it.
    #[serde(default)]
    pub fault: Option<InjectedFault>,
}

/// The reason why a fault was not permitted, or did not begin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum FaultRefusal {
    /// There is a permission already.
    #[error(
        "{operator} has allowed faults until {} already; withdraw that first: `pollux chaos abort`",
        time_of_day(*.until)
    )]
    AllowedAlready {
        /// The user who gave it.
        operator: String,
        /// The time at which it expires.
        until: UnixMs,
    },
    /// There is no permission.
    #[error("no faults are allowed now; see `pollux chaos allow --help`")]
    NotAllowed,
    /// The permission that the proposer saw was replaced by another.
    #[error("the permission for faults was replaced in the meantime; see `pollux chaos list`, and try again")]
    #[serde(rename = "AllowedAnew")]
    PermissionReplaced,
    /// The permission is for other nodes.
    #[error("no faults are allowed on {node}; `pollux chaos list` shows the allowed nodes")]
    OtherNodes { node: NodeId },
    /// The permission is for other kinds.
    #[error("{kind} is not among the allowed faults; `pollux chaos list` shows those that are")]
    OtherKinds { kind: FaultKind },
    /// All permitted faults have happened.
    #[error("all faults that {operator} allowed are used up; allow more with `pollux chaos allow`")]
    #[serde(rename = "UsedUp")]
    PermissionUsedUp {
        /// The user who gave the permission.
        operator: String,
    },
    /// The fault would outlast the permission.
    #[error("faults are allowed until {} only: choose a shorter one, or allow more time", time_of_day(*.until))]
    #[serde(rename = "TooLate")]
    OutlastsPermission {
        /// The time at which the permission expires.
        until: UnixMs,
    },
    /// Another fault is in force.
    #[error("one fault at a time: {node} is {state}; wait, or end that one with `pollux chaos abort`")]
    #[serde(rename = "OneAtATime")]
    AnotherFaultActive {
        /// The node that has it.
        node: NodeId,
        /// The state of that node.
        state: String,
    },
    /// The fault to end is not that node's, or has ended.
    #[error("that fault has already ended, or belongs to another node; see `pollux chaos list`")]
    NotInForce,
}

impl ChaosState {
    /// The permission in force at `now`.
    #[must_use]
    pub fn permission_at(&self, now: UnixMs) -> Option<&FaultInjectionPermission> {
        self.permission.as_ref().filter(|permission| now < permission.until)
    }

    /// The fault in force at `now`.
    #[must_use]
    pub fn fault_at(&self, now: UnixMs) -> Option<&InjectedFault> {
        self.fault.as_ref().filter(|fault| now < fault.until)
    }

    /// The fault in force on `node` at `now`.
    #[must_use]
    pub fn fault_of(&self, node: NodeId, now: UnixMs) -> Option<&InjectedFault> {
        self.fault_at(now).filter(|fault| fault.node == node)
    }

    /// The fault that blocks new ones at `now`, allowing for clock skew.
    #[must_use]
    pub fn blocking_fault(&self, now: UnixMs) -> Option<&InjectedFault> {
        self.fault.as_ref().filter(|fault| now < fault.until.saturating_add(CLOCK_SKEW_MS))
    }

    /// Gives a permission.
    ///
    /// # Errors
    /// Another one is in force.
    pub(crate) fn allow(&mut self, permission: FaultInjectionPermission) -> Result<(), FaultRefusal> {
        if let Some(given) = self.permission_at(permission.since) {
            return Err(FaultRefusal::AllowedAlready { operator: given.operator.clone(), until: given.until });
        }
        self.permission = Some(permission);
        Ok(())
    }

    /// Starts a fault under the permission with this ID. With `one_at_a_time`, another fault can block it.
    ///
    /// # Errors
    /// The first condition that it does not meet.
    pub(crate) fn begin(
        &mut self,
        permission_id: OpId,
        one_at_a_time: bool,
        fault: InjectedFault,
    ) -> Result<&InjectedFault, FaultRefusal> {
        let now = fault.since;
        // Two faults at once could cost the quorum. Clocks differ, so a fault still blocks for a while after it has
        // expired.
        if one_at_a_time && let Some(other) = self.blocking_fault(now) {
            return Err(FaultRefusal::AnotherFaultActive { node: other.node, state: other.describe() });
        }

        let Some(permission) = self.permission.as_mut().filter(|permission| now < permission.until) else {
            return Err(FaultRefusal::NotAllowed);
        };
        // The permission was replaced after this fault was requested, and the request does not carry over.
        if permission.id != permission_id {
            return Err(FaultRefusal::PermissionReplaced);
        }
        if !permission.nodes.contains(&fault.node) {
            return Err(FaultRefusal::OtherNodes { node: fault.node });
        }
        if !permission.kinds.contains(&fault.kind) {
            return Err(FaultRefusal::OtherKinds { kind: fault.kind });
        }
        if fault.until > permission.until {
            return Err(FaultRefusal::OutlastsPermission { until: permission.until });
        }
        if permission.faults_left == 0 {
            return Err(FaultRefusal::PermissionUsedUp { operator: permission.operator.clone() });
        }

        permission.faults_left -= 1;
        let operator = permission.operator.clone();
        Ok(self.fault.insert(InjectedFault { operator, ..fault }))
    }

    /// Ends the fault `id` of `node`, which says that it is over.
    ///
    /// # Errors
    /// It is not in force there.
    pub(crate) fn end(&mut self, id: OpId, node: NodeId) -> Result<InjectedFault, FaultRefusal> {
        self.fault.take_if(|fault| fault.id == id && fault.node == node).ok_or(FaultRefusal::NotInForce)
    }

    /// Withdraws the permission and aborts the fault, which blocks others until its node has ended it or it expires.
    pub(crate) fn abort(&mut self) {
        self.permission = None;
        if let Some(fault) = &mut self.fault {
            fault.aborted = true;
        }
    }
}

/// Remaining time of a fault of `ms` milliseconds once it is committed. All times are milliseconds on the node's own
/// monotonic clock. `None`: the response came too late, and the node injects nothing.
#[must_use]
pub const fn remaining_ms(ms: u64, asked: u64, answered: u64) -> Option<u64> {
    let waited = answered.saturating_sub(asked);
    if waited > COMMIT_TIMEOUT_MS || waited >= ms { None } else { Some(ms - waited) }
}

/// The time of day, for people. Faults and permissions last a day at most.
fn time_of_day(at: UnixMs) -> String {
    let seconds = at / 1_000;
    format!("{:02}:{:02}:{:02} UTC", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_description_has_deadline_and_operator() {
        let at = |hours: u64, minutes: u64, seconds: u64| (hours * 3_600 + minutes * 60 + seconds) * 1_000;
        let fault = InjectedFault {
            id: OpId([1; 16]),
            node: NodeId(2),
            kind: FaultKind::Kill,
            vm: None,
            since: at(14, 4, 10),
            until: at(14, 5, 10),
            operator: "ada".into(),
            aborted: false,
        };
        assert_eq!(fault.describe(), "down due to an injected fault until 14:05:10 UTC (ada)");
        let restart = InjectedFault { kind: FaultKind::Restart, ..fault.clone() };
        assert_eq!(
            restart.describe(),
            "restarting due to an injected fault (ada)",
            "a one-shot fault shows no deadline"
        );
        let chaos = ChaosState { permission: None, fault: Some(fault) };
        assert!(chaos.fault_of(NodeId(2), at(14, 5, 9)).is_some() && chaos.fault_of(NodeId(1), at(14, 5, 9)).is_none());
        assert!(chaos.fault_at(at(14, 5, 10)).is_none() && chaos.blocking_fault(at(14, 5, 19)).is_some());
        assert!(chaos.blocking_fault(at(14, 5, 20)).is_none());
    }
}
