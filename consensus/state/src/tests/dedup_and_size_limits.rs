//! Deduplication of proposals, and size limits.

use super::*;
use crate::limits::{
    BRIDGES_MAX, ClusterLimits, EXTRA_HOST_INFO_MAX, HOST_INFO_MAX, NODES_MAX, OPERATIONS_MAX, TEXT_MAX, VMS_MAX,
};

#[test]
fn repeated_proposal_is_applied_once() {
    let mut cluster = ClusterStateFixture::with_web();
    let proposal = cluster.proposal(N1, claim(0, FIRST_RUN));
    let first = cluster.apply(&proposal);
    let state = cluster.state.clone();

    let second = cluster.apply(&proposal);
    assert_eq!(second.outcome, ApplyOutcome::NewGeneration(Generation(1)));
    assert_eq!(second.outcome, first.outcome);
    assert_eq!(second.index, first.index, "it reports the original index");
    assert_eq!(cluster.state, state);
}

#[test]
fn refused_proposal_stays_refused_on_retry() {
    let mut cluster = ClusterStateFixture::with_web();
    let early = cluster.proposal(N1, begin_migration(1, N2));
    let no = cluster.apply(&early).outcome;
    assert!(matches!(no, ApplyOutcome::Refused(Refusal::StaleGeneration { .. })));

    cluster.accept(N1, claim(0, FIRST_RUN));
    assert_eq!(cluster.apply(&early).outcome, no, "the same proposal would be in order now");
    assert!(matches!(cluster.propose(N1, begin_migration(1, N2)), ApplyOutcome::OperationAccepted(_)), "a new one is");
}

/// Applies other proposals at `index` until all earlier outcomes are forgotten.
fn forget_outcomes(cluster: &mut ClusterStateFixture, index: u64) {
    let limit = ClusterLimits::at_level(cluster.state.level).outcomes;
    for _ in 0..limit {
        // Applied directly: checking the invariants at each step would be too slow.
        let other = cluster.proposal(N2, Command::Cancel { op: op_id(0) });
        cluster.state.apply(index, &other);
    }
    assert_eq!(cluster.state.outcomes.len(), limit);
}

#[test]
fn outcomes_are_forgotten_oldest_first_and_the_generation_still_protects() {
    let mut cluster = ClusterStateFixture::with_web();
    let proposal = cluster.proposal(N1, claim(0, FIRST_RUN));
    cluster.apply(&proposal);
    forget_outcomes(&mut cluster, 1);
    assert!(!cluster.state.outcomes.contains_key(&proposal.id));
    cluster.state.check().expect("sound");

    let again = cluster.apply(&proposal).outcome;
    assert!(matches!(again, ApplyOutcome::Refused(Refusal::StaleGeneration { .. })), "{again:?}");
}

/// A user stops `web`, and another starts it. The first proposal is retried after its outcome was forgotten. Returns
/// the desired state.
fn late_retry(rules: &ApplySafetyChecks) -> DesiredVmState {
    let mut cluster = upgraded(ClusterStateFixture::with_web());
    let stop = cluster.proposal(N1, set_desired(STOP));
    let index = cluster.apply(&stop).index;
    cluster.accept(N2, set_desired(DesiredVmState::Running));
    forget_outcomes(&mut cluster, index + 2);

    let fresh = cluster.proposal(N1, Command::Cancel { op: op_id(0) });
    assert!(
        cluster.state.apply_attempt(rules, (index + 3).into(), &fresh, index + 2).is_some(),
        "new ones are applied"
    );
    cluster.state.apply_attempt(rules, (index + 3).into(), &stop, index - 1);
    cluster.web().desired
}

#[test]
fn retry_after_the_outcome_is_forgotten_is_skipped() {
    assert_eq!(late_retry(&ApplySafetyChecks::default()), DesiredVmState::Running);
}

#[test]
fn without_late_retry_check_a_retry_takes_effect_twice() {
    assert_eq!(late_retry(&ApplySafetyChecks::without_late_retry_check()), STOP);
}

