//! Procedures of docs/hosts.md and docs/trouble.md, each step by step to its end.

use std::{fs, path::Path};

use pollux_daemon::DaemonRunError;
use serde_json::Value;

use crate::{
    backups::disk_content,
    harness::{CliOutput, TestCluster, address, shell, wait_until},
};

impl TestCluster {
    /// Repeats a command on a node until it succeeds.
    #[track_caller]
    fn retry_on(&self, node: &str, words: &str) -> CliOutput {
        wait_until(&format!("`{words}` to succeed"), || self.run_on(node, words), |output| output.code == 0)
    }

    /// Joins and starts a node with a token from `via`. Its address is the one for the number in its name.
    #[track_caller]
    fn admit_via(&mut self, via: &str, name: &str) {
        let token = self.retry_on(via, &format!("cluster token --node {name}")).out;
        let listen = address(name[1..].parse().unwrap());
        let dir = self.state_dir(name);
        self.run_on(via, &format!("node join --token {token} --listen {listen} --dir {}", dir.display())).success();
        self.start(name);
    }

    /// Creates the volume `data` in these pools.
    fn import_data(&self, pools: &str) {
        let image = self.dir().join("image");
        fs::write(&image, disk_content(1)).unwrap();
        self.run(&format!("volume import data --from {} --format raw {pools}", image.display())).success();
    }

    #[track_caller]
    fn assert_data_intact(&self, via: &str) {
        let copy = self.dir().join("copy");
        self.retry_on(via, &format!("volume export data --to {}", copy.display()));
        assert!(fs::read(&copy).unwrap() == disk_content(1));
        fs::remove_file(copy).unwrap();
    }

    fn wipe_state_dir(&self, node: &str) {
        fs::remove_dir_all(self.state_dir(node)).unwrap();
    }

