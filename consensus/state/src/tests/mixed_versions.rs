//! Nodes of two versions in one cluster.

use super::*;

fn start(node: NodeId, after: Incarnation, level: u32) -> Command {
    start_with(node, after, HostCapabilities::default().with_level(level))
}

#[test]
fn the_level_rises_with_the_last_node_that_is_upgraded() {
    let mut cluster = ClusterStateFixture::three_nodes();
    assert_eq!(cluster.state.level, 0, "daemons that report no level predate levels");
    for node in [N1, N2] {
        cluster.accept(node, start(node, FIRST_RUN, 2));
        assert_eq!(cluster.state.level, 0);
    }
    assert_eq!(cluster.state.outdated_nodes().collect::<Vec<_>>(), [(N3, 0)]);

    cluster.accept(N3, start(N3, FIRST_RUN, 1));
    assert_eq!(cluster.state.level, 1, "what all understand");
    assert_eq!(cluster.state.outdated_nodes().collect::<Vec<_>>(), [(N3, 1)]);
    cluster.accept(N3, start(N3, Incarnation(2), 2));
    assert_eq!((cluster.state.level, cluster.state.outdated_nodes().count()), (2, 0));
}

#[test]
fn outdated_daemon_is_refused() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.restart_all_at(2);
    let before = cluster.state.nodes[&N2].clone();

    let refusal = cluster.refuse(N2, start(N2, Incarnation(2), 1));

    assert_eq!(refusal, Refusal::DaemonTooOld { node: "n2".into(), level: 1, cluster: 2 });
    assert_eq!(cluster.state.nodes[&N2], before);
    cluster.accept(N2, start(N2, Incarnation(2), 3));
    assert_eq!(cluster.state.level, 2, "and never is what only some understand");
}

#[test]
fn removing_an_old_node_raises_the_level() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.accept(N1, start(N1, FIRST_RUN, 1));
    cluster.accept(N2, start(N2, FIRST_RUN, 1));
    cluster.accept(N1, remove(N3));
    assert_eq!(cluster.state.level, 1);
}

#[test]
fn unaligned_volume_size_needs_its_level() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.restart_all_at(3);
    let ApplyOutcome::PoolAdded(pool) = cluster.accept(N1, add_pool("fast")) else { panic!() };
    let create = |size| Command::CreateVolume { name: "data".into(), size, pools: [pool].into() };
    let odd = (2 << 20) + 512;
    assert_eq!(cluster.refuse(N1, create(odd)), Refusal::LevelTooLow { needed: 4, cluster: 3 });

    cluster.restart_all_at(4);
    let ApplyOutcome::VolumeCreated(volume) = cluster.accept(N1, create(odd)) else { panic!() };
    let volume = &cluster.state.volumes[&volume];
    assert_eq!((volume.size, volume.stored_bytes()), (odd, (2 << 20) + 4096));
}

#[test]
fn vm_gets_stable_uuid_at_first_start_after_upgrade() {
    let mut cluster = ClusterStateFixture::with_web_running();
    assert_eq!(cluster.web().spec.uuid, None, "an older node would start it without");
    let mut newer = upgraded(cluster.clone());
    let start_again = |cluster: &mut ClusterStateFixture, generation| {
        cluster.accept(N1, release(generation, FIRST_RUN, VmStopCause::Operator));
        cluster.accept(N1, claim(generation + 1, FIRST_RUN));
        cluster.web().spec.uuid
    };
    assert_eq!(start_again(&mut cluster, 1), None);

    let change = VmSpecChange { memory_mib: Some(1024), ..VmSpecChange::default() };
    newer.accept(N2, VmCommand::ChangeVm { vm: WEB, change });
    assert_eq!(newer.web().spec.uuid, None, "a running VM does not change");
    let uuid = start_again(&mut newer, 1);
    assert!(uuid.is_some());
    assert_eq!(start_again(&mut newer, 3), uuid);

    // A copied VM gets its own UUID.
    let spec = VmSpec { name: "copy".into(), nics: spec("copy").nics, ..newer.web().spec.clone() };
    let vm = newer.run_vm(spec, N1);
    let copy = newer.state.vms[&vm].spec.uuid;
    assert!(copy.is_some() && copy != uuid, "{copy:?}");
}

#[test]
fn a_watchdog_and_a_priority_wait_until_every_node_knows_them() {
    let mut cluster = ClusterStateFixture::with_web();
    cluster.restart_all_at(4);
    let changes = [
        VmSpecChange { watchdog: Some(GuestWatchdogAction::Restart), ..VmSpecChange::default() },
        VmSpecChange { priority: Some(VmPlacementPriority::High), ..VmSpecChange::default() },
    ];
    let specs = [
        VmSpec { watchdog: GuestWatchdogAction::Restart, ..spec("db") },
        VmSpec { priority: VmPlacementPriority::Low, ..spec("mail") },
    ];
    let changed = changes.map(|change| Command::from(VmCommand::ChangeVm { vm: WEB, change }));
    let created = specs.map(|spec| Command::CreateVm { spec, home: N1, desired: DesiredVmState::Running });
    let commands: Vec<Command> = changed.into_iter().chain(created).collect();
    for command in &commands {
        assert_eq!(cluster.refuse(N1, command.clone()), Refusal::LevelTooLow { needed: 5, cluster: 4 });
    }
    // Entries that use neither need no higher level.
    let plain = VmSpecChange { memory_mib: Some(1024), ..VmSpecChange::default() };
    cluster.accept(N1, VmCommand::ChangeVm { vm: WEB, change: plain });
    cluster.accept(N1, create("plain", N1, DesiredVmState::Running));

    cluster.restart_all_at(5);
    for command in commands {
        cluster.accept(N1, command);
    }
}

#[test]
fn a_new_kind_of_entry_waits_for_its_level() {
    let mut cluster = ClusterStateFixture::three_nodes();
    let rules = ApplySafetyChecks::with_pools_since(1);
    let propose = |cluster: &mut ClusterStateFixture| {
        let proposal = cluster.proposal(N1, add_pool("fast"));
        cluster.state.apply_with(&rules, 1_000, &proposal).outcome
    };
    assert_eq!(propose(&mut cluster), ApplyOutcome::Refused(Refusal::LevelTooLow { needed: 1, cluster: 0 }));

    cluster.restart_all_at(1);
    assert!(matches!(propose(&mut cluster), ApplyOutcome::PoolAdded(_)));
}
