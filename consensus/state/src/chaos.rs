//! Faults on purpose: the permission for them, and the one that is in force.
//!
//! `pollux chaos` breaks nodes to show that their VMs survive it. A user permits that for a time, and a node then
//! proposes a fault of its own. The log accepts one at a time, whoever asked for it:
//!
//! ```text
//!             allow                begin, one less left             end, by its node; or its time is over
//!   nothing --------> Permission ------------------------> Fault --------------------------------------> Permission
//!                         |                                  |
//!                         '----> nothing <---- abort --------'  its node ends it as soon as it hears of that
//! ```
//!
//! Permissions and faults expire by the clock of the node that proposes. That decides nothing about who may run a VM: the
//! safety rules hold whatever fails, and however much at once. Two faults at once could cost the quorum, so a fault keeps
//! others away for [`CLOCKS_APART_MS`] longer than it lasts.

use alloc::{collections::BTreeSet, format, string::String};

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::{
    UnixMs,
    id::{NodeId, OpId, VmId},
};

/// Longest time for which faults can be permitted, in milliseconds: one day.
pub const ALLOWED_MS_MAX: u64 = 86_400_000;
/// Most faults under one permission.
pub const FAULTS_MAX: u32 = 10_000;
/// Shortest and longest fault, in milliseconds. After ten minutes everything has happened that a fault can cause.
pub const FAULT_MS: core::ops::RangeInclusive<u64> = 1_000..=600_000;
/// Greatest difference between the clocks of two nodes at which their faults still exclude each other, in milliseconds.
/// `pollux cluster status` reports much smaller ones.
pub const CLOCKS_APART_MS: u64 = 10_000;
/// Time for the log's answer to a node that asked for a fault, in milliseconds. After a later one the node does nothing.
pub const ANSWER_MS_MAX: u64 = 2_000;