    /// Steps 1 to 3 of "Reinstalling a host whose data disks survived": n2 returns as m2, at the same address.
    fn reinstall_n2(&mut self, pool: &Path) {
        self.wipe_state_dir("n2");
        self.wait_down("n2");
        let token = || self.run("cluster token --node n2");
        let refused = wait_until("the log to record that", token, |output| output.err.contains("new name"));
        refused.failed(4, &["Reinstalling a host"]);

        self.admit_via("n1", "m2");
        self.retry(&format!("pool add m2:fast {} --allow-unsafe-storage", pool.display()));
        self.retry("node remove n2 --lost --operator me --yes");
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn reinstalled_host_keeps_its_address_and_its_data() {
    let mut cluster = TestCluster::new(3);
    let pool = cluster.pool("n2", "fast");
    cluster.import_data("--pool n2:fast");
    cluster.run("vm create web --kernel /boot/vmlinuz --volume data --node n2 --wait").success();

    cluster.stop("n2");
    cluster.reinstall_n2(&pool);

    cluster.assert_data_intact("n1");
    cluster.run("vm start web --node m2 --wait").success();
    cluster.wait_healthy_on("m2");
    assert_eq!(cluster.json("node show m2")["address"], address(2).to_string());
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn host_with_a_restored_state_directory_exits_and_rejoins_with_its_pools() {
    let mut cluster = TestCluster::new(3);
    let pool = cluster.pool("n2", "fast");
    cluster.stop("n2");
    shell(cluster.dir(), "cp -a n2 n2.backup");
    cluster.start("n2");
    cluster.wait_healthy();
    cluster.import_data("--pool n2:fast");

    cluster.stop("n2");
    shell(cluster.dir(), "rm -r n2; mv n2.backup n2");
    cluster.launch("n2");
    let error = cluster.wait_failure("n2");
    assert!(matches!(error, DaemonRunError::LogEntriesLost { .. }), "{error}");

    cluster.reinstall_n2(&pool);
    cluster.assert_data_intact("n1");
    cluster.wait_healthy_on("m2");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn host_is_retired_and_returns_as_a_witness_under_its_old_name() {
    let mut cluster = TestCluster::new(3);
    cluster.add_pools("fast");
    cluster.import_data("--pool n1:fast --pool n3:fast");
    cluster.run("vm create web --kernel /boot/vmlinuz --node n3 --wait").success();

    cluster.run("node remove n3 --yes").failed(4, &["web"]);
    cluster.run("node drain n3").success();
    cluster.run("node remove n3 --yes").failed(4, &["data"]);
    cluster.run("node drain n3 --replicas").success();
    cluster.run("node remove n3 --yes").success();
    let error = cluster.wait_failure("n3");
    assert!(matches!(error, DaemonRunError::Removed { .. }), "{error}");

    cluster.wipe_state_dir("n3");
    cluster.admit("n3", &["--witness"]);
    cluster.wait_healthy();
    cluster.wait_json("cluster status", |status| status["may_lose"] == 1);
    assert_eq!(cluster.json("node show n3")["witness"], true);
    assert_eq!(cluster.fake_state().boots["web"], 1);
    cluster.assert_data_intact("n2");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn drain_gives_up_at_its_deadline_and_the_host_stays_drained() {
    let mut cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").success();
    cluster.set_fakes(|fakes| fakes.stall_copy = true);

    cluster.run("node drain n2 --deadline 2s --reason kernel").failed(7, &["web"]);
    cluster.set_fakes(|fakes| fakes.stall_copy = false);
    cluster.wait_json("vm show web", |web| web["operation"] == Value::Null && web["runtime"] == "running");

    cluster.stop("n2");
    cluster.start("n2");
    cluster.wait_healthy();
    assert_eq!(cluster.json("node show n2")["drain"]["reason"], "kernel");
    cluster.run("node undrain n2").success();
    cluster.run("vm create mail --kernel /boot/vmlinuz --node n2 --wait").success();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn ca_key_from_a_backup_admits_hosts_again() {
    let mut cluster = TestCluster::new(1);
    // Otherwise the cluster would copy the key by itself.
    cluster.run("cluster set --rebuild-after off").success();
    cluster.admit("n2", &[]);
    cluster.admit("n3", &[]);
    cluster.wait_json("cluster status", |status| status["may_lose"] == 1);
    shell(cluster.dir(), "cp -a n1/authority authority.backup");
    cluster.kill("n1");

    shell(cluster.dir(), "cp -a authority.backup n2/authority");
    cluster.stop("n2");
    cluster.start("n2");
    let has_key = |output: &CliOutput| output.code == 0 && output.json::<Value>()["ca_key"] == true;
    wait_until("n2 to report its key", || cluster.run_on("n3", "node show n2 -o json"), has_key);

    cluster.admit_via("n3", "n4");
    cluster.retry_on("n3", "node remove n1 --lost --operator me --yes");
    cluster.wait_healthy_on("n4");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn cluster_is_recovered_on_its_witness_and_a_lost_host_is_reused() {
    let mut cluster = TestCluster::new(2);
    cluster.admit("w3", &["--witness"]);
    cluster.wait_json("cluster status", |status| status["may_lose"] == 1);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    cluster.retry_on("w3", "vm show web");
    ["n1", "n2", "w3"].iter().for_each(|node| cluster.stop(node));

    let recover = format!("cluster recover --dir {}", cluster.state_dir("w3").display());
    assert_eq!(cluster.json_on("w3", &recover)["vms"][0]["name"], "web");
    cluster.run_on("w3", &format!("{recover} --lost n1,n2 --operator me --yes")).success();
    cluster.start("w3");
    for node in ["n1", "n2"] {
        cluster.retry_on("w3", &format!("node remove {node} --lost --operator me --yes"));
    }
    assert!(cluster.state_dir("w3").join("former").exists());

    cluster.wipe_state_dir("n1");
    cluster.admit_via("w3", "n1");
    cluster.wait_healthy_on("n1");
    cluster.run("vm start web --node n1 --wait").success();
    assert_eq!(cluster.names("node list"), ["n1", "w3"]);
}
