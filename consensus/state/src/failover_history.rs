//! Failover history: how long it last took to resume or boot a VM elsewhere after its owner failed. Used for display,
//! and for the alert on when failover last worked; no decision depends on it.

use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    UnixMs,
    collections::Table,
    id::{NodeId, Owner, VmId},
};

/// The last failovers that worked, and the outages that are not over yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailoverHistory {
    /// The last lockstep takeover.
    pub lockstep: Option<CompletedFailover>,
    /// The last one in which a VM was restarted.
    pub restart: Option<CompletedFailover>,
    /// VMs that have a new owner, but whose guest has sent nothing yet.
    pub outages: Table<VmId, PendingFailover>,
}

impl FailoverHistory {
    /// True if there was none, and none is under way.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lockstep.is_none() && self.restart.is_none() && self.outages.is_empty()
    }
}

/// A successful failover: a host stopped responding, and the guest came up on another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompletedFailover {
    /// Name of the VM at that time.
    pub vm: String,
    /// The node that stopped responding.
    pub from: NodeId,
    /// The node that has had the VM since.
    pub to: NodeId,
    /// The time at which the outage was over, by the clock of `to`.
    pub at: UnixMs,
    /// Its length.
    #[serde(rename = "parts")]
    pub breakdown: OutageBreakdown,
}

/// The consecutive phases of an outage, in milliseconds.
///
/// Each is measured on one node's monotonic clock: the leader's for `detection_ms` and `decision_ms` of a restart, the
/// new owner's for all others. They add up, but instants are not comparable across hosts or clients. The sum differs
/// from the downtime that a client measures: it starts at the old owner's last sign of life, up to a quarter of a
/// second before the failure, and omits the tens of milliseconds that a restart's entry takes to reach the new owner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutageBreakdown {
    /// Time until another node reacted to the unresponsive owner. `None`: the owner was alive and handed the VM over.
    #[serde(rename = "noticed_ms")]
    pub detection_ms: Option<u32>,
    /// From then until the new owner was committed.
    #[serde(rename = "decided_ms")]
    pub decision_ms: u32,
    /// From then until the guest ran: loaded from its copy, or begun to boot.
    #[serde(rename = "started_ms")]
    pub startup_ms: u32,
    /// From then until its first frame left. `None`: it has no NIC, or sent nothing.
    #[serde(rename = "heard_ms")]
    pub first_frame_ms: Option<u32>,
}

impl OutageBreakdown {
    /// Length of the outage, in milliseconds.
    #[must_use]
    pub fn total_ms(&self) -> u32 {
        let parts = [
            self.detection_ms.unwrap_or_default(),
            self.decision_ms,
            self.startup_ms,
            self.first_frame_ms.unwrap_or_default(),
        ];
        parts.into_iter().fold(0, u32::saturating_add)
    }
}

impl fmt::Display for OutageBreakdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { detection_ms, decision_ms, startup_ms, first_frame_ms } = self;
        match detection_ms {
            Some(ms) => write!(f, "detected after {ms} ms")?,
            None => f.write_str("handed over")?,
        }
        write!(f, ", decided in {decision_ms} ms, started in {startup_ms} ms")?;
        match first_frame_ms {
            Some(ms) => write!(f, ", first packet after {ms} ms"),
            None => Ok(()),
        }
    }
}

/// An ongoing outage: the guest has sent nothing from its new owner yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingFailover {
    /// The kind of failover.
    pub kind: FailoverKind,
    /// The previous owner's node.
    pub from: NodeId,
    /// The new owner; for a restart the incarnation that is to become it.
    pub to: Owner,
    /// The leader's timings for a restart.
    #[serde(rename = "silence", default)]
    pub restart_delays: MeasuredHaRestartDelays,
}

/// Kind of a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FailoverKind {
    /// The guest resumes on its secondary.
    Lockstep,
    /// The guest boots on another node.
    Restart,
}

/// The parts of an outage that only the leader can measure: [`OutageBreakdown`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeasuredHaRestartDelays {
    /// Time for which the host was unresponsive before the leader proposed the restart, in milliseconds.
    #[serde(rename = "noticed_ms")]
    pub detection_ms: u32,
    /// From then until the leader appended the entry, in milliseconds: the host's lease had to end first.
    #[serde(rename = "decided_ms")]
    pub decision_ms: u32,
}

impl MeasuredHaRestartDelays {
    /// True if nothing was measured.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }
}