/// The kind of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum FaultKind {
    /// The daemon is killed, its VMs with it, and stays away.
    Kill,
    /// The process of one VM is killed.
    KillVm,
    /// The daemon is stopped (SIGSTOP), and wakes up later.
    Pause,
    /// The daemon restarts as for an upgrade.
    Restart,
    /// Nothing passes between the node and others.
    Cut,
    /// Messages of the node reach others later.
    Slow,
    /// Some of what passes between the node and others is lost.
    Lose,
    /// The node's pools or its log have no room.
    Full,
    /// The node's pools or its log fail.
    IoError,
    /// The node's pools or its log are slow.
    IoSlow,
    /// The daemon's wall clock is wrong. That of the host stays as it is.
    Clock,
    /// The kernel resets the host, as after a power cut.
    Reset,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 12] = [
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
    ];

    /// Its name, as users type it.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// True if a permission has to name it, because it harms more than Pollux: whatever else runs on the host ends, too.
    #[must_use]
    pub const fn is_only_by_name(self) -> bool {
        matches!(self, Self::Reset)
    }

    /// True if it is a fault of disks: of a node's pools, or of its log.
    #[must_use]
    pub const fn is_of_storage(self) -> bool {
        matches!(self, Self::Full | Self::IoError | Self::IoSlow)
    }

    /// Longest time in milliseconds that it takes, if it is over as soon as it has happened. `None`: it lasts for as long as
    /// users want.
    #[must_use]
    pub const fn takes_ms_max(self) -> Option<u64> {
        match self {
            Self::KillVm => Some(10_000),
            // A daemon saves its guests before it ends.
            Self::Restart => Some(120_000),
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

    /// The state of a node that has it.
    #[must_use]
    pub const fn state(self) -> &'static str {
        match self {
            Self::Kill => "down",
            Self::KillVm => "killing a VM",
            Self::Pause => "paused",
            Self::Restart => "restarting",
            Self::Cut => "cut off",
            Self::Slow => "slow to send",
            Self::Lose => "losing packets",
            Self::Full => "out of disk space",
            Self::IoError => "failing to use its disks",
            Self::IoSlow => "slow to use its disks",
            Self::Clock => "using a wrong time",
            Self::Reset => "rebooting",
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
pub struct Permission {
    /// The proposal that gave it. A fault names it, so that none comes under a later one.
    pub id: OpId,
    /// The user who gave it.
    pub operator: String,
    /// The time at which it was given.
    pub since: UnixMs,
    /// The time at which it expires. All faults are over by then.
    pub until: UnixMs,
    /// The nodes that may have faults.
    pub nodes: BTreeSet<NodeId>,
    /// The permitted kinds.
    pub kinds: BTreeSet<FaultKind>,
    /// Number of faults that may still begin.
    pub left: u32,
}

/// A fault of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The proposal that began it.
    pub id: OpId,
    /// The node.
    pub node: NodeId,
    /// Its kind.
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
    /// A user wants it to end. Its node may not have heard of that.
    #[serde(default)]
    pub aborted: bool,
}

impl Fault {
    /// The state of its node for people: `down on purpose until 14:05:10 UTC (ada)`.
    #[must_use]
    pub fn told(&self) -> String {
        let (state, operator) = (self.kind.state(), &self.operator);
        match self.kind.takes_ms_max() {
            None => format!("{state} on purpose until {} ({operator})", clock(self.until)),
            Some(_) => format!("{state} on purpose ({operator})"),
        }
    }
}

/// The permission and the fault in force, if any. Each is only replaced or ended by an entry, so it may have expired.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chaos {
    /// The last permission, unless it was withdrawn.
    #[serde(default)]
    pub permission: Option<Permission>,
    /// The last fault, unless its node has ended it.
    #[serde(default)]
    pub fault: Option<Fault>,
}

/// The reason why a fault was not permitted, or did not begin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum FaultRefusal {
    /// There is a permission already.
    #[error(
        "{operator} has allowed faults until {} already; withdraw that first: `pollux chaos abort`",
        clock(*.until)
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
    #[error("faults were allowed anew in the meantime; see `pollux chaos list`, and repeat this")]
    AllowedAnew,
    /// The permission is for other nodes.
    #[error("no faults are allowed on {node}; `pollux chaos list` shows the nodes on which they are")]
    OtherNodes {
        /// The node.
        node: NodeId,
    },
    /// The permission is for other kinds.
    #[error("{kind} is not among the allowed faults; `pollux chaos list` shows those that are")]
    OtherKinds {
        /// The kind.
        kind: FaultKind,
    },
    /// All permitted faults have happened.
    #[error("all faults that {operator} allowed have happened; allow more with `pollux chaos allow`")]
    UsedUp {
        /// The user who gave the permission.
        operator: String,
    },
    /// The fault would outlast the permission.
    #[error("faults are allowed until {} only: choose a shorter one, or allow more time", clock(*.until))]
    TooLate {
        /// The time at which the permission expires.
        until: UnixMs,
    },
    /// Another fault is in force.
    #[error("one fault at a time: {node} is {state}; wait, or end that one with `pollux chaos abort`")]
    OneAtATime {
        /// The node that has it.
        node: NodeId,
        /// The state of that node.
        state: String,
    },
    /// The fault to end is not that node's, or has ended.
    #[error("that fault is over already, or another node's; see `pollux chaos list`")]
    NotInForce,
}

impl Chaos {
    /// The permission in force at `now`.
    #[must_use]
    pub fn permission_at(&self, now: UnixMs) -> Option<&Permission> {
        self.permission.as_ref().filter(|permission| now < permission.until)
    }

    /// The fault in force at `now`.
    #[must_use]
    pub fn fault_at(&self, now: UnixMs) -> Option<&Fault> {
        self.fault.as_ref().filter(|fault| now < fault.until)
    }

    /// The fault in force on `node` at `now`.
    #[must_use]
    pub fn fault_of(&self, node: NodeId, now: UnixMs) -> Option<&Fault> {
        self.fault_at(now).filter(|fault| fault.node == node)
    }

    /// The fault that keeps others away at `now`, by the clock of any node.
    #[must_use]
    pub fn keeps_away(&self, now: UnixMs) -> Option<&Fault> {
        self.fault.as_ref().filter(|fault| now < fault.until.saturating_add(CLOCKS_APART_MS))
    }

    /// Gives a permission.
    ///
    /// # Errors
    /// Another one is in force.
    pub(crate) fn allow(&mut self, permission: Permission) -> Result<(), FaultRefusal> {
        if let Some(given) = self.permission_at(permission.since) {
            return Err(FaultRefusal::AllowedAlready { operator: given.operator.clone(), until: given.until });
        }
        self.permission = Some(permission);
        Ok(())
    }

