//! The place and protection of each guest right before a fault, and the effects that a fault may have on it then. Pure.

use pollux_state::chaos::FaultKind;

use crate::{
    deeds::Meanwhile,
    guests::{Guest, Protection},
    views::{Secondary, Vm},
};

/// That of one guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The node that ran it; empty: none did.
    pub node: String,
    /// The wanted protection, which an operator may have changed for a while.
    pub protection: Protection,
    /// In lockstep its second node had all of it, and could take over.
    pub paired: bool,
}

impl Standing {
    /// That of each of these guests, in their order.
    #[must_use]
    pub fn all(guests: &[Guest], vms: &[Vm]) -> Vec<Self> {
        let none = Vm::default();
        guests.iter().map(|guest| Self::of(vms.iter().find(|vm| vm.name == guest.name).unwrap_or(&none))).collect()
    }

    /// That of a VM.
    #[must_use]
    pub fn of(vm: &Vm) -> Self {
        let protection = match vm.protection.as_str() {
            "lockstep" => Protection::Lockstep,
            "restart" => Protection::Restart,
            _ => Protection::None,
        };
        // One that has to go, and has no successor, may do so at any moment.
        let stays = |second: &Secondary| second.protects && (!second.leaves || second.successor.is_some());
        Self { node: vm.node.clone().unwrap_or_default(), protection, paired: vm.secondary.as_ref().is_some_and(stays) }
    }

    /// The protection that it had all the time, and the reason why that was less than wanted.
    #[must_use]
    pub fn held(&self, meanwhile: Meanwhile) -> (Protection, Option<&'static str>) {
        let Meanwhile { restarts, moves, stores, reprotects, .. } = meanwhile;
        let reprotects = reprotects || stores;
        match self.protection {
            _ if restarts => (Protection::None, Some("an operator restarted it")),
            Protection::Lockstep if self.goes_on(meanwhile) => (Protection::Lockstep, None),
            Protection::Lockstep if moves && reprotects => (Protection::Restart, Some("its protection was changing")),
            Protection::Lockstep if moves => (Protection::Restart, Some("it was moving")),
            Protection::Lockstep if reprotects => (Protection::None, Some("its protection was changing")),
            Protection::Lockstep => (Protection::Restart, Some("it was not protected yet")),
            Protection::Restart if reprotects => (Protection::None, Some("its protection was changing")),
            Protection::Restart | Protection::None => (self.protection, None),
        }
    }

    /// True if it may boot anew because of a fault of this kind, or of an operator. `is_hit`: the fault was done to it or its node.
    #[must_use]
    pub fn may_boot(&self, kind: FaultKind, is_hit: bool, meanwhile: Meanwhile) -> bool {
        let Meanwhile { restarts, moves, stores, reprotects, .. } = meanwhile;
        let was_there = is_hit || moves;
        // Only these are started elsewhere while their host may live.
        let is_started_elsewhere = self.protection != Protection::None || reprotects || stores;
        let boots = match kind {
            FaultKind::Kill | FaultKind::Reset => was_there,
            // The fault was done to the VM itself.
            FaultKind::KillVm => is_hit,
            FaultKind::Pause | FaultKind::Cut => was_there && is_started_elsewhere,
            // A daemon that restarts leaves its guests to the next one.
            FaultKind::Restart
            | FaultKind::Slow
            | FaultKind::Lose
            | FaultKind::Full
            | FaultKind::IoError
            | FaultKind::IoSlow
            | FaultKind::Clock => false,
        };
        restarts || boots && !self.goes_on(meanwhile)
    }

    /// True if its second node goes on with it.
    #[must_use]
    pub fn goes_on(&self, meanwhile: Meanwhile) -> bool {
        self.paired && !meanwhile.reprotects
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{example::well, guests::GUESTS};

    #[test]
    fn only_a_second_node_with_all_of_a_guest_stands_by() {
        let paired = |spoil: fn(&mut Vm)| {
            let mut vms = well().vms;
            spoil(&mut vms[0]);
            Standing::all(&GUESTS, &vms)[0].paired
        };
        assert!(paired(|_| ()));
        assert!(!paired(|vm| vm.secondary = None));
        assert!(!paired(|vm| vm.secondary = Some(crate::views::secondary_on("n2".into()))));
        assert!(paired(|vm| vm.operation = Some("a move".into())));
        assert!(!paired(|vm| vm.secondary.iter_mut().for_each(|second| second.leaves = true)));
        let all = Standing::all(&GUESTS, &well().vms);
        assert_eq!((all[1].node.as_str(), all[1].protection, all[1].paired), ("n2", Protection::Restart, false));
    }
}
