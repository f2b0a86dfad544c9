//! Cluster bootstrap, joins, and daemon incarnations.

use super::*;
use crate::JoinTokenRefusal;

#[test]
fn bootstrap_happens_once_and_first() {
    let mut fixture = ClusterStateFixture::empty();
    let early = fixture.refuse(N1, create("web", N1, DesiredVmState::Running));
    assert_eq!(early, Refusal::BootstrapState("not initialized yet; run `pollux cluster init`".to_string()));

    assert_eq!(fixture.accept(N1, bootstrap()), ApplyOutcome::Joined(N1));
    assert_eq!(fixture.state.cluster, Some(ClusterId([0xc0; 16])));
    let first = &fixture.state.nodes[&N1];
    assert!(first.holds_ca_key);
    assert_eq!((first.name.as_str(), first.incarnation), ("n1", Incarnation(0)));
    assert_eq!(fixture.last_event(), "the cluster was created on n1");

    assert!(matches!(fixture.refuse(N1, bootstrap()), Refusal::BootstrapState(_)));
}

#[test]
fn bootstrap_refuses_bad_address_or_name() {
    let mut fixture = ClusterStateFixture::empty();
    let cluster = ClusterId([1; 16]);
    let key = [1; 32];
    for (name, address) in [("N1", "192.0.2.1:7000"), ("", "192.0.2.1:7000"), ("n1", "0.0.0.0:7000"), ("n1", "[::1]:0")]
    {
        let address = address.parse().expect("an address");
        let refusal = fixture.refuse(N1, Command::Bootstrap { cluster, name: name.to_string(), address, key });
        assert!(matches!(refusal, Refusal::Invalid { .. }), "{name:?} at {address}: {refusal}");
    }
    assert!(fixture.state.nodes.is_empty());
}

#[test]
fn a_node_joins_with_its_token() {
    let mut fixture = ClusterStateFixture::bootstrapped();
    fixture.accept(N1, token(N2, NOON + 1_000));

    assert_eq!(fixture.accept(N1, join(N2)), ApplyOutcome::Joined(N2));
    let node = &fixture.state.nodes[&N2];
    assert!(!node.holds_ca_key);
    assert_eq!((node.name.as_str(), node.address), ("n2", address(N2)));
    assert_eq!(fixture.last_event(), "n2 joined at 192.0.2.3:7002");
}

#[test]
fn retried_join_returns_the_same_node() {
    let mut fixture = ClusterStateFixture::bootstrapped();
    fixture.admit(N2);

    fixture.now = NOON + 2_000;
    assert_eq!(fixture.accept(N1, join(N2)), ApplyOutcome::Joined(N2));
    assert_eq!(fixture.state.nodes.len(), 2);
}

#[test]
fn invalid_token_uses_are_refused() {
    let mut fixture = ClusterStateFixture::bootstrapped();

    // Never issued.
    assert!(matches!(fixture.refuse(N1, join(N2)), Refusal::JoinToken(JoinTokenRefusal::Unknown)));

    // Issued for another name.
    fixture.accept(N1, token(N2, NOON + 1_000));
    let other = Command::Join { secret_hash: bytes(N2), name: "n9".to_string(), address: address(N2), key: bytes(N2) };
    let refusal = fixture.refuse(N1, other);
    assert!(matches!(refusal, Refusal::JoinToken(JoinTokenRefusal::OtherName { made_for, .. }) if made_for == "n2"));

    // Used by somebody else.
    fixture.accept(N1, join(N2));
    let impostor =
        Command::Join { secret_hash: bytes(N2), name: "n2".to_string(), address: address(N3), key: bytes(N3) };
    assert!(matches!(fixture.refuse(N1, impostor), Refusal::JoinToken(JoinTokenRefusal::Used { by }) if by == "n2"));

    // Expired to the millisecond.
    fixture.accept(N1, token(N3, NOON + 1_000));
    fixture.now = NOON + 1_000;
    assert!(matches!(fixture.refuse(N1, join(N3)), Refusal::JoinToken(JoinTokenRefusal::Expired)));
    assert_eq!(fixture.state.nodes.len(), 2);
}

#[test]
fn node_names_addresses_and_keys_are_unique() {
    let mut fixture = ClusterStateFixture::three_nodes();
    assert_eq!(fixture.refuse(N1, token(N2, NOON + 1_000)), Refusal::NameTaken("n2".to_string()));

    let n4 = NodeId(4);
    fixture.accept(N1, token(n4, NOON + 1_000));
    let secret_hash = bytes(n4);
    let name = name(n4);
    let elsewhere = Command::Join { secret_hash, name: name.clone(), address: address(N2), key: bytes(n4) };
    assert!(matches!(fixture.refuse(N1, elsewhere), Refusal::Invalid { what, .. } if what == "address"));
    let copied = Command::Join { secret_hash, name, address: address(n4), key: bytes(N2) };
    assert!(matches!(fixture.refuse(N1, copied), Refusal::Invalid { what, .. } if what == "key"));
    assert_eq!(fixture.accept(N1, join(n4)), ApplyOutcome::Joined(n4));
}