    /// Begins a fault under the permission `under`. `alone`: unless another one keeps it away.
    ///
    /// # Errors
    /// The first condition that it does not meet.
    pub(crate) fn begin(&mut self, under: OpId, alone: bool, fault: Fault) -> Result<&Fault, FaultRefusal> {
        if let Some(other) = self.keeps_away(fault.since).filter(|_| alone) {
            return Err(FaultRefusal::OneAtATime { node: other.node, state: other.told() });
        }
        let now = fault.since;
        let Some(permission) = self.permission.as_mut().filter(|permission| now < permission.until) else {
            return Err(FaultRefusal::NotAllowed);
        };
        if permission.id != under {
            return Err(FaultRefusal::AllowedAnew);
        }
        if !permission.nodes.contains(&fault.node) {
            return Err(FaultRefusal::OtherNodes { node: fault.node });
        }
        if !permission.kinds.contains(&fault.kind) {
            return Err(FaultRefusal::OtherKinds { kind: fault.kind });
        }
        if fault.until > permission.until {
            return Err(FaultRefusal::TooLate { until: permission.until });
        }
        let Some(left) = permission.left.checked_sub(1) else {
            return Err(FaultRefusal::UsedUp { operator: permission.operator.clone() });
        };
        permission.left = left;
        let operator = permission.operator.clone();
        let begun: &Fault = self.fault.insert(Fault { operator, ..fault });
        Ok(begun)
    }

    /// Ends the fault `id` of `node`, which says that it is over.
    ///
    /// # Errors
    /// It is not in force there.
    pub(crate) fn end(&mut self, id: OpId, node: NodeId) -> Result<Fault, FaultRefusal> {
        let its = |fault: &mut Fault| (fault.id, fault.node) == (id, node);
        self.fault.take_if(its).ok_or(FaultRefusal::NotInForce)
    }

    /// Withdraws the permission, and has the fault end. It keeps others away until its node has ended it, or its time is
    /// over.
    pub(crate) fn abort(&mut self) {
        self.permission = None;
        if let Some(fault) = &mut self.fault {
            fault.aborted = true;
        }
    }
}

/// Time that is left of a fault of `ms` milliseconds once the log has accepted it. All are milliseconds of the node's own
/// steady clock, which no other node has to share. `None`: the answer came too late, and the node does nothing.
#[must_use]
pub const fn left_of(ms: u64, asked: u64, answered: u64) -> Option<u64> {
    let waited = answered.saturating_sub(asked);
    if waited > ANSWER_MS_MAX || waited >= ms { None } else { Some(ms - waited) }
}

/// The time of day, for people. Faults and permissions last a day at most.
fn clock(at: UnixMs) -> String {
    let seconds = at / 1_000;
    format!("{:02}:{:02}:{:02} UTC", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_told_to_be_broken_on_purpose_with_the_time_and_the_name() {
        let at = |hours: u64, minutes: u64, seconds: u64| (hours * 3_600 + minutes * 60 + seconds) * 1_000;
        let fault = Fault {
            id: OpId([1; 16]),
            node: NodeId(2),
            kind: FaultKind::Kill,
            vm: None,
            since: at(14, 4, 10),
            until: at(14, 5, 10),
            operator: "ada".into(),
            aborted: false,
        };
        assert_eq!(fault.told(), "down on purpose until 14:05:10 UTC (ada)");
        let restart = Fault { kind: FaultKind::Restart, ..fault.clone() };
        assert_eq!(restart.told(), "restarting on purpose (ada)", "it is over as soon as it has happened");
        let chaos = Chaos { permission: None, fault: Some(fault) };
        assert!(chaos.fault_of(NodeId(2), at(14, 5, 9)).is_some() && chaos.fault_of(NodeId(1), at(14, 5, 9)).is_none());
        assert!(chaos.fault_at(at(14, 5, 10)).is_none() && chaos.keeps_away(at(14, 5, 19)).is_some());
        assert!(chaos.keeps_away(at(14, 5, 20)).is_none());
    }
}
