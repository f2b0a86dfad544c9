//! Affinity rules, node labels and HA settings. They change nothing by themselves; the leader and users act on them.

use alloc::{collections::BTreeSet, format, string::String};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    ha_settings::HaRestartOverrides,
    id::{NodeId, VmId},
    limits::{AFFINITY_ENTRIES_MAX, HA_OVERRIDE_MS_MAX, NAME_MAX},
    text_sanitizing::sanitize,
    vm::AffinityRules,
};

impl LogEntryApplier<'_> {
    pub(super) fn set_affinity(&mut self, id: VmId, placement: &AffinityRules) -> ApplyResult {
        self.check_affinity_rules(id, placement)?;
        self.vm_mut(id)?.placement = placement.clone();
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn check_affinity_rules(&self, id: VmId, placement: &AffinityRules) -> Result<(), Refusal> {
        let name = self.vm(id)?.spec.name.clone();
        placement.check()?;
        let AffinityRules { nodes, apart_from, together_with, .. } = placement;
        // A VM can be tied only to members that run VMs, so not to a witness.
        for node in nodes {
            self.host(*node)?;
        }
        for other in apart_from.union(together_with) {
            if *other == id {
                return Err(Refusal::invalid("placement", format!("VM {name} cannot be placed relative to itself")));
            }
            self.vm(*other)?;
        }
        Ok(())
    }

    pub(super) fn label_node(&mut self, id: NodeId, labels: &BTreeSet<String>) -> ApplyResult {
        self.node(id)?;
        check_labels(labels)?;
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.labels.clone_from(labels);
        }
        Ok(ApplyOutcome::Done)
    }

    /// Pauses automatic restarts on other nodes, or forces them even if many nodes are unresponsive (a "storm"). Both
    /// overrides expire, so a forgotten one does not stay in force.
    pub(super) fn set_ha_settings(&mut self, healing: HaRestartOverrides) -> ApplyResult {
        let at = self.proposal.at;
        let latest_end = healing.paused_until.max(healing.despite_storm_until);
        if latest_end > at.saturating_add(HA_OVERRIDE_MS_MAX) {
            let reason =
                format!("it can last at most {} hours, and expires automatically", HA_OVERRIDE_MS_MAX / 3_600_000);
            return Err(Refusal::invalid("healing", reason));
        }

        self.state.ha_overrides = healing;

        let minutes = |until: u64| until.saturating_sub(at).div_ceil(60_000);
        let text = if healing.paused_until > at {
            format!("automatic restarts on other nodes are paused for {} min", minutes(healing.paused_until))
        } else if healing.despite_storm_until > at {
            let time = minutes(healing.despite_storm_until);
            format!("for {time} min, VMs are restarted elsewhere no matter how many nodes are unresponsive")
        } else {
            "VMs of failed hosts are restarted elsewhere automatically".into()
        };
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }
}

impl AffinityRules {
    /// Checks everything that does not depend on the state.
    ///
    /// # Errors
    /// The first mistake.
    pub fn check(&self) -> Result<(), Refusal> {
        let Self { nodes, labels, apart_from, together_with } = self;
        let counts = [nodes.len(), labels.len(), apart_from.len(), together_with.len()];
        if counts.iter().any(|count| *count > AFFINITY_ENTRIES_MAX) {
            let why = format!("it has more than {AFFINITY_ENTRIES_MAX} entries of one kind");
            return Err(Refusal::invalid("placement", why));
        }
        check_labels(labels)?;
        if !apart_from.is_disjoint(together_with) {
            return Err(Refusal::invalid("placement", "a VM cannot be both together with another and apart from it"));
        }
        Ok(())
    }
}

/// Labels must be usable as plain command-line arguments.
fn check_labels(labels: &BTreeSet<String>) -> Result<(), Refusal> {
    if labels.len() > AFFINITY_ENTRIES_MAX {
        return Err(Refusal::invalid("label", format!("there are more than {AFFINITY_ENTRIES_MAX}")));
    }
    labels.iter().try_for_each(|label| check_label("label", label))
}

pub(super) fn check_label(field: &'static str, label: &str) -> Result<(), Refusal> {
    let allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.:/".contains(letter);
    if (1..=NAME_MAX).contains(&label.len()) && label.chars().all(allowed) {
        return Ok(());
    }
    let reason =
        format!("{:?} is not valid: use 1 to {NAME_MAX} letters, digits and any of - _ . : /", sanitize(label));
    Err(Refusal::invalid(field, reason))
}
