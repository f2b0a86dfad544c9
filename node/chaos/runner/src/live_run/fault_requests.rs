//! Resolves a scenario entry to a daemon request, using the current state of the real hosts. Pure.

use pollux_api::{FaultWay, InjectFault};
use pollux_state::{
    chaos::{FAULT_MS, FaultKind},
    whole_ms,
};

use super::cluster_snapshot::ChaosClusterObservation;
use crate::{
    inject::daemon_injector::{storage, to_api_kind},
    scenario::{
        operator_job::ChaosOperatorJobKind,
        scenario_file::{FaultTarget, ScenarioFaultEntry},
        targeting::kind_of,
        victims::{FaultTargetError, FaultVictim},
    },
};

/// A user's conditions for each fault.
#[derive(Clone, Debug, Default)]
pub(super) struct FaultConstraints {
    /// Keywords of accepted problems.
    pub(super) accept: Vec<String>,
    /// VMs whose nodes are spared.
    pub(super) without: Vec<String>,
    /// The only node through which the run reaches the cluster.
    pub(super) endpoint: Option<String>,
}

/// A fault that is ready to be requested.
#[derive(Clone, Debug)]
pub(super) struct ResolvedFault {
    /// Its number, from 1.
    pub(super) number: u32,
    /// The fault as the scenario has it.
    pub(super) entry: ScenarioFaultEntry,
    pub(super) request: InjectFault,
    /// The node that has the fault.
    pub(super) node: String,
    /// Nodes that it concerns.
    pub(super) victims: Vec<String>,
    /// An operator's command at the same time.
    pub(super) work: Option<(ChaosOperatorJobKind, String)>,
}

impl ResolvedFault {
    /// True if its target is unreachable for the duration.
    pub(super) fn isolates_node(&self) -> bool {
        let kinds = [FaultKind::Kill, FaultKind::Pause, FaultKind::Cut, FaultKind::Reset];
        kinds.contains(&self.entry.fault) && self.victims.len() == 1
    }

    /// The node that cannot be relied on meanwhile.
    pub(super) fn unreliable_node(&self) -> Option<&str> {
        // A daemon outlives the VMs on its node.
        (self.entry.fault != FaultKind::KillVm).then_some(self.node.as_str())
    }

    /// True if it targets this VM or `node`, where the VM runs.
    pub(super) fn hits(&self, vm: &str, node: &str) -> bool {
        if self.entry.fault == FaultKind::KillVm {
            // Killing the standby on a secondary does not count as a hit on the VM.
            return matches!(&self.entry.on, Some(FaultTarget::Owner(killed)) if killed == vm);
        }
        self.victims.iter().any(|victim| victim == node)
    }
}

/// Resolves the fully specified fault number `number`.
///
/// # Errors
/// The target does not currently exist, or is excluded.
pub(super) fn resolve_fault(
    number: u32,
    entry: &ScenarioFaultEntry,
    snapshot: &ChaosClusterObservation,
    constraints: &FaultConstraints,
) -> Result<ResolvedFault, FaultTargetError> {
    if let Some(site) = entry.site {
        return Err(FaultTargetError::SiteFaultOnHosts(site.name()));
    }
    if entry.with_vms {
        return Err(FaultTargetError::WithVmsOnHosts);
    }
    let fault = entry.fault;
    let target = entry.on.as_ref().ok_or(FaultTargetError::NoTarget)?;
    let victim = snapshot.resolver().find(target, number)?;
    let endpoint = constraints.endpoint.as_deref();
    let (node, peers, way) = injecting_side(victim.clone(), endpoint);
    let vm = if fault == FaultKind::KillVm { target.vm().map(str::to_owned) } else { None };

    // A daemon outlives the VMs on its node.
    if endpoint == Some(node.as_str()) && vm.is_none() {
        return Err(FaultTargetError::OnlyEndpoint(node));
    }
    let victims: Vec<String> = victim.nodes().into_iter().map(str::to_owned).collect();
    check_excluded(&victims, snapshot, &constraints.without)?;
    if let Some(permission) = &snapshot.chaos.permission {
        if !permission.nodes.contains(&node) {
            return Err(FaultTargetError::NodeNotAllowed(node));
        }
        if !permission.faults.contains(&to_api_kind(fault)) {
            return Err(FaultTargetError::FaultNotAllowed(fault));
        }
    }

    let lasts_ms = entry.duration.map(whole_ms);
    let for_ms = fault.one_shot_ms_max().or(lasts_ms).unwrap_or(*FAULT_MS.start());
    let request = InjectFault::new(node.clone(), to_api_kind(fault), for_ms);
    let request =
        InjectFault { vm, peers, way, storage: storage(entry.of_log), accept: constraints.accept.clone(), ..request };
    let work = match &entry.command {
        Some(command) => Some((kind_of(command)?, command.clone())),
        None => None,
    };
    Ok(ResolvedFault { number, entry: entry.clone(), request, node, victims, work })
}

/// The node that gets the fault, with the peers and the direction that it affects. A link is cut from its other end if
/// the first is the run's only `endpoint`, which must stay free of faults.
fn injecting_side(victim: FaultVictim, endpoint: Option<&str>) -> (String, Vec<String>, FaultWay) {
    match victim {
        FaultVictim::Node(node) => (node, Vec::new(), FaultWay::Both),
        FaultVictim::Between(one, other) if endpoint == Some(one.as_str()) => (other, vec![one], FaultWay::Both),
        FaultVictim::Between(one, other) => (one, vec![other], FaultWay::Both),
        FaultVictim::Towards { from, to } if endpoint == Some(from.as_str()) => (to, vec![from], FaultWay::In),
        FaultVictim::Towards { from, to } => (from, vec![to], FaultWay::Out),
    }
}

