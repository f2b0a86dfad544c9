//! Guests shut down before the hosts that they depend on.

use super::*;
use crate::{
    failure_detector::{LivenessVerdict, NodeHealth, RaftLogHealth},
    ha_settings::HaSuspension,
    shutdown::{QuorumOutlook, ShutdownPhase, ShutdownReason, Shutdowns},
};

const ANNOUNCE_EXIT: Command = Command::AnnounceExit { incarnation: FIRST_RUN };
const END_QUORUM: Command = Command::AnnounceQuorumEnd { incarnation: FIRST_RUN };

fn reason(cluster: &ClusterStateFixture) -> Option<ShutdownReason> {
    cluster.state.shutdown_reason(cluster.web())
}

fn resume(cluster: &ClusterStateFixture, priority: Option<VmPlacementPriority>) -> Command {
    let shutdown = cluster.state.shutdowns.cluster.as_ref().expect("a shutdown");
    Command::ResumeVms { expected_phase_id: shutdown.id, priority }
}

fn restart_upgraded(cluster: &mut ClusterStateFixture, node: NodeId) {
    cluster.accept(node, start_upgraded(node, FIRST_RUN));
}

#[test]
fn cluster_shutdown_keeps_vms_off_until_their_priority_is_due() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.accept(N2, Command::ShutDownCluster {});
    assert_eq!(reason(&cluster), Some(ShutdownReason::Requested));
    assert_eq!(cluster.state.healing_suspension(&BTreeSet::new(), NOON), Some(HaSuspension::Shutdown));

    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Shutdown));
    assert_eq!(cluster.web().desired, DesiredVmState::Running);
    cluster.refuse_with(N1, claim(2, FIRST_RUN), "being shut down");

    let high = resume(&cluster, Some(VmPlacementPriority::High));
    cluster.accept(N2, high);
    assert!(cluster.state.is_start_deferred(cluster.web()));
    let normal = resume(&cluster, Some(VmPlacementPriority::Normal));
    cluster.accept(N2, normal);
    assert!(!cluster.state.is_start_deferred(cluster.web()));
    cluster.accept(N1, claim(2, FIRST_RUN));
}

#[test]
fn second_shutdown_waits_for_all_hosts_again() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.accept(N1, Command::ShutDownCluster {});
    let first = cluster.state.shutdowns.clone();
    cluster.accept(N2, Command::ShutDownCluster {});
    assert_eq!(cluster.state.shutdowns, first, "each host may ask");

    restart_upgraded(&mut cluster, N2);
    let late = resume(&cluster, None);
    cluster.accept(N2, Command::ShutDownCluster {});
    assert_eq!(cluster.state.shutdowns.phase(), first.phase());
    cluster.refuse_with(N3, late, "another phase");
}

#[test]
fn late_resume_does_not_end_the_next_shutdown() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.accept(N2, END_QUORUM);
    let late = resume(&cluster, None);
    cluster.accept(N1, Command::ShutDownCluster {});
    cluster.refuse_with(N3, late, "another phase");

    // An exiting host does not replace the user's request either.
    cluster.accept(N2, END_QUORUM);
    assert!(matches!(cluster.state.shutdowns.phase(), Some(ShutdownPhase::Requested { .. })));
}

#[test]
fn late_proposals_of_an_exited_daemon_stop_no_guest() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.accept(N2, ANNOUNCE_EXIT);
    restart_upgraded(&mut cluster, N2);
    for late in [ANNOUNCE_EXIT, END_QUORUM] {
        assert!(matches!(cluster.refuse(N2, late), Refusal::IncarnationChanged { .. }));
    }
    assert!(cluster.state.shutdowns.is_empty());
}

#[test]
fn only_guests_that_need_the_quorum_shut_down_with_it() {
    let mut local = upgraded(ClusterStateFixture::with_web_running());
    local.accept(N2, END_QUORUM);
    assert_eq!(reason(&local), None);
    local.accept(N1, protect(Protection::Restart));
    assert_eq!(reason(&local), Some(ShutdownReason::QuorumEnding));

    let mut mirrored = upgraded(ClusterStateFixture::with_web_writing());
    mirrored.accept(N3, END_QUORUM);
    assert_eq!(reason(&mirrored), Some(ShutdownReason::QuorumEnding));
}

#[test]
fn guest_shuts_down_with_the_last_host_of_its_disk() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.accept(N2, ANNOUNCE_EXIT);
    assert_eq!(reason(&cluster), None, "n1 has a replica too");
    cluster.accept(N1, ANNOUNCE_EXIT);
    assert_eq!(reason(&cluster), Some(ShutdownReason::DiskExiting(N2)));
    restart_upgraded(&mut cluster, N2);
    assert_eq!(reason(&cluster), None);
}

#[test]
fn lockstep_guest_shuts_down_only_if_both_its_hosts_exit() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.accept(N1, protect(Protection::Lockstep));
    cluster.pair_with(1, N2);
    cluster.accept(N1, ANNOUNCE_EXIT);
    assert_eq!(reason(&cluster), None);
    cluster.accept(N2, ANNOUNCE_EXIT);
    assert_eq!(reason(&cluster), Some(ShutdownReason::PairExiting));
}

#[test]
fn older_cluster_has_no_shutdown_entries() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.state.level = 7;
    let stopped = release(1, FIRST_RUN, VmStopCause::Shutdown);
    for command in [ANNOUNCE_EXIT, END_QUORUM, Command::ShutDownCluster {}, stopped] {
        assert_eq!(cluster.refuse(N1, command), Refusal::LevelTooLow { needed: 8, cluster: 7 });
    }
}

#[test]
fn quorum_outlook_waits_for_voters_of_unknown_health() {
    let alive = |node| NodeHealth {
        node,
        verdict: LivenessVerdict::Alive,
        silent_ms: 0,
        incarnation: Some(FIRST_RUN),
        log: RaftLogHealth::Healthy,
    };
    let shutdowns = Shutdowns { exiting: [N1].into(), cluster: None };
    let learner = alive(NodeId(4));
    let outlook = |third| shutdowns.quorum_outlook(&[N1, N2, N3], &[alive(N1), alive(N2), third, learner.clone()]);

    assert_eq!(outlook(alive(N3)), QuorumOutlook::Holds);
    assert_eq!(outlook(NodeHealth { incarnation: None, ..alive(N3) }), QuorumOutlook::Undecided);
    assert_eq!(outlook(NodeHealth { verdict: LivenessVerdict::Suspect, ..alive(N3) }), QuorumOutlook::Undecided);
    assert_eq!(outlook(NodeHealth { verdict: LivenessVerdict::Down, ..alive(N3) }), QuorumOutlook::Ends);
    let failed = RaftLogHealth::Failed { why: "full".into() };
    assert_eq!(outlook(NodeHealth { log: failed, ..alive(N3) }), QuorumOutlook::Ends);
}
