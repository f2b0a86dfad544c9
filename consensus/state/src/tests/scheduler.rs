//! The scheduler: no node is overcommitted, and affinity rules hold.

use std::sync::LazyLock;

use proptest::prelude::*;

use super::*;
use crate::{
    node::NodeDrain,
    placement::{VmScheduler, VmToPlace, live_blockers},
};

/// A cluster with one node for each memory size, in GiB.
fn hosts(sizes: &[u64]) -> ClusterState {
    let mut state = ClusterStateFixture::three_nodes().state;
    let one = state.nodes[&N1].clone();
    state.nodes.retain(|_, _| false);
    for (at, gib) in sizes.iter().enumerate() {
        let id = NodeId(at as u64 + 1);
        let facts = HostCapabilities { memory_mib: gib * 1024, qemu: "10".to_string(), ..HostCapabilities::default() };
        let mut node = one.clone();
        node.id = id;
        node.name = name(id);
        node.incarnation = Incarnation(1);
        node.capabilities = facts;
        state.nodes.insert(id, node);
    }
    state
}

/// Adds a VM that runs on the given node.
fn add_running_vm(state: &mut ClusterState, id: u64, node: u64, mib: u64) {
    static TEMPLATE: LazyLock<Vm> = LazyLock::new(|| ClusterStateFixture::with_web().web().clone());
    let mut vm = TEMPLATE.clone();
    vm.id = VmId(id);
    vm.home = NodeId(node);
    vm.spec.memory_mib = mib;
    vm.protection = Protection::Restart;
    vm.phase = VmOwnershipPhase::Running { owner: daemon(NodeId(node), 1) };
    vm.desired = DesiredVmState::Running;
    vm.spec.name = format!("vm{id}");
    state.vms.insert(vm.id, vm);
}

fn reasons(state: &ClusterState, vm: u64, node: u64) -> Vec<&'static str> {
    let scheduler = VmScheduler::new(state, BTreeSet::new());
    let blockers = scheduler.blockers((&state.vms[&VmId(vm)]).into(), &state.nodes[&NodeId(node)]);
    blockers.into_iter().map(|blocker| blocker.kind.into()).collect()
}

#[test]
fn vm_fails_over_into_the_memory_that_its_migration_has_reserved() {
    let mut state = hosts(&[8, 8]);
    add_running_vm(&mut state, 1, 1, 5 * 1024);
    let phase = VmOwnershipPhase::Migrating { op: OpId([1; 16]), from: daemon(N1, 1), to: daemon(N2, 1) };
    state.vms.get_mut(&VmId(1)).expect("vm1").phase = phase;
    assert_eq!(VmScheduler::new(&state, BTreeSet::new()).plan_failover(N1).new_host(VmId(1)), Some(N2));
}

#[test]
fn stopped_partner_holds_up_a_migration_but_no_failover() {
    let mut state = hosts(&[8, 8]);
    add_running_vm(&mut state, 1, 1, 1024);
    add_running_vm(&mut state, 2, 2, 1024);
    let partner = state.vms.get_mut(&VmId(2)).expect("vm2");
    partner.placement.apart_from = [VmId(1)].into();
    partner.desired = DesiredVmState::Stopped { force: false };
    partner.phase = ClusterStateFixture::with_web().web().phase.clone();

    assert_eq!(reasons(&state, 1, 2), ["apart"]);
    assert_eq!(VmScheduler::new(&state, BTreeSet::new()).plan_failover(N1).new_host(VmId(1)), Some(N2));
}

#[test]
fn future_secondary_counts_against_the_restarts_of_others() {
    // Only n2 can take vm1 or vm2, and it has room for one of them.
    let mut before = hosts(&[8, 8, 8]);
    for (vm, node) in [(1, N1), (2, N3)] {
        add_running_vm(&mut before, vm, node.0, 4 * 1024);
        before.vms.get_mut(&VmId(vm)).expect("it was added").placement.nodes = [node, N2].into();
    }
    assert!(before.newly_exposed_vms(&hosts(&[8, 8, 8]), &Default::default()).is_empty());

    let mut after = before.clone();
    after.vms.get_mut(&VmId(2)).expect("vm2").protection = Protection::Lockstep;
    assert_eq!(Vec::from_iter(after.newly_exposed_vms(&before, &Default::default()).into_keys()), [VmId(1)]);
}

