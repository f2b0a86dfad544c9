//! Injected faults that need a full host, with its own kernel and systemd. The host is the Debian guest with the
//! package installed; it joins the cluster it runs on.

use std::time::Duration;

use pollux_system_tests::{
    TestCluster, TestGuestClient, assert_succeeds,
    cli_json::{ClusterStatusJson, Node},
    guest_image, wait_for,
};
use serde_json::Value;

/// Its name as a node, and its address.
const NAME: &str = "n4";
const ADDRESS: &str = "10.78.0.10";
/// Prints the process ID of its daemon.
const MAIN_PID: &str = "systemctl show --value -p MainPID pollux";
/// Longest wait for it: without hardware virtualisation it boots for a minute.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(400);

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_host_recovers_from_kill_and_reset() {
    let cluster = TestCluster::start(3);
    let (host, boot) = boot_and_join(&cluster);
    let score = host.run_ok(&format!("cat /proc/$({MAIN_PID})/oom_score_adj"));
    assert_eq!(score.trim(), "-1000", "the OOM killer must spare the daemon");
    let inject =
        |args: &[&str]| cluster.pollux("n1", &[&["chaos", "inject", NAME], args, &["--accept", NAME]].concat());
    let allow = |faults| {
        cluster.pollux("n1", &["chaos", "allow", "1h", "--node", NAME, "--faults", faults, "--operator", "test"])
    };

    // systemd starts a killed daemon again. A reset has to be allowed by name.
    let _: Value = allow("kill").json();
    inject(&["reset"]).assert_refused(4, &["reset"]);
    let before = cluster.node("n1", NAME);
    let _: Value = inject(&["kill", "--for", "5s"]).json();
    wait_rejoined(&cluster, &before);
    assert_eq!(host.wait_for_boot(), boot, "only the daemon was killed");

    // The watchdog leaves an injected pause alone, although it outlasts the timeout. A hang ends the daemon.
    let _: Value = cluster.run("n1", "chaos abort --operator test").json();
    let _: Value = allow("pause").json();
    let daemon = host.run_ok(MAIN_PID);
    let _: Value = inject(&["pause", "--for", "45s"]).json();
    let before = wait_rejoined(&cluster, &Node::default());
    assert_eq!(host.run_ok(MAIN_PID), daemon, "the watchdog has ended a paused daemon");
    host.run_ok(&format!("kill -STOP {}", daemon.trim()));
    let before = wait_rejoined(&cluster, &before);
    assert!(host.run_ok("journalctl -u pollux").contains("Watchdog timeout"));

    // The kernel resets the host without syncing.
    let _: Value = cluster.run("n1", "chaos abort --operator test").json();
    let _: Value = allow("reset").json();
    let _: Value = inject(&["reset"]).json();
    wait_rejoined(&cluster, &before);
    assert_ne!(host.wait_for_boot(), boot, "the host was not reset");
    let mounted = host.run_ok("cat /run/initramfs/fsck.log; dmesg | grep EXT4-fs");
    assert!(mounted.contains("recover"), "its file system was cleanly unmounted: {mounted}");
}

/// Boots the guest on n1, installs the package in it, and has it join as the manual says. Returns the guest and its boot.
fn boot_and_join(cluster: &TestCluster) -> (TestGuestClient, String) {
    cluster.add_pools();
    let dir = cluster.dir("n1");
    // With /8 it reaches both the node and the guest network.
    guest_image::debian_disk(&dir.join("debian.img"), &format!("pollux.ip={ADDRESS}/8"));
    for node in cluster.nodes() {
        assert_succeeds(&mut cluster.host(node).command(&["ip", "route", "add", ADDRESS, "dev", "br0"]));
    }
    guest_image::package_disk(&dir.join("package.img"), cluster.program());
    cluster.import("root", &dir.join("debian.img"), &["n1"]);
    cluster.import("package", &dir.join("package.img"), &["n1"]);
    let (host, boot) = cluster.boot_debian("n1", &["root", "package"]);

    // Its address will be a host's, which the guard denies to guests.
    let _: Value = cluster.run("n1", &format!("vm nic set web br0 --allow ip={ADDRESS}")).json();
    host.run_ok("mount -o ro /dev/vdb /mnt && dpkg --install /mnt/pollux_*.deb");
    let token: Value = cluster.pollux("n1", &["cluster", "token", "--node", NAME]).json();
    let token = token["token"].as_str().expect("a token");
    host.run_ok(&format!(
        "pollux node join --token {token} --listen {ADDRESS}:7700 && systemctl enable --now pollux && sync"
    ));
    wait_rejoined(cluster, &Node::default());
    (host, boot)
}

/// Waits until the node has a later daemon than `before`, and no fault any more.
#[track_caller]
fn wait_rejoined(cluster: &TestCluster, before: &Node) -> Node {
    wait_for("the host to rejoin", REJOIN_TIMEOUT, || {
        let status: ClusterStatusJson = cluster.run("n1", "cluster status").try_json()?;
        let chaos: Value = cluster.run("n1", "chaos list").try_json()?;
        let is_new =
            |node: &&Node| node.name == NAME && node.health == "alive" && node.incarnation > before.incarnation;
        let node = status.nodes.iter().find(is_new).filter(|_| chaos["fault"].is_null());
        node.cloned().ok_or_else(|| format!("{:?} {}", status.nodes, chaos["fault"]))
    })
}
