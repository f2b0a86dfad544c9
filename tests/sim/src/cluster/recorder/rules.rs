//! The rules that are checked on every state that a node applies, and on every frame that leaves a machine.

use std::{collections::btree_map::Entry, hash::Hash, time::Duration};

use pollux_raft::View;
use pollux_state::{
    ClusterState,
    id::{Generation, NodeId, Owner, VmId},
    level::SUCCESSORS_SINCE,
    vm::{Desired, Phase, Protection, StopCause, Vm},
};

use super::{
    super::{Milestone, troubles::Trouble},
    Frame, Inner, STATES_KEPT,
};

/// A host whose VMs are started elsewhere had a trouble at most so long ago. Some end before its daemon takes part again.
const TROUBLED: Duration = Duration::from_secs(10);
/// A trouble is alone if no other one lasted until so long ago, or longer: then its consequences are over.
const ALONE: Duration = Duration::from_secs(15);

impl Inner {
    pub(super) fn applied(&mut self, print: bool, host: &str, view: &View) -> Result<(), String> {
        let View { applied, state } = view;
        if self.applied.insert(host.to_owned(), *applied).is_some_and(|before| before > *applied) {
            return Err(format!("{host} went back to entry {applied}"));
        }
        match self.states.entry(*applied) {
            Entry::Occupied(known) if known.get() != state => {
                return Err(format!("{host} has another state than others at entry {applied}"));
            }
            Entry::Occupied(_) => {}
            Entry::Vacant(new) => {
                state.check().map_err(|violation| format!("entry {applied}: {violation}"))?;
                new.insert(state.clone());
            }
        }
        if self.states.len() > STATES_KEPT {
            self.states.pop_first();
        }
        if *applied > self.newest.applied {
            let before = std::mem::replace(&mut self.newest, view.clone());
            self.step(print, &before, view)?;
        }
        Ok(())
    }

    /// Checks the rules that must hold from one state to a later one, whatever lay between.
    fn step(&mut self, print: bool, before: &View, view: &View) -> Result<(), String> {
        let View { applied, state } = view;
        let before = &before.state;
        for (id, node) in &before.nodes {
            if state.nodes.get(id).is_some_and(|after| after.incarnation < node.incarnation) {
                return Err(format!("entry {applied}: {id} went back to an earlier life"));
            }
        }
        if state.level > before.level && state.vms.values().any(Vm::has_heir) {
            self.milestones.reach(Milestone::LevelRoseInLockstep);
        }
        for (id, volume) in
            state.volumes.iter().filter(|(id, it)| before.volumes.get(id).is_none_or(|old| old.set != it.set))
        {
            let places: Vec<String> =
                volume.set.iter().map(|replica| state.place_of_replica(volume, *replica)).collect();
            self.note(print, format!("entry {applied}: {id} is in sync in {}", places.join(", ")));
        }
        for (id, vm) in &state.vms {
            let old = before.vms.get(id);
            let (was, is) = (old.map(|old| (old.generation, old.phase.owner())), (vm.generation, vm.phase.owner()));
            if was.is_some_and(|was| was.0 > is.0) {
                return Err(format!("entry {applied}: the generation of {id} went back"));
            }
            // A generation has one owner for ever (rule 1).
            if let Some(owner) = is.1
                && *self.owners.entry((*id, is.0)).or_insert(owner) != owner
            {
                return Err(format!("entry {applied}: {id} has a second owner at {}", is.0));
            }
            if old.map(|old| (&old.phase, &old.pair)) != Some((&vm.phase, &vm.pair)) {
                let beside = vm.pair.as_ref().map_or_else(String::new, |pair| {
                    let what = if pair.protects { "protected by" } else { "copied to" };
                    format!(", {what} {}", pair.secondary)
                });
                let line = format!("{id} {} {}{beside}", vm.generation, vm.phase);
                line.hash(&mut self.trace);
                self.note(print, format!("entry {applied}: {line}"));
            }
            if old.is_some_and(|old| is_left_alone(before, old, state, vm))
                && self.troubles.none_since(self.now().saturating_sub(TROUBLED))
            {
                return Err(format!("rule 25: {id} has lost its secondary at entry {applied}, and nothing is broken"));
            }
            if let Some(old) = old.filter(|old| old.phase != vm.phase) {
                self.changes_hands(old, vm)?;
            }
        }
        Ok(())
    }

