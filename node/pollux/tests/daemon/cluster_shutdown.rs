//! The procedures of docs/power.md: guests get to shut down, however their hosts go down (safety rule 35).

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{TIMEOUT, TestCluster, wait_until};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// Longer than a lease, so that a guest is paused before it is off if the quorum ends.
const SLOW_SHUTDOWN: Duration = Duration::from_secs(4);
const QUICK_SHUTDOWN: Duration = Duration::from_millis(500);

impl TestCluster {
    /// Three hosts whose daemons stop as under systemd.
    fn with_shutdown_delay(delay: Duration) -> Self {
        let cluster = Self::with_stop_guests(3, TIMEOUT);
        cluster.set_fakes(|fakes| fakes.shutdown_delay = delay);
        cluster
    }

    fn boot(&self, vm: &str, flags: &str) {
        self.run(&format!("vm create {vm} --kernel /boot/vmlinuz --wait {flags}")).success();
    }

    fn boot_protected(&self, vm: &str, flags: &str) {
        self.boot(vm, flags);
        self.run(&format!("vm protect {vm} restart")).success();
    }

    fn powered_off(&self) -> Vec<String> {
        let mut names = self.fake_state().powered_off;
        names.sort();
        names
    }

    #[track_caller]
    fn wait_runs(&self, vm: &str) {
        let show = || self.run(&format!("vm show {vm} -o json"));
        wait_until("the VM to run", show, |output| output.code == 0 && output.json::<Value>()["runtime"] == "running");
    }
}

#[test]
fn host_that_ends_the_quorum_waits_for_the_guests_that_need_it() {
    let mut cluster = TestCluster::with_shutdown_delay(SLOW_SHUTDOWN);
    cluster.boot_protected("web", "--node n3");
    cluster.boot("cron", "--node n3");

    cluster.stop("n1");
    assert_eq!(cluster.json_on("n3", "vm show web")["runtime"], "running", "the quorum holds");
    cluster.stop("n2");
    assert_eq!(cluster.powered_off(), ["web"]);
    assert_eq!(cluster.json_on("n3", "vm show cron --stale")["runtime"], "running", "it needs no quorum");

    // Any majority is enough.
    cluster.start("n1");
    cluster.wait_runs("web");
    assert_eq!(cluster.fake_state().boot_order, ["web", "cron", "web"]);
}

/// The negative control, and the rule that no shutdown resumes a guest without a quorum.
#[test]
fn guest_stays_paused_if_the_quorum_ends_without_notice() {
    let mut cluster = TestCluster::with_stop_guests(3, Duration::from_secs(4));
    cluster.set_fakes(|fakes| fakes.shutdown_delay = QUICK_SHUTDOWN);
    cluster.boot_protected("web", "--node n3");

    cluster.kill("n1");
    cluster.kill("n2");
    let runtime = || cluster.json_on("n3", "vm show web --stale")["runtime"].clone();
    wait_until("the lease to expire", runtime, |runtime| runtime != "running" && runtime != "fenced");
    cluster.stop("n3");
    assert_eq!(cluster.powered_off(), [""; 0]);
}

#[test]
fn all_guests_shut_down_when_all_hosts_go_at_once() {
    let mut cluster = TestCluster::with_shutdown_delay(SLOW_SHUTDOWN);
    cluster.boot_protected("batch", "--node n2 --priority low");
    cluster.boot_protected("db", "--node n3 --priority high");
    cluster.boot_protected("web", "--node n3");

    NODES.iter().for_each(|node| cluster.begin_stop(node));
    NODES.iter().for_each(|node| cluster.stop(node));
    assert_eq!(cluster.powered_off(), ["batch", "db", "web"]);

    NODES.iter().for_each(|node| cluster.start(node));
    ["batch", "db", "web"].iter().for_each(|vm| cluster.wait_runs(vm));
}

