//! Tracks outages, from the entry that fails a VM over until its guest sends traffic on the new node.
//!
//! ```text
//!   TakeOver, RestartElsewhere ---> outage ---> EndOutage         the last failover of its kind, unless the old owner
//!                                     |                           handed the VM over
//!                                     '-------> (anything else)   discarded: the guest exited, a user stopped it, or
//!                                                                 its new owner was lost
//! ```

use alloc::{collections::BTreeSet, format};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    ClusterState,
    command::{ApplyOutcome, Refusal},
    failover_history::{CompletedFailover, FailoverKind, OutageBreakdown, PendingFailover},
    feature_level::{FAILOVERS_SINCE, STORAGE_UNPROTECTED_TIME_SINCE, UNPROTECTED_TIME_SINCE},
    id::VmId,
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase, VmStopCause},
    volume::Volume,
};

impl ClusterState {
    /// True if the VM runs without the protection that its user wants.
    #[must_use]
    pub fn is_unprotected(&self, vm: &Vm) -> bool {
        vm.is_at_risk() || self.restart_blocker(vm).is_some()
    }

    /// A volume of a running VM with restart protection that is on one node only, or in sync only on the VM's own. Such
    /// a volume could keep the VM from restarting elsewhere after a host failure.
    #[must_use]
    pub fn restart_blocker(&self, vm: &Vm) -> Option<&Volume> {
        if vm.protection != Protection::Restart || vm.desired != DesiredVmState::Running {
            return None;
        }
        let owner = vm.phase.owner()?;

        self.volumes_of(&vm.spec).filter(|volume| self.shared_pool_of(volume).is_none()).find(|volume| {
            let node_of = |replica: &_| self.node_of_replica(volume, *replica);
            let is_on_one_node =
                volume.replicas.keys().all(|replica| node_of(replica) == node_of(&volume.authoritative_replica));
            is_on_one_node || volume.in_sync.iter().all(|replica| node_of(replica) == Some(owner.node))
        })
    }

    /// True while the failover can still complete. It completes when `outage.to`, the daemon that took the VM over or
    /// is to restart it, has seen output from the guest.
    fn is_outage_open(&self, id: VmId, outage: &PendingFailover) -> bool {
        let Some(vm) = self.vms.get(&id).filter(|vm| vm.desired == DesiredVmState::Running) else { return false };
        let ongoing = match &vm.phase {
            // It has not started yet, or the first start failed.
            VmOwnershipPhase::Stopped { cause: VmStopCause::HostLost(_) | VmStopCause::StartFailed(_) } => {
                outage.kind == FailoverKind::Restart && vm.home == outage.to.node
            }
            VmOwnershipPhase::Stopped { .. } => false,
            VmOwnershipPhase::Running { .. }
            | VmOwnershipPhase::Migrating { .. }
            | VmOwnershipPhase::SwitchedOver { .. } => vm.phase.owner() == Some(outage.to),
        };
        ongoing && self.is_current_incarnation(outage.to)
    }
}

impl LogEntryApplier<'_> {
    /// Records that another node now owns the VM, or will start it.
    pub(super) fn begin_outage(&mut self, id: VmId, outage: PendingFailover) {
        if self.state.level >= FAILOVERS_SINCE {
            self.state.failovers.outages.insert(id, outage);
        }
    }

    /// The new owner has seen output from its guest. This ends the outage that began with a failover. `breakdown`
    /// splits its duration into stages.
    pub(super) fn end_outage(&mut self, id: VmId, breakdown: OutageBreakdown) -> ApplyResult {
        let by = self.proposal.proposer;
        let at = self.proposal.at;
        let vm = self.vm(id)?;
        let is_owner = vm.phase.owner().is_some_and(|owner| owner.node == by);
        let outage = match self.state.failovers.outages.get(&id) {
            Some(outage) if is_owner => *outage,
            Some(_) | None => return Err(Refusal::wrong_phase(vm, "it has no pending failover to that node")),
        };

        let name = vm.spec.name.clone();
        self.state.failovers.outages.remove(&id);
        let text = format!("VM {name} was unavailable for {} ms: {breakdown}", breakdown.total_ms());
        self.record_event(EventSubject { node: Some(by), vm: Some(id), ..EventSubject::default() }, text);

        // A graceful handover proves nothing about a real failure. Only a real failure has to be noticed, so a handover
        // has no `detection_ms`.
        if breakdown.detection_ms.is_some() {
            let failover = Some(CompletedFailover { vm: name, from: outage.from, to: by, at, breakdown });
            match outage.kind {
                FailoverKind::Lockstep => self.state.failovers.lockstep = failover,
                FailoverKind::Restart => self.state.failovers.restart = failover,
            }
        }
        Ok(ApplyOutcome::Done)
    }

    /// Updates the time that these VMs have spent unprotected.
    pub(super) fn update_unprotected_time(&mut self, vms: &BTreeSet<VmId>) {
        let state = &mut *self.state;
        // Older daemons do not track this time, and every node must compute the same state.
        if state.level < UNPROTECTED_TIME_SINCE {
            return;
        }
        for id in vms {
            let Some(vm) = state.vms.get(id) else { continue };
            // From this level on, a VM also counts as unprotected while its volumes would prevent a restart elsewhere.
            let at_risk =
                if state.level >= STORAGE_UNPROTECTED_TIME_SINCE { state.is_unprotected(vm) } else { vm.is_at_risk() };
            // A VM that is borrowed for a change counts as changed, and would be examined for ever.
            if at_risk != vm.unprotected_time.since.is_some()
                && let Some(vm) = state.vms.get_mut(id)
            {
                vm.unprotected_time.update(at_risk, self.proposal.at);
            }
        }
    }

    /// Discards the outages of these VMs whose failover can no longer complete.
    pub(super) fn prune_outages(&mut self, vms: &BTreeSet<VmId>) {
        for id in vms {
            if self.state.failovers.outages.get(id).is_some_and(|outage| !self.state.is_outage_open(*id, outage)) {
                self.state.failovers.outages.remove(id);
            }
        }
    }
}
