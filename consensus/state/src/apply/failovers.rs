//! Outages, from the entry that gives a VM to another node until its guest is heard from there.
//!
//! ```text
//!   TakeOver, Restart ---> outage ---> Survived          the last failover of its kind, unless the old owner handed the VM over
//!                            '-------> (anything else)   the guest ended, a user stopped it, its new owner was lost: forgotten
//! ```

use alloc::{format, vec::Vec};

use super::{About, Step};
use crate::{
    ClusterState,
    command::{Outcome, Refusal},
    failover::{Failover, FailoverKind, Outage, OutageParts},
    id::VmId,
    level::{EXPOSURE_SINCE, FAILOVERS_SINCE, STORAGE_EXPOSURE_SINCE},
    vm::{Desired, Phase, Protection, StopCause, Vm},
    volume::Volume,
};

impl ClusterState {
    /// True if the VM runs without the protection that its user wants.
    #[must_use]
    pub fn is_unprotected(&self, vm: &Vm) -> bool {
        vm.is_at_risk() || self.prevents_restart(vm).is_some()
    }

    /// A volume of a running VM with restart protection that is on one node only, or in sync only on the VM's own.
    #[must_use]
    pub fn prevents_restart(&self, vm: &Vm) -> Option<&Volume> {
        let host =
            vm.phase.owner().filter(|_| vm.protection == Protection::Restart && vm.desired == Desired::Running)?;
        vm.spec.disks.iter().filter_map(|disk| self.volumes.get(&disk.volume)).find(|volume| {
            let node = |replica: &_| self.node_of_replica(volume, *replica);
            volume.replicas.keys().all(|replica| node(replica) == node(&volume.authority))
                || volume.set.iter().all(|replica| node(replica) == Some(host.node))
        })
    }

    /// True while the outage may still end as it was meant to.
    fn is_out(&self, id: VmId, outage: &Outage) -> bool {
        let Some(vm) = self.vms.get(&id).filter(|vm| vm.desired == Desired::Running) else { return false };
        let goes_on = match &vm.phase {
            // It has yet to be started, or could not be at first.
            Phase::Stopped { cause: StopCause::HostLost(_) | StopCause::StartFailed(_) } => {
                outage.kind == FailoverKind::Restart && vm.home == outage.to.node
            }
            Phase::Stopped { .. } => false,
            Phase::Running { .. } | Phase::Moving { .. } | Phase::Arriving { .. } => {
                vm.phase.owner() == Some(outage.to)
            }
        };
        goes_on && self.lives(outage.to)
    }
}

impl Step<'_> {
    /// Another node has the VM from here on, or is to start it.
    pub(super) fn begin_outage(&mut self, id: VmId, outage: Outage) {
        if self.state.level >= FAILOVERS_SINCE {
            self.state.failovers.outages.insert(id, outage);
        }
    }

    /// The new owner has heard its guest.
    pub(super) fn survived(&mut self, id: VmId, parts: OutageParts) -> Result<Outcome, Refusal> {
        let (by, at) = (self.proposal.by, self.proposal.at);
        let vm = self.vm(id)?;
        let owns = vm.phase.owner().is_some_and(|owner| owner.node == by);
        let Some(outage) = self.state.failovers.outages.get(&id).copied().filter(|_| owns) else {
            return Err(Refusal::wrong_phase(vm, "no outage of it ends there"));
        };
        let name = vm.spec.name.clone();
        self.state.failovers.outages.remove(&id);
        self.event(
            About { node: Some(by), vm: Some(id), ..About::default() },
            format!("VM {name} was out for {} ms: {parts}", parts.total_ms()),
        );
        // An owner that could hand it over proves nothing about one that cannot.
        if parts.noticed_ms.is_some() {
            let failover = Some(Failover { vm: name, from: outage.from, to: by, at, parts });
            match outage.kind {
                FailoverKind::Lockstep => self.state.failovers.lockstep = failover,
                FailoverKind::Restart => self.state.failovers.restart = failover,
            }
        }
        Ok(Outcome::Done)
    }

    /// Begins and ends the gaps in the protection of VMs.
    pub(super) fn count_exposure(&mut self) {
        if self.state.level >= EXPOSURE_SINCE {
            let state = &*self.state;
            let judge = |vm: &Vm| {
                if state.level >= STORAGE_EXPOSURE_SINCE { state.is_unprotected(vm) } else { vm.is_at_risk() }
            };
            let at_risk: Vec<bool> = state.vms.values().map(judge).collect();
            for (vm, at_risk) in self.state.vms.values_mut().zip(at_risk) {
                vm.exposure.follow(at_risk, self.proposal.at);
            }
        }
    }

    /// Forgets outages that cannot end as they were meant to any more.
    pub(super) fn forget_outages(&mut self) {
        let outages = &self.state.failovers.outages;
        let over = outages.iter().filter(|(id, outage)| !self.state.is_out(**id, outage)).map(|(id, _)| *id);
        for id in over.collect::<Vec<_>>() {
            self.state.failovers.outages.remove(&id);
        }
    }
}