    fn changes_hands(&mut self, before: &Vm, after: &Vm) -> Result<(), String> {
        let Some(owner) = before.phase.owner() else { return Ok(()) };
        let heir = before.pair.as_ref().filter(|pair| pair.protects).map(|pair| pair.secondary);
        if heir.is_some() && after.phase.owner() == heir && !after.has_heir() {
            self.takes_over(owner);
        }
        // Since the guest was heard last: what silenced it may be long ago by now.
        let heard = self.last.get(&before.id).map_or(Duration::ZERO, |(_, at)| *at);
        let only = self.troubles.only(before.id, heard.saturating_sub(ALONE));
        let in_order = only.is_some_and(|(it, nodes)| it == Trouble::Restarts && nodes.contains(&owner.node));
        // Each change of an owner or of a pair that protects raises the generation by one: nothing else of that kind lay between.
        let at_once = after.generation.0 == before.generation.0 + 1;
        if at_once && only.is_some() && (heir.is_some() || in_order) {
            self.must_go_on.insert(before.id);
        }
        match after.phase {
            Phase::Stopped { cause: StopCause::HostLost(_) } => self.restarts(before.id, owner),
            Phase::Stopped { .. } | Phase::Running { .. } | Phase::Moving { .. } | Phase::Arriving { .. } => Ok(()),
        }
    }

    /// A second node takes a VM over from `owner`.
    fn takes_over(&mut self, owner: Owner) {
        self.seen.takeovers += 1;
        match self.troubles.lasting(owner.node) {
            Some(Trouble::Dies { led: true }) => self.milestones.reach(Milestone::TookOverInPlaceOfLeader),
            Some(Trouble::IsCutOff) => self.milestones.reach(Milestone::TookOverBehindPartition),
            Some(Trouble::Dies { led: false } | Trouble::Restarts | Trouble::Fails(_) | Trouble::SpoilsLog) | None => {}
        }
    }

    /// A VM is started elsewhere, in place of its owner's silent host.
    fn restarts(&mut self, vm: VmId, owner: Owner) -> Result<(), String> {
        self.seen.restarts += 1;
        match self.troubles.lasting(owner.node) {
            Some(Trouble::Dies { led: true }) => self.milestones.reach(Milestone::RestartedInPlaceOfLeader),
            Some(Trouble::IsCutOff) => self.milestones.reach(Milestone::RestartedBehindPartition),
            Some(Trouble::Dies { led: false } | Trouble::Restarts | Trouble::Fails(_) | Trouble::SpoilsLog) | None => {}
        }
        if !self.troubles.silenced(owner.node, self.now().saturating_sub(TROUBLED)) {
            return Err(format!("{vm} is started elsewhere, though nothing has happened to {}", owner.node));
        }
        Ok(())
    }

    pub(super) fn judge(&mut self, frame: &Frame) -> Result<(), String> {
        let Frame { vm, owner, generation, boot, counter } = *frame;
        let mut since = self.owners.range((vm, generation)..=(vm, Generation(u64::MAX)));
        if let Some(((_, at), other)) = since.find(|(_, other)| **other != owner) {
            return Err(format!(
                "rule 1: {owner} lets frames of {vm} out at {generation}, and it is {other}'s at {at}"
            ));
        }
        if let Some(known) = self.newest.state.vms.get(&vm)
            && known.generation > generation
            && known.phase.owner().is_none()
        {
            let (at, phase) = (known.generation, &known.phase);
            return Err(format!("rule 1: {owner} lets frames of {vm} out at {generation}, and at {at} it is {phase}"));
        }
        let Some((last, heard)) = self.last.get(&vm) else { return Ok(()) };
        if generation < last.generation || (generation == last.generation && owner != last.owner) {
            return Err(format!(
                "rule 1: {owner} lets frames of {vm} out at {generation} after {} did at {}",
                last.owner, last.generation
            ));
        }
        if self.must_go_on.remove(&vm) {
            if boot != last.boot {
                return Err(format!("one trouble alone had {vm} boot anew, though its guest was to go on"));
            }
            self.milestones.reach(Milestone::OutlivedOneTrouble);
        }
        if boot != last.boot {
            let owners = self.owners.range((vm, last.generation)..=(vm, generation));
            let nodes: Vec<NodeId> = owners.map(|(_, owner)| owner.node).collect();
            let protected = self.newest.state.vms.get(&vm).is_some_and(|vm| vm.protection != Protection::None);
            if !self.troubles.ends_guest(vm, &nodes, protected, *heard) {
                return Err(format!("{vm} boots anew, though nothing has happened to it since it was heard"));
            }
        }
        if boot < last.boot || (boot == last.boot && counter <= last.counter) {
            return Err(format!(
                "memory went back: {vm} in {owner} counts {counter} of boot {boot} after {} of boot {}",
                last.counter, last.boot
            ));
        }
        Ok(())
    }
}

/// True if a VM that is to run in lockstep has lost its secondary, although the log had a way to keep one.
fn is_left_alone(before: &ClusterState, old: &Vm, after: &ClusterState, new: &Vm) -> bool {
    let is_wanted = |vm: &Vm| vm.protection == Protection::Lockstep && vm.wanted() == Desired::Running;
    let Some(secondary) = old.rights().1.filter(|_| before.level >= SUCCESSORS_SINCE && !new.has_heir()) else {
        return false;
    };
    let has_to_go = before.unwanted_pair(old).is_some() || before.departs(old.id);
    let is_unfit = after.lacks_in_sync_on(&new.spec, secondary.node).is_some();
    is_wanted(old) && is_wanted(new) && old.protection_asked == new.protection_asked && !has_to_go && !is_unfit
}
