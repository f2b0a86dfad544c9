//! Aiming a scenario at real hosts: the order that a daemon gets, with the victims as they are at that moment. Pure.

use pollux_api::{FaultWay, InjectFault};
use pollux_state::chaos::{FAULT_MS, FaultKind};

use super::look::Look;
use crate::{
    aim::kind_of,
    daemons::{of_api, storage},
    figures::whole_ms,
    file::{Entry, Target},
    job::Kind,
    victims::{AimError, Victim},
};

/// A user's conditions for each fault.
#[derive(Clone, Debug, Default)]
pub(super) struct Terms {
    /// Words by which problems are accepted.
    pub(super) accept: Vec<String>,
    /// VMs whose nodes are spared.
    pub(super) without: Vec<String>,
    /// The only node through which the run reaches the cluster.
    pub(super) door: Option<String>,
}

/// A fault that can be ordered now.
#[derive(Clone, Debug)]
pub(super) struct Aimed {
    /// Its number, from 1.
    pub(super) number: u32,
    /// The fault as the scenario has it.
    pub(super) entry: Entry,
    /// The order.
    pub(super) order: InjectFault,
    /// The node that has the fault.
    pub(super) node: String,
    /// Nodes that it concerns.
    pub(super) victims: Vec<String>,
    /// An operator's command at the same time.
    pub(super) work: Option<(Kind, String)>,
}

impl Aimed {
    /// Nobody hears its victim for as long as it lasts.
    pub(super) fn is_silence(&self) -> bool {
        let kinds = [FaultKind::Kill, FaultKind::Pause, FaultKind::Cut, FaultKind::Reset];
        kinds.contains(&self.entry.fault) && self.victims.len() == 1
    }

    /// The node that cannot be relied on meanwhile.
    pub(super) fn unreliable(&self) -> Option<&str> {
        // A daemon outlives the VMs on its node.
        (self.entry.fault != FaultKind::KillVm).then_some(self.node.as_str())
    }

    /// It is done to this VM, which is on `node`, or to that node.
    pub(super) fn hits(&self, vm: &str, node: &str) -> bool {
        match &self.entry.on {
            Some(Target::Owner(killed)) if self.entry.fault == FaultKind::KillVm => killed == vm,
            _ => self.entry.fault != FaultKind::KillVm && self.victims.iter().any(|victim| victim == node),
        }
    }
}

/// Aims fault number `number`, whose every choice is made.
///
/// # Errors
/// There is no such victim now, or it is spared.
pub(super) fn aim(number: u32, entry: &Entry, look: &Look, terms: &Terms) -> Result<Aimed, AimError> {
    if entry.with_vms {
        return Err(AimError::WithVmsOnHosts);
    }
    let (fault, target) = (entry.fault, entry.on.as_ref().ok_or(AimError::NoTarget)?);
    let victim = look.parts().find(target, number)?;
    let door = terms.door.as_deref();
    let (node, peers, way) = match victim.clone() {
        Victim::Node(node) => (node, Vec::new(), FaultWay::Both),
        Victim::Between(one, other) if door == Some(one.as_str()) => (other, vec![one], FaultWay::Both),
        Victim::Between(one, other) => (one, vec![other], FaultWay::Both),
        Victim::Towards { from, to } if door == Some(from.as_str()) => (to, vec![from], FaultWay::In),
        Victim::Towards { from, to } => (from, vec![to], FaultWay::Out),
    };
    let vm = match target {
        Target::Owner(vm) | Target::Second(vm) => Some(vm.clone()).filter(|_| fault == FaultKind::KillVm),
        Target::Leader | Target::Node(_) | Target::Label(_) | Target::Between(..) | Target::Towards { .. } => None,
    };
    // A daemon outlives the VMs on its node.
    if door == Some(node.as_str()) && vm.is_none() {
        return Err(AimError::OnlyEndpoint(node));
    }
    let victims: Vec<String> = victim.nodes().into_iter().map(str::to_owned).collect();
    spare(&victims, look, &terms.without)?;
    if let Some(permission) = &look.chaos.permission {
        if !permission.nodes.contains(&node) {
            return Err(AimError::NodeNotAllowed(node));
        }
        if !permission.faults.contains(&of_api(fault)) {
            return Err(AimError::FaultNotAllowed(fault));
        }
    }
    let lasts_ms = entry.lasts.map(whole_ms);
    let for_ms = fault.takes_ms_max().or(lasts_ms).unwrap_or(*FAULT_MS.start());
    let order = InjectFault::new(node.clone(), of_api(fault), for_ms);
    let order = InjectFault { vm, peers, way, storage: storage(entry.of_log), accept: terms.accept.clone(), ..order };
    let work = entry.meanwhile.as_deref().map(kind_of).transpose()?.zip(entry.meanwhile.clone());
    Ok(Aimed { number, entry: entry.clone(), order, node, victims, work })
}

