//! Failover history: how long the last ones took, and which outages count.

use super::{
    failed_takeovers::taken_over,
    ha_restart::{restart, restart_requested},
    *,
};
use crate::{
    failover_history::{CompletedFailover, OutageBreakdown},
    feature_level::FAILOVERS_SINCE,
};

fn survived(breakdown: OutageBreakdown) -> Command {
    VmCommand::EndOutage { vm: WEB, breakdown }.into()
}

/// n1 stopped responding, and n2 will start web, at generation 2.
fn restarted() -> ClusterStateFixture {
    let mut cluster = restart_requested();
    cluster.accept(N1, leased(1, SECOND_RUN));
    cluster.accept(N3, restart(1, N2));
    cluster
}

#[test]
fn takeover_is_recorded_when_new_owner_reports() {
    let (mut cluster, _) = taken_over();
    assert!(cluster.state.failovers.lockstep.is_none(), "not reported yet");
    for non_owner in [N1, N3] {
        cluster.refuse(non_owner, survived(outage_parts()));
    }

    cluster.accept(N2, survived(outage_parts()));
    let last = CompletedFailover { vm: "web".into(), from: N1, to: N2, at: cluster.now, breakdown: outage_parts() };
    assert_eq!((&cluster.state.failovers.lockstep, &cluster.state.failovers.restart), (&Some(last), &None));
    assert_eq!(
        cluster.last_event(),
        "VM web was unavailable for 1258 ms: detected after 400 ms, decided in 679 ms, started in 5 ms, first packet \
         after 174 ms"
    );
    cluster.refuse(N2, survived(outage_parts()));
}

#[test]
fn restart_is_recorded_when_new_owner_reports() {
    let mut cluster = restarted();
    cluster.refuse(N2, survived(outage_parts()));
    cluster.accept(N2, claim(2, SECOND_RUN));
    cluster.accept(N2, survived(outage_parts()));
    let last = cluster.state.failovers.restart.as_ref().expect("it worked");
    assert_eq!((last.from, last.to), (N1, N2));
    assert!(cluster.state.failovers.lockstep.is_none());
}

#[test]
fn graceful_handover_is_not_a_failover() {
    let (mut cluster, _) = taken_over();
    cluster.accept(N2, survived(OutageBreakdown { detection_ms: None, ..outage_parts() }));
    assert!(cluster.state.failovers.is_empty());
    assert!(
        cluster.last_event().starts_with("VM web was unavailable for 858 ms: handed over, "),
        "{}",
        cluster.last_event()
    );
}

#[test]
fn second_start_attempt_completes_the_failover() {
    let mut cluster = restarted();
    cluster.accept(N2, claim(2, SECOND_RUN));
    cluster.accept(N2, release(3, SECOND_RUN, VmStopCause::StartFailed("no memory".into())));
    cluster.accept(N2, claim(4, SECOND_RUN));
    cluster.accept(N2, survived(outage_parts()));
}

/// Otherwise the next start of the VM, whenever and for whatever reason, would count as a failover.
#[test]
fn an_outage_that_ended_in_another_way_does_not_count() {
    let ends: [fn(&mut ClusterStateFixture); 4] = [
        |cluster| drop(cluster.accept(N3, set_desired(DesiredVmState::Stopped { force: true }))),
        |cluster| drop(cluster.accept(N2, release(3, SECOND_RUN, VmStopCause::QemuEnded("signal 9".into())))),
        |cluster| {
            cluster.accept(N2, start_upgraded(N2, SECOND_RUN));
            cluster.accept(N2, claim(3, THIRD_RUN));
        },
        |cluster| {
            cluster.accept(N3, restart(3, N3));
            cluster.accept(N3, claim(4, SECOND_RUN));
            cluster.accept(N3, survived(outage_parts()));
        },
    ];
    for end in ends {
        let mut cluster = restarted();
        cluster.accept(N2, claim(2, SECOND_RUN));
        assert!(!cluster.state.failovers.outages.is_empty());
        end(&mut cluster);
        assert!(cluster.state.failovers.outages.is_empty());
        cluster.refuse(N2, survived(outage_parts()));
    }
}

#[test]
fn older_level_records_no_failovers() {
    let mut cluster = restart_requested();
    cluster.state.level = FAILOVERS_SINCE - 1;
    cluster.accept(N1, leased(1, SECOND_RUN));
    assert!(matches!(cluster.accept(N3, restart(1, N2)), ApplyOutcome::NewGeneration(_)));
    assert!(cluster.state.failovers.is_empty());
}