/// Rejects targets that are the primary or secondary of one of these VMs.
fn check_excluded(
    victims: &[String],
    snapshot: &ChaosClusterObservation,
    without: &[String],
) -> Result<(), FaultTargetError> {
    for vm in without.iter().filter_map(|name| snapshot.vm(name)) {
        let secondary = vm.secondary.as_ref().map(|secondary| &secondary.node);
        if let Some(node) = vm.node.iter().chain(secondary).find(|node| victims.contains(node)) {
            return Err(FaultTargetError::Excluded { node: node.clone(), vm: vm.name.clone() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pollux_api::ChaosPermissionView;

    use super::*;
    use crate::fixtures::{error_text, fault_entry};

    fn resolve(fault: FaultKind, on: &str, constraints: &FaultConstraints) -> Result<ResolvedFault, FaultTargetError> {
        resolve_fault(1, &fault_entry(fault, on), &ChaosClusterObservation::healthy(), constraints)
    }

    #[test]
    fn link_is_cut_away_from_the_endpoint() {
        let free = FaultConstraints::default();
        let tied = FaultConstraints { endpoint: Some("n1".into()), ..FaultConstraints::default() };
        let cut = |on, limits| {
            resolve(FaultKind::Cut, on, limits)
                .map(|resolved| (resolved.node, resolved.request.peers, resolved.request.way))
        };
        let n1 = || "n1".to_owned();
        let n2 = || "n2".to_owned();
        assert_eq!(cut("n1:n2", &free), Ok((n1(), vec![n2()], FaultWay::Both)));
        assert_eq!(cut("n1:n2", &tied), Ok((n2(), vec![n1()], FaultWay::Both)));
        assert_eq!(cut("n1>n2", &free), Ok((n1(), vec![n2()], FaultWay::Out)));
        assert_eq!(cut("n1>n2", &tied), Ok((n2(), vec![n1()], FaultWay::In)));
        assert!(error_text(cut("n1", &tied)).contains("n1 is excluded"));
    }

    #[test]
    fn nodes_of_excluded_vm_get_no_faults() {
        let constraints = FaultConstraints { without: vec!["c-lockstep".into()], ..FaultConstraints::default() };
        let killed = |on| resolve(FaultKind::Kill, on, &constraints).map(|resolved| resolved.node);
        assert_eq!(error_text(killed("leader")), "n1 is excluded because it hosts VM c-lockstep");
        assert!(error_text(killed("owner:c-restart1")).contains("n2 is excluded"), "n2 is its secondary");
        assert_eq!(killed("n3"), Ok("n3".to_owned()));
    }

    #[test]
    fn permission_limits_nodes_and_kinds() {
        let mut snapshot = ChaosClusterObservation::healthy();
        snapshot.chaos.permission = Some(ChaosPermissionView {
            operator: "ada".into(),
            since: 0,
            until: 0,
            nodes: vec!["n2".into()],
            faults: vec![to_api_kind(FaultKind::Kill)],
            left: 1,
        });
        let aimed = |fault: FaultKind, on: &str| {
            resolve_fault(1, &fault_entry(fault, on), &snapshot, &FaultConstraints::default()).map(|aimed| aimed.node)
        };
        assert_eq!(aimed(FaultKind::Kill, "n2"), Ok("n2".to_owned()));
        assert!(error_text(aimed(FaultKind::Kill, "n3")).contains("allowed on n3"));
        assert!(error_text(aimed(FaultKind::Cut, "n2")).contains("`cut` is not among"));
    }

    #[test]
    fn kill_vm_is_allowed_on_the_endpoint() {
        let tied = FaultConstraints { endpoint: Some("n1".into()), ..FaultConstraints::default() };
        let killed = |on| resolve(FaultKind::KillVm, on, &tied).map(|resolved| (resolved.node, resolved.request.vm));
        let of = |node: &str| Ok((node.to_owned(), Some("c-lockstep".to_owned())));
        assert_eq!([killed("owner:c-lockstep"), killed("second:c-lockstep")], [of("n1"), of("n2")]);
        assert!(resolve(FaultKind::Kill, "owner:c-lockstep", &tied).is_err());

        let hits = |on| resolve(FaultKind::KillVm, on, &tied).map(|resolved| resolved.hits("c-lockstep", "n1"));
        assert_eq!([hits("owner:c-lockstep"), hits("second:c-lockstep")], [Ok(true), Ok(false)]);
        assert!(!resolve(FaultKind::KillVm, "owner:c-restart1", &tied).unwrap().hits("c-lockstep", "n2"));
    }

    #[test]
    fn reset_gets_the_maximum_duration() {
        let reset = resolve(FaultKind::Reset, "n3", &FaultConstraints::default()).unwrap();
        assert_eq!((reset.isolates_node(), reset.request.for_ms), (true, *FAULT_MS.end()));
    }

    #[test]
    fn lab_only_faults_are_refused() {
        let pause = ScenarioFaultEntry { with_vms: true, ..fault_entry(FaultKind::Pause, "leader") };
        let resolved = resolve_fault(1, &pause, &ChaosClusterObservation::healthy(), &FaultConstraints::default());
        assert!(error_text(resolved).contains("with-vms"));
    }
}