#[test]
fn migration_is_deduplicated_after_its_outcome_is_evicted() {
    let mut cluster = ClusterStateFixture::with_web_running();
    let proposal = cluster.proposal(N3, begin_migration(1, N2));
    cluster.apply(&proposal);
    cluster.state.outcomes.remove(&proposal.id);
    cluster.state.outcome_order = cluster.state.outcome_order.iter().copied().filter(|id| *id != proposal.id).collect();
    let operations = cluster.state.operations.clone();

    assert_eq!(cluster.apply(&proposal).outcome, ApplyOutcome::OperationAccepted(proposal.id));
    assert_eq!(cluster.state.operations, operations);
}

#[test]
fn event_numbers_continue_after_eviction() {
    let mut cluster = ClusterStateFixture::with_web();
    let limit = ClusterLimits::at_level(cluster.state.level).events;
    for number in 0..limit + 10 {
        let force = number % 2 == 0;
        cluster.accept(N1, set_desired(DesiredVmState::Stopped { force }));
    }
    assert_eq!(cluster.state.events.len(), limit);
    let oldest = cluster.state.events.front().expect("many");
    let newest = cluster.state.events.back().expect("many");
    assert_eq!(newest.number - oldest.number + 1, limit as u64);
    assert_eq!(newest.number, cluster.state.last_event);
}

#[test]
fn only_expired_tokens_are_evicted() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.now = NOON + 2_000;
    let limit = ClusterLimits::at_level(cluster.state.level).tokens;
    let nodes = 10..10 + limit as u64;
    for node in nodes.clone() {
        cluster.accept(N1, token(NodeId(node), NOON + 9_000));
    }
    assert_eq!(cluster.state.tokens.len(), limit, "those of n2 and n3 expired");
    let late = NodeId(nodes.end);
    assert!(matches!(cluster.refuse(N1, token(late, NOON + 20_000)), Refusal::LimitReached { .. }));
    cluster.now = NOON + 9_000;
    cluster.accept(N1, token(late, NOON + 20_000));
    assert_eq!(cluster.state.tokens.len(), 1);
}

#[test]
fn node_limit_is_enforced() {
    let mut cluster = ClusterStateFixture::bootstrapped();
    for node in 2..=NODES_MAX as u64 + 1 {
        cluster.now += 10;
        let expires = cluster.now + 5;
        cluster.accept(N1, token(NodeId(node), expires));
        let outcome = cluster.propose(N1, join(NodeId(node)));
        let expected = node <= NODES_MAX as u64;
        assert_eq!(matches!(outcome, ApplyOutcome::Joined(_)), expected, "{node}: {outcome:?}");
    }
}

#[test]
fn vm_limit_rises_with_the_level() {
    let mut cluster = ClusterStateFixture::three_nodes();
    for limit in [4096, VMS_MAX] {
        for number in cluster.state.vms.len()..limit {
            let spec = VmSpec { nics: vec![], ..spec(&format!("v{number}")) };
            let proposal = cluster.proposal(N1, Command::CreateVm { spec, home: N1, desired: DesiredVmState::Running });
            let applied = cluster.state.apply(1, &proposal);
            assert!(matches!(applied.outcome, ApplyOutcome::VmCreated(_)), "{:?}", applied.outcome);
        }
        cluster.refuse_with(N1, create("late", N1, DesiredVmState::Running), &format!("limit of {limit} VMs"));
        cluster = upgraded(cluster);
    }
    cluster.state.check().expect("sound");
}

