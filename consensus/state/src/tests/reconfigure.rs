//! VM reconfiguration: immediate, or at the next start.

use super::*;

fn memory(mib: u64) -> Command {
    change_web(VmSpecChange { memory_mib: Some(mib), ..VmSpecChange::default() })
}

fn reboot(force: bool) -> Command {
    VmCommand::Reboot { vm: WEB, force }.into()
}

#[test]
fn stopped_vm_changes_immediately() {
    let mut cluster = upgraded(ClusterStateFixture::with_web());
    let before = cluster.web().spec.clone();
    cluster.accept(N2, memory(1024));
    assert_eq!(cluster.web().spec, VmSpec { memory_mib: 1024, ..before });
    assert_eq!(cluster.last_event(), "VM web was changed: memory");
    let events = cluster.state.last_event;
    cluster.accept(N2, memory(1024));
    assert_eq!(cluster.state.last_event, events, "no new event");

    assert!(matches!(cluster.refuse(N2, memory(1)), Refusal::Invalid { what, .. } if what == "memory"));
}

#[test]
fn running_vm_changes_when_it_stops() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    let before = cluster.web().spec.clone();
    cluster.accept(N2, memory(1024));
    cluster
        .accept(N2, change_web(VmSpecChange { name: Some("www".into()), vcpus: Some(4), ..VmSpecChange::default() }));
    assert_eq!(cluster.web().spec, VmSpec { name: "www".into(), ..before.clone() }, "only its name is new");
    assert_eq!(
        cluster.last_event(),
        "VM web, now www, was changed, partly effective at its next start: name and vcpus"
    );

    // Neither a migration nor a kept guest applies the pending changes.
    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    cluster.accept(N2, arrived(op, 2));
    cluster.accept(N2, start_upgraded(N2, FIRST_RUN));
    cluster.accept(N2, VmCommand::ResumeKeptGuest { vm: WEB, expect: Generation(2), incarnation: Incarnation(2) });
    assert_eq!(cluster.web().spec.memory_mib, before.memory_mib);

    cluster.accept(N2, release(3, Incarnation(2), VmStopCause::Operator));
    let after = VmSpec { name: "www".into(), memory_mib: 1024, vcpus: 4, ..before };
    assert_eq!((&cluster.web().spec, &cluster.web().next_spec), (&after, &None));
}

#[test]
fn pending_changes_apply_after_daemon_crash() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.accept(N2, memory(1024));
    cluster.accept(N1, start_upgraded(N1, FIRST_RUN));
    cluster.accept(N1, claim(1, Incarnation(2)));
    assert_eq!((cluster.web().spec.memory_mib, cluster.web().next_spec.is_none()), (1024, true));
}

#[test]
fn reverted_change_leaves_nothing_pending() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    let now = cluster.web().spec.memory_mib;
    cluster.accept(N2, memory(1024));
    cluster.accept(N2, memory(now));
    assert_eq!(cluster.web().next_spec, None);
}

#[test]
fn pending_mac_address_is_reserved() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    let nics = spec("db").nics;
    cluster.accept(N2, change_web(VmSpecChange { nics: Some(nics.clone()), ..VmSpecChange::default() }));
    let refusal = cluster.refuse(N1, create("db", N1, DesiredVmState::Running));
    assert!(matches!(refusal, Refusal::Invalid { why, .. } if why.contains("is used by VM web")));
    let twice: Vec<Nic> = [&nics[..], &nics].concat();
    let refusal = cluster.refuse(N2, change_web(VmSpecChange { nics: Some(twice), ..VmSpecChange::default() }));
    assert!(matches!(refusal, Refusal::Invalid { .. }));
}