#[test]
fn affinity_and_host_blockers_are_reported() {
    let mut state = hosts(&[8, 8, 8]);
    add_running_vm(&mut state, 1, 1, 1024);
    add_running_vm(&mut state, 2, 2, 1024);
    assert_eq!(reasons(&state, 1, 3), Vec::<&str>::new());

    state.vms.get_mut(&VmId(2)).expect("vm2").placement.apart_from = [VmId(1)].into();
    assert_eq!(reasons(&state, 1, 2), ["apart"], "the rule is symmetric");
    state.vms.get_mut(&VmId(2)).expect("vm2").placement = AffinityRules::default();
    state.vms.get_mut(&VmId(1)).expect("vm1").placement = AffinityRules {
        labels: ["ssd".to_string()].into(),
        together_with: [VmId(2)].into(),
        ..AffinityRules::default()
    };
    assert_eq!(reasons(&state, 1, 3), ["label", "together"]);
    state.nodes.get_mut(&N2).expect("n2").labels = ["ssd".to_string()].into();
    assert_eq!(reasons(&state, 1, 2), Vec::<&str>::new());

    let request = DrainSpec { reason: "a new disk".to_string(), ..DrainSpec::default() };
    state.nodes.get_mut(&N2).expect("n2").drain = Some(NodeDrain { op: op_id(1), since: NOON, spec: request });
    state.nodes.get_mut(&N2).expect("n2").capabilities.qemu = String::new();
    assert_eq!(reasons(&state, 1, 2), ["drain", "qemu"]);
}

#[test]
fn nested_virtualisation_is_off_unless_requested_and_blocks_vms_of_any_version() {
    let vm = |hardware_version, cpu: &str| crate::vm::VmSpec { hardware_version, cpu: cpu.into(), ..spec("web") };
    for (version, cpu, in_qemu, is_blocked) in [
        (1, "host", "host,vmx=off,svm=off", false),
        (1, "host,+vmx", "host,+vmx,svm=off", true),
        (1, "EPYC,svm", "EPYC,svm,vmx=off", true),
        (1, "host,svm=on,-svm,vmx=on,vmx=off", "host,svm=on,-svm,vmx=on,vmx=off", false),
        (0, "host", "host", true),
        (0, "qemu64,+vmx", "qemu64,+vmx", true),
        (0, "qemu64,+vmx,-vmx,-svm", "qemu64,+vmx,-vmx,-svm", false),
        (0, "host,-vmx,-svm", "host,-vmx,-svm", false),
        (0, "qemu64", "qemu64", false),
    ] {
        let vm = vm(version, cpu);
        assert_eq!((vm.qemu_cpu().as_str(), vm.nesting_blocker().is_some()), (in_qemu, is_blocked), "{cpu}");
    }
}

#[test]
fn log_refuses_to_copy_an_older_vm_with_nested_virtualisation_from_its_level_on() {
    let at_level = |level| {
        let mut cluster = super::fixture::upgraded(ClusterStateFixture::with_web_running());
        cluster.state.level = level;
        let web = &mut cluster.state.vms.get_mut(&WEB).expect("web").spec;
        (web.hardware_version, web.cpu) = (0, "host".into());
        cluster
    };

    at_level(8).accept(N1, begin_migration(1, N2));
    at_level(8).accept(N1, protect(Protection::Lockstep));
    for command in [begin_migration(1, N2), protect(Protection::Lockstep)] {
        at_level(9).refuse_with(N1, command, "--cpu host,-vmx,-svm");
    }
}

