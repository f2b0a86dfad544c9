//! The rules find what they are there for, frame by frame.

use std::{net::SocketAddr, sync::Arc};

use pollux_raft::View;
use pollux_state::{
    ClusterState, Command, Proposal, VmCommand,
    id::{ClusterId, Generation, Incarnation, NodeId, OpId, Owner, VmId},
    level::LEVEL,
    node::Facts,
};

use super::{
    super::{leading::begin_move, troubles::Trouble, user::create},
    Frame, Recorder,
};

const ONE: Owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };
const TWO: Owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
const VM: VmId = VmId(1);

/// Two nodes, and a recorder that sees their log and hears the VM.
struct History {
    recorder: Recorder,
    state: ClusterState,
    entries: u8,
}

impl History {
    /// The first node runs the VM.
    fn new() -> Self {
        let mut history = Self { recorder: Recorder::new(false, None), state: ClusterState::default(), entries: 0 };
        let address = |node: Owner| SocketAddr::from(([127, 0, 0, 1], u16::try_from(node.node.0).unwrap()));
        let start = |node| {
            let (after, facts) = (Incarnation(0), Facts::default().with_level(LEVEL));
            Command::StartIncarnation { after, address: address(node), facts }
        };
        let (cluster, name, secret_hash) = (ClusterId([7; 16]), "n2".to_owned(), [2; 32]);
        history.decide(ONE, Command::Found { cluster, name: "n1".to_owned(), address: address(ONE), key: [1; 32] });
        history.decide(ONE, start(ONE));
        let node_name = name.clone();
        history.decide(ONE, Command::AddToken { secret_hash, node_name, expires: u64::MAX, witness: false });
        history.decide(ONE, Command::Join { secret_hash, name, address: address(TWO), key: [2; 32] });
        history.decide(TWO, start(TWO));
        history.decide(ONE, create("web", ONE.node, None));
        let (expect, incarnation) = (history.generation(), ONE.incarnation);
        history.decide(ONE, VmCommand::Claim { vm: VM, expect, incarnation }.into());
        history
    }

    fn decide(&mut self, by: Owner, command: Command) -> OpId {
        self.entries += 1;
        let proposal = Proposal { user: None, id: OpId([self.entries; 16]), by: by.node, at: 1, command };
        self.state.apply(u64::from(self.entries), &proposal).outcome.done().unwrap();
        let view = View { applied: self.entries.into(), state: Arc::new(self.state.clone()) };
        self.recorder.applied("n1", &view);
        proposal.id
    }

    fn generation(&self) -> Generation {
        self.state.vms[&VM].generation
    }

    /// The right to run the VM goes to the second node.
    fn switch_over(&mut self) {
        let op = self.decide(ONE, begin_move(&self.state.vms[&VM], TWO.node));
        let (expect, incarnation) = (self.generation(), TWO.incarnation);
        self.decide(TWO, VmCommand::Switchover { vm: VM, op, expect, incarnation }.into());
    }

    /// The VM is heard. Returns the rule that is broken by now.
    fn hear(&self, owner: Owner, generation: Generation, (boot, counter): (u64, u64)) -> Option<String> {
        self.recorder.frame(Frame { vm: VM, owner, generation, boot, counter });
        self.recorder.broken()
    }
}

#[test]
fn a_former_owner_is_found_even_if_the_new_one_says_nothing() {
    let mut history = History::new();
    let first = history.generation();
    assert_eq!(history.hear(ONE, first, (1, 1)), None);

    history.switch_over();

    let broken = history.hear(ONE, first, (1, 2));
    assert!(broken.as_ref().is_some_and(|why| why.contains("rule 1")), "{broken:?}");
}

#[test]
fn a_guest_boots_anew_only_if_something_has_happened_to_it() {
    for (dies, breaks) in [(None, true), (Some(NodeId(3)), true), (Some(ONE.node), false)] {
        let mut history = History::new();
        assert_eq!(history.hear(ONE, history.generation(), (1, 1)), None);
        if let Some(node) = dies {
            let number = history.recorder.begin_trouble(Trouble::Dies { led: false }, vec![node]);
            history.recorder.end_trouble(number);
        }

        history.switch_over();

        let broken = history.hear(TWO, history.generation(), (2, 1));
        assert_eq!(broken.is_some_and(|why| why.contains("boots anew")), breaks, "{dies:?}");
    }
}
