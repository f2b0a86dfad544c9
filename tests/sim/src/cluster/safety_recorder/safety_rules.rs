//! The rules that are checked on every state that a node applies, and on every frame that leaves a machine.

use std::{collections::btree_map::Entry, hash::Hash, time::Duration};

use pollux_raft::AppliedState;
use pollux_state::{
    ClusterState,
    feature_level::SUCCESSORS_SINCE,
    id::{Generation, NodeId, Owner, VmId},
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase, VmStopCause},
};

use super::{
    super::{ClusterSimMilestone, disruption_history::SimDisruptionKind},
    STATES_KEPT, SafetyRecorderState, SimReleasedNicFrame,
};

/// An HA restart needs a disruption of the host within this window. Some end before its daemon has rejoined.
const RESTART_CAUSE_WINDOW: Duration = Duration::from_secs(10);
/// A disruption counts as single if all others ended at least this long before, so that their effects are over.
const ISOLATION_WINDOW: Duration = Duration::from_secs(15);

impl SafetyRecorderState {
    pub(super) fn applied(&mut self, print: bool, host: &str, view: &AppliedState) -> Result<(), String> {
        let AppliedState { applied, state } = view;
        if self.applied.insert(host.to_owned(), *applied).is_some_and(|before| before > *applied) {
            return Err(format!("{host} went back to entry {applied}"));
        }
        match self.states.entry(*applied) {
            Entry::Occupied(known) if known.get() != state => {
                return Err(format!("{host} diverges from other nodes at entry {applied}"));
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
            self.check_transition(print, &before, view)?;
        }
        Ok(())
    }

    /// Checks the rules that must hold from one state to a later one, whatever lay between.
    fn check_transition(&mut self, print: bool, before: &AppliedState, view: &AppliedState) -> Result<(), String> {
        let AppliedState { applied, state } = view;
        let before = &before.state;
        for (id, node) in before.nodes.iter() {
            if state.nodes.get(id).is_some_and(|after| after.incarnation < node.incarnation) {
                return Err(format!("entry {applied}: {id} went back to an earlier incarnation"));
            }
        }
        if state.level > before.level && state.vms.values().any(Vm::has_synced_secondary) {
            self.outcome.milestones.reach(ClusterSimMilestone::LevelRoseInLockstep);
        }
        for (id, volume) in state
            .volumes
            .iter()
            .filter(|(id, volume)| before.volumes.get(id).is_none_or(|old| old.in_sync != volume.in_sync))
        {
            let pools: Vec<String> =
                volume.in_sync.iter().map(|replica| state.replica_location(volume, *replica)).collect();
            self.note(print, format!("entry {applied}: {id} is in sync in {}", pools.join(", ")));
        }
        for (id, vm) in state.vms.iter() {
            let old = before.vms.get(id);
            let was = old.map(|old| (old.generation, old.phase.owner()));
            let is = (vm.generation, vm.phase.owner());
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
                let pair_text = vm.pair.as_ref().map_or_else(String::new, |pair| {
                    let what = if pair.is_protecting { "protected by" } else { "copied to" };
                    format!(", {what} {}", pair.secondary)
                });
                let line = format!("{id} {} {}{pair_text}", vm.generation, vm.phase);
                line.hash(&mut self.trace);
                self.note(print, format!("entry {applied}: {line}"));
            }
            if old.is_some_and(|old| lost_secondary_needlessly(before, old, state, vm))
                && self.disruptions.none_since(self.last_frame(*id).saturating_sub(RESTART_CAUSE_WINDOW))
            {
                return Err(format!("rule 25: {id} has lost its secondary at entry {applied}, and nothing is broken"));
            }
            if let Some(old) = old.filter(|old| old.phase != vm.phase) {
                self.on_phase_change(old, vm)?;
            }
        }
        Ok(())
    }

    /// The time of a guest's last frame. Causes are looked for from then on: that of an outage may be long past.
    fn last_frame(&self, vm: VmId) -> Duration {
        self.last.get(&vm).map_or(Duration::ZERO, |(_, at)| *at)
    }

    fn on_phase_change(&mut self, before: &Vm, after: &Vm) -> Result<(), String> {
        let Some(owner) = before.phase.owner() else { return Ok(()) };
        let secondary = before.pair.as_ref().filter(|pair| pair.is_protecting).map(|pair| pair.secondary);
        if secondary.is_some() && after.phase.owner() == secondary && !after.has_synced_secondary() {
            self.on_takeover(owner);
        }
        let only = self.disruptions.single(before.id, self.last_frame(before.id).saturating_sub(ISOLATION_WINDOW));
        let graceful =
            only.is_some_and(|(kind, nodes)| kind == SimDisruptionKind::Restart && nodes.contains(&owner.node));
        // Each change of an owner or of a pair that protects raises the generation by one: nothing else of that kind lay between.
        let consecutive = after.generation.0 == before.generation.0 + 1;
        if consecutive && only.is_some() && (secondary.is_some() || graceful) {
            self.must_survive.insert(before.id);
        }
        let is_host_lost = matches!(after.phase, VmOwnershipPhase::Stopped { cause: VmStopCause::HostLost(_) });
        if is_host_lost { self.on_restart(before.id, owner) } else { Ok(()) }
    }

