//! A VM migrates repeatedly under load, and its clients notice only short pauses.

use std::time::Duration;

use pollux_system_tests::{TestCluster, wait_for};

/// The memory that the guest keeps rewriting: MiB, and MB/s.
const DIRTY: &str = "DIRTY 24 8";
/// Requests acknowledged between migrations, so that each happens under load.
const ACKED_BETWEEN: u64 = 20;

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_twenty_migrations_lose_no_data_or_connections() {
    let migrations = 20_u64;
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    guest.request("FILL 24 text");
    guest.request(DIRTY);
    let before = cluster.wait_settled("n1");
    let monitor = cluster.monitor(&guest);

    let nodes = cluster.nodes();
    for step in 1..=migrations {
        let to = nodes[usize::try_from(step).unwrap() % nodes.len()];
        // Any node can be asked: each in turn.
        let via = nodes[usize::try_from(step / 3).unwrap() % nodes.len()];
        cluster.migrate(via, to);

        let vm = cluster.vm(to, "web");
        let placement = (vm.owner(), vm.phase.as_str(), vm.home.as_str());
        assert_eq!(placement, (to, "running", to), "after migration {step}: {vm:?}");
        assert_eq!(vm.generation, before.generation + step, "each migration increments the generation");

        let mut acked = 0;
        wait_for("the client to be served between migrations", Duration::from_secs(30), || {
            acked += monitor.mark(&format!("after-{step}")).ledger.acked;
            if acked >= ACKED_BETWEEN { Ok(()) } else { Err(format!("{acked} requests")) }
        });
    }

    cluster.wait_settled("n2");
    guest.check_memory();
    // The console log from the boot survived all migrations.
    let log = cluster.run("n1", "vm log web").out;
    assert_eq!(log.matches("pollux-guest ready").count(), 1, "{log}");
    let report = monitor.finish();
    report.assert_nothing_lost(&boot);
    assert_eq!(report.owners.switches, migrations, "the sending node changes once per migration: {:?}", report.owners);
    assert!(guest.hello().counter > 0, "the guest still counts");
    for (number, node) in (0_u64..).zip(nodes) {
        // From the first node to the second, and so on around.
        let from_here = (0..migrations).filter(|step| step % 3 == number).count();
        check_metrics(&cluster, node, from_here);
    }
}

/// Migrations are counted on their source, frames on the node they passed through.
fn check_metrics(cluster: &TestCluster, node: &str, migrations: usize) {
    let output = cluster.command(node, &["metrics"]).output().expect("`pollux` can be started");
    let text = String::from_utf8(output.stdout).expect("text");
    let machines = usize::from(cluster.vm(node, "web").owner() == node);
    for line in [
        format!("pollux_moves_started_total {migrations}"),
        format!("pollux_moves_ended_total{{result=\"succeeded\"}} {migrations}"),
        format!("pollux_move_pause_seconds_count {migrations}"),
        format!("pollux_qemu_processes {machines}"),
        "pollux_raft_has_leader 1".to_owned(),
        "pollux_vms{phase=\"running\"} 1".to_owned(),
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is missing from the metrics of {node}: {text}");
    }
    let sent = text.lines().find_map(|line| {
        line.strip_prefix("pollux_gate_frames_total{direction=\"out\",outcome=\"passed\"} ")?.parse::<u64>().ok()
    });
    assert!(sent.is_some_and(|sent| sent > 0), "{node} let no frame of the guest out: {text}");
}
