//! Node removal, and releasing the VMs of dead hosts.

use pollux_wire::{cbor_record, limits::EncodedSizeLimit};

use super::*;
use crate::limits::REMOVED_NODES_MAX;

const N4: NodeId = NodeId(4);

fn lost(reason: &str) -> VmStopCause {
    VmStopCause::HostLost(reason.to_string())
}

#[test]
fn removed_node_can_no_longer_propose() {
    let mut cluster = ClusterStateFixture::with_web_running();
    assert_eq!(cluster.accept(N1, remove(N3)), ApplyOutcome::Done);
    assert_eq!(cluster.last_event(), "n3 was removed from the cluster");
    assert!(cluster.state.is_removed(N3) && !cluster.state.is_removed(N2) && !cluster.state.is_removed(N4));
    assert_eq!(cluster.state.name_of(N3), Some("n3"));

    let gone = Refusal::NodeRemoved("n3".to_string());
    assert_eq!(cluster.refuse(N3, start_incarnation(N3, FIRST_RUN)), gone);
    assert_eq!(cluster.refuse(N3, claim(1, FIRST_RUN)), gone);
    assert_eq!(cluster.refuse(N1, begin_migration(1, N3)), gone);
    assert_eq!(cluster.refuse(N1, create("db", N3, DesiredVmState::Running)), gone);
    assert_eq!(cluster.refuse(N1, remove(N3)), gone, "removed is removed");
}

#[test]
fn removal_revokes_token_and_key_but_frees_the_name() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.accept(N1, remove(N3));

    // Its own old token, which it may show as often as it likes while it is a member.
    assert_eq!(cluster.refuse(N1, join(N3)), Refusal::NodeRemoved("n3".to_string()));

    // A new token for the same name, shown with the old key, then with a new one.
    let secret_hash = bytes(NodeId(70));
    let token = Command::AddToken { secret_hash, node_name: "n3".to_string(), expires: NOON + 1_000, witness: false };
    cluster.accept(N1, token);
    let with = |key| Command::Join { secret_hash, name: "n3".to_string(), address: address(N3), key };
    assert_eq!(cluster.refuse(N1, with(bytes(N3))), Refusal::NodeRemoved("n3".to_string()));
    assert_eq!(cluster.accept(N1, with(bytes(NodeId(71)))), ApplyOutcome::Joined(N4), "a wiped node is a new node");
}

#[test]
fn id_of_removed_node_is_not_reused() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.accept(N1, remove(N3));
    cluster.admit(N4);
    assert_eq!(cluster.state.nodes.keys().copied().collect::<Vec<_>>(), [N1, N2, N4]);
}

#[test]
fn removal_survives_a_snapshot() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.accept(N1, remove(N3));
    let bytes = cbor_record::encode(&cluster.state, EncodedSizeLimit::State).expect("it fits");
    cluster.state = cbor_record::decode::<ClusterState>(&bytes, EncodedSizeLimit::State).expect("it is read back");
    assert_eq!(cluster.refuse(N3, start_incarnation(N3, FIRST_RUN)), Refusal::NodeRemoved("n3".to_string()));
    assert_eq!(cluster.refuse(N1, join(N3)), Refusal::NodeRemoved("n3".to_string()));
}

#[test]
fn a_node_that_never_started_can_be_removed() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.admit(N4);
    cluster
        .accept(N2, Command::RemoveNode { node: N4, expected_incarnation: Incarnation(0), new_home: N1, lost: false });
    assert_eq!(cluster.refuse(N4, start_incarnation(N4, Incarnation(0))), Refusal::NodeRemoved("n4".to_string()));
}

#[test]
fn removal_is_refused_if_node_started_meanwhile() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.admit(N4);
    cluster.restart(N4);
    let refusal = cluster
        .refuse(N1, Command::RemoveNode { node: N4, expected_incarnation: Incarnation(0), new_home: N1, lost: false });
    assert!(matches!(refusal, Refusal::IncarnationChanged { current: Incarnation(1), .. }), "{refusal}");
}

#[test]
fn removal_needs_another_node_as_new_home() {
    let mut cluster = ClusterStateFixture::bootstrapped();
    cluster.restart(N1);
    assert_in_use(&cluster.refuse(N1, remove(N1)), "the last node");

    let mut cluster = ClusterStateFixture::three_nodes();
    assert!(matches!(cluster.refuse(N1, remove(N1)), Refusal::Invalid { what, .. } if what == "heir"));
}

#[test]
fn node_with_a_vm_cannot_be_removed() {
    let inherit = Command::RemoveNode { node: N1, expected_incarnation: FIRST_RUN, new_home: N2, lost: false };
    assert_in_use(&ClusterStateFixture::with_web().refuse(N2, inherit.clone()), "VM web is about to start there");
    assert_in_use(&ClusterStateFixture::with_web_running().refuse(N2, inherit.clone()), "it owns VM web");
    let (mut moving, _) = ClusterStateFixture::with_web_migrating();
    assert_in_use(&moving.refuse(N3, inherit.clone()), "VM web is migrating");
    assert_in_use(&moving.refuse(N3, remove(N2)), "VM web is migrating");
    let (mut arriving, _) = ClusterStateFixture::with_web_arriving();
    assert_in_use(&arriving.refuse(N3, inherit), "VM web is migrating");
}