    /// A secondary takes a VM over from `owner`.
    fn on_takeover(&mut self, owner: Owner) {
        use ClusterSimMilestone::{TookOverBehindPartition, TookOverInPlaceOfLeader};
        self.outcome.takeovers += 1;
        self.note_failover(owner, TookOverInPlaceOfLeader, TookOverBehindPartition);
    }

    /// Reaches a milestone if a failover's former `owner` crashed as the leader, or is partitioned.
    fn note_failover(&mut self, owner: Owner, leader_crashed: ClusterSimMilestone, partitioned: ClusterSimMilestone) {
        let disruption = self.disruptions.current(owner.node);
        if disruption == Some(SimDisruptionKind::Crash { was_leader: true }) {
            self.outcome.milestones.reach(leader_crashed);
        } else if disruption == Some(SimDisruptionKind::Partition) {
            self.outcome.milestones.reach(partitioned);
        }
    }

    /// A VM is restarted elsewhere because its host is unresponsive.
    fn on_restart(&mut self, vm: VmId, owner: Owner) -> Result<(), String> {
        use ClusterSimMilestone::{RestartedBehindPartition, RestartedInPlaceOfLeader};
        self.outcome.restarts += 1;
        self.note_failover(owner, RestartedInPlaceOfLeader, RestartedBehindPartition);
        if !self.disruptions.was_unreachable(owner.node, self.now().saturating_sub(RESTART_CAUSE_WINDOW)) {
            return Err(format!("{vm} is started elsewhere, though nothing has happened to {}", owner.node));
        }
        Ok(())
    }

    pub(super) fn check_frame(&mut self, frame: &SimReleasedNicFrame) -> Result<(), String> {
        let SimReleasedNicFrame { vm, owner, generation, boot, counter } = *frame;
        let mut since = self.owners.range((vm, generation)..=(vm, Generation(u64::MAX)));
        if let Some(((_, at), other)) = since.find(|(_, other)| **other != owner) {
            return Err(format!("rule 1: {owner} sent frames of {vm} at {generation}, but {other} owns it at {at}"));
        }
        if let Some(known) = self.newest.state.vms.get(&vm)
            && known.generation > generation
            && known.phase.owner().is_none()
        {
            let at = known.generation;
            let phase = &known.phase;
            return Err(format!("rule 1: {owner} sent frames of {vm} at {generation}, but at {at} it is {phase}"));
        }
        let Some((last, last_seen)) = self.last.get(&vm) else { return Ok(()) };
        if generation < last.generation || (generation == last.generation && owner != last.owner) {
            return Err(format!(
                "rule 1: {owner} sent frames of {vm} at {generation} after {} did at {}",
                last.owner, last.generation
            ));
        }
        if self.must_survive.remove(&vm) {
            if boot != last.boot {
                return Err(format!("{vm} rebooted after a single disruption that its guest should survive"));
            }
            self.outcome.milestones.reach(ClusterSimMilestone::OutlivedOneTrouble);
        }
        if boot != last.boot {
            let owners = self.owners.range((vm, last.generation)..=(vm, generation));
            let nodes: Vec<NodeId> = owners.map(|(_, owner)| owner.node).collect();
            let protected = self.newest.state.vms.get(&vm).is_some_and(|vm| vm.protection != Protection::None);
            if !self.disruptions.explains_reboot(vm, &nodes, protected, *last_seen) {
                return Err(format!(
                    "{vm} rebooted without cause, though nothing has happened to it since its last frame"
                ));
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
fn lost_secondary_needlessly(before: &ClusterState, old: &Vm, after: &ClusterState, new: &Vm) -> bool {
    let is_wanted =
        |vm: &Vm| vm.protection == Protection::Lockstep && vm.effective_desired() == DesiredVmState::Running;
    let is_lost = before.level >= SUCCESSORS_SINCE && !new.has_synced_secondary();
    let Some(secondary) = old.owner_and_secondary().1.filter(|_| is_lost) else { return false };
    let has_to_go = before.unwanted_pair(old).is_some() || before.awaits_unpairing(old.id);
    let is_unfit = after.unsynced_volume_on(&new.spec, secondary.node).is_some();
    is_wanted(old)
        && is_wanted(new)
        && old.protection_requested_at == new.protection_requested_at
        && !has_to_go
        && !is_unfit
}
