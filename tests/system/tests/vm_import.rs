//! A guest from VMware, with SATA disks and an e1000e NIC.

use std::{process::Command, time::Duration};

use pollux_system_tests::{
    ADDRESS, TestCluster, TestGuestClient, Vm, exit, guest_image, postgres_ledger::PostgresCommitLedger,
};

const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);

/// Packs `root.img` and a second disk as VMware's exporter does: the descriptor, the manifest, then compressed streams.
const PACK: &str = r#"
    cp "$1/tests/fixtures/vms/web.ovf" .
    truncate --size=8M data.img
    echo 'second disk' | dd of=data.img conv=notrunc status=none
    qemu-img convert -f raw -O vmdk -o subformat=streamOptimized root.img web-disk1.vmdk
    qemu-img convert -f raw -O vmdk -o subformat=streamOptimized data.img web-disk2.vmdk
    sha256sum --tag web.ovf web-disk?.vmdk | sed 's/ (/(/; s/) =/)=/' > web.mf
    tar --format=ustar --create --file web.ova web.ovf web.mf web-disk?.vmdk
    rm root.img web-disk?.vmdk
"#;

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_without_virtio_is_imported_migrates_and_fails_over() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    let dir = cluster.dir("n3");
    guest_image::debian_disk_without_virtio(&dir.join("root.img"), &format!("pollux.ip={ADDRESS}/24"));
    guest_image::assert_succeeds(
        Command::new("bash").args(["-euc", PACK, "pack"]).arg(guest_image::repository()).current_dir(&dir),
    );

    let pools = "--pool n1:fast --pool n2:fast --pool n3:fast";
    let _: Vm = cluster
        .run("n3", &format!("vm import {}/web.ova --net br0 --node n1 {pools} --accept-risks --start", dir.display()))
        .json();
    let guest = TestGuestClient::at(&cluster, ADDRESS);
    let boot = guest.wait_for_boot();
    let facts = guest.run_ok("ls /sys/firmware /sys/bus; cat /sys/class/net/eth0/address; for disk in /dev/sd?; do head -c 11 $disk | tr -dc a-z; done");
    assert!(
        ["efi", "00:50:56:ab:cd:ef", "seconddisk"].iter().all(|fact| facts.contains(fact)) && !facts.contains("virtio"),
        "{facts}"
    );

    cluster.run("n1", "volume grow web-disk2 --size 16M").assert_refused(exit::CONFLICT, &["SATA disk"]);

    guest.start_pgbench();
    let ledger = PostgresCommitLedger::start(&guest);
    cluster.migrate_with("n1", "n2", &["--allow-throttle"]);
    ledger.wait_progress(PROGRESS_TIMEOUT);
    let (mut owner, mut secondary) = cluster.enable_lockstep("n2");
    for _ in 0..2 {
        ledger.wait_progress(PROGRESS_TIMEOUT);
        cluster.verify_secondary(&owner);
        cluster.kill(&owner);
        cluster.wait_running_on(&secondary);
        ledger.wait_progress(PROGRESS_TIMEOUT);
        cluster.start_node(&owner);
        cluster.wait_in_sync(&secondary, "web", &["n1", "n2", "n3"]);
        (owner, secondary) = cluster.enable_lockstep(&secondary);
    }

    assert_eq!(guest.wait_for_boot(), boot, "it is the same guest");
    let entries = ledger.close();
    assert!(entries.unknown.is_empty(), "no connection ever broke");
    entries.assert_present(&guest);
    assert!(guest.stop_and_check_pgbench());
    guest.assert_no_disk_errors();
    cluster.shut_down_vm(&owner);
    cluster.assert_replicas_equal(&owner, "web");
}