#[test]
fn volumes_are_exchanged_while_the_vm_is_stopped() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_on_data());
    let generation = cluster.state.volumes[&DATA].generation;
    let disks = cluster.web().spec.disks.clone();
    let none = || change_web(VmSpecChange { disks: Some(vec![]), ..VmSpecChange::default() });
    cluster.accept(N1, none());
    assert_eq!(
        (cluster.state.volumes[&DATA].attached_vm, cluster.state.volumes[&DATA].generation),
        (None, generation.next())
    );
    let back = || change_web(VmSpecChange { disks: Some(disks.clone()), ..VmSpecChange::default() });
    cluster.accept(N1, back());
    assert_eq!(cluster.state.volumes[&DATA].attached_vm, Some(WEB));
    let other = VmSpecChange { disks: Some(vec![AttachedDisk::firmware(DATA)]), ..VmSpecChange::default() };
    assert!(matches!(cluster.refuse(N1, change_web(other)), Refusal::Invalid { what, .. } if what == "firmware"));

    cluster.accept(N1, set_desired(DesiredVmState::Running));
    assert!(matches!(cluster.refuse(N1, none()), Refusal::WrongPhase { .. }));
    cluster.accept(N1, back());
}

#[test]
fn a_restart_ends_one_run_and_begins_the_next() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    for cause in [VmStopCause::GuestPowerOff, VmStopCause::Operator, VmStopCause::DaemonEnded] {
        let generation = cluster.web().generation.0;
        cluster.accept(N3, reboot(false));
        assert_eq!(cluster.web().effective_desired(), STOP);
        cluster.accept(N1, release(generation, FIRST_RUN, cause));
        assert_eq!((cluster.web().effective_desired(), cluster.web().pending_reboot), (DesiredVmState::Running, None));
        cluster.accept(N1, claim(generation + 1, FIRST_RUN));
    }

    // A later stop overrides the reboot.
    cluster.accept(N3, reboot(true));
    cluster.accept(N3, set_desired(STOP));
    assert_eq!(cluster.web().effective_desired(), STOP);
    assert!(matches!(cluster.refuse(N3, reboot(false)), Refusal::WrongPhase { .. }));
    let generation = cluster.web().generation.0;
    cluster.accept(N1, release(generation, FIRST_RUN, VmStopCause::GuestPowerOff));
    assert_eq!(cluster.web().desired, STOP);
    assert!(matches!(cluster.refuse(N3, reboot(false)), Refusal::WrongPhase { .. }));
    assert_eq!(cluster.web().protection, Protection::None);
}

/// A VM that is waiting for capacity needs its priority before its next start.
#[test]
fn priority_applies_immediately_and_watchdog_at_next_start() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    let request = VmSpecChange {
        priority: Some(VmPlacementPriority::High),
        watchdog: Some(GuestWatchdogAction::Restart),
        ..VmSpecChange::default()
    };
    cluster.accept(N2, change_web(request));
    assert_eq!(cluster.web().spec.priority, VmPlacementPriority::High);
    assert_eq!(cluster.web().spec.watchdog, GuestWatchdogAction::None);
    assert_eq!(cluster.last_event(), "VM web was changed, partly effective at its next start: watchdog and priority");
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    assert_eq!(cluster.web().spec.priority, VmPlacementPriority::High);
    assert_eq!(cluster.web().spec.watchdog, GuestWatchdogAction::Restart);
}

#[test]
fn only_the_owner_restarts_a_hung_guest() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    let hung = |expect, incarnation| VmCommand::ReportHang { vm: WEB, expect: Generation(expect), incarnation };
    assert!(matches!(cluster.refuse(N2, hung(1, FIRST_RUN)), Refusal::NotPermitted { .. }));
    assert!(matches!(cluster.refuse(N1, hung(0, FIRST_RUN)), Refusal::StaleGeneration { .. }));
    assert!(matches!(cluster.refuse(N1, hung(1, Incarnation(2))), Refusal::StaleIncarnation { .. }));

    cluster.accept(N1, hung(1, FIRST_RUN));
    assert_eq!(cluster.last_event(), "VM web is hung on n1: its watchdog has expired; restarting it");
    assert_eq!(cluster.web().effective_desired(), DesiredVmState::Stopped { force: true });
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    assert_eq!(cluster.last_event(), "VM web stopped on n1: it is restarting", "nobody asked for it");
    assert_eq!(cluster.web().effective_desired(), DesiredVmState::Running);
    assert!(matches!(cluster.refuse(N1, hung(2, FIRST_RUN)), Refusal::WrongPhase { .. }));

    // A hung guest that is being stopped cannot shut down gracefully, and stays off.
    cluster.accept(N1, claim(2, FIRST_RUN));
    cluster.accept(N3, set_desired(STOP));
    cluster.accept(N1, hung(3, FIRST_RUN));
    assert_eq!(cluster.last_event(), "VM web is hung on n1: its watchdog has expired; stopping it immediately");
    cluster.accept(N1, release(3, FIRST_RUN, VmStopCause::Operator));
    assert_eq!(cluster.web().effective_desired(), STOP);
}

