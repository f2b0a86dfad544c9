//! The milestones of this simulation.

use clap::ValueEnum;
use pollux_state::{ClusterState, Command, VmCommand, id::VmId};

use super::{
    guest::State,
    world::{Part, World},
};

/// A moment that many runs together have to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Milestone {
    /// A secondary lost its owner while there was no leader, and took over.
    TookOverWithoutLeader,
    /// A secondary took over while the owner's daemon slept.
    TookOverFromSleeper,
    /// A secondary took over, and the guest never ran there.
    TookOverInVain,
    /// A VM was started elsewhere while its owner lived, cut off from the log.
    RestartedBehindPartition,
    /// A move switched over while its source was cut off from the log.
    SwitchedOverBehindPartition,
    /// A daemon woke with a guest that ran, and another node had it.
    WokeToAnotherOwner,
    /// A guest in lockstep stood still because too much of its output waited.
    OutputWasFull,
    /// A succession was called off while the guest stood for it.
    CalledOffWhileStanding,
    /// A secondary took over from a successor that had become the owner, and not said yet that the guest ran.
    TookOverFromSuccessor,
}

impl World {
    /// An entry of the log was applied to the state `before`.
    pub(super) fn pass_milestones(&mut self, before: &ClusterState, command: &Command) {
        let Command::Vm(
            VmCommand::TakeOver { vm, .. } | VmCommand::Restart { vm, .. } | VmCommand::Switchover { vm, .. },
        ) = command
        else {
            return;
        };
        let Some(owner) = before.vms.get(vm).and_then(|vm| vm.phase.owner()) else { return };
        let host = &self.nodes[self.node_of(owner.node)];
        let asleep = host.daemon.as_ref().is_some_and(|daemon| daemon.stopped.is_some());
        let cut_off = host.daemon.is_some() && !host.linked;
        let taken_over = matches!(command, Command::Vm(VmCommand::TakeOver { .. }));
        let restarted = matches!(command, Command::Vm(VmCommand::Restart { .. }));
        let switched_over = matches!(command, Command::Vm(VmCommand::Switchover { .. }));
        for (reached, milestone) in [
            (taken_over && self.oracle.leaderless.contains(vm), Milestone::TookOverWithoutLeader),
            (taken_over && before.vms[vm].successor.is_some_and(|it| it.to == owner), Milestone::TookOverFromSuccessor),
            (taken_over && asleep, Milestone::TookOverFromSleeper),
            (restarted && cut_off, Milestone::RestartedBehindPartition),
            (switched_over && cut_off, Milestone::SwitchedOverBehindPartition),
        ] {
            if reached {
                self.milestones.reach(milestone);
            }
        }
    }

    /// A daemon goes on after it was stopped.
    pub(super) fn pass_milestones_awake(&mut self, node: usize) {
        let Some(daemon) = &self.nodes[node].daemon else { return };
        let anothers = |(vm, part): (&VmId, &Part)| {
            let owner = self.log.state.vms.get(vm).and_then(|vm| vm.phase.owner());
            let runs = part.machine.as_ref().is_some_and(|machine| machine.state == State::Runs);
            runs && owner.is_some_and(|owner| Some(owner) != daemon.life)
        };
        if daemon.parts.iter().any(anothers) {
            self.milestones.reach(Milestone::WokeToAnotherOwner);
        }
    }
}
