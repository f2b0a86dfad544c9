//! A VM restarts elsewhere once its node's lease has expired, and not before.

use pollux_state::{
    VmCommand,
    failover_history::MeasuredHaRestartDelays,
    id::Generation,
    limits::LEASE_MS,
    vm::{LockstepPolicy, Protection, VmOwnershipPhase},
};

use super::{membership::run_a_vm, *};

const LEASE: Duration = Duration::from_millis(LEASE_MS);

/// Three nodes of this version; the third runs a VM under a lease, at generation 1.
async fn cluster() -> (InMemoryRaftCluster, pollux_state::id::VmId) {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.upgrade().await;
    // Claimed in the new incarnation.
    let vm = run_a_vm(&mut cluster, 3).await;
    (cluster, vm)
}

fn restart(vm: pollux_state::id::VmId, expect: u64) -> Command {
    VmCommand::RestartElsewhere {
        vm,
        expect: Generation(expect),
        to: NodeId(2),
        term: 0,
        delays: MeasuredHaRestartDelays::default(),
    }
    .into()
}

#[tokio::test(start_paused = true)]
async fn vm_restarts_elsewhere_only_after_lease_expiry() {
    let (mut cluster, vm) = cluster().await;
    let protect = VmCommand::SetProtection { vm, protection: Protection::Restart, policy: LockstepPolicy::default() };
    assert_eq!(cluster.propose(1, protect.into()).await.outcome, ApplyOutcome::Done);
    let leased = VmCommand::CommitToLease { vm, expect: Generation(1), incarnation: Incarnation(2) };
    assert_eq!(cluster.propose(3, leased.into()).await.outcome, ApplyOutcome::NewGeneration(Generation(1)));

    let asked = cluster.node(3).renew_leases(vec![(vm, Generation(1)), (vm, Generation(2))], SOON).await;
    assert_eq!(asked, Ok(vec![vm]), "only at the generation at which it runs");
    cluster.kill(3).await;
    let soon = cluster.node(1).propose(proposal(900, NodeId(1), restart(vm, 1)), LEASE / 2).await;
    assert!(matches!(soon, Err(ProposeError::NoLeader { .. })), "the old guest may still be running: {soon:?}");

    // Retried until the lease expires.
    let applied = cluster.node(1).propose(proposal(901, NodeId(1), restart(vm, 1)), LEASE).await.unwrap();
    assert_eq!(applied.outcome, ApplyOutcome::NewGeneration(Generation(2)));
    let state = cluster.node(1).watch().borrow().state.clone();
    assert!(matches!(state.vms[&vm].phase, VmOwnershipPhase::Stopped { .. }) && state.vms[&vm].home == NodeId(2));
    let waited_ms = state.failovers.outages[&vm].restart_delays.decision_ms;
    assert!((LEASE_MS / 4..=LEASE_MS).contains(&u64::from(waited_ms)), "the log records the wait: {waited_ms} ms");

    let again = cluster.start(3).await;
    again.linearizable_read(SOON).await.unwrap();
    assert_eq!(
        again.renew_leases(vec![(vm, Generation(1))], SOON).await,
        Ok(vec![]),
        "the returning node gets no lease"
    );
}
