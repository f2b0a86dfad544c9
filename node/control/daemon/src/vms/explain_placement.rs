//! Explains a VM's placement and what rules out other nodes (`pollux vm why`), from events and live checks.

use pollux_api::{Blocker, PlacementCandidateView, Problem, ProblemCode};
use pollux_state::{
    ClusterState,
    event::ClusterEvent,
    node::Node,
    operation::OperationResult,
    placement::PlacementBlockerKind::{Memory, Together, Volume},
    vm::{Vm, VmOwnershipPhase},
};

use crate::{
    cluster_handle::down_nodes,
    vms::migration_preflight::{self, MigrationPreflightChecker},
};

/// The category of [`migration_preflight`] blockers that concern the VM rather than a node.
const PHASE: &str = "phase";

/// Checks whether the VM could run on each node. Also returns why it cannot migrate at all now.
pub(crate) async fn candidates(
    checker: MigrationPreflightChecker<'_>,
    vm: &Vm,
) -> (Vec<PlacementCandidateView>, Option<String>) {
    let state = checker.state;
    let down = &down_nodes(checker.health.as_ref());
    // `host_blockers` leaves out these kinds of the scheduler's blockers, so they are added separately.
    // A running VM's volumes are in use, and matter only where they are migrated to.
    let about: &[_] = if vm.phase.owner().is_some() { &[Together, Memory] } else { &[Together, Memory, Volume] };
    let checks = state.hosts().map(|node| async move {
        let mut found: Vec<Blocker> = migration_preflight::phase_blocker(state, vm, node).into_iter().collect();
        found.extend(checker.host_blockers(vm, node).await);
        found.extend(migration_preflight::scheduler_blockers(state, down, vm, node, about));
        // A phase blocker, such as a migration under way, concerns the VM and does not count against the node.
        let (of_vm, of_node): (Vec<_>, Vec<_>) = found.into_iter().partition(|blocker| blocker.about == PHASE);
        (candidate_view(vm, node, of_node), of_vm)
    });
    let mut checks: Vec<(PlacementCandidateView, Vec<Blocker>)> = futures::future::join_all(checks).await;
    checks.sort_by(|(left, _), (right, _)| left.node.cmp(&right.node));

    // The owner's blocker is that the VM is already there. A stopped VM is started, not migrated.
    let stopped = matches!(vm.phase, VmOwnershipPhase::Stopped { .. });
    let held = checks.iter().filter(|(candidate, _)| !candidate.here && !stopped).find_map(|(_, of_vm)| of_vm.first());
    let held = held.map(|blocker| blocker.what.clone());
    (checks.into_iter().map(|(candidate, _)| candidate).collect(), held)
}

fn candidate_view(vm: &Vm, node: &Node, obstacles: Vec<Blocker>) -> PlacementCandidateView {
    let here = vm.phase.owner().is_some_and(|owner| owner.node == node.id);
    PlacementCandidateView {
        node: node.name.clone(),
        here,
        home: vm.home == node.id,
        fits: obstacles.is_empty(),
        obstacles,
    }
}

/// The events about a VM, oldest first.
pub(crate) fn events<'a>(
    state: &'a ClusterState,
    vm: &Vm,
) -> impl DoubleEndedIterator<Item = &'a ClusterEvent> + use<'a> {
    let id = vm.id;
    state.events.iter().filter(move |event| event.vm == Some(id))
}

/// The event that placed the VM: its latest event on its owner until it got there, ignoring unsuccessful migrations. For
/// a stopped VM, its latest event.
pub(crate) fn placement_event<'a>(state: &'a ClusterState, vm: &Vm) -> Option<&'a ClusterEvent> {
    let owner = vm.phase.owner().map(|owner| owner.node);
    let took_effect = |event: &ClusterEvent| match event.op.and_then(|op| state.operations.get(&op)) {
        Some(operation) => matches!(operation.ended, Some((_, OperationResult::Succeeded(_)))),
        // The event belongs to no migration, or to a pruned one.
        None => true,
    };
    events(state, vm)
        .rev()
        .find(|event| owner.is_none() || (event.node == owner && event.at <= vm.phase_changed_at && took_effect(event)))
}

/// The firmware's last message when no disk boots: from QEMU's BIOS, and from UEFI.
const NO_BOOT_MESSAGES: [&str; 2] = ["No bootable device.", "No bootable option or device was found."];
/// UEFI's preceding message if Secure Boot rejects a loader.
const UNSIGNED: &str = ": Access Denied";
/// Bytes at the end of the console that are searched: a guest that has booted since has written more.
const TAIL_BYTES: usize = 512;

/// The problem of a guest that waits in its firmware for ever, judged by the end of its console.
pub(crate) fn boot_failure(vm: &str, console: &[u8]) -> Option<Problem> {
    let end = String::from_utf8_lossy(&console[console.len().saturating_sub(TAIL_BYTES)..]);
    let message = NO_BOOT_MESSAGES.into_iter().find(|text| end.contains(text))?;
    // UEFI prints this before its last message, so the whole output is searched.
    if String::from_utf8_lossy(console).contains(UNSIGNED) {
        let what = format!("the firmware of VM {vm} refuses its loader: Secure Boot finds no valid signature on it");
        let hint = format!(
            "install a signed loader, or `pollux vm stop {vm} --force`, then `pollux vm set {vm} --secure-boot no`"
        );
        return Some(Problem::new(ProblemCode::VmUnsignedLoader, what, hint).vms([vm]));
    }

    let what = format!("the firmware of VM {vm} found nothing to boot from: \"{message}\"");
    let hint = format!(
        "check that its first disk has an operating system (`pollux vm show {vm}`); if that needs UEFI: \
         `pollux vm stop {vm} --force`, then `pollux vm set {vm} --firmware uefi`"
    );
    Some(Problem::new(ProblemCode::VmNoBootDevice, what, hint).vms([vm]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_failure_is_reported_until_more_output() {
        let gave_up = b"Booting from Hard Disk...\r\nBoot failed: not a bootable disk\r\n\r\nNo bootable device.\r\n";
        assert!(boot_failure("web", gave_up).unwrap().todo.contains("--firmware uefi"));
        let uefi = b"BdsDxe: No bootable option or device was found.\r\n\
            BdsDxe: Press any key to enter the Boot Manager Menu.\r\n";
        assert!(boot_failure("web", uefi).is_some());
        let unsigned = [&b"BdsDxe: failed to load Boot0001: Access Denied\r\n"[..], uefi].concat();
        assert!(boot_failure("web", &unsigned).unwrap().todo.contains("--secure-boot no"));
        assert_eq!(boot_failure("web", &[&gave_up[..], &[b'.'; TAIL_BYTES]].concat()), None);
        assert_eq!(boot_failure("web", b""), None);
    }
}
