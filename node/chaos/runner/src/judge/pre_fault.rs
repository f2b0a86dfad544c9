//! Each guest's node and protection just before a fault, and the effects that the fault is allowed to have. Pure.

use pollux_state::chaos::FaultKind;

use crate::{
    cluster_status::cli_json::{Secondary, Vm},
    judge::operator_actions::OperatorImpact,
    lab::guest_definitions::{LabGuestProtection, LabVmDefinition},
};

/// The state of one guest just before a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreFaultGuestState {
    /// The node that ran it; empty: none did.
    pub node: String,
    /// The wanted protection, which an operator may have changed for a while.
    pub protection: LabGuestProtection,
    /// Its lockstep secondary was fully synced and could take over.
    pub paired: bool,
}

impl PreFaultGuestState {
    /// The state of each of these guests, in order.
    #[must_use]
    pub fn all(guests: &[LabVmDefinition], vms: &[Vm]) -> Vec<Self> {
        let missing = Vm::default();
        let state_of = |guest: &LabVmDefinition| {
            let vm = vms.iter().find(|vm| vm.name == guest.name);
            Self::from_vm(vm.unwrap_or(&missing))
        };
        guests.iter().map(state_of).collect()
    }

    /// The state of one VM.
    #[must_use]
    pub fn from_vm(vm: &Vm) -> Self {
        let protection =
            LabGuestProtection::ALL.into_iter().find(|mode| mode.as_str() == vm.protection).unwrap_or_default();
        // A secondary that is leaving without a successor may go at any moment.
        let stays = |secondary: &Secondary| secondary.protects && (!secondary.leaves || secondary.successor.is_some());
        Self { node: vm.node.clone().unwrap_or_default(), protection, paired: vm.secondary.as_ref().is_some_and(stays) }
    }

    /// The protection that it had all the time, and the reason why that was less than wanted.
    #[must_use]
    pub fn effective_protection(&self, impact: OperatorImpact) -> (LabGuestProtection, Option<&'static str>) {
        use LabGuestProtection::{Lockstep, Restart};

        let OperatorImpact { restarts, migrates, moves_replica, reprotects, .. } = impact;
        let reprotects = reprotects || moves_replica;
        match self.protection {
            _ if restarts => (LabGuestProtection::None, Some("an operator restarted it")),
            Lockstep if self.can_fail_over(impact) => (Lockstep, None),
            Lockstep if migrates && reprotects => (Restart, Some("its protection was changing")),
            Lockstep if migrates => (Restart, Some("it was migrating")),
            Lockstep | Restart if reprotects => (LabGuestProtection::None, Some("its protection was changing")),
            Lockstep => (Restart, Some("it was not protected yet")),
            Restart | LabGuestProtection::None => (self.protection, None),
        }
    }

    /// True if this fault kind or an operator justifies a reboot. `is_hit`: the fault targeted the VM or its node.
    #[must_use]
    pub fn may_boot(&self, kind: FaultKind, is_hit: bool, impact: OperatorImpact) -> bool {
        let OperatorImpact { restarts, migrates, moves_replica, reprotects, .. } = impact;
        // A migrating VM may have been on any node, including the one that was hit.
        let was_there = is_hit || migrates;
        // Only these are started elsewhere while their host may live.
        let is_started_elsewhere = self.protection != LabGuestProtection::None || reprotects || moves_replica;
        let boots = match kind {
            FaultKind::Kill | FaultKind::Reset => was_there,
            // The fault was done to the VM itself.
            FaultKind::KillVm => is_hit,
            FaultKind::Pause | FaultKind::Cut => was_there && is_started_elsewhere,
            // A daemon that restarts or crashes leaves its guests to the next one.
            FaultKind::Restart
            | FaultKind::Crash
            | FaultKind::Slow
            | FaultKind::Lose
            | FaultKind::Full
            | FaultKind::IoError
            | FaultKind::IoSlow
            | FaultKind::Clock => false,
        };
        restarts || (boots && !self.can_fail_over(impact))
    }

    /// True if its secondary would take over.
    #[must_use]
    pub fn can_fail_over(&self, impact: OperatorImpact) -> bool {
        self.paired && !impact.reprotects
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fixtures::healthy_cluster, lab::guest_definitions::GUESTS};

    #[test]
    fn only_synced_secondary_counts_as_paired() {
        let paired = |mutate: fn(&mut Vm)| {
            let mut vms = healthy_cluster().vms;
            mutate(&mut vms[0]);
            PreFaultGuestState::all(&GUESTS, &vms)[0].paired
        };
        assert!(paired(|_| ()));
        assert!(!paired(|vm| vm.secondary = None));
        assert!(!paired(|vm| vm.secondary = Some(crate::cluster_status::cli_json::secondary_on("n2".into()))));
        assert!(paired(|vm| vm.operation = Some("a move".into())));
        assert!(!paired(|vm| vm.secondary.iter_mut().for_each(|secondary| secondary.leaves = true)));
        let all = PreFaultGuestState::all(&GUESTS, &healthy_cluster().vms);
        assert_eq!(
            all[1],
            PreFaultGuestState { node: "n2".into(), protection: LabGuestProtection::Restart, paired: false }
        );
    }
}
