//! The order in which the VMs of a node start.

use crate::rig::*;
use pollux_state::{
    ClusterState, Proposal,
    feature_level::LEVEL,
    id::ClusterId,
    node::HostCapabilities,
    vm::{VmPlacementPriority, VmSpec},
};

const N1: NodeId = NodeId(1);
const FIRST_INCARNATION: Incarnation = Incarnation(1);

/// The log of a cluster of one node.
#[derive(Default)]
struct SingleNodeClusterLog {
    state: ClusterState,
    index: u64,
}

impl SingleNodeClusterLog {
    fn accept(&mut self, command: Command) -> ApplyOutcome {
        self.index += 1;
        let proposal = Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: OpId(u128::from(self.index).to_be_bytes()),
            proposer: N1,
            at: 0,
            command,
        };
        let before = self.state.clone();
        let outcome = self.state.apply(self.index, &proposal).outcome.into_result().expect("it is accepted");
        let affected = self.state.affected_since(&before.baseline()).vms;
        for vm in self.state.vms.keys().filter(|vm| !affected.contains(vm)) {
            let views = [&before, &self.state].map(|state| VmReplicatedState::from_state(state, 0, *vm));
            assert_eq!(views[0], views[1], "the actor of {vm} would not be woken");
        }
        outcome
    }

    fn bootstrap() -> Self {
        let mut log = Self::default();
        let address = ([10, 0, 0, 1], 7700).into();
        log.accept(Command::Bootstrap { cluster: ClusterId([7; 16]), name: "n1".into(), address, key: [1; 32] });
        log.start(Incarnation(0));
        log
    }

    /// The node's daemon starts.
    fn start(&mut self, previous_incarnation: Incarnation) {
        let capabilities = HostCapabilities::default().with_level(LEVEL);
        self.accept(Command::StartIncarnation {
            previous_incarnation,
            address: ([10, 0, 0, 1], 7700).into(),
            capabilities,
        });
    }

    fn create(&mut self, name: &str, priority: VmPlacementPriority) -> VmId {
        let spec = VmSpec {
            name: name.into(),
            memory_mib: 64,
            vcpus: 1,
            kernel: "/boot/vmlinuz".into(),
            machine: "pc-q35-7.2".into(),
            cpu: "qemu64".into(),
            autostart: true,
            priority,
            ..VmSpec::default()
        };
        let created = self.accept(Command::CreateVm { spec, home: N1, desired: DesiredVmState::Running });
        let ApplyOutcome::VmCreated(vm) = created else { panic!("{created:?}") };
        vm
    }

    fn claim(&mut self, vm: VmId, expect: u64, incarnation: Incarnation) {
        self.accept(VmCommand::Claim { vm, expect: Generation(expect), incarnation }.into());
    }

    /// True if the VM lets others start first.
    fn waits(&self, vm: VmId) -> bool {
        VmReplicatedState::from_state(&self.state, self.index, vm).vm.expect("it is there").yields_to_priority
    }
}

#[test]
fn vms_start_by_priority_when_their_node_does() {
    let mut log = SingleNodeClusterLog::bootstrap();
    let low = log.create("low", VmPlacementPriority::Low);
    let normal = log.create("normal", VmPlacementPriority::Normal);
    let high = log.create("high", VmPlacementPriority::High);
    assert_eq!([low, normal, high].map(|vm| log.waits(vm)), [true, true, false]);
    log.claim(high, 0, FIRST_INCARNATION);
    assert_eq!([low, normal].map(|vm| log.waits(vm)), [true, false]);
    log.claim(normal, 0, FIRST_INCARNATION);
    log.claim(low, 0, FIRST_INCARNATION);

    // The host lost its power, and is back.
    log.start(FIRST_INCARNATION);
    assert_eq!([low, normal, high].map(|vm| log.waits(vm)), [true, true, false]);
}

#[test]
fn nobody_waits_for_a_vm_that_fails_to_start() {
    let mut log = SingleNodeClusterLog::bootstrap();
    let high = log.create("high", VmPlacementPriority::High);
    let low = log.create("low", VmPlacementPriority::Low);
    log.claim(high, 0, FIRST_INCARNATION);
    let cause = VmStopCause::StartFailed("no kernel".into());
    log.accept(VmCommand::Release { vm: high, expect: Generation(1), incarnation: FIRST_INCARNATION, cause }.into());
    assert!(!log.waits(low));
}

#[test]
fn vm_yields_to_higher_priority_until_timeout() {
    for phase in [STOPPED, running(ME_BEFORE)] {
        let waits = || {
            let mut rig = VmCoreTestRig::new();
            rig.record.yields_to_priority = true;
            assert!(rig.commit(4, phase.clone()).is_empty());
            assert_eq!(rig.core.deadline(), Some(rig.now + LIMITS.priority_wait_ms));
            rig
        };
        let mut rig = waits();
        rig.record.yields_to_priority = false;
        assert!(claims(&rig.publish()), "the others have begun");
        assert!(claims(&waits().wait(LIMITS.priority_wait_ms)), "the others are blocked");
    }
}
