//! The record of a run: the input to the verdict and the reports. Pure.
//!
//! It is saved as JSON, so that both can be regenerated without another run. Times are relative to the start of the run
//! unless stated otherwise. Fields missing from an older record take their defaults.

use serde::{Deserialize, Serialize};

use crate::lab::guest_definitions::LabGuestProtection;

/// All observations of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChaosRunRecord {
    /// Version of the program.
    pub version: String,
    /// Place of the run, such as `a lab of 3 nodes`.
    pub place: String,
    /// Commands that repeat it, in their order.
    pub repeat: Vec<String>,
    /// Seed of the random choices.
    pub seed: u64,
    /// Beginning, in milliseconds since 1970.
    pub began_ms: u64,
    /// Duration in milliseconds.
    pub took_ms: u64,
    /// Limits that the verdict applies.
    pub limits: OutageLimits,
    /// Names of the nodes.
    pub nodes: Vec<String>,
    /// VMs that were watched.
    pub vms: Vec<WatchedVmRecord>,
    /// The VMs are the user's own: only their availability is probed, and only canaries can reveal lost requests.
    pub users_own: bool,
    /// Faults in their order, each with its effects.
    pub rounds: Vec<FaultRoundRecord>,
    /// Reason for an early end.
    #[serde(with = "stable_reason")]
    pub stopped: Option<String>,
    /// Checks of the whole run that could not be made, a sentence each.
    pub open: Vec<String>,
    /// Checks that this kind of run does not make, a sentence each.
    pub unseen: Vec<String>,
}

impl ChaosRunRecord {
    /// The effects of all rounds.
    pub(crate) fn effects(&self) -> impl Iterator<Item = &FaultEffectOnVm> {
        self.rounds.iter().flat_map(|round| &round.effects)
    }

    /// The rounds whose fault took effect.
    pub(crate) fn applied_rounds(&self) -> impl Iterator<Item = &FaultRoundRecord> {
        self.rounds.iter().filter(|round| round.missed.is_none())
    }
}

/// Limits that the verdict applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutageLimits {
    /// Longest outage of a lockstep VM, in milliseconds.
    pub lockstep_ms: u64,
    /// Longest outage of a VM that is restarted elsewhere, in milliseconds.
    pub restart_ms: u64,
    /// Longest time from the end of a fault until every VM is protected again, in milliseconds.
    pub again_ms: u64,
    /// One missed fault or check is tolerated per this many rounds; 0 tolerates none. Long random runs miss some.
    pub rounds_per_miss: u64,
}

impl Default for OutageLimits {
    fn default() -> Self {
        Self { lockstep_ms: 2_000, restart_ms: 60_000, again_ms: 300_000, rounds_per_miss: 0 }
    }
}

impl OutageLimits {
    /// The defaults for a run in which uplinks fail. A host waits for 1.5 s before it gives its uplink up.
    #[must_use]
    pub fn with_uplink_faults() -> Self {
        Self { lockstep_ms: 3_000, ..Self::default() }
    }

    /// The outage limit for this protection mode, in milliseconds. An unprotected VM waits for its host indefinitely.
    #[must_use]
    pub const fn outage_ms(&self, protection: LabGuestProtection) -> Option<u64> {
        match protection {
            LabGuestProtection::Lockstep => Some(self.lockstep_ms),
            LabGuestProtection::Restart => Some(self.restart_ms),
            LabGuestProtection::None => None,
        }
    }
}

/// A VM that was watched.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedVmRecord {
    pub name: String,
    pub protection: LabGuestProtection,
}

/// One fault and the recovery from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultRoundRecord {
    /// Number, from 1.
    pub number: u32,
    /// The fault as the scenario has it, such as `kill leader 12s`.
    pub fault: String,
    /// Its kind in one word; empty: there was none.
    pub kind: String,
    /// The targeted nodes.
    pub victims: Vec<String>,
    /// Node that led the cluster before it.
    pub leader: Option<String>,
    /// Beginning of the fault, in milliseconds.
    pub at_ms: u64,
    /// Duration of the fault, in milliseconds.
    pub lasted_ms: u64,
    /// Why it did not take effect.
    pub missed: Option<String>,
    /// Recovery of the cluster.
    pub again: PostFaultRecoveryResult,
    /// Linearizability of the labels that clients write and read through all nodes.
    pub labels: LinearizabilityResult,
    /// Effects on the VMs.
    pub effects: Vec<FaultEffectOnVm>,
    /// Violations of other guarantees, one message each.
    pub broken: Vec<String>,
    /// Checks that could not be made, a sentence each.
    pub open: Vec<String>,
}

