//! Pairs reserve their shares of the daemons' memory budgets (safety rule 20).

use super::{hotplug::test_nic, lockstep_pairs::protected, *};
use crate::{
    feature_level::MEMORY_BUDGETS_SINCE,
    invariant,
    placement::{VmScheduler, pair_share_mib, secondary_candidates},
};

/// The base share of a small host, and the share of a pair of the usual VM, in MiB.
const BASE: u64 = 512;
const SHARE: u64 = 1_280;

fn set_budget(cluster: &mut ClusterStateFixture, node: NodeId, mib: u64) {
    cluster.accept(N1, Command::SetMemoryBudget { node, mib: Some(mib) });
}

fn set_host_memory(cluster: &mut ClusterStateFixture, node: NodeId, mib: u64) {
    let host = &mut cluster.state.nodes.get_mut(&node).expect("a member").capabilities;
    host.memory_mib = mib;
    host.qemu = "10.0.2".into();
}

/// The shares of pairs on n1, n2 and n3.
fn reserved(cluster: &ClusterStateFixture) -> [u64; 3] {
    [N1, N2, N3].map(|node| cluster.state.memory_budget(&cluster.state.nodes[&node]).reserved_mib - BASE)
}

/// Starts another VM on `home` that is to be protected.
fn run_lockstep_vm(cluster: &mut ClusterStateFixture, spec: VmSpec, home: NodeId) -> VmId {
    let vm = cluster.run_vm(spec, home);
    let policy = LockstepPolicy::default();
    cluster.accept(N1, VmCommand::SetProtection { vm, protection: Protection::Lockstep, policy });
    vm
}

fn pair(vm: VmId, to: NodeId) -> Command {
    VmCommand::BeginPair { vm, expect: Generation(1), to }.into()
}

#[test]
fn share_follows_the_size_and_the_devices_of_the_vm() {
    let disks = vec![AttachedDisk::data(DATA), AttachedDisk::data(VolumeId(2)), AttachedDisk::firmware(VolumeId(3))];
    let shares = [
        VmSpec { memory_mib: 64, ..spec("web") },
        VmSpec { memory_mib: 256, ..spec("web") },
        VmSpec { memory_mib: 256, max_memory_mib: Some(4_096), ..spec("web") },
        VmSpec { memory_mib: 128 << 10, disks, ..spec("web") },
    ];
    assert_eq!(shares.each_ref().map(pair_share_mib), [512, 768, 1_280, 1_664]);
}

#[test]
fn default_budget_follows_the_memory_that_guests_leave() {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    let mut budget_of_n1 = |host_mib, guest: Option<VmSpec>| {
        set_host_memory(&mut cluster, N1, host_mib);
        if let Some(spec) = guest {
            cluster.run_vm(spec, N1);
        }
        let budget = cluster.state.memory_budget(&cluster.state.nodes[&N1]);
        (budget.total_mib, budget.reserved_mib)
    };
    assert_eq!(budget_of_n1(2 << 10, None), (2 << 10, BASE));
    assert_eq!(budget_of_n1(8 << 10, None), (4 << 10, BASE));
    assert_eq!(budget_of_n1(512 << 10, None), (128 << 10, 8 << 10));

    let large = VmSpec { memory_mib: (500 << 10) - 128, ..spec("large") };
    assert_eq!(budget_of_n1(512 << 10, Some(large)), (12 << 10, 8 << 10));
}

#[test]
fn pair_reserves_on_both_nodes_or_on_neither() {
    let (mut cluster, op) = protected();
    assert_eq!(reserved(&cluster), [SHARE, SHARE, 0]);
    set_budget(&mut cluster, N2, BASE + 2 * SHARE - 1);
    let on_n2 = run_lockstep_vm(&mut cluster, spec("db"), N2);
    let on_n3 = run_lockstep_vm(&mut cluster, spec("mail"), N3);

    cluster.refuse_with(N3, pair(on_n2, N3), "needs 1280 MiB of the memory budget of n2, which has 1279 MiB left");
    cluster.refuse_with(N3, pair(on_n3, N2), "`pollux node set n2 --memory-budget 3072M`");
    assert_eq!(reserved(&cluster), [SHARE, SHARE, 0]);
    assert!(cluster.state.check_any_pair_fits(&cluster.state.vms[&on_n2]).is_err());
    assert_eq!(cluster.state.check_any_pair_fits(&cluster.state.vms[&on_n3]), Ok(()));

    cluster.accept(N1, end_pair(op, 2));
    cluster.accept(N3, pair(on_n3, N2));
    assert_eq!(reserved(&cluster), [0, SHARE, SHARE]);
}

