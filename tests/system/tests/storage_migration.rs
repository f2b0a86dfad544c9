//! Storage migration between pools and nodes while the guest writes, with and without faults. `deploy/test --all` runs
//! the full table.

use pollux_system_tests::{
    ADDRESS, Operation, OperationResult, POOL, SETTLE, TestCluster, Vm, Volume,
    volume_migration_faults::{
        VolumeMigrationFault, VolumeMigrationFaultPoint, VolumeMoveFaultHarness, wait_no_stray_replicas,
    },
};

const SLOW: &str = "slow";
const BLOCKS: u32 = 4096;
const RATE: u32 = 200;
/// From where to where, ten in a row: from pool to pool on one node, from node to node, and back.
const MIGRATIONS: [(&str, &str); 10] = [
    ("n1:fast", "n1:slow"),
    ("n2:fast", "n3:fast"),
    ("n1:slow", "n2:slow"),
    ("n3:fast", "n1:fast"),
    ("n2:slow", "n2:fast"),
    ("n1:fast", "n3:slow"),
    ("n2:fast", "n1:fast"),
    ("n3:slow", "n3:fast"),
    ("n1:fast", "n1:slow"),
    ("n3:fast", "n2:fast"),
];

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_ten_storage_migrations_under_load_lose_nothing() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    for node in cluster.nodes() {
        cluster.add_pool(node, SLOW);
    }
    cluster.create_volume("data", "64M", &["n1", "n2"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot_id();
    guest.start_disk_workload(BLOCKS, RATE);
    let monitor = cluster.monitor(&guest);

    for (number, (from, to)) in MIGRATIONS.into_iter().enumerate() {
        guest.wait_disk_progress(SETTLE);
        // Any node can be asked: each in turn.
        let via = cluster.nodes()[number % 3];
        let ended: Operation = cluster.pollux(via, &["volume", "move", "data", "--from", from, "--to", to]).json();
        assert_eq!(ended.result, Some(OperationResult::Succeeded), "{from} -> {to}: {ended:?}");
        let volume: Volume = cluster.volume(via, "data");
        let pools: Vec<&str> = volume.replicas.iter().map(|replica| replica.place.as_str()).collect();
        assert!(pools.contains(&to) && !pools.contains(&from) && pools.len() == 2, "{from} -> {to}: {volume:?}");
        let work = guest.disk_stats();
        assert_eq!(work.errors, 0, "{from} -> {to}: {work:?}");
    }

    guest.start_disk_workload(BLOCKS, 0);
    guest.request("DISKCHECK");
    assert_eq!(guest.boot_id(), boot, "it is the same guest");
    monitor.finish().assert_nothing_lost(&boot);
    let _: Vm = cluster.run("n1", "vm stop web").json();
    cluster.assert_replicas_equal("n1", "data");
    wait_no_stray_replicas(&cluster, "n1", &[POOL, SLOW]);
}

fn run_cases(cases: impl IntoIterator<Item = (VolumeMigrationFaultPoint, VolumeMigrationFault)>) {
    let mut table = VolumeMoveFaultHarness::start();
    for (phase, fault) in cases {
        table.run_case(phase, fault);
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_cancel_in_any_phase_leaves_nothing_behind() {
    run_cases(VolumeMigrationFaultPoint::ALL.map(|phase| (phase, VolumeMigrationFault::Cancel)));
}

/// Defines a test of one fault in every phase.
macro_rules! row {
    ($($name:ident: $fault:ident),* $(,)?) => {
        $(
            #[test]
            #[ignore = "part of the whole table: deploy/test --all"]
            fn $name() {
                run_cases(VolumeMigrationFaultPoint::ALL.map(|phase| (phase, VolumeMigrationFault::$fault)));
            }
        )*
    };
}

row! {
    table_volume_nothing: Nothing,
    table_volume_writer: Writer,
    table_volume_source: Source,
    table_volume_target: Target,
    table_volume_leader: Leader,
}
