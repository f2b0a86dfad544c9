//! Tests that the recorder's frame rules detect violations.

use std::{net::SocketAddr, sync::Arc};

use pollux_raft::AppliedState;
use pollux_state::{
    ClusterState, Command, Proposal, VmCommand,
    feature_level::LEVEL,
    id::{ClusterId, Generation, Incarnation, NodeId, OpId, Owner, VmId},
    node::HostCapabilities,
};

use super::{
    super::{disruption_history::SimDisruptionKind, leader_task_adapter::migrate_command, migrating_user::create},
    SafetyRecorder, SimReleasedNicFrame,
};

const ONE: Owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };
const TWO: Owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
const VM: VmId = VmId(1);

/// Two nodes, and a recorder that sees their log and the VM's frames.
struct SafetyRecorderFixture {
    recorder: SafetyRecorder,
    state: ClusterState,
    entries: u8,
}

impl SafetyRecorderFixture {
    /// The first node runs the VM.
    fn new() -> Self {
        let mut history =
            Self { recorder: SafetyRecorder::new(false, None), state: ClusterState::default(), entries: 0 };
        let address = |node: Owner| SocketAddr::from(([127, 0, 0, 1], u16::try_from(node.node.0).unwrap()));
        let start = |node| {
            let previous_incarnation = Incarnation(0);
            let capabilities = HostCapabilities::default().with_level(LEVEL);
            Command::StartIncarnation { previous_incarnation, address: address(node), capabilities }
        };
        let cluster = ClusterId([7; 16]);
        let name = "n2".to_owned();
        let secret_hash = [2; 32];
        history.commit(ONE, Command::Bootstrap { cluster, name: "n1".to_owned(), address: address(ONE), key: [1; 32] });
        history.commit(ONE, start(ONE));
        let node_name = name.clone();
        history.commit(ONE, Command::AddToken { secret_hash, node_name, expires: u64::MAX, witness: false });
        history.commit(ONE, Command::Join { secret_hash, name, address: address(TWO), key: [2; 32] });
        history.commit(TWO, start(TWO));
        history.commit(ONE, create("web", ONE.node, None));
        let expect = history.generation();
        let incarnation = ONE.incarnation;
        history.commit(ONE, VmCommand::Claim { vm: VM, expect, incarnation }.into());
        history
    }

    fn commit(&mut self, by: Owner, command: Command) -> OpId {
        self.entries += 1;
        let proposal = Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: OpId([self.entries; 16]),
            proposer: by.node,
            at: 1,
            command,
        };
        self.state.apply(u64::from(self.entries), &proposal).outcome.into_result().unwrap();
        let view = AppliedState { applied: self.entries.into(), state: Arc::new(self.state.clone()) };
        self.recorder.applied("n1", &view);
        proposal.id
    }

    fn generation(&self) -> Generation {
        self.state.vms[&VM].generation
    }

    /// The right to run the VM goes to the second node.
    fn switch_over(&mut self) {
        let op = self.commit(ONE, migrate_command(&self.state.vms[&VM], TWO.node));
        let expect = self.generation();
        let incarnation = TWO.incarnation;
        self.commit(TWO, VmCommand::Switchover { vm: VM, op, expect, incarnation }.into());
    }

    /// Records a frame of the VM. Returns the first violation so far.
    fn send_frame(&self, owner: Owner, generation: Generation, (boot, counter): (u64, u64)) -> Option<String> {
        self.recorder.frame(SimReleasedNicFrame { vm: VM, owner, generation, boot, counter });
        self.recorder.first_violation()
    }
}

#[test]
fn former_owner_frame_is_detected_before_new_owner_sends() {
    let mut history = SafetyRecorderFixture::new();
    let first = history.generation();
    assert_eq!(history.send_frame(ONE, first, (1, 1)), None);

    history.switch_over();

    let broken = history.send_frame(ONE, first, (1, 2));
    assert!(broken.as_ref().is_some_and(|why| why.contains("rule 1")), "{broken:?}");
}

#[test]
fn reboot_without_cause_is_a_violation() {
    for (dies, breaks) in [(None, true), (Some(NodeId(3)), true), (Some(ONE.node), false)] {
        let mut history = SafetyRecorderFixture::new();
        assert_eq!(history.send_frame(ONE, history.generation(), (1, 1)), None);
        if let Some(node) = dies {
            let number = history.recorder.begin_disruption(SimDisruptionKind::Crash { was_leader: false }, vec![node]);
            history.recorder.end_disruption(number);
        }

        history.switch_over();

        let broken = history.send_frame(TWO, history.generation(), (2, 1));
        assert_eq!(broken.is_some_and(|why| why.contains("rebooted without cause")), breaks, "{dies:?}");
    }
}