#[test]
fn takeover_and_swap_need_no_budget() {
    let (mut cluster, op) = protected();
    for node in [N1, N2, N3] {
        set_budget(&mut cluster, node, BASE);
    }
    cluster.clone().begin(N3, begin_migration(2, N2));

    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    assert_eq!(reserved(&cluster), [0, SHARE, 0], "it needs its undo data until the guest runs");
    cluster.accept(N2, leased(3, SECOND_RUN));
    assert_eq!(reserved(&cluster), [0, 0, 0]);
}

#[test]
fn guest_that_returns_from_a_failed_takeover_needs_no_budget() {
    let (mut cluster, op) = protected();
    set_budget(&mut cluster, N1, BASE);
    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    cluster.accept(N2, start_upgraded(N2, SECOND_RUN));
    cluster.accept(N2, give_back(op, 3));

    cluster.accept(N1, VmCommand::ResumeKeptGuest { vm: WEB, expect: Generation(3), incarnation: SECOND_RUN });
    assert_eq!(reserved(&cluster), [0, 0, 0]);
}

#[test]
fn queued_migration_of_a_pair_reserves_on_its_target() {
    let (mut cluster, _) = protected();
    set_budget(&mut cluster, N3, BASE);
    cluster.refuse_with(N3, begin_migration(2, N3), "memory budget of n3");
    cluster.refuse_with(N3, begin_pair(2, N3), "memory budget of n3");
    let blockers = VmScheduler::new(&cluster.state, BTreeSet::new()).live_blockers(cluster.web(), N1, N3);
    assert!(blockers.iter().any(|blocker| blocker.message.contains("memory budget of n3")), "{blockers:?}");

    // Two unprotected VMs need no share, and take the migration slots.
    for name in ["first", "second"] {
        let vm = cluster.run_vm(spec(name), N1);
        cluster.begin(N3, migrate_vm(vm, 1, N3, migration_options(300)));
    }
    set_budget(&mut cluster, N3, BASE + SHARE);
    let op = cluster.begin(N3, begin_migration(2, N3));
    assert!(cluster.state.operations[&op].is_queued());
    assert_eq!(reserved(&cluster), [SHARE; 3]);
    let later = run_lockstep_vm(&mut cluster, spec("db"), N2);
    cluster.refuse_with(N3, pair(later, N3), "memory budget of n3");

    cluster.accept(N3, Command::Cancel { op });
    cluster.accept(N3, pair(later, N3));
}

#[test]
fn hotplug_must_fit_into_the_budgets_of_the_pair() {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    let vm = run_lockstep_vm(&mut cluster, VmSpec { ports: Some(Box::default()), ..spec("web") }.assign_ports(), N1);
    let op = cluster.pair_with(1, N2);
    cluster.accept(N1, paired(op, 1));
    let device = HotpluggableDevice::Nic(test_nic(9));
    let plug = VmCommand::Plug { vm, expect: Generation(2), incarnation: FIRST_RUN, device };

    set_budget(&mut cluster, N2, BASE + SHARE);
    cluster.refuse_with(N1, plug.clone(), "needs 128 MiB of the memory budget of n2");
    set_budget(&mut cluster, N2, BASE + SHARE + 128);
    cluster.accept(N1, plug);
}