#[test]
fn finished_operations_are_evicted_oldest_first() {
    let mut cluster = ClusterStateFixture::with_web_running();
    let mut ops = Vec::new();
    for _ in 0..=OPERATIONS_MAX {
        // Clocks of nodes may run backwards; the log does not.
        cluster.now -= 1;
        let op = cluster.begin(N1, begin_migration(1, N2));
        cluster.accept(N1, abort_migration(op, 1));
        ops.push(op);
    }
    assert_eq!(cluster.state.operations.len(), OPERATIONS_MAX);
    assert!(!cluster.state.operations.contains_key(&ops[0]));
    assert!(cluster.state.operations.contains_key(&ops[1]));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn running_operations_are_never_evicted() {
    let mut cluster = ClusterStateFixture::three_nodes();
    let begin = |cluster: &mut ClusterStateFixture, number: usize| {
        let vm = cluster.run_vm(spec(&format!("v{number}")), N1);
        cluster.propose(N1, migrate_vm(vm, 1, N2, migration_options(100)))
    };
    for number in 0..OPERATIONS_MAX {
        assert!(matches!(begin(&mut cluster, number), ApplyOutcome::OperationAccepted(_)));
    }
    assert!(matches!(begin(&mut cluster, OPERATIONS_MAX), ApplyOutcome::Refused(Refusal::LimitReached { .. })));
}

#[test]
fn text_from_peers_is_truncated() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    let reason = "é\n".repeat(10_000);
    cluster.accept(N1, VmCommand::AbortMigration { vm: WEB, op, expect: Generation(1), reason });
    let Some(OperationResult::Failed { reason }) = cluster.result(op) else { panic!("failed") };
    assert!(reason.len() <= TEXT_MAX && !reason.contains('\n'));

    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::QemuEnded("x".repeat(10_000))));
    assert_eq!(cluster.web_state().1, stopped(VmStopCause::QemuEnded("x".repeat(TEXT_MAX))));
    assert!(cluster.state.events.iter().all(|event| event.text.len() <= TEXT_MAX));

    let capabilities = HostCapabilities {
        qemu: "q".repeat(10_000),
        bridges: (0..1_000).map(|number| format!("br{number}")).collect(),
        extra: (0..1_000).map(|number| (number.to_string(), "v".repeat(10_000))).collect(),
        ..HostCapabilities::default()
    };
    cluster
        .accept(N1, Command::StartIncarnation { previous_incarnation: FIRST_RUN, address: address(N1), capabilities });
    let kept = &cluster.state.nodes[&N1].capabilities;
    assert_eq!(
        (kept.qemu.len(), kept.bridges.len(), kept.extra.len()),
        (HOST_INFO_MAX, BRIDGES_MAX, EXTRA_HOST_INFO_MAX)
    );
    assert!(kept.extra.values().all(|value| value.len() == HOST_INFO_MAX));
}

#[test]
fn fully_equipped_host_reports_all_capabilities() {
    let tsc = crate::node::HostTscInfo { khz: 1, scales: true };
    let facts = HostCapabilities::default().with_ca_key(true).with_level(7).with_mtus([("br0", 9_000)]).with_tsc(tsc);
    let facts = facts.with_uefi("a").with_secure_boot("b").with_tpm().with_q35("pc-q35-10.0").with_x86_64_level(3);
    let facts = facts.with_cpu("AMD", "EPYC", &["ibpb"]).with_cpu_features(&["smep"]);
    let facts = ["a", "b", "fence"].iter().fold(facts, |facts, what| facts.with_missing(what, "reason"));

    let facts = facts.within_limit("fence");

    assert_eq!((facts.extra.len(), facts.x86_64_level()), (EXTRA_HOST_INFO_MAX, 3));
    assert!(facts.missing_reason("fence").is_some());
}

#[test]
fn refusals_truncate_overlong_input() {
    let mut cluster = ClusterStateFixture::three_nodes();
    let long = "a".repeat(100_000);
    let commands = [
        create(&long, N1, DesiredVmState::Running),
        Command::AddToken { secret_hash: [9; 32], node_name: long.clone(), expires: NOON + 9, witness: false },
        Command::Join { secret_hash: bytes(N2), name: long, address: address(N2), key: [9; 32] },
    ];
    for command in commands {
        let refusal = cluster.refuse(N1, command);
        assert!(refusal.to_string().len() < 2 * TEXT_MAX, "{refusal:?}");
    }
}
