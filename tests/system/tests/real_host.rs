//! Faults on purpose that need a whole host: a kernel of its own, and systemd. The host is the Debian guest with the package, and joins the
//! cluster on which it runs.

use std::time::Duration;

use pollux_system_tests::{
    World,
    client::Client,
    image,
    views::{Cluster, Node},
    waiting::until,
};
use serde_json::Value;

/// Its name as a node, and its address.
const NAME: &str = "n4";
const ADDRESS: &str = "10.78.0.10";
/// Longest wait for it: without hardware virtualisation it boots for a minute.
const BACK: Duration = Duration::from_secs(400);

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_as_a_host_comes_back_by_itself_after_a_kill_and_a_reset() {
    let world = World::start(3);
    let (host, boot) = joins(&world);
    let score = host.must("cat /proc/$(systemctl show --value -p MainPID pollux)/oom_score_adj");
    assert_eq!(score.trim(), "-1000", "the OOM killer must spare the daemon");
    let inject =
        |words: &[&str]| world.pollux("n1", &[&["chaos", "inject", NAME], words, &["--accept", NAME]].concat());
    let allow = |faults| {
        world.pollux("n1", &["chaos", "allow", "1h", "--node", NAME, "--faults", faults, "--operator", "test"])
    };

    // systemd starts a killed daemon again. A reset has to be allowed by name.
    let _: Value = allow("kill").json();
    inject(&["reset"]).refused(4, &["reset"]);
    let before = world.node("n1", NAME);
    let _: Value = inject(&["kill", "--for", "5s"]).json();
    let before = is_back(&world, &before);
    assert_eq!(host.is_up(), boot, "only the daemon was killed");

    // The kernel resets the host, and writes nothing out before.
    let _: Value = world.pollux("n1", &["chaos", "abort", "--operator", "test"]).json();
    let _: Value = allow("reset").json();
    let _: Value = inject(&["reset"]).json();
    is_back(&world, &before);
    assert_ne!(host.is_up(), boot, "the host was not reset");
    let mounted = host.must("cat /run/initramfs/fsck.log; dmesg | grep EXT4-fs");
    assert!(mounted.contains("recover"), "its file system was unmounted in order: {mounted}");
}

/// Boots the guest on n1, installs the package in it, and has it join as the manual says. Returns the guest and its boot.
fn joins(world: &World) -> (Client, String) {
    world.have_pools();
    let dir = world.host("n1").dir().expect("a node has a directory").to_owned();
    // The network of the nodes and that of the guests are one for it.
    image::debian_disk(&dir.join("debian.img"), &format!("pollux.ip={ADDRESS}/8"));
    for node in world.nodes() {
        let routed = world.host(node).command(&["ip", "route", "add", ADDRESS, "dev", "br0"]).status();
        assert!(routed.as_ref().is_ok_and(std::process::ExitStatus::success), "{routed:?}");
    }
    image::package_disk(&dir.join("package.img"), world.program());
    world.import("root", &dir.join("debian.img"), &["n1"]);
    world.import("package", &dir.join("package.img"), &["n1"]);
    let (host, boot) = world.boot_debian("n1", &["root", "package"]);

    host.must("mount -o ro /dev/vdb /mnt && dpkg --install /mnt/pollux_*.deb");
    let token: Value = world.pollux("n1", &["cluster", "token", "--node", NAME]).json();
    let token = token["token"].as_str().expect("a token");
    host.must(&format!(
        "pollux node join --token {token} --listen {ADDRESS}:7700 && systemctl enable --now pollux && sync"
    ));
    is_back(world, &Node::default());
    (host, boot)
}

/// Waits until the node has a later daemon than `before`, and no fault any more.
#[track_caller]
fn is_back(world: &World, before: &Node) -> Node {
    until("the host to take part", BACK, || {
        let cluster: Cluster = world.pollux("n1", &["cluster", "status"]).try_json()?;
        let chaos: Value = world.pollux("n1", &["chaos", "list"]).try_json()?;
        let is_new =
            |node: &&Node| node.name == NAME && node.health == "alive" && node.incarnation > before.incarnation;
        let node = cluster.nodes.iter().find(is_new).filter(|_| chaos["fault"].is_null());
        node.cloned().ok_or_else(|| format!("{:?} {}", cluster.nodes, chaos["fault"]))
    })
}
