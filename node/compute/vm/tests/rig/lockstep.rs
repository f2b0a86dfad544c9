//! Fixtures for both sides of a lockstep pair.

use super::*;

pub const LOSS_REASON: &str = "no answer for 300 ms";

pub fn pair(secondary: Owner, is_protecting: bool) -> Option<LockstepPair> {
    Some(LockstepPair { op: OP, secondary, is_protecting, since: 0 })
}

pub fn session_lost() -> VmEvent {
    VmEvent::SessionLost(LOSS_REASON.into())
}

pub fn owner_lost(rig: &VmCoreTestRig) -> VmEvent {
    VmEvent::OwnerLost { reason: LOSS_REASON.into(), acknowledged_at: rig.now }
}

pub fn ends_pair(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(VmCommand::EndPair { op: OP, .. }))
}

pub fn takes_over(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(VmCommand::TakeOver { op: OP, .. }))
}

/// A guest that runs here at generation 5 and is being copied to the other node.
pub fn copying() -> VmCoreTestRig {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.protection = Protection::Lockstep;
    rig.record.committed_to_lease = true;
    rig.record.pair = pair(OTHER, false);
    let fx = rig.publish();
    assert_eq!(fx, [VmEffect::CopyToSecondary { op: OP, to: OTHER, generation: Generation(5) }]);
    rig
}

/// The same, protected at generation 6.
pub fn protected() -> VmCoreTestRig {
    let mut rig = copying();
    let fx = rig.send(VmEvent::PairCopied);
    let fx = rig.reply(&fx, owned(6));
    assert_eq!(fx, [VmEffect::BeginProtection { generation: Generation(6) }]);
    rig.record.generation = Generation(6);
    rig.record.pair = pair(OTHER, true);
    assert!(rig.publish().is_empty());
    assert_eq!((rig.core.activity(), rig.core.gate_open_for()), (VmRoleActivityKind::Running, Some(Generation(6))));
    rig
}

/// The same, while its daemon exits and keeps its guests.
pub fn exiting() -> VmCoreTestRig {
    let mut rig = protected();
    rig.send(VmEvent::KeepRequested);
    rig.send(VmEvent::DaemonExiting);
    rig
}

/// A secondary that has lost its primary and loaded its copy.
pub fn secondary_loaded() -> VmCoreTestRig {
    let mut rig = secondary_with_copy();
    rig.send(owner_lost(&rig));
    rig.send(VmEvent::DeviceStateLoaded);
    rig
}

/// This node holds the copy of a guest that runs on the other one, at generation 6.
pub fn secondary_with_copy() -> VmCoreTestRig {
    let mut rig = VmCoreTestRig::new();
    rig.record.protection = Protection::Lockstep;
    rig.record.pair = pair(ME, false);
    rig.record.home = OTHER.node;
    let fx = rig.commit(5, running(OTHER));
    let admit = VmEffect::AdmitPair { op: OP, from: OTHER, generation: Generation(5) };
    assert_eq!(fx, [admit, VmEffect::Launch { standby: true, generation: Generation(5) }]);
    rig.send(VmEvent::MachineReady);
    rig.send(VmEvent::SourceConnected);
    rig.record.pair = pair(ME, true);
    assert!(rig.commit(6, running(OTHER)).is_empty());
    assert_eq!((rig.core.activity(), rig.core.gate_open_for()), (VmRoleActivityKind::Secondary, None));
    rig
}
