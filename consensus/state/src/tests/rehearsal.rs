//! The rehearsal of each host's loss. Every test begins with a cluster that survives, and breaks one thing.

use super::*;
use crate::{
    ha_settings::HaSuspension,
    placement::{Circumstances, HostRequirement, ObstacleKind, PlacementBlockerKind, Rehearsal},
};

/// `web` runs on n1 with restart protection. Its volume is on n1 and n2.
fn protected() -> (ClusterState, Circumstances) {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.accept(N1, protect(Protection::Restart));
    let mut state = cluster.state;
    state.vms.get_mut(&WEB).unwrap().committed_to_lease = true;

    let given = Circumstances { voters: [N1, N2, N3].into(), ..Circumstances::default() };
    assert_eq!(obstacles(&state, &given), []);
    (state, given)
}

/// The nodes whose loss `web` would not survive.
fn obstacles(state: &ClusterState, given: &Circumstances) -> Vec<(NodeId, ObstacleKind)> {
    let plans = Rehearsal::play(state, given).nodes;
    plans.iter().filter_map(|(node, plan)| Some((*node, plan.obstacle(WEB)?.kind))).collect()
}

fn lack(given: &mut Circumstances, node: NodeId, requirement: &HostRequirement) {
    given.hosts.unmet.entry(node).or_default().insert(requirement.clone(), "it is missing".into());
}

#[test]
fn restart_needs_a_host_that_meets_every_requirement() {
    let (state, given) = protected();
    let requirements = Rehearsal::requirements(&state);
    assert!(requirements.iter().any(|requirement| matches!(requirement, HostRequirement::Network { .. })));

    for requirement in &requirements {
        let mut given = given.clone();
        lack(&mut given, N2, requirement);
        assert_eq!(Rehearsal::play(&state, &given).nodes[&N1].new_host(WEB), Some(N3), "{requirement:?}");
        lack(&mut given, N3, requirement);
        assert_eq!(obstacles(&state, &given), [(N1, ObstacleKind::Placement(Some((N2, PlacementBlockerKind::Host))))]);
    }
}

#[test]
fn vm_does_not_survive_the_host_that_has_its_only_usable_replica() {
    let (state, given) = protected();
    for (failed, last) in [(P1, N2), (P2, N1)] {
        let mut given = given.clone();
        given.hosts.failed_pools.insert(failed);
        assert_eq!(obstacles(&state, &given), [(last, ObstacleKind::Volume(DATA))]);
    }
}

#[test]
fn restart_needs_a_lease_and_a_quorum() {
    let (mut state, given) = protected();
    let single_voter = Circumstances { voters: [N1].into(), ..given.clone() };
    assert_eq!(obstacles(&state, &single_voter), [(N1, ObstacleKind::NoQuorum)]);

    state.vms.get_mut(&WEB).unwrap().committed_to_lease = false;
    assert_eq!(obstacles(&state, &given), [(N1, ObstacleKind::NoLease)]);
}

#[test]
fn storm_keeps_the_vms_of_lost_hosts_down() {
    let (state, mut given) = protected();
    given.down.insert(N1);
    assert_eq!(Rehearsal::play(&state, &given).present.new_host(WEB), Some(N2));

    given.down.insert(N3);
    let storm = ObstacleKind::Suspended(HaSuspension::Storm { unresponsive: 2, total: 3 });
    assert_eq!(Rehearsal::play(&state, &given).present.obstacle(WEB).map(|obstacle| obstacle.kind), Some(storm));
}

#[test]
fn takeover_needs_the_network_on_the_secondary_but_no_files() {
    let (cluster, _) = super::lockstep_pairs::protected();
    let (_, mut given) = protected();
    let (networks, others): (Vec<_>, Vec<_>) = Rehearsal::requirements(&cluster.state)
        .into_iter()
        .partition(|requirement| matches!(requirement, HostRequirement::Network { .. }));

    others.iter().for_each(|requirement| lack(&mut given, N2, requirement));
    assert_eq!(obstacles(&cluster.state, &given), []);
    lack(&mut given, N2, &networks[0]);
    assert_eq!(
        obstacles(&cluster.state, &given),
        [(N1, ObstacleKind::Placement(Some((N2, PlacementBlockerKind::Host))))]
    );
}

#[test]
fn restart_needs_memory_that_is_really_available() {
    let (state, mut given) = protected();
    let needed = crate::placement::needed_mib(&state.vms[&WEB].spec);
    given.hosts.available_mib = [(N2, needed - 1), (N3, needed)].into();
    assert_eq!(Rehearsal::play(&state, &given).nodes[&N1].new_host(WEB), Some(N3));

    given.hosts.available_mib.insert(N3, needed - 1);
    assert_eq!(obstacles(&state, &given), [(N1, ObstacleKind::Placement(Some((N2, PlacementBlockerKind::Memory))))]);
}

#[test]
fn vm_that_lacks_room_does_not_lose_its_second_replica_unasked() {
    let (mut pinned, given) = protected();
    pinned.vms.get_mut(&WEB).unwrap().placement.nodes = [N1].into();
    let mut single = pinned.clone();
    let volume = single.volumes.get_mut(&DATA).unwrap();
    volume.replicas.retain(|_, replica| replica.pool == P1);
    volume.in_sync = volume.replicas.keys().copied().collect();

    assert!(single.newly_exposed_vms(&pinned, &given.hosts).contains_key(&WEB));
    assert!(pinned.newly_exposed_vms(&single, &given.hosts).is_empty(), "a partial repair is welcome");
}
