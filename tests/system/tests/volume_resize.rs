//! A volume grows while its guest uses it.

use pollux_system_tests::{ADDRESS, TestCluster};
use serde_json::Value;

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_guest_sees_its_disk_grow() {
    let cluster = TestCluster::start(2);
    cluster.add_pools();
    ["data", "logs"].iter().for_each(|name| cluster.create_volume(name, "16M", &["n1", "n2"]));
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data", "--volume", "logs"]);
    let boot = guest.boot_id();
    let sizes = || guest.shell("cat /sys/block/vda/size /sys/block/vdb/size").replace('\n', " ");
    assert_eq!(sizes(), "32768 32768");
    let write = |at: u32, word: &str| {
        guest.shell(&format!("printf {word} | dd of=/dev/vdb bs=1M seek={at} conv=notrunc,fsync 2>&1"));
    };
    write(3, "old");

    // Not a whole number of blocks, and twice.
    for (size, sectors) in [("20481K", 40962), ("40M", 81920)] {
        // The request reaches a daemon that is still starting.
        cluster.restart_keeping_guests("n2");
        let grown: Value = cluster.pollux("n2", &["volume", "grow", "logs", "--size", size]).json();
        assert_eq!(grown["size_bytes"], sectors * 512, "{grown}");
        assert_eq!(sizes(), format!("32768 {sectors}"));
    }
    write(39, "new");
    assert_eq!(guest.boot_id(), boot);

    // The new size holds after a migration and on every replica.
    for volume in ["data", "logs"] {
        cluster.wait_in_sync("n1", volume, &["n1", "n2"]);
    }
    cluster.migrate("n1", "n2");
    assert_eq!(sizes(), "32768 81920");
    let there = "for at in 3 39; do dd if=/dev/vdb bs=1M skip=$at count=1 2>/dev/null | head -c 3; done";
    assert_eq!(guest.shell(there), "oldnew");
    let equal: Value = cluster.run("n1", "volume verify logs").json();
    assert_eq!(equal["result"], "equal", "{equal}");
}