#[test]
fn guest_keeps_the_tsc_frequency_with_which_it_has_booted() {
    let mut cluster = super::fixture::upgraded(ClusterStateFixture::with_web());
    // Only n2 scales the TSC. Its own frequency is that of n3.
    for (node, khz, scales) in [(N1, 2_000_000, false), (N2, 3_000_000, true), (N3, 3_000_000, false)] {
        let facts = &mut cluster.state.nodes.get_mut(&node).expect("a node").capabilities;
        *facts = facts.clone().with_tsc(crate::node::HostTscInfo { khz, scales });
    }
    let blocks_from_n2 = |state: &ClusterState, to: NodeId| {
        let blockers = live_blockers(state, &state.vms[&WEB], &state.nodes[&N2], &state.nodes[&to]);
        blockers.iter().any(|blocker| blocker.kind == crate::placement::PlacementBlockerKind::Tsc)
    };

    cluster.accept(N1, claim(0, FIRST_RUN));
    assert_eq!(cluster.web().tsc_khz, Some(2_000_000));
    assert_eq!([N1, N3].map(|to| blocks_from_n2(&cluster.state, to)), [false, true]);

    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::GuestPowerOff));
    assert_eq!(cluster.web().tsc_khz, None);
    assert_eq!([N1, N3].map(|to| blocks_from_n2(&cluster.state, to)), [true, false], "the control: n2's frequency");
}

#[test]
fn host_with_missing_capability_ranks_last() {
    let mut state = hosts(&[8, 8, 8]);
    add_running_vm(&mut state, 1, 1, 1024);
    let nic = Nic::new(MacAddr([2; 6]), "br9".to_string(), 9_000);
    state.vms.get_mut(&VmId(1)).expect("vm1").spec.nics = vec![nic];
    let best =
        |state: &ClusterState| VmScheduler::new(state, BTreeSet::new()).ranked((&state.vms[&VmId(1)]).into(), Some(N1));
    assert_eq!(best(&state), [N2, N3], "nobody has that bridge");
    for (node, mtu) in [(N2, 1_500), (N3, 9_000)] {
        let facts = &mut state.nodes.get_mut(&node).expect("a node").capabilities;
        facts.bridges = vec!["br9".to_string()];
        *facts = facts.clone().with_mtus([("br0", 1_500), ("br9", mtu)]);
    }
    assert_eq!(best(&state), [N3, N2]);

    // Both are suitable now; the one with the higher CPU allocation ranks second.
    state.vms.get_mut(&VmId(1)).expect("vm1").spec.nics.clear();
    add_running_vm(&mut state, 3, 3, 256);
    add_running_vm(&mut state, 2, 2, 1024);
    assert_eq!(best(&state), [N3, N2], "by memory");
    state.vms.get_mut(&VmId(3)).expect("vm3").spec.vcpus = 16;
    for node in [N2, N3] {
        state.nodes.get_mut(&node).expect("a node").capabilities.processors = 8;
    }
    assert_eq!(best(&state), [N2, N3]);
}

#[test]
fn new_vms_are_spread_over_suitable_hosts() {
    let mut state = hosts(&[8, 8, 32]);
    for (id, node, mib) in [(1, 1, 2_048), (2, 2, 1_024), (3, 3, 2_048)] {
        add_running_vm(&mut state, id, node, mib);
    }
    let mut spec = state.vms[&VmId(2)].spec.clone();
    let emptiest = |state: &ClusterState, spec: &VmSpec, placement: &AffinityRules, among: &[NodeId]| {
        let guest = VmToPlace { id: None, spec, placement };
        VmScheduler::new(state, BTreeSet::new()).emptiest_node(guest, &among.iter().copied().collect())
    };
    let no_rules = AffinityRules::default();
    assert_eq!(emptiest(&state, &spec, &no_rules, &[N1, N2, N3]), Some(N3), "by share, not by size");
    assert_eq!(emptiest(&state, &spec, &no_rules, &[N1, N2]), Some(N2));
    let apart = AffinityRules { apart_from: [VmId(3)].into(), ..AffinityRules::default() };
    assert_eq!(emptiest(&state, &spec, &apart, &[N1, N2, N3]), Some(N2));
    assert_eq!(emptiest(&state, &spec, &apart, &[N3]), None);

    add_running_vm(&mut state, 4, 2, 4_096);
    let stopped = state.vms.get_mut(&VmId(4)).expect("vm4");
    stopped.phase = VmOwnershipPhase::Stopped { cause: VmStopCause::NeverStarted };
    stopped.desired = DesiredVmState::Stopped { force: false };
    assert_eq!(emptiest(&state, &spec, &no_rules, &[N1, N2]), Some(N1), "stopped VMs count");

    spec.vcpus = 8;
    state.nodes.get_mut(&N3).expect("n3").capabilities.processors = 4;
    assert_eq!(emptiest(&state, &spec, &no_rules, &[N1, N2, N3]), Some(N1), "n3 has too few CPUs");
}

