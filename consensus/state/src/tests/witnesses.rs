//! Two hosts and a witness, which votes and runs nothing.

use pollux_wire::{cbor_record, limits::EncodedSizeLimit};

use super::*;
use crate::{QuorumRecovery, feature_level::WITNESS_SINCE, placement::VmScheduler};

/// n1 and n2 are hosts, n3 is a witness. `web` runs on n1 at generation 1.
fn with_witness() -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::bootstrapped();
    cluster.accept(N1, start(N1, Incarnation(0)));
    cluster.admit(N2);
    cluster.accept(N2, start(N2, Incarnation(0)));
    cluster.accept(N1, witness_token(N3, NOON + 1_000));
    cluster.accept(N1, join(N3));
    cluster.accept(N3, start_upgraded(N3, Incarnation(0)));
    cluster.accept(N1, create("web", N1, DesiredVmState::Running));
    cluster.accept(N1, claim(0, FIRST_RUN));
    cluster
}

fn start(node: NodeId, after: Incarnation) -> Command {
    start_with(
        node,
        after,
        HostCapabilities { qemu: "QEMU 10".into(), ..HostCapabilities::default() }.with_level(LEVEL),
    )
}

#[test]
fn only_the_token_determines_the_witness_role() {
    let cluster = with_witness();
    let witnesses: Vec<bool> = cluster.state.nodes.values().map(|node| node.witness).collect();
    assert_eq!(witnesses, [false, false, true]);
    assert!(cluster.state.hosts().map(|node| node.id).eq([N1, N2]));
}

/// The field's name is part of the log format, and members' tokens are encoded as before witnesses existed.
#[test]
fn witness_token_encodes_one_extra_field() {
    let written = |command: &Command| cbor_record::encode(command, EncodedSizeLimit::Small).expect("it can be written");
    let mut expected = written(&token(N2, NOON));
    // The number of fields, behind the name of the command.
    expected[b"\xa1\x68AddToken".len()] += 1;
    expected.extend(b"\x67witness\xf5");
    assert_eq!(written(&witness_token(N2, NOON)), expected);
}

#[test]
fn witness_token_needs_its_level() {
    let mut cluster = ClusterStateFixture::bootstrapped();
    let older = WITNESS_SINCE - 1;
    cluster.accept(N1, start_with(N1, Incarnation(0), HostCapabilities::default().with_level(older)));
    let refusal = cluster.refuse(N1, witness_token(N2, NOON + 1_000));
    assert_eq!(refusal, Refusal::LevelTooLow { needed: WITNESS_SINCE, cluster: older });
    cluster.accept(N1, token(N2, NOON + 1_000));
}

#[test]
fn with_a_witness_two_hosts_have_lockstep_and_restarts() {
    let mut cluster = with_witness();
    cluster.accept(N1, protect(Protection::Restart));
    cluster.accept(N1, protect(Protection::Lockstep));
    cluster.accept(N3, begin_pair(1, N2));
    assert_eq!(cluster.web().pair.as_ref().map(|pair| pair.secondary.node), Some(N2));

    // Three votes, and one host to run anything.
    let mut cluster = with_witness();
    cluster.accept(N1, Command::RemoveNode { node: N2, expected_incarnation: FIRST_RUN, new_home: N1, lost: false });
    let n4 = NodeId(4);
    cluster.accept(N1, witness_token(n4, NOON + 1_000));
    cluster.accept(N1, join(n4));
    cluster.accept(n4, start_upgraded(n4, Incarnation(0)));
    for protection in [Protection::Restart, Protection::Lockstep] {
        cluster.refuse_with(N1, protect(protection), "two nodes that run VMs");
    }
}

#[test]
fn a_witness_gets_no_vm_and_no_volume() {
    let mut cluster = with_witness();
    cluster.accept(N1, add_pool("fast"));
    cluster.accept(N1, create_volume("data", &[P1]));
    cluster.accept(N1, replica_created(R1));
    let on_n3 = AffinityRules { nodes: [N3].into(), ..AffinityRules::default() };
    let second = LockstepPolicy { preferred_secondary: Some(N3), ..LockstepPolicy::default() };
    for command in [
        create("db", N3, DesiredVmState::Running),
        begin_migration(1, N3),
        VmCommand::SetAffinity { vm: WEB, placement: on_n3 }.into(),
        VmCommand::SetProtection { vm: WEB, protection: Protection::Lockstep, policy: second }.into(),
        add_pool("fast"),
        hold(0, 1, VolumeHoldPurpose::Export),
        Command::RemoveNode { node: N2, expected_incarnation: FIRST_RUN, new_home: N3, lost: false },
    ] {
        let refusal = cluster.refuse(N3, command.clone()).to_string();
        assert!(refusal.contains("n3 is a witness"), "{command:?}: {refusal}");
    }
    assert!(cluster.data().hold.is_none());

    // The scheduler does not consider it, not even as the closest fit.
    let scheduler = VmScheduler::new(&cluster.state, [N2].into());
    assert_eq!(scheduler.best_node(cluster.web().into(), Some(N1)), None);
    assert_eq!(scheduler.explain_no_fit(cluster.web().into(), Some(N1)), "n2 is not responding");
}

#[test]
fn a_witness_never_has_the_cas_key() {
    let mut cluster = with_witness();
    let facts = HostCapabilities::default().with_level(LEVEL).with_ca_key(true);
    cluster.accept(N3, start_with(N3, FIRST_RUN, facts));
    assert!(!cluster.state.nodes[&N3].holds_ca_key);
}

#[test]
fn sole_surviving_witness_becomes_a_member() {
    let recovery = QuorumRecovery {
        cluster: ClusterId([9; 16]),
        founder: N3,
        keys: [(N3, [3; 32])].into(),
        operator: "ada".to_string(),
        at: NOON,
    };
    let state =
        with_witness().state.recover(LogEntryPosition { index: 1_000, term: 9 }, &recovery).expect("it is recovered");
    let founder = &state.nodes[&N3];
    assert!(founder.holds_ca_key && !founder.witness, "somebody has to admit others");
}

#[test]
fn draining_a_witness_completes_immediately() {
    let mut cluster = with_witness();
    let drain = Some(DrainSpec::default());
    let op = cluster.begin(N1, Command::DrainNode { node: N3, drain });
    assert!(cluster.result(op).is_some());
}
