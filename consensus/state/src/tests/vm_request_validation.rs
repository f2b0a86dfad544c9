//! Validation of VM specifications and user requests.

use super::*;
use crate::limits::{BLACKOUT_MS, NAME_MAX};

#[test]
fn new_vm_is_stopped_regardless_of_desired_state() {
    let mut cluster = ClusterStateFixture::three_nodes();
    assert_eq!(cluster.accept(N3, create("web", N1, DesiredVmState::Running)), ApplyOutcome::VmCreated(WEB));
    assert_eq!(cluster.web_state(), (Generation(0), stopped(VmStopCause::NeverStarted)));
    assert_eq!((cluster.web().home, cluster.web().desired), (N1, DesiredVmState::Running));
    assert_eq!(cluster.last_event(), "VM web was created on n1");
}

#[test]
fn vm_names_and_mac_addresses_are_unique() {
    let mut cluster = ClusterStateFixture::with_web();
    assert_eq!(cluster.refuse(N1, create("web", N2, STOP)), Refusal::NameTaken("web".to_string()));

    let mut other = spec("db");
    other.nics = spec("web").nics;
    let refusal = cluster.refuse(N1, Command::CreateVm { spec: other, home: N1, desired: STOP });
    assert!(matches!(refusal, Refusal::Invalid { why, .. } if why.contains("is used by VM web")));

    let homeless = cluster.refuse(N1, create("db", NodeId(7), STOP));
    assert_eq!(homeless, Refusal::NoSuchNode("node-7".to_string()));
}