#[test]
fn insufficient_failover_capacity_is_reported() {
    let mut state = hosts(&[8, 8, 8]);
    for (id, node, mib) in [(1, 1, 5_000), (2, 2, 5_000), (3, 3, 5_000)] {
        add_running_vm(&mut state, id, node, mib);
    }
    let loss = VmScheduler::new(&state, BTreeSet::new()).plan_failover(N1);
    assert!(loss.moved.is_empty() && loss.stays_down[0].0 == VmId(1), "{loss:?}");
    assert!(loss.stays_down[0].1.message.contains("MiB of unallocated memory"), "{loss:?}");

    state.vms.get_mut(&VmId(3)).expect("vm3").spec.memory_mib = 1_000;
    let loss = VmScheduler::new(&state, BTreeSet::new()).plan_failover(N1);
    assert_eq!((loss.moved.len(), loss.moved[0].to, loss.stays_down.len()), (1, N3, 0));
}

#[test]
fn vms_are_placed_by_priority_then_size() {
    let mut state = hosts(&[8, 8, 2]);
    add_running_vm(&mut state, 4, 2, 6_000);
    for (id, mib) in [(1, 900), (2, 1_000), (3, 800)] {
        add_running_vm(&mut state, id, 1, mib);
    }
    let survivors = |state: &ClusterState| -> Vec<u64> {
        let loss = VmScheduler::new(state, BTreeSet::new()).plan_failover(N1);
        loss.moved.iter().map(|step| step.vm.0).collect()
    };
    assert_eq!(survivors(&state), [2, 1], "there is room for one on each of the others");
    state.vms.get_mut(&VmId(3)).expect("vm3").spec.priority = VmPlacementPriority::High;
    state.vms.get_mut(&VmId(2)).expect("vm2").spec.priority = VmPlacementPriority::Low;
    assert_eq!(survivors(&state), [3, 1]);
}

#[test]
fn live_migration_needs_compatible_cpus() {
    let mut state = hosts(&[8, 8, 8, 8]);
    add_running_vm(&mut state, 1, 1, 1024);
    let older = NodeId(4);
    for (node, vendor, model) in
        [(N1, "GenuineIntel", "6-85-7"), (N2, "AuthenticAMD", "23-49-0"), (N3, "GenuineIntel", "6-143-8")]
    {
        let facts = &mut state.nodes.get_mut(&node).expect("a node").capabilities;
        *facts = facts.clone().with_cpu(vendor, model, &[]);
    }
    let messages = |cpu: &str, to: NodeId| -> Vec<String> {
        let mut vm = state.vms[&VmId(1)].clone();
        vm.spec.cpu = cpu.into();
        vm.spec.hardware_version = 1;
        let blockers = live_blockers(&state, &vm, &state.nodes[&N1], &state.nodes[&to]);
        blockers.into_iter().map(|blocker| blocker.message).collect()
    };
    assert!(messages("qemu64,+ssse3", N2)[0].contains("are GenuineIntel, those of n2 are AuthenticAMD"));
    assert!(messages("host,-svm", N3)[0].contains("`pollux vm set vm1 --cpu x86-64-v3`"));
    assert!(messages("host", N1).is_empty());
    assert!(messages("host", older).is_empty(), "an older version does not say what it has");
    assert!(messages("qemu64,+ssse3", N3).is_empty());

    let scheduler = VmScheduler::new(&state, BTreeSet::new());
    let vm = &state.vms[&VmId(1)];
    assert_eq!(scheduler.ranked_live(vm, N1), [N3, older]);
    assert_eq!(scheduler.ranked(vm.into(), Some(N1)), [N2, N3, older], "it may start anywhere");
    let why = VmScheduler::new(&state, [N3, older].into()).explain_no_live_fit(vm, N1);
    assert!(why.contains("those of n2 are AuthenticAMD"), "{why}");
}

