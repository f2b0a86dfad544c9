//! Two hosts that share as many disks as full ones do.

use pollux_system_tests::{ADDRESS, TestCluster, cli_json::VolumeHealth, storage::Volume, wait_until};
use serde_json::Value;

const VMS: usize = 8;
const DISKS_PER_VM: usize = 20;

#[test]
#[ignore = "slow: deploy/test --all"]
fn many_disks_stay_in_sync_and_a_vm_migrates_beside_them() {
    let cluster = TestCluster::start(2);
    cluster.add_pools();

    // These guests boot nothing: their disks only have to be in use.
    for vm in 1..=VMS {
        let mut create = format!("vm create full{vm} --memory 64M --node n1 --wait");
        for disk in 1..=DISKS_PER_VM {
            let volume = format!("full{vm}-{disk}");
            cluster.create_volume(&volume, "1M", &["n1", "n2"]);
            create.push_str(&format!(" --volume {volume}"));
        }
        let _: Value = cluster.run("n1", &create).json();
    }
    cluster.create_volume("data", "1M", &["n1", "n2"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    guest.shell("echo last | dd of=/dev/vda conv=fsync 2>&1");

    let degraded = || {
        let volumes: Vec<Volume> = cluster.run("n1", "volume list").json();
        assert_eq!(volumes.len(), VMS * DISKS_PER_VM + 1);
        volumes
            .into_iter()
            .filter(|volume| volume.health != VolumeHealth::Ready)
            .map(|volume| volume.name)
            .collect::<Vec<_>>()
    };
    wait_until("all replicas to be in sync", degraded, Vec::is_empty);
    cluster.migrate("n1", "n2");

    assert_eq!(guest.shell("dd if=/dev/vda count=1 iflag=direct 2> /dev/null | head -c 4"), "last");
    cluster.wait_healthy();
}