/// A field, and a function that makes it invalid.
type InvalidField = (&'static str, fn(&mut VmSpec));

#[test]
fn a_specification_is_refused_for_each_field_that_is_wrong() {
    let breakages: [InvalidField; 29] = [
        ("name", |spec| spec.name = String::new()),
        ("name", |spec| spec.name = "9lives".to_string()),
        ("name", |spec| spec.name = "Web".to_string()),
        ("name", |spec| spec.name = "a".repeat(NAME_MAX + 1)),
        ("memory", |spec| spec.memory_mib = 31),
        ("memory", |spec| spec.memory_mib = 1_048_577),
        ("vcpus", |spec| spec.vcpus = 0),
        ("vcpus", |spec| spec.vcpus = 65),
        ("kernel", |spec| spec.kernel = String::new()),
        ("kernel", |spec| spec.kernel = "vmlinuz".to_string()),
        ("kernel", |spec| spec.kernel = "/a\0b".to_string()),
        ("kernel", |spec| spec.kernel = "/".repeat(4097)),
        ("initrd", |spec| spec.initrd = "initrd".to_string()),
        ("append", |spec| spec.append = "x".repeat(2049)),
        ("append", |spec| spec.append = "a\nb".to_string()),
        ("machine", |spec| spec.machine = String::new()),
        ("machine", |spec| spec.machine = "pc,accel=kvm".to_string()),
        ("machine", |spec| spec.machine = "q".repeat(41)),
        ("cpu", |spec| spec.cpu = "-device".to_string()),
        ("cpu", |spec| spec.cpu = "qemu64 -s".to_string()),
        ("nics", |spec| spec.nics = vec![spec.nics[0].clone(); 2]),
        ("nics", |spec| spec.nics[0].mac = MacAddr([0; 6])),
        ("nics", |spec| spec.nics[0].mac = MacAddr([0xff; 6])),
        ("nics", |spec| spec.nics[0].bridge = String::new()),
        ("nics", |spec| spec.nics[0].bridge = "a/b".to_string()),
        ("nics", |spec| spec.nics[0].bridge = "sixteen-letters-".to_string()),
        ("nics", |spec| {
            let nic = |last| Nic { mac: MacAddr([2, 0, 0, 0, 0, last]), ..spec.nics[0].clone() };
            spec.nics = (0..9).map(nic).collect();
        }),
        ("mtu", |spec| spec.nics[0].mtu = 1279),
        ("mtu", |spec| spec.nics[0].mtu = 9001),
    ];
    let mut cluster = ClusterStateFixture::three_nodes();
    for (number, (field, breakage)) in breakages.into_iter().enumerate() {
        let mut spec = spec("web");
        breakage(&mut spec);
        let refusal = cluster.refuse(N1, Command::CreateVm { spec, home: N1, desired: STOP });
        assert!(matches!(&refusal, Refusal::Invalid { what, .. } if what == field), "{number}: {field}: {refusal}");
    }
    assert_eq!(cluster.accept(N1, create("web", N1, STOP)), ApplyOutcome::VmCreated(WEB));
}

#[test]
fn a_vm_gets_another_home_only_while_it_is_stopped() {
    let mut cluster = ClusterStateFixture::with_web();
    cluster.accept(N3, start_on(N2));
    assert_eq!(cluster.web().home, N2);
    assert_eq!(cluster.last_event(), "VM web is being started on n2");
    assert_eq!(cluster.refuse(N3, start_on(NodeId(8))), Refusal::NoSuchNode("node-8".to_string()));

    cluster.accept(N2, claim(0, FIRST_RUN));
    let refusal = cluster.refuse(N3, start_on(N1));
    assert!(matches!(&refusal, Refusal::WrongPhase { .. }));
    assert_eq!(vm_state(&refusal), Some((Generation(1), &running(daemon(N2, 1)))));
    // Naming its current home is not a change.
    cluster.accept(N3, start_on(N2));
}

#[test]
fn unchanged_desired_state_records_no_event() {
    let mut cluster = ClusterStateFixture::with_web();
    let events = cluster.state.last_event;
    cluster.accept(N2, set_desired(DesiredVmState::Running));
    assert_eq!(cluster.state.last_event, events);
    cluster.accept(N2, set_desired(DesiredVmState::Stopped { force: true }));
    assert_eq!(cluster.last_event(), "VM web is being stopped immediately");
}

#[test]
fn only_a_fully_stopped_vm_is_deleted() {
    let mut cluster = ClusterStateFixture::with_web();
    let delete = Command::Vm(VmCommand::DeleteVm { vm: WEB });
    assert!(matches!(cluster.refuse(N1, delete.clone()), Refusal::WrongPhase { .. }), "it is about to start");
    cluster.accept(N1, claim(0, FIRST_RUN));
    cluster.accept(N1, set_desired(STOP));
    assert!(matches!(cluster.refuse(N1, delete.clone()), Refusal::WrongPhase { .. }), "it still runs");
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    cluster.accept(N3, delete.clone());
    assert!(cluster.state.vms.is_empty());
    assert_eq!(cluster.refuse(N3, delete), Refusal::NoSuchVm("vm-1".to_string()));

    // Its ID is never reused.
    assert_eq!(cluster.accept(N1, create("web", N1, STOP)), ApplyOutcome::VmCreated(VmId(2)));
}

#[test]
fn cancelled_migration_ends_when_source_aborts() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    cluster.accept(N3, Command::Cancel { op });
    assert_eq!(cluster.result(op), None);
    assert_eq!(cluster.last_event(), "a user cancelled the migration of VM web to n2");
    cluster.accept(N3, Command::Cancel { op });

    cluster.accept(N1, abort_migration(op, 1));
    assert_eq!(cluster.result(op), Some(&OperationResult::Cancelled));
    assert_eq!(cluster.refuse(N3, Command::Cancel { op }), Refusal::OperationEnded(op));
    assert_eq!(cluster.refuse(N3, Command::Cancel { op: op_id(999) }), Refusal::NoSuchOperation(op_id(999)));
}

#[test]
fn a_cancellation_does_not_undo_a_switchover_that_was_first() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    cluster.accept(N3, Command::Cancel { op });
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    assert!(matches!(cluster.refuse(N1, abort_migration(op, 1)), Refusal::StaleGeneration { .. }));
    cluster.accept(N2, arrived(op, 2));
    assert_eq!(cluster.result(op), Some(&OperationResult::Succeeded(report())));
}

#[test]
fn blackout_out_of_range_is_refused() {
    let mut cluster = ClusterStateFixture::with_web_running();
    for (ms, right) in [(BLACKOUT_MS.start() - 1, false), (BLACKOUT_MS.end() + 1, false), (*BLACKOUT_MS.end(), true)] {
        let command = migrate_vm(WEB, 1, N2, migration_options(ms));
        let outcome = cluster.propose(N1, command);
        assert_eq!(matches!(outcome, ApplyOutcome::OperationAccepted(_)), right, "{ms}: {outcome:?}");
    }
}
