//! Undeleting VMs and volumes.

use crate::harness::{TestCluster, wait_until};

#[test]
fn deleted_vm_returns_with_its_data_beside_its_successor() {
    let mut cluster = TestCluster::with_pool();
    let content = cluster.vm_with_disk("web", "--firmware uefi");
    cluster.run("vm delete web --volumes").failed(2, &["can be undeleted for a day"]);
    cluster.run("vm delete web --volumes --yes").success();
    cluster.stop("n1");
    cluster.start("n1");
    cluster.retry("volume create web --size 1M --pool n1:fast");
    assert_eq!(cluster.names("vm undelete"), ["web"]);

    cluster.run("vm undelete web").failed(4, &["--as"]);
    assert_eq!(cluster.names("volume list"), ["web"]);
    cluster.run("vm undelete web --as old").success();
    assert_eq!(cluster.names("volume list"), ["old", "web", "web-firmware"]);
    assert!(cluster.volume_content("old") == content);

    let file = cluster.replica_file("old");
    cluster.run("vm delete old --volumes --yes --now").success();
    cluster.run("vm undelete old").failed(3, &["no deleted VM called old"]);
    wait_until("the replica to go", || file.exists(), |exists| !exists);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn clock_that_is_a_day_ahead_of_the_others_purges_nothing() {
    let mut cluster = TestCluster::new(3);
    cluster.add_pools("fast");
    cluster.add_vault("");
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --no-start").success();
    cluster.run("backup job create daily --vms web --every 1d").success();
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    cluster.run("volume delete data --yes").success();
    // A daemon that has seen the deletion would wait for a real day.
    let nodes = ["n1", "n2", "n3"];
    for node in nodes {
        cluster.stop(node);
        cluster.start(node);
        cluster.wait_healthy();
    }

    // The pass that begins the job's run would also purge the volume.
    cluster.set_clock_ahead(cluster.json("cluster status")["leader"].as_str().unwrap(), 25);
    cluster.wait_json("backup list web", |backups| backups[0].is_object());
    assert_eq!(cluster.names("volume undelete"), ["data"]);

    for node in nodes {
        cluster.set_clock_ahead(node, 25);
    }
    wait_until("the purge", || cluster.names("volume undelete"), Vec::is_empty);
}

#[test]
fn purge_and_pool_removal_delete_the_files() {
    let cluster = TestCluster::with_pool();
    let [purged, last] = ["a", "bb"].map(|name| {
        cluster.vm_with_disk(name, "");
        let file = cluster.replica_file(name);
        cluster.run(&format!("vm delete {name} --volumes --yes")).success();
        file
    });
    cluster.run("volume purge a").success();
    wait_until("the replica to go", || purged.exists(), |exists| !exists);
    assert!(last.exists());
    assert_eq!(cluster.names("vm undelete"), ["bb"]);

    cluster.run("pool remove n1:fast").failed(4, &["the deleted volume bb", "volume purge"]);
    cluster.run("volume purge bb").success();
    cluster.run("pool remove n1:fast").success();
    wait_until("the replica to go", || last.exists(), |exists| !exists);
    assert!(cluster.names("volume undelete").is_empty());
}

#[test]
fn purge_takes_one_volume_and_names_its_vm() {
    let cluster = TestCluster::with_pool();
    for _ in 0..2 {
        cluster.vm_with_disk("web", "");
        cluster.run("vm delete web --volumes --yes").success();
    }
    cluster.run("volume purge web").failed(4, &["2 deleted volumes", "ID"]);

    let older = cluster.json("volume undelete")[0]["id"].clone();
    let purged = cluster.run(&format!("volume purge {older}")).success();
    assert!(purged.out.contains("with it deleted VM web"), "{purged:?}");
    assert_eq!(cluster.names("vm undelete"), ["web"]);
    cluster.run("vm undelete web").success();
}