/// Refuses victims that have one of these VMs, or stand by for it.
fn spare(victims: &[String], look: &Look, without: &[String]) -> Result<(), AimError> {
    for vm in without.iter().filter_map(|name| look.vm(name)) {
        let second = vm.secondary.as_ref().map(|second| &second.node);
        if let Some(node) = vm.node.iter().chain(second).find(|node| victims.contains(node)) {
            return Err(AimError::Excluded { node: node.clone(), vm: vm.name.clone() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pollux_api::PermissionView;

    use super::*;
    use crate::example::well;

    /// Three nodes. c-lockstep is on n1 and n2, c-restart1 on n2, c-restart2 on n3.
    fn look() -> Look {
        let facts = well();
        Look { cluster: facts.clusters[0].clone(), vms: facts.vms, ..Look::default() }
    }

    fn aimed(fault: FaultKind, on: &str, terms: &Terms) -> Result<Aimed, AimError> {
        let entry = Entry { on: Some(on.parse().unwrap()), lasts: Some(Duration::from_secs(4)), ..Entry::new(fault) };
        aim(1, &entry, &look(), terms)
    }

    fn order(fault: FaultKind, on: &str, terms: &Terms) -> Result<(String, Vec<String>, FaultWay), AimError> {
        aimed(fault, on, terms).map(|it| (it.node, it.order.peers, it.order.way))
    }

    #[test]
    fn a_cable_is_cut_at_the_end_that_the_run_does_not_need() {
        let (free, tied) = (Terms::default(), Terms { door: Some("n1".into()), ..Terms::default() });
        let cut = |on, terms| order(FaultKind::Cut, on, terms);
        let (n1, n2) = (|| "n1".to_owned(), || "n2".to_owned());
        assert_eq!(cut("n1:n2", &free), Ok((n1(), vec![n2()], FaultWay::Both)));
        assert_eq!(cut("n1:n2", &tied), Ok((n2(), vec![n1()], FaultWay::Both)));
        assert_eq!(cut("n1>n2", &free), Ok((n1(), vec![n2()], FaultWay::Out)));
        assert_eq!(cut("n1>n2", &tied), Ok((n2(), vec![n1()], FaultWay::In)));
        assert!(cut("n1", &tied).is_err_and(|why| why.to_string().contains("n1 is spared")));
    }

    #[test]
    fn nodes_of_a_spared_vm_have_no_faults() {
        let terms = Terms { without: vec!["c-lockstep".into()], ..Terms::default() };
        let killed = |on| order(FaultKind::Kill, on, &terms).map(|(node, ..)| node);
        assert!(killed("leader").is_err_and(|why| why.to_string() == "n1 is spared, as it has VM c-lockstep"));
        assert!(
            killed("owner:c-restart1").is_err_and(|why| why.to_string().contains("n2 is spared")),
            "it stands by there"
        );
        assert_eq!(killed("n3"), Ok("n3".to_owned()));
    }

    #[test]
    fn a_permission_is_for_some_nodes_and_kinds() {
        let mut look = look();
        look.chaos.permission = Some(PermissionView {
            operator: "ada".into(),
            since: 0,
            until: 0,
            nodes: vec!["n2".into()],
            faults: vec![of_api(FaultKind::Kill)],
            left: 1,
        });
        let aimed = |fault: FaultKind, on: &str| {
            let entry = Entry { on: Some(on.parse().unwrap()), ..Entry::new(fault) };
            aim(1, &entry, &look, &Terms::default()).map(|aimed| aimed.node)
        };
        assert_eq!(aimed(FaultKind::Kill, "n2"), Ok("n2".to_owned()));
        assert!(aimed(FaultKind::Kill, "n3").is_err_and(|why| why.to_string().contains("allowed on n3")));
        assert!(aimed(FaultKind::Cut, "n2").is_err_and(|why| why.to_string().contains("`cut` is not among")));
    }

    #[test]
    fn a_vm_is_killed_also_on_the_node_that_the_run_needs() {
        let tied = Terms { door: Some("n1".into()), ..Terms::default() };
        let killed = |on| aimed(FaultKind::KillVm, on, &tied).map(|it| (it.node, it.order.vm));
        let of = |node: &str| Ok((node.to_owned(), Some("c-lockstep".to_owned())));
        assert_eq!([killed("owner:c-lockstep"), killed("second:c-lockstep")], [of("n1"), of("n2")]);
        assert!(aimed(FaultKind::Kill, "owner:c-lockstep", &tied).is_err());

        let hits = |on| aimed(FaultKind::KillVm, on, &tied).map(|it| it.hits("c-lockstep", "n1"));
        assert_eq!([hits("owner:c-lockstep"), hits("second:c-lockstep")], [Ok(true), Ok(false)]);
        assert_eq!(
            aimed(FaultKind::KillVm, "owner:c-restart1", &tied).map(|it| it.hits("c-lockstep", "n2")),
            Ok(false)
        );
    }

    #[test]
    fn a_host_that_is_reset_may_take_long() {
        let reset = aimed(FaultKind::Reset, "n3", &Terms::default()).unwrap();
        assert_eq!((reset.is_silence(), reset.order.for_ms), (true, *FAULT_MS.end()));
    }

    #[test]
    fn what_only_a_lab_can_do_is_refused() {
        let pause = Entry { on: Some(Target::Leader), with_vms: true, ..Entry::new(FaultKind::Pause) };
        assert!(aim(1, &pause, &look(), &Terms::default()).is_err_and(|why| why.to_string().contains("with-vms")));
    }
}
