//! Coverage milestones of the protocol simulation.

use clap::ValueEnum;
use pollux_state::{ClusterState, Command, VmCommand, id::VmId, vm::VmOwnershipPhase};

use super::world::{ProtocolSimWorld, SimVmActor};

/// A situation that at least one of many runs must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ProtocolSimMilestone {
    /// A secondary lost its owner while there was no leader, and took over.
    TookOverWithoutLeader,
    /// A secondary took over while the owner's daemon was frozen.
    TookOverFromSleeper,
    /// A secondary took over, and the guest never ran there.
    TookOverInVain,
    /// A VM was started elsewhere while its owner lived, cut off from the log.
    RestartedBehindPartition,
    /// A migration switched over while its source had no quorum.
    SwitchedOverBehindPartition,
    /// A daemon resumed with a running guest that another node owned.
    WokeToAnotherOwner,
    /// A lockstep guest stalled because too much output was held.
    OutputWasFull,
    /// A succession was aborted while the guest was paused for it.
    CalledOffWhileStanding,
    /// A secondary took over from a successor that had become the owner, and not said yet that the guest ran.
    TookOverFromSuccessor,
    /// A guest that was rescued on its migration's target resumed there.
    ResumedOnTarget,
}

impl ProtocolSimWorld {
    /// An entry of the log was applied to the state `before`.
    pub(super) fn note_milestones(&mut self, before: &ClusterState, command: &Command) {
        use VmCommand::{RestartElsewhere, ResumeKeptGuest, Switchover, TakeOver};
        if let Command::Vm(ResumeKeptGuest { vm, .. }) = command
            && before.vms.get(vm).is_some_and(|vm| matches!(vm.phase, VmOwnershipPhase::SwitchedOver { .. }))
        {
            self.outcome.milestones.reach(ProtocolSimMilestone::ResumedOnTarget);
        }
        let Command::Vm(TakeOver { vm, .. } | RestartElsewhere { vm, .. } | Switchover { vm, .. }) = command else {
            return;
        };
        let Some(owner) = before.vms.get(vm).and_then(|vm| vm.phase.owner()) else { return };
        let host = &self.nodes[self.node_index(owner.node)];
        let frozen = host.daemon.as_ref().is_some_and(|daemon| daemon.stopped.is_some());
        let cut_off = host.daemon.is_some() && !host.has_quorum;
        let taken_over = matches!(command, Command::Vm(TakeOver { .. }));
        let restarted = matches!(command, Command::Vm(RestartElsewhere { .. }));
        let switched_over = matches!(command, Command::Vm(Switchover { .. }));
        let was_successor = before.vms[vm].successor.is_some_and(|successor| successor.to == owner);
        for (reached, milestone) in [
            (taken_over && self.oracle.leaderless.contains(vm), ProtocolSimMilestone::TookOverWithoutLeader),
            (taken_over && was_successor, ProtocolSimMilestone::TookOverFromSuccessor),
            (taken_over && frozen, ProtocolSimMilestone::TookOverFromSleeper),
            (restarted && cut_off, ProtocolSimMilestone::RestartedBehindPartition),
            (switched_over && cut_off, ProtocolSimMilestone::SwitchedOverBehindPartition),
        ] {
            if reached {
                self.outcome.milestones.reach(milestone);
            }
        }
    }

    /// Called when a stopped daemon resumes.
    pub(super) fn note_wake_milestones(&mut self, node: usize) {
        let Some(daemon) = &self.nodes[node].daemon else { return };
        let owned_elsewhere = |(vm, actor): (&VmId, &SimVmActor)| {
            let owner = self.log.state.vms.get(vm).and_then(|vm| vm.phase.owner());
            let runs = actor.machine.as_ref().is_some_and(|machine| machine.is_running());
            runs && owner.is_some_and(|owner| Some(owner) != daemon.identity)
        };
        if daemon.actors.iter().any(owned_elsewhere) {
            self.outcome.milestones.reach(ProtocolSimMilestone::WokeToAnotherOwner);
        }
    }
}