#[test]
fn stopped_vms_get_a_new_home() {
    let mut cluster = ClusterStateFixture::with_web_running();
    cluster.accept(N3, set_desired(DesiredVmState::Stopped { force: true }));
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    cluster.accept(N3, Command::RemoveNode { node: N1, expected_incarnation: FIRST_RUN, new_home: N2, lost: false });
    assert_eq!(cluster.web().home, N2);
    assert_eq!(cluster.last_event(), "n1 was removed from the cluster; one stopped VM now has its home on n2");
    cluster.accept(N3, set_desired(DesiredVmState::Running));
    assert_eq!(cluster.accept(N2, claim(2, FIRST_RUN)), ApplyOutcome::NewGeneration(Generation(3)));
}

#[test]
fn vm_due_to_start_on_lost_node_stays_stopped() {
    let mut cluster = ClusterStateFixture::with_web();
    assert_eq!(cluster.web().desired, DesiredVmState::Running);
    cluster.accept(N3, Command::RemoveNode { node: N1, expected_incarnation: FIRST_RUN, new_home: N2, lost: true });
    assert_eq!((cluster.web().home, cluster.web().desired), (N2, STOP));

    // Even a lost node cannot be removed while it owns a VM.
    let lost = Command::RemoveNode { node: N1, expected_incarnation: FIRST_RUN, new_home: N2, lost: true };
    assert_in_use(&ClusterStateFixture::with_web_running().refuse(N2, lost), "it owns VM web");
}

#[test]
fn operator_releases_vm_of_lost_host_and_starts_it_elsewhere() {
    let mut cluster = ClusterStateFixture::with_web_running();
    assert_eq!(cluster.accept(N2, release_lost(1)), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!(cluster.web_state(), (Generation(2), stopped(lost("carol declared n1 lost"))));
    assert_eq!(cluster.web().desired, STOP, "nothing starts by itself");
    assert!(cluster.last_event().starts_with("carol declared n1 lost"));

    // The host returns: neither its old nor its new incarnation can claim or release the VM.
    let incarnation = cluster.restart(N1);
    assert!(matches!(cluster.refuse(N1, claim(1, FIRST_RUN)), Refusal::StaleGeneration { .. }));
    assert!(matches!(cluster.refuse(N1, claim(2, incarnation)), Refusal::WrongPhase { .. }));
    assert!(matches!(
        cluster.refuse(N1, release(1, incarnation, VmStopCause::DaemonEnded)),
        Refusal::StaleGeneration { .. }
    ));

    cluster.accept(N3, start_on(N2));
    assert_eq!(cluster.accept(N2, claim(2, FIRST_RUN)), ApplyOutcome::NewGeneration(Generation(3)));
    cluster.accept(N2, Command::RemoveNode { node: N1, expected_incarnation: incarnation, new_home: N2, lost: false });
}

#[test]
fn release_fails_the_active_migration() {
    let (mut moving, op) = ClusterStateFixture::with_web_migrating();
    moving.accept(N3, release_lost(1));
    assert_failed(&moving, op, &["carol", "n1"]);

    // The target won it and is lost: nobody knows what the guest did there, so the source's older copy is not used.
    let (mut arriving, op) = ClusterStateFixture::with_web_arriving();
    arriving.accept(N3, release_lost(2));
    assert_eq!(arriving.web_state(), (Generation(3), stopped(lost("carol declared n2 lost"))));
    assert_failed(&arriving, op, &["carol", "n2"]);
}

#[test]
fn a_release_needs_a_name_an_owner_and_the_generation_that_was_seen() {
    let mut cluster = ClusterStateFixture::with_web();
    assert!(matches!(cluster.refuse(N2, release_lost(0)), Refusal::WrongPhase { .. }));
    let mut cluster = ClusterStateFixture::with_web_running();
    let nameless =
        Command::Vm(VmCommand::ReleaseFromLostHost { vm: WEB, expect: Generation(1), operator: " ".to_string() });
    assert!(matches!(cluster.refuse(N2, nameless), Refusal::Invalid { what, .. } if what == "operator"));
    assert!(matches!(cluster.refuse(N2, release_lost(0)), Refusal::StaleGeneration { .. }));
    let own = release(1, FIRST_RUN, lost("me"));
    assert!(matches!(cluster.refuse(N1, own), Refusal::Invalid { what, .. } if what == "cause"));
}

#[test]
fn removed_list_is_bounded_and_ids_stay_refused() {
    let mut cluster = ClusterStateFixture::three_nodes();
    for number in 4..=(4 + REMOVED_NODES_MAX as u64) {
        let node = NodeId(number);
        cluster.accept(N1, token(node, cluster.now + 1));
        cluster.accept(N1, join(node));
        cluster
            .accept(N1, Command::RemoveNode { node, expected_incarnation: Incarnation(0), new_home: N1, lost: false });
        cluster.now += 2;
    }
    assert_eq!(cluster.state.removed_nodes.len(), REMOVED_NODES_MAX);
    assert!(!cluster.state.removed_nodes.contains_key(&N4), "the first removed is forgotten by name");
    let refused = cluster.refuse(N4, start_incarnation(N4, Incarnation(0)));
    assert_eq!(refused, Refusal::NodeRemoved(N4.to_string()), "but not as a number");
}
