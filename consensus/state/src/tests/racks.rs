//! Racks in placement, and the effects of losing one.

use super::*;
use crate::placement::{Circumstances, Obstacle, ObstacleKind, RackRisk, VmScheduler};

fn set_racks(cluster: &mut ClusterStateFixture, racks: [&str; 3]) {
    for (node, rack) in [N1, N2, N3].into_iter().zip(racks) {
        cluster.accept(N1, Command::SetRack { node, rack: Some(rack.into()) });
    }
}

#[test]
fn vms_that_run_apart_prefer_different_racks() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    let spec = spec("db");
    let placement = AffinityRules { apart_from: [WEB].into(), ..AffinityRules::default() };
    let guest = crate::placement::VmToPlace { id: None, spec: &spec, placement: &placement };
    assert_eq!(VmScheduler::new(&cluster.state, BTreeSet::new()).ranked(guest, None), [N2, N3]);
    set_racks(&mut cluster, ["a", "a", "b"]);
    assert_eq!(VmScheduler::new(&cluster.state, BTreeSet::new()).ranked(guest, None), [N3, N2]);
}

#[test]
fn a_secondary_leaves_the_owners_rack_unless_a_user_chose_it() {
    let (mut cluster, _) = super::lockstep_pairs::protected();
    let same_rack = Some(crate::ReplaceSecondaryReason::SameRack);
    for (racks, reason) in [(["a", "b", "b"], None), (["a", "a", "a"], None), (["a", "a", "b"], same_rack)] {
        set_racks(&mut cluster, racks);
        assert_eq!(cluster.state.reason_to_replace_secondary(cluster.web()), reason, "{racks:?}");
    }
    let policy = LockstepPolicy { preferred_secondary: Some(N2), ..LockstepPolicy::default() };
    cluster.accept(N3, VmCommand::SetProtection { vm: WEB, protection: Protection::Lockstep, policy });
    assert_eq!(cluster.state.reason_to_replace_secondary(cluster.web()), None);
}

#[test]
fn rack_with_all_replicas_and_most_voters_is_not_survived() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.accept(N1, protect(Protection::Restart));
    set_racks(&mut cluster, ["a", "a", "b"]);
    cluster.refuse_with(N1, Command::SetRack { node: N1, rack: Some("row 1".into()) }, "is not valid");

    let racks = cluster.state.racks();
    let scheduler = VmScheduler::new(&cluster.state, BTreeSet::new());
    let given = Circumstances { voters: [N1, N2, N3].into(), ..Circumstances::default() };
    let risks = |rack| scheduler.rack_risks(&racks[rack], &given);
    let message = "no healthy node has volume data in sync".into();
    let vms = RackRisk::Vms(vec![(WEB, Obstacle { kind: ObstacleKind::Volume(DATA), message })]);
    assert_eq!(risks("a"), [RackRisk::Quorum, RackRisk::Storm, RackRisk::Volumes(vec![DATA]), vms]);
    assert_eq!(risks("b"), []);
}
