//! Reasons for the place of a VM and against other places, from the log's history and the current answers of each node.

use pollux_api::{Obstacle, PlaceView, Problem, ProblemCode};
use pollux_state::{
    ClusterState,
    event::Event,
    node::Node,
    operation::OperationResult,
    placement::About,
    vm::{Phase, Vm},
};

use super::preflight::{self, Checker};
use crate::api::down_in;

/// The kind of [`preflight`]'s obstacles that concern the VM itself and not a node.
const PHASE: &str = "phase";

/// Checks for each node if the VM could be there. Also returns the reason why the VM cannot move to any node now.
pub(super) async fn places(checker: Checker<'_>, vm: &Vm) -> (Vec<PlaceView>, Option<String>) {
    let (state, away) = (checker.state, &down_in(checker.health.as_ref()));
    // The volumes of a VM that runs are in use, and matter only where they are moved to.
    let about: &[About] = if vm.phase.owner().is_some() {
        &[About::Together, About::Memory]
    } else {
        &[About::Together, About::Memory, About::Volume]
    };
    let looks = state.hosts().map(|node| async move {
        let mut found: Vec<Obstacle> = preflight::of_phase(state, vm, node).into_iter().collect();
        found.extend(checker.of_hosts(vm, node).await);
        found.extend(preflight::misfits_about(state, away, vm, node, about));
        let (of_vm, of_node): (Vec<_>, Vec<_>) = found.into_iter().partition(|obstacle| obstacle.about == PHASE);
        (place(vm, node, of_node), of_vm)
    });
    let mut looks: Vec<(PlaceView, Vec<Obstacle>)> = futures::future::join_all(looks).await;
    looks.sort_by(|(a, _), (b, _)| a.node.cmp(&b.node));
    // The owner's obstacle is that the VM is there already. A stopped VM is started, not moved.
    let stopped = matches!(vm.phase, Phase::Stopped { .. });
    let held = looks.iter().filter(|(place, _)| !place.here && !stopped).find_map(|(_, of_vm)| of_vm.first());
    let held = held.map(|obstacle| obstacle.what.clone());
    (looks.into_iter().map(|(place, _)| place).collect(), held)
}

fn place(vm: &Vm, node: &Node, obstacles: Vec<Obstacle>) -> PlaceView {
    PlaceView {
        node: node.name.clone(),
        here: vm.phase.owner().is_some_and(|owner| owner.node == node.id),
        home: vm.home == node.id,
        fits: obstacles.is_empty(),
        obstacles,
    }
}

/// The events about a VM, oldest first.
pub(super) fn events<'a>(state: &'a ClusterState, vm: &Vm) -> impl DoubleEndedIterator<Item = &'a Event> + use<'a> {
    let id = vm.id;
    state.events.iter().filter(move |event| event.vm == Some(id))
}

/// The event that put the VM in its place: the newest event about it on its owner, except events of moves that did not
/// succeed. For a VM that does not run, the newest event about it.
pub(super) fn because<'a>(state: &'a ClusterState, vm: &Vm) -> Option<&'a Event> {
    let owner = vm.phase.owner().map(|owner| owner.node);
    let moved = |event: &Event| match event.op.and_then(|op| state.operations.get(&op)) {
        Some(operation) => matches!(operation.ended, Some((_, OperationResult::Succeeded(_)))),
        // The event belongs to no move, or to one that the log has forgotten.
        None => true,
    };
    events(state, vm).rev().find(|event| owner.is_none() || (event.node == owner && moved(event)))
}

/// The firmware's last message when no disk boots: from QEMU's BIOS, and from UEFI.
const NOTHING_BOOTS: [&str; 2] = ["No bootable device.", "No bootable option or device was found."];
/// UEFI's words before that for a loader that Secure Boot refuses.
const UNSIGNED: &str = ": Access Denied";
/// Length of the console's end in which that message counts, in bytes: a guest that has booted since then has written
/// more.
const LAST_WORDS: usize = 512;

/// The problem of a guest that waits in its firmware for ever, judged by the end of its console.
pub(super) fn boots_nothing(vm: &str, console: &[u8]) -> Option<Problem> {
    let end = String::from_utf8_lossy(&console[console.len().saturating_sub(LAST_WORDS)..]);
    let said = NOTHING_BOOTS.into_iter().find(|words| end.contains(words))?;
    if String::from_utf8_lossy(console).contains(UNSIGNED) {
        let what = format!("the firmware of VM {vm} refuses its loader: Secure Boot finds no valid signature on it");
        let todo = format!(
            "install a signed loader, or `pollux vm stop {vm} --force`, then `pollux vm set {vm} --secure-boot no`"
        );
        return Some(Problem::new(ProblemCode::VmUnsignedLoader, what, todo).vms([vm]));
    }
    let what = format!("the firmware of VM {vm} found nothing to boot from: \"{said}\"");
    let todo = format!(
        "check that its first disk has an operating system (`pollux vm show {vm}`); if that needs UEFI: `pollux vm stop {vm} --force`, then \
         `pollux vm set {vm} --firmware uefi`"
    );
    Some(Problem::new(ProblemCode::VmNoBootDevice, what, todo).vms([vm]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_firmware_that_gave_up_is_told_until_the_guest_says_more() {
        let gave_up = b"Booting from Hard Disk...\r\nBoot failed: not a bootable disk\r\n\r\nNo bootable device.\r\n";
        assert!(boots_nothing("web", gave_up).unwrap().todo.contains("--firmware uefi"));
        let uefi = b"BdsDxe: No bootable option or device was found.\r\nBdsDxe: Press any key to enter the Boot Manager Menu.\r\n";
        assert!(boots_nothing("web", uefi).is_some());
        let unsigned = [&b"BdsDxe: failed to load Boot0001: Access Denied\r\n"[..], uefi].concat();
        assert!(boots_nothing("web", &unsigned).unwrap().todo.contains("--secure-boot no"));
        assert_eq!(boots_nothing("web", &[&gave_up[..], &[b'.'; LAST_WORDS]].concat()), None);
        assert_eq!(boots_nothing("web", b""), None);
    }
}