#[test]
fn volume_rename_keeps_names_unique() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_on_data());
    let rename = |name: &str| Command::Volume(VolumeCommand::RenameVolume { volume: DATA, name: name.to_string() });
    cluster.accept(N1, create_volume("logs", &[P1]));
    assert_eq!(cluster.refuse(N1, rename("logs")), Refusal::NameTaken("logs".into()));
    assert!(matches!(cluster.refuse(N1, rename("Logs")), Refusal::Invalid { .. }));
    cluster.accept(N1, rename("root"));
    assert_eq!(cluster.state.volumes[&DATA].name.as_str(), "root");
    assert_eq!(cluster.last_event(), "volume data was renamed to root");
}

#[test]
fn conditional_change_is_atomic_and_detects_other_writers() {
    let mut cluster = ClusterStateFixture::with_web();
    let conditional = VmSpecChange {
        vcpus: Some(4),
        protection: Some(Protection::Restart),
        expect: Some(Box::new(cluster.web().into())),
        ..VmSpecChange::default()
    };
    assert_eq!(change_web(conditional.clone()).level(), 7);
    assert!(matches!(cluster.refuse(N2, change_web(conditional.clone())), Refusal::LevelTooLow { .. }));

    let mut cluster = upgraded(cluster);
    let before = cluster.web().clone();
    let placement = Some(Box::new(AffinityRules { apart_from: [WEB].into(), ..AffinityRules::default() }));
    cluster.refuse(N2, change_web(VmSpecChange { placement, ..conditional.clone() }));
    assert_eq!(*cluster.web(), before);

    cluster.accept(N2, change_web(conditional.clone()));
    assert_eq!((cluster.web().spec.vcpus, cluster.web().protection), (4, Protection::Restart));
    let stale = VmSpecChange { vcpus: Some(2), ..conditional };
    assert_eq!(cluster.refuse(N3, change_web(stale.clone())), Refusal::VmModified("web".into()));
    // Negative control: without the comparison, the other writer's change is lost.
    cluster.accept(N3, change_web(VmSpecChange { expect: None, ..stale }));
    assert_eq!(cluster.web().spec.vcpus, 2);
}

#[test]
fn limits_change_while_the_vm_runs() {
    use crate::vm_limits::VmLimits;
    let limit = |limits| change_web(VmSpecChange { limits: Some(Box::new(limits)), ..VmSpecChange::default() });
    let iops = |iops| VmLimits { iops: Some(iops), ..VmLimits::default() };
    let weight = VmLimits { cpu_weight: Some(50), ..VmLimits::default() };
    assert_eq!(limit(weight).level(), crate::feature_level::LARGE_GUESTS_SINCE);
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    cluster.run_vm(spec("web"), N1);

    cluster.refuse_with(N1, limit(iops(3)), "give 10 to");
    cluster.accept(N1, limit(iops(500)));
    cluster.accept(N1, limit(weight));
    assert_eq!(
        (cluster.web().spec.limits(), &cluster.web().next_spec),
        (VmLimits { iops: Some(500), ..weight }, &None)
    );
    cluster.accept(N1, limit(iops(0)));
    assert_eq!(cluster.web().spec.limits(), weight);
}
