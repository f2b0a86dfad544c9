//! Placement wishes: which nodes accept VMs, and where a VM may run. They change nothing by themselves; the leader and
//! users act on them.

use alloc::{collections::BTreeSet, format, string::String};

use super::{About, Step};
use crate::{
    command::{Outcome, Refusal},
    healing::Healing,
    id::{NodeId, VmId},
    limits::{HEALING_MS_MAX, NAME_MAX, WISHES_MAX},
    text::plain,
    vm::Placement,
};

impl Step<'_> {
    pub(super) fn place_vm(&mut self, id: VmId, placement: &Placement) -> Result<Outcome, Refusal> {
        self.check_affinity_rules(id, placement)?;
        self.vm_mut(id)?.placement = placement.clone();
        Ok(Outcome::Done)
    }

    pub(super) fn check_affinity_rules(&self, id: VmId, placement: &Placement) -> Result<(), Refusal> {
        let name = self.vm(id)?.spec.name.clone();
        placement.check()?;
        let Placement { nodes, apart_from, together_with, .. } = placement;
        nodes.iter().try_for_each(|node| self.host(*node).map(drop))?;
        for other in apart_from.union(together_with) {
            if *other == id {
                return Err(Refusal::invalid("placement", format!("VM {name} cannot be placed relative to itself")));
            }
            self.vm(*other)?;
        }
        Ok(())
    }

    pub(super) fn label_node(&mut self, id: NodeId, labels: &BTreeSet<String>) -> Result<Outcome, Refusal> {
        self.node(id)?;
        check_labels(labels)?;
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.labels.clone_from(labels);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn set_healing(&mut self, healing: Healing) -> Result<Outcome, Refusal> {
        let at = self.proposal.at;
        let last = healing.paused_until.max(healing.despite_storm_until);
        if last > at.saturating_add(HEALING_MS_MAX) {
            let why = format!("it lasts for {} hours at most, and ends by itself", HEALING_MS_MAX / 3_600_000);
            return Err(Refusal::invalid("healing", why));
        }
        self.state.healing = healing;
        let minutes = |until: u64| until.saturating_sub(at).div_ceil(60_000);
        let text = if healing.paused_until > at {
            format!("for {} min no VM is started elsewhere by itself", minutes(healing.paused_until))
        } else if healing.despite_storm_until > at {
            let time = minutes(healing.despite_storm_until);
            format!("for {time} min VMs are started elsewhere however many nodes are silent")
        } else {
            "VMs of dead hosts are started elsewhere by themselves".into()
        };
        self.event(About::default(), text);
        Ok(Outcome::Done)
    }
}

impl Placement {
    /// Checks everything that does not depend on the state.
    ///
    /// # Errors
    /// The first mistake.
    pub fn check(&self) -> Result<(), Refusal> {
        let Self { nodes, labels, apart_from, together_with } = self;
        let most = [nodes.len(), labels.len(), apart_from.len(), together_with.len()].into_iter().max();
        if most > Some(WISHES_MAX) {
            return Err(Refusal::invalid("placement", format!("it names more than {WISHES_MAX} of a kind")));
        }
        check_labels(labels)?;
        if !apart_from.is_disjoint(together_with) {
            return Err(Refusal::invalid("placement", "a VM cannot be both together with another and apart from it"));
        }
        Ok(())
    }
}

/// Labels are words that fit into a command line.
fn check_labels(labels: &BTreeSet<String>) -> Result<(), Refusal> {
    if labels.len() > WISHES_MAX {
        return Err(Refusal::invalid("label", format!("there are more than {WISHES_MAX}")));
    }
    let fits = |label: &str| {
        let allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.:/".contains(letter);
        (1..=NAME_MAX).contains(&label.len()) && label.chars().all(allowed)
    };
    match labels.iter().find(|label| !fits(label)) {
        Some(bad) => {
            let why = format!("{:?} is none: 1 to {NAME_MAX} letters, digits and any of - _ . : /", plain(bad));
            Err(Refusal::invalid("label", why))
        }
        None => Ok(()),
    }
}