#[test]
fn guest_shuts_down_with_the_only_host_of_its_disk() {
    let mut cluster = TestCluster::with_shutdown_delay(QUICK_SHUTDOWN);
    cluster.add_pools("fast");
    cluster.run("volume create single --size 1M --pool n2:fast").success();
    cluster.run("volume create mirrored --size 1M --pool n1:fast --pool n2:fast").success();
    cluster.boot("db", "--node n1 --volume single");
    cluster.boot("web", "--node n1 --volume mirrored");
    assert_eq!(cluster.json("node drain n2 --dry-run")["interrupted"], json!(["db"]));

    cluster.stop("n2");
    assert_eq!(cluster.powered_off(), ["db"]);
    cluster.run("vm start db").failed(4, &["needs a disk on n2"]);

    cluster.start("n2");
    cluster.wait_runs("db");
    assert_eq!(cluster.fake_state().boot_order, ["db", "web", "db"]);
}

#[test]
fn witness_that_ends_the_quorum_waits_too() {
    let mut cluster = TestCluster::with_stop_guests(2, TIMEOUT);
    cluster.set_fakes(|fakes| fakes.shutdown_delay = QUICK_SHUTDOWN);
    cluster.admit("w3", &["--witness"]);
    cluster.wait_json("cluster status", |status| status["may_lose"] == 1);
    cluster.boot_protected("web", "--node n1");

    cluster.stop("n2");
    cluster.stop("w3");
    assert_eq!(cluster.powered_off(), ["web"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn vms_start_by_priority_when_all_hosts_are_back_after_cluster_shutdown() {
    let mut cluster = TestCluster::with_shutdown_delay(QUICK_SHUTDOWN);
    cluster.boot("batch", "--node n1 --priority low");
    cluster.boot_protected("web", "--node n2");
    cluster.boot_protected("db", "--node n3 --priority high");
    cluster.boot("scratch", "--node n1 --no-autostart");
    cluster.run("vm create spare --kernel /boot/vmlinuz --no-start").success();

    cluster.run("cluster shutdown").failed(2, &["--yes"]);
    assert_eq!(cluster.json("cluster shutdown --yes")["running"], json!([]));
    assert_eq!(cluster.powered_off(), ["batch", "db", "scratch", "web"]);
    cluster.set_fakes(|fakes| fakes.boot_order.clear());
    assert_eq!(cluster.json("cluster status")["problems"][0]["code"], "shut_down");
    cluster.run("vm start spare").failed(4, &["pollux cluster start"]);
    let planned = cluster.json("vm create late --kernel /boot/vmlinuz --dry-run").to_string();
    assert!(planned.contains("pollux cluster start"), "{planned}");
    let created = cluster.run("vm create late --kernel /boot/vmlinuz").success();
    assert!(created.err.contains("pollux cluster start"), "{}", created.err);
    cluster.run("vm stop late").success();

    // The VMs neither start nor change their hosts while some hosts are missing.
    NODES.iter().for_each(|node| cluster.stop(node));
    cluster.start("n1");
    cluster.start("n2");
    cluster.retry("node list");
    cluster.wait_down("n3");
    assert_eq!(cluster.fake_state().boot_order, [""; 0]);

    cluster.start("n3");
    cluster.wait_runs("batch");
    cluster.wait_healthy();
    assert_eq!(cluster.fake_state().boot_order, ["db", "web", "batch"]);
    assert_eq!(cluster.json("vm show db")["node"], "n3");
}

#[test]
fn cluster_shutdown_names_stubborn_guests_and_can_be_cancelled() {
    let cluster = TestCluster::with_web();
    cluster.set_fakes(|fakes| fakes.ignores_shutdown = true);
    cluster.run("cluster shutdown --yes --timeout 1s").failed(9, &["still running", "web"]);

    // This guest is still busy with its shutdown when the operator has second thoughts.
    cluster.run("cluster start").success();
    cluster.wait_healthy();
    cluster.set_fakes(|fakes| fakes.ignores_shutdown = false);
    cluster.set_fakes(|fakes| fakes.shutdown_delay = Duration::from_secs(2));
    cluster.run("cluster shutdown --yes --detach").success();
    cluster.run("cluster start").success();
    wait_until("the guest to boot again", || cluster.fake_state().boots["web"], |boots| *boots == 2);

    cluster.wait_runs("web");
    assert_eq!(cluster.run("cluster start").success().out, "the cluster is not shut down\n");
}
