//! Pools that are short of space: what deleted volumes and new copies may take of it.

use std::fs;

use crate::{
    broken_pools::Disk,
    harness::{TestCluster, wait_until},
    rebuild::import,
};

/// Leaves so many MiB of the file system free.
fn fill(disk: &Disk, free_mib: u64) {
    disk.run(&format!("fallocate --length $(($(df --output=avail -m mount | tail -n 1) - {free_mib}))M mount/other"));
}

#[test]
fn short_pool_drops_only_its_own_replica_of_a_deleted_volume() {
    let disk = Disk::mounted("ext4");
    let cluster = TestCluster::with_pool();
    disk.add_as(&cluster, "n1:small");
    let content = import(&cluster, "mirrored", "--pool n1:small --pool n1:fast");
    import(&cluster, "single", "--pool n1:small");
    fill(&disk, 30);

    let deleted = cluster.run("volume delete mirrored --yes").success();
    assert!(!deleted.err.contains("cannot be undone"), "{deleted:?}");
    cluster.run("volume delete single").failed(2, &["cannot be undone", "n1:small"]);
    cluster.run("volume delete single --yes").success();
    wait_until("the space to be freed", || disk.run("ls mount"), |files| !files.contains("volume"));

    assert_eq!(cluster.names("volume undelete"), ["mirrored"]);
    assert_eq!(cluster.json("volume undelete mirrored")["wanted_replicas"], 2);
    assert!(cluster.volume_content("mirrored") == content);
}

#[test]
fn of_several_clones_and_imports_only_those_that_fit_get_the_space() {
    let disk = Disk::mounted("ext4");
    let cluster = TestCluster::with_pool();
    disk.add_as(&cluster, "n1:small");
    let image = cluster.dir().join("image");
    fs::write(&image, vec![0x5a; 24 << 20]).unwrap();
    let import =
        |name: &str, pool: &str| format!("volume import {name} --from {} --pool {pool} --format raw", image.display());
    for name in ["a", "b"] {
        cluster.run(&import(name, "n1:fast")).success();
        cluster.run(&format!("vm create {name} --volume {name} --no-start")).success();
    }
    // The margin is 28 MiB, so there is room for one copy. Two would fit without it.
    fill(&disk, 64);

    let jobs = ["vm clone a a2 --pool n1:small", "vm clone b b2 --pool n1:small", &import("c", "n1:small")];
    let results = jobs.map(|job| cluster.spawn(job)).map(|job| job.join().unwrap());

    assert_eq!(results.iter().filter(|result| result.code == 0).count(), 1, "{results:#?}");
    assert_eq!(cluster.names("volume list").len(), 3);
}