#[test]
fn running_vm_migrates_to_a_newer_qemu_but_not_back() {
    let mut state = hosts(&[8, 8, 8]);
    add_running_vm(&mut state, 1, 1, 512);
    for (node, qemu) in [(N1, "7.2.22 (Debian 1:7.2+dfsg-7+deb12u18)"), (N2, "7.2.19"), (N3, "10.0.2")] {
        state.nodes.get_mut(&node).expect("a node").capabilities.qemu = qemu.into();
    }
    let mut is_possible = |level, from, to| {
        state.level = level;
        live_blockers(&state, &state.vms[&VmId(1)], &state.nodes[&from], &state.nodes[&to]).is_empty()
    };
    assert_eq!(
        [(N1, N2), (N2, N1), (N1, N3), (N3, N1)].map(|(from, to)| is_possible(7, from, to)),
        [true, true, true, false]
    );
    assert!(!is_possible(6, N1, N3), "older daemons would keep the old host as the secondary");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// For any cluster, the failover plan for a node can be executed step by step.
    #[test]
    fn no_node_is_overcommitted(
        sizes in prop::collection::vec(2..32_u64, 2..8),
        vms in prop::collection::vec((0..8_u64, 100..9_000_u64, 0..20_u64), 0..40),
    ) {
        let mut state = hosts(&sizes);
        for (id, (node, mib, other)) in vms.iter().enumerate() {
            let id = id as u64 + 1;
            let node = NodeId(node % sizes.len() as u64 + 1);
            let fits = VmScheduler::new(&state, BTreeSet::new()).free_mib(&state.nodes[&node]) > mib + 200;
            if fits {
                add_running_vm(&mut state, id, node.0, *mib);
                if state.vms.contains_key(&VmId(*other)) && *other != id && state.vms[&VmId(*other)].home != node {
                    state.vms.get_mut(&VmId(id)).expect("made").placement.apart_from = [VmId(*other)].into();
                }
            }
        }
        let lost = N1;
        let loss = VmScheduler::new(&state, [lost].into()).plan_failover(lost);
        let there = state.vms.values().filter(|vm| vm.home == lost).count();
        prop_assert_eq!(loss.moved.len() + loss.stays_down.len(), there, "each goes somewhere, or it is said why not");
        for step in &loss.moved {
            let vm = state.vms.get_mut(&step.vm).expect("it is there");
            vm.home = step.to;
            vm.phase = VmOwnershipPhase::Running { owner: daemon(step.to, 1) };
            for node in state.nodes.values().filter(|node| node.id != lost) {
                let used: u64 = state.vms.values().filter(|vm| vm.home == node.id).map(|vm| vm.spec.memory_mib).sum();
                prop_assert!(used <= node.capabilities.memory_mib, "{} has {} and gave {used}", node.name, node.capabilities.memory_mib);
            }
            for vm in state.vms.values() {
                let near: Vec<String> = vm.placement.apart_from.iter().filter_map(|other| {
                    let other = &state.vms[other];
                    (other.home == vm.home && vm.home != lost).then(|| other.spec.name.clone())
                }).collect();
                prop_assert!(near.is_empty(), "{} is beside {near:?}", vm.spec.name);
            }
        }
    }
}

#[test]
fn a_vm_with_a_tpm_prefers_the_firmware_build_of_its_last_host() {
    let mut state = hosts(&[8, 8, 8]);
    add_running_vm(&mut state, 1, 1, 1024);
    for (node, build) in [(N1, "old"), (N2, "new"), (N3, "old")] {
        let node = state.nodes.get_mut(&node).expect("a host");
        node.capabilities = node.capabilities.clone().with_uefi(build).with_tpm();
    }
    let best =
        |state: &ClusterState| VmScheduler::new(state, [N1].into()).ranked((&state.vms[&VmId(1)]).into(), Some(N1));
    assert_eq!(best(&state), [N2, N3]);
    state.vms.get_mut(&VmId(1)).expect("vm1").spec.disks.push(crate::vm::AttachedDisk::tpm(DATA));
    assert_eq!(best(&state), [N3, N2]);
}
