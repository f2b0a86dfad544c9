//! After the kernel fence expires, a running guest is unlocked only by a fresh read of the log.

use crate::rig::*;

#[test]
fn fenced_guest_is_unlocked_by_a_later_read() {
    let mut rig = VmCoreTestRig::with_running_guest();
    let before = rig.core.confirming_ticket();

    let fx = rig.send(VmEvent::FenceExpired);
    assert!(matches!(fx[..], [VmEffect::ConfirmView { .. }]), "an earlier confirmation must not unlock it: {fx:?}");
    assert!(rig.core.is_fenced());
    assert_eq!(rig.core.confirming_ticket(), None);

    let read = read_ticket(&fx);
    assert_eq!(rig.confirm(&fx, 2), [VmEffect::Unlock]);
    assert!(!rig.core.is_fenced());
    assert_eq!(rig.core.confirming_ticket(), read, "this read unlocks it");
    assert!(before < read);
}

#[test]
fn read_from_before_fence_expiry_does_not_unlock() {
    let mut rig = VmCoreTestRig::with_running_guest();
    let first = rig.send(VmEvent::FenceExpired);
    let second = rig.send(VmEvent::FenceExpired);

    assert!(rig.confirm(&first, 2).is_empty());
    assert_eq!(rig.confirm(&second, 2), [VmEffect::Unlock]);
}

#[test]
fn stalled_node_discards_vm_owned_elsewhere() {
    let mut rig = VmCoreTestRig::with_running_guest();
    let fx = rig.send(VmEvent::FenceExpired);

    let gone = rig.commit(7, running(OTHER));
    assert_eq!(gone, [VmEffect::CloseGate, VmEffect::DiscardMachine]);
    assert!(!rig.confirm(&fx, 2).contains(&VmEffect::Unlock));
    assert!(!rig.core.is_fenced());
}

#[test]
fn a_closed_gate_needs_no_unlocking() {
    let mut rig = VmCoreTestRig::launching();

    rig.send(VmEvent::FenceExpired);

    assert!(!rig.core.is_fenced());
}

#[test]
fn guest_resumes_with_the_confirming_ticket() {
    let mut rig = VmCoreTestRig::new();
    let fx = rig.commit(4, STOPPED);
    let (claim, _) = proposal(&fx).expect("it is claimed");
    rig.reply(&fx, owned(5));

    assert!(resumes(&rig.send(VmEvent::MachineReady)));

    assert_eq!(rig.core.confirming_ticket(), Some(claim));
}