#[test]
fn a_token_must_have_time_left_and_a_secret_of_its_own() {
    let mut fixture = ClusterStateFixture::three_nodes();
    let n4 = NodeId(4);
    assert!(matches!(fixture.refuse(N1, token(n4, NOON)), Refusal::Invalid { what, .. } if what == "ttl"));
    fixture.accept(N1, token(n4, NOON + 1));
    assert!(matches!(fixture.refuse(N1, token(n4, NOON + 1)), Refusal::JoinToken(_)));
}

#[test]
fn each_daemon_start_is_a_new_incarnation() {
    let mut fixture = ClusterStateFixture::three_nodes();
    assert_eq!(fixture.state.nodes[&N1].incarnation, Incarnation(1));
    assert_eq!(fixture.restart(N1), Incarnation(2));
    assert_eq!(fixture.last_event(), "the daemon of n1 started again");
    assert_eq!(fixture.state.nodes[&N2].incarnation, Incarnation(1));

    let address = "198.51.100.9:7100".parse().expect("an address");
    fixture.accept(
        N1,
        Command::StartIncarnation {
            previous_incarnation: Incarnation(2),
            address,
            capabilities: HostCapabilities::default(),
        },
    );
    assert_eq!(fixture.state.nodes[&N1].address, address);
    assert_eq!(fixture.last_event(), "the daemon of n1 started again at 198.51.100.9:7100");
}

#[test]
fn late_start_proposal_does_not_replace_live_incarnation() {
    let mut fixture = ClusterStateFixture::three_nodes();
    let late = start_incarnation(N1, Incarnation(1));
    fixture.restart(N1);
    assert!(matches!(fixture.refuse(N1, late), Refusal::IncarnationChanged { current: Incarnation(2), .. }));
    assert_eq!(fixture.state.nodes[&N1].incarnation, Incarnation(2));
}

#[test]
fn two_hosts_can_swap_addresses() {
    let mut fixture = ClusterStateFixture::three_nodes();
    let capabilities = HostCapabilities::default();
    let previous_incarnation = FIRST_RUN;
    fixture.accept(
        N1,
        Command::StartIncarnation { previous_incarnation, address: address(N2), capabilities: capabilities.clone() },
    );
    fixture.accept(N2, Command::StartIncarnation { previous_incarnation, address: address(N1), capabilities });
    assert_eq!((fixture.state.nodes[&N1].address, fixture.state.nodes[&N2].address), (address(N2), address(N1)));
}

#[test]
fn unknown_node_cannot_propose() {
    let mut fixture = ClusterStateFixture::with_web();
    let unknown = NodeId(9);
    let no_such = Refusal::NoSuchNode("node-9".to_string());
    assert_eq!(fixture.refuse(unknown, start_incarnation(N1, FIRST_RUN)), no_such);
    assert_eq!(fixture.refuse(unknown, claim(0, FIRST_RUN)), no_such);
    assert_eq!(fixture.refuse(unknown, set_desired(DesiredVmState::Running)), no_such);
}

#[test]
fn ca_key_flag_follows_the_last_report() {
    let mut fixture = ClusterStateFixture::three_nodes();
    let start = |previous_incarnation, capabilities| Command::StartIncarnation {
        previous_incarnation,
        address: address(N1),
        capabilities,
    };
    fixture.accept(N1, start(FIRST_RUN, HostCapabilities::default()));
    assert!(fixture.state.nodes[&N1].holds_ca_key, "it says nothing about it");
    fixture.accept(N1, start(Incarnation(2), HostCapabilities::default().with_ca_key(false)));
    assert!(!fixture.state.nodes[&N1].holds_ca_key, "its key is gone");

    fixture.accept(N2, start_with(N2, FIRST_RUN, HostCapabilities::default().with_ca_key(true)));
    assert!(fixture.state.nodes[&N2].holds_ca_key);
}

#[test]
fn address_of_a_node_that_is_down_can_be_reused_from_level_8() {
    let n4 = NodeId(4);
    let reinstalled = Command::Join { secret_hash: bytes(n4), name: name(n4), address: address(N2), key: bytes(n4) };
    let mut fixture = upgraded(ClusterStateFixture::three_nodes());
    fixture.accept(N1, token(n4, u64::MAX));
    fixture.refuse_with(N1, reinstalled.clone(), "which is not down");

    fixture.accept(N1, Command::RecordAvailability { what: crate::outage_event_dedup::NodeOrQuorumChange::Down(N2) });
    fixture.state.level = 7;
    fixture.refuse_with(N1, reinstalled.clone(), "give this node another");
    fixture.state.level = 8;
    assert_eq!(fixture.accept(N1, reinstalled), ApplyOutcome::Joined(n4));
}
