//! Images, templates, and the VMs that are made from them.

use std::{fs, thread};

use crate::{
    backups::{MIB, disk_content},
    harness::{SSH_KEY, TestCluster, shell},
};

#[test]
fn vms_are_cloned_from_an_image_in_any_pool_and_outlive_it() {
    let cluster = TestCluster::new(2);
    let content = disk_content(1);
    cluster.add_pools("fast");
    let dir = cluster.dir().display();
    fs::write(cluster.dir().join("disk"), &content).unwrap();
    fs::write(cluster.dir().join("id.pub"), SSH_KEY).unwrap();
    shell(cluster.dir(), "qemu-img convert -f raw -O qcow2 disk cloud.qcow2 && xz -0 cloud.qcow2");
    cluster.run(&format!("image add cloud {dir}/cloud.qcow2.xz --pool n1:fast")).success();
    cluster.run(&format!("image add cloud {dir}/cloud.qcow2.xz")).failed(4, &["cloud"]);
    cluster.run("volume grow image-cloud --size 1G").failed(4, &["image"]);

    let from = format!("--from cloud --ssh-key {dir}/id.pub --nic br0 --no-start");
    cluster
        .run(&format!("vm create web {from} --disk-size 8M --ip 192.0.2.20/24,gw=192.0.2.1 --pool n2:fast"))
        .success();
    cluster.run(&format!("vm create db {from} --memory 2G --pool n1:fast --pool n2:fast")).success();
    // One follows its pool, and the other takes the empty host.
    let home = |request: &str| cluster.json(request)["home"].clone();
    assert_eq!([home("vm show web"), home("vm show db")], ["n2", "n1"]);
    assert_eq!(home("vm create www --from cloud --no-cloud-init --no-start"), "n2", "it is the emptiest host");
    cluster.run(&format!("vm create small {from} --disk-size 1M")).failed(2, &["more than"]);
    assert_eq!(cluster.json("image show cloud")["pools"], serde_json::json!(["n1:fast", "n2:fast"]));
    cluster.run("image delete cloud --yes").success();

    let web = cluster.volume_content("web");
    assert!(web.len() == 8 * MIB && web.starts_with(&content) && cluster.volume_content("db") == content);
    assert!(String::from_utf8_lossy(&cluster.volume_content("web-seed")).contains("192.0.2.20/24"));
    assert_eq!(cluster.json("vm show web")["nics"][0]["guard"]["ips"], serde_json::json!(["192.0.2.20"]));
    assert_eq!(cluster.names("volume list"), ["db", "db-seed", "web", "web-seed", "www"]);
}

/// More copies are wanted than a node makes at a time, and three requests compete for each image.
#[test]
#[ignore = "slow: deploy/test --all"]
fn concurrent_clones_wait_for_their_copies_of_the_images() {
    let cluster = TestCluster::new(2);
    cluster.add_pools("fast");
    let disk = cluster.dir().join("disk");
    for image in 0..4 {
        fs::write(&disk, disk_content(image)).unwrap();
        cluster.run(&format!("image add base{image} {} --format raw --pool n1:fast", disk.display())).success();
    }

    thread::scope(|scope| {
        for vm in 0..12 {
            let create = format!("vm create web{vm} --from base{} --pool n2:fast --no-cloud-init --no-start", vm % 4);
            let cluster = &cluster;
            scope.spawn(move || drop(cluster.run(&create).success()));
        }
    });

    for vm in 0..12 {
        assert!(cluster.volume_content(&format!("web{vm}")) == disk_content(vm % 4), "web{vm} has its image's data");
    }
    assert_eq!(cluster.names("volume list").iter().filter(|name| name.starts_with("image-copy")).count(), 0);
}

#[test]
fn a_template_passes_on_its_settings_but_not_its_identity() {
    let cluster = TestCluster::with_pool();
    let flags = "--firmware uefi --tpm --nic br0,vlan=20 --memory 96M --vcpus 2 --tag old --watchdog restart";
    let content = cluster.vm_with_disk("prepared", flags);
    let original = cluster.json("vm show prepared");
    cluster.run("image add golden --vm prepared --yes").success();
    assert!(cluster.names("vm list").is_empty());

    let clone = cluster.json("vm create web --from golden --vcpus 1 --no-cloud-init --no-start");
    assert_eq!((&clone["memory_mib"], &clone["vcpus"], &clone["nics"][0]["vlan"]), (&96.into(), &1.into(), &20.into()));
    assert!(clone["firmware"].is_string() && clone["tpm"].is_string() && clone["tags"][0].is_null(), "{clone}");
    assert!(clone["nics"][0]["mac"] != original["nics"][0]["mac"]);
    assert_eq!(clone["watchdog"], "restart");
    assert!(cluster.volume_content("web") == content);

    let plain = cluster.json("vm create db --from golden --firmware bios --watchdog none --no-cloud-init --no-start");
    assert!(plain["firmware"].is_null() && plain["watchdog"] != "restart", "{plain}");

    let small = cluster.json("vm create small --from golden --mtu 1300 --no-cloud-init --no-start");
    assert_eq!((&small["nics"][0]["mtu"], &small["nics"][0]["vlan"]), (&1300.into(), &20.into()));
    assert!(small["nics"][0]["mac"] != original["nics"][0]["mac"]);
}

#[test]
fn a_teams_vm_does_not_become_an_image_that_all_teams_can_clone() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("payroll", "--tag hr");
    cluster.add_user("ann", "operator --tag hr --all-networks");
    cluster.run("image add golden --vm payroll --yes").failed(4, &["the team with the tag hr", "remove the tag"]);
    assert_eq!(cluster.names("vm list"), ["payroll"]);
}