/// Recovery of the cluster after a fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PostFaultRecoveryResult {
    /// Every VM was protected again so many milliseconds after the end of the fault.
    After(u64),
    /// Something was still wrong when the wait ended.
    Never(String),
    /// The run ended before.
    #[default]
    Unseen,
}

/// Effects of a fault on one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultEffectOnVm {
    /// Name of the VM.
    pub vm: String,
    /// Its effective protection. A migrating VM, for example, is not in lockstep at that moment.
    pub protection: LabGuestProtection,
    /// Why it had less protection than configured.
    #[serde(default, with = "stable_reason")]
    pub excuse: Option<String>,
    /// The fault targeted the VM or its node.
    pub hit: bool,
    /// Owners, as seen from outside.
    #[serde(default)]
    pub owners: SplitBrainCheck,
    /// Nodes that emitted its frames, in order. The first may predate the fault.
    #[serde(default)]
    pub stays: Vec<VmSighting>,
    /// Acknowledged requests that a client verifies; `None` if there is no such client.
    #[serde(default)]
    pub answers: Option<u64>,
    /// Lost acknowledged requests and flushed blocks, one message per kind.
    #[serde(default)]
    pub lost: Vec<String>,
    /// Linearizability of values that several clients write and read concurrently.
    #[serde(default)]
    pub order: LinearizabilityResult,
    /// Number of reboots.
    #[serde(default)]
    pub boots: u32,
    /// The fault or an operator justifies a reboot.
    #[serde(default)]
    pub may_boot: bool,
    /// Its longest outage; `None` if not measured.
    #[serde(default)]
    pub silence: Option<ObservedOutage>,
}

/// The result of a linearizability check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinearizabilityResult {
    /// Number of responses checked; 0 if there were no requests.
    pub answers: u64,
    /// Violations, one message per register.
    pub misfits: Vec<String>,
}

/// Owners of a VM, as seen from outside.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SplitBrainCheck {
    /// There was never more than one.
    One,
    /// There were two at once, with the times and nodes.
    Two(String),
    /// Not checked.
    #[default]
    Unseen,
}

/// The first sighting of a VM on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSighting {
    /// Its first sign of life there, in milliseconds.
    pub at_ms: u64,
    /// Name of the node.
    pub node: String,
}

/// A period without responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedOutage {
    /// The last answer before it, in milliseconds.
    pub at_ms: u64,
    /// Its length in milliseconds.
    pub ms: u64,
    /// Time in which the prober did not probe, in milliseconds. Only the rest counts against the VM.
    #[serde(default)]
    pub blind_ms: u64,
    /// Its phases in order, if the new owner recorded them.
    #[serde(default)]
    pub parts: Vec<OutagePhase>,
}

/// A phase of an outage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutagePhase {
    /// Name, such as `noticed`.
    pub name: String,
    /// Length in milliseconds.
    pub ms: u64,
}

/// Fixed reasons keep their original wording in JSON, because CI systems key on them.
mod stable_reason {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    /// Each reason as displayed, and as stored.
    const REASONS: [(&str, &str); 2] =
        [("it was migrating", "it was moving"), ("interrupted", "somebody wanted an end")];

    #[expect(clippy::ref_option, reason = "serde requires this signature")]
    pub(super) fn serialize<S: Serializer>(reason: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
        let known = REASONS.into_iter().find(|(shown, _)| reason.as_deref() == Some(*shown));
        known.map(|(_, stored)| stored).or(reason.as_deref()).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
        let reason = Option::<String>::deserialize(deserializer)?;
        let known = REASONS.into_iter().find(|(_, stored)| reason.as_deref() == Some(*stored));
        Ok(known.map(|(shown, _)| shown.to_owned()).or(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_reasons_keep_their_json_values() {
        let mut record = crate::fixtures::example_record();
        record.stopped = Some("interrupted".into());
        record.rounds[0].effects[0].excuse = Some("it was migrating".into());
        let json = serde_json::to_value(&record).unwrap();
        assert_eq!(json["stopped"], "somebody wanted an end");
        assert_eq!(json["rounds"][0]["effects"][0]["excuse"], "it was moving");
        assert_eq!(serde_json::from_value::<ChaosRunRecord>(json).unwrap(), record);
    }
}
