//! Quorum recovery: one survivor's state becomes that of a new cluster.

use super::*;
use crate::QuorumRecovery;

const AFTER: LogEntryPosition = LogEntryPosition { index: 1_000, term: 9 };

pub(super) fn recovery(keys: &[(NodeId, [u8; 32])]) -> QuorumRecovery {
    QuorumRecovery {
        cluster: ClusterId([9; 16]),
        founder: N2,
        keys: keys.iter().copied().collect(),
        operator: "ada".to_string(),
        at: NOON + 5,
    }
}

#[test]
fn recovery_keeps_the_survivors_state() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let before = cluster.state.clone();
    let after = before.recover(AFTER, &recovery(&[(N2, [2; 32]), (N3, [3; 32])])).expect("two survive");
    after.check().expect("it is a state like any other");

    assert_eq!(after.cluster, Some(ClusterId([9; 16])));
    assert_eq!(after.former_clusters.first().map(|former| former.cluster), before.cluster, "the mark on its pools");
    let keys = [N1, N2, N3].map(|node| after.nodes[&node].key_hash);
    assert_eq!(keys, [before.nodes[&N1].key_hash, [2; 32], [3; 32]]);
    assert_eq!([N1, N2, N3].map(|node| after.nodes[&node].holds_ca_key), [false, true, false]);
    assert!(after.tokens.is_empty() && !before.tokens.is_empty(), "nobody joins by the lost cluster's CA");
    assert_eq!(after.vms, before.vms, "nothing is decided about VMs");
    // A writer known only to the lost nodes would have had the next generation.
    assert!(after.volumes[&DATA].generation > before.volumes[&DATA].generation.next());
    assert!(after.volumes[&DATA].set_version > before.volumes[&DATA].set_version + 1);
    assert!(
        after.events.back().is_some_and(|event| event.text.starts_with("ada recovered the survivors as a new cluster"))
    );

    // VMs of a lost owner are released as after any host failure.
    cluster.state = after;
    let expect = Generation(1);
    let released = cluster.accept(N2, VmCommand::ReleaseFromLostHost { vm: WEB, expect, operator: "ada".to_string() });
    assert_eq!(released, ApplyOutcome::NewGeneration(expect.next()));
    cluster.accept(N2, VmCommand::SetDesired { vm: WEB, desired: DesiredVmState::Running, home: Some(N2) });
    cluster.accept(N2, VmCommand::Claim { vm: WEB, expect: expect.next(), incarnation: FIRST_RUN });
}

#[test]
fn recovery_needs_members_and_an_operator() {
    let state = ClusterStateFixture::three_nodes().state;
    let nobody = QuorumRecovery { operator: " ".to_string(), ..recovery(&[(N2, [2; 32])]) };
    assert!(matches!(state.recover(AFTER, &nobody), Err(Refusal::Invalid { .. })));
    for invalid in [&[(N3, [3; 32])][..], &[(N2, [2; 32]), (NodeId(7), [7; 32])]] {
        assert!(matches!(state.recover(AFTER, &recovery(invalid)), Err(Refusal::NoSuchNode(_))));
    }
}