#[test]
fn placement_counts_the_shares_of_pairs() {
    let (mut cluster, _) = protected();
    for node in [N1, N2, N3] {
        set_host_memory(&mut cluster, node, 3_000);
    }
    // The guest takes 640 MiB.
    let scheduler = VmScheduler::new(&cluster.state, BTreeSet::new());
    assert_eq!(scheduler.free_mib(&cluster.state.nodes[&N2]), 3_000 - BASE - 640 - SHARE);

    let db = run_lockstep_vm(&mut cluster, spec("db"), N3);
    let plan = VmScheduler::new(&cluster.state, BTreeSet::new()).plan_failover(N3);
    assert_eq!(plan.stays_down.len(), 1, "it would fit without the shares: {plan:?}");

    // The emptier host is ranked last for its budget.
    set_host_memory(&mut cluster, N1, 32_000);
    set_host_memory(&mut cluster, N2, 16_000);
    set_budget(&mut cluster, N1, BASE + SHARE);
    let candidates = secondary_candidates(&cluster.state, &cluster.state.vms[&db]);
    assert_eq!(candidates.iter().map(|node| node.id).collect::<Vec<_>>(), [N2, N1]);
}

#[test]
fn upgraded_cluster_keeps_its_pairs() {
    let mut cluster = ClusterStateFixture::three_nodes();
    let restart = |cluster: &mut ClusterStateFixture, node, level| {
        let host = HostCapabilities { memory_mib: 8 << 10, ..HostCapabilities::default() }.with_level(level);
        let incarnation = cluster.state.nodes[&node].incarnation;
        cluster.accept(node, start_with(node, incarnation, host));
    };
    restart(&mut cluster, N3, MEMORY_BUDGETS_SINCE - 1);
    restart(&mut cluster, N1, LEVEL);
    restart(&mut cluster, N2, LEVEL);
    let vms = ["a", "b", "c", "d"].map(|name| run_lockstep_vm(&mut cluster, spec(name), N1));
    // The default of 4 GiB would fit only two.
    for vm in &vms[..3] {
        cluster.accept(N3, pair(*vm, N2));
    }
    let refusal = cluster.refuse(N1, Command::SetMemoryBudget { node: N1, mib: Some(8 << 10) });
    assert!(matches!(refusal, Refusal::LevelTooLow { .. }), "{refusal}");

    restart(&mut cluster, N3, MEMORY_BUDGETS_SINCE);
    assert_eq!(cluster.state.nodes[&N1].memory_budget_mib, Some(BASE + 4 * SHARE));
    cluster.accept(N3, pair(vms[3], N3));
    let new = run_lockstep_vm(&mut cluster, spec("new"), N1);
    cluster.refuse_with(N3, pair(new, N3), "memory budget of n1");
}

#[test]
fn without_memory_budgets_pairs_exceed_them() {
    let (mut cluster, _) = protected();
    set_budget(&mut cluster, N3, BASE);
    cluster.rules = ApplySafetyChecks::without_memory_budgets();
    for command in [begin_pair(2, N3), begin_migration(2, N3)] {
        let mut after = cluster.clone();
        let proposal = after.proposal(N3, command);
        let outcome = after.apply(&proposal).outcome;
        let violation = invariant::check(&cluster.state, &after.state, &proposal, &outcome).expect_err("it is over");
        assert_eq!(violation.rule, "no entry reserves more than a node's memory budget");
    }
}

#[test]
fn vms_of_a_host_get_no_more_memory_than_it_has() {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    set_host_memory(&mut cluster, N1, BASE + 2 * (512 + 128));
    cluster.run_vm(spec("web"), N1);
    cluster.run_vm(spec("db"), N1);

    let third = create("mail", N1, DesiredVmState::Running);
    cluster.refuse_with(N1, third.clone(), "n1 has 0 MiB of unallocated memory, and VM mail needs 640 MiB");
    let proposal = cluster.proposal(N1, third.clone());
    let unchecked = cluster.state.clone().apply_with(&ApplySafetyChecks::without_memory_admission(), 9_999, &proposal);
    assert!(unchecked.outcome.into_result().is_ok(), "the control");

    cluster.accept(N1, Command::SetMemoryOvercommit { percent: 150 });
    cluster.accept(N1, third);
    // A host that is overcommitted keeps its VMs, and they can still be changed.
    cluster.accept(N1, Command::SetMemoryOvercommit { percent: 100 });
    let smaller = crate::vm::VmSpecChange { memory_mib: Some(256), ..Default::default() };
    cluster.accept(N1, VmCommand::ChangeVm { vm: WEB, change: smaller });
}
