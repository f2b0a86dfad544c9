//! Pools and volumes, with their files on a real disk.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
};

use serde_json::Value;

use crate::harness::{TestCluster, wait_until};

#[test]
fn pools_and_volumes_are_created_grown_and_deleted() {
    let cluster = TestCluster::with_web();
    let fast = cluster.pool("n1", "fast");
    let slow = cluster.pool("n1", "slow");
    cluster.run("volume create data --size 4M --pool n1:fast --pool n1:slow").success();
    let show = || cluster.json("volume show data");
    let data = show();
    assert_eq!((&data["size_bytes"], &data["health"]), (&(4 << 20).into(), &"ready".into()), "{data}");

    cluster.run("volume grow data --size 8M").success();
    cluster.run("volume attach data --vm web").success();
    let data = show();
    assert_eq!((&data["size_bytes"], &data["vm"]), (&(8 << 20).into(), &"web".into()), "{data}");
    for words in ["volume list", "volume show data", "pool list", "pool list -o yaml"] {
        assert!(cluster.run(words).success().out.contains("fast"), "{words}");
    }

    cluster.run("volume delete data --yes").failed(4, &["volume detach data"]);
    cluster.run("volume detach data").success();
    cluster.run("pool remove n1:fast").failed(4, &["n1:fast"]);
    cluster.run("volume delete data").failed(2, &["--yes"]);
    cluster.run("volume replica remove data n1:slow").success();
    cluster.run("volume replica add data n1:slow").success();
    cluster.run("volume delete data --yes").success();
    cluster.run("pool remove n1:slow").success();

    // A pool whose directory was taken away.
    fs::remove_dir_all(&fast).unwrap();
    cluster.run("volume create root --size 1M --pool n1:fast").failed(7, &["cannot be created in n1:fast"]);
    drop(slow);
}

#[test]
fn volume_is_imported_exported_repaired_and_migrated() {
    let cluster = TestCluster::with_web();
    let pools = [cluster.pool("n1", "fast"), cluster.pool("n1", "slow")];
    cluster.pool("n1", "other");
    let image = cluster.dir().join("image");
    let copy = cluster.dir().join("copy");
    let content: Vec<u8> = (0..3u32 << 18).flat_map(|word| word.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    fs::write(&image, &content).unwrap();

    let from = format!("--from {} --format raw", image.display());
    let output = cluster.run(&format!("volume import data {from} --pool n1:fast --pool n1:slow")).success();
    let mut phases = output.err.lines().skip_while(|line| !line.contains("comparing"));
    assert!(phases.all(|line| !line.contains("copying")), "the progress went backwards: {output:?}");
    cluster.run(&format!("volume export data --to {}", copy.display())).success();
    assert!(fs::read(&copy).unwrap().starts_with(&content));
    let wrong_format = format!("--from {} --format qcow2", image.display());
    let refused = cluster.run(&format!("volume import root {wrong_format} --pool n1:fast"));
    assert!(refused.code == 7 || refused.code == 2, "{refused:?}");
    cluster.run("volume show root").failed(3, &["root"]);

    cluster.run("volume verify data").success();
    // The disk under one of them loses a write.
    let volume = fs::read_dir(&pools[1]).unwrap().map(|file| file.unwrap().path().join("data"));
    let file = volume.into_iter().find(|path| path.exists()).unwrap();
    File::options().write(true).open(file).unwrap().write_all_at(b"decay", 1 << 20).unwrap();
    cluster.run("volume verify data").failed(10, &["data"]);
    cluster.run("volume verify data --repair").failed(10, &["no majority", "--from"]);
    cluster.run("volume replica add data n1:other").failed(4, &["known to differ"]);
    cluster.run("volume verify data --from n1:fast").failed(2, &["--repair"]);
    let repaired = cluster.json("volume verify data --repair --from n1:fast");
    assert_eq!(repaired["result"], "equal", "{repaired}");
    cluster.run("volume verify data").success();

    // The bandwidth limit has the same syntax as for a VM migration.
    for (from, to, rate, bytes) in [("fast", "other", "1Gbit", 125_000_000), ("other", "fast", "100MB", 100_000_000)] {
        let words = format!("volume move data --from n1:{from} --to n1:{to} --bandwidth {rate} --detach -o json");
        let started: Value = cluster.run(&words).success().json();
        assert_eq!(started["bandwidth"], bytes, "{started}");
        cluster.run(&format!("op watch {}", started["id"].as_str().unwrap())).success();
    }
}

#[test]
fn remote_guest_sees_every_disk_resize() {
    let cluster = TestCluster::new(2);
    cluster.pool("n1", "fast");
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    // The leader is n1, so the other node learns of each change a moment later.
    cluster.run("vm create web --kernel /boot/vmlinuz --volume data --node n2 --wait").success();
    let sizes: Vec<u64> = (2..12).map(|mib| mib << 20).collect();
    for size in &sizes {
        cluster.run(&format!("volume grow data --size {}K", size >> 10)).success();
    }
    assert_eq!(cluster.fake_state().grown, sizes);
}

#[test]
fn pool_missing_at_startup_is_used_when_back() {
    let mut cluster = TestCluster::new(1);
    let pool = cluster.pool("n1", "fast");
    cluster.run("volume create data --size 4M --pool n1:fast").success();
    let health = |cluster: &TestCluster, wanted: &str| {
        let show = || cluster.run("volume show data -o json");
        wait_until(wanted, show, |output| output.code == 0 && output.json::<Value>()["health"] == wanted);
    };
    health(&cluster, "ready");
    cluster.stop("n1");
    let away = pool.with_extension("away");
    fs::rename(&pool, &away).unwrap();
    fs::create_dir(&pool).expect("like an empty mount point");
    cluster.start("n1");
    health(&cluster, "failed");
    fs::remove_dir(&pool).expect("it is empty");
    fs::rename(&away, &pool).unwrap();
    health(&cluster, "ready");
}

#[test]
fn restore_keeps_serials_and_a_move_keeps_the_protection() {
    let cluster = TestCluster::new(3);
    for (node, name) in [("n1", "main"), ("n2", "main"), ("n2", "second")] {
        cluster.pool(node, name);
    }
    for name in ["data", "restored"] {
        cluster.run(&format!("volume create {name} --size 1M --pool n1:main --pool n2:main")).success();
    }
    cluster.run("vm create db --volume data --protect restart --no-start").success();
    let file = cluster.dir().join("db.toml");
    std::fs::write(&file, cluster.run("vm export db").success().out).unwrap();
    let restore =
        |name: &str| cluster.run(&format!("vm create {name} --file {} --volume restored --no-start", file.display()));

    assert_ne!(restore("db").code, 0);
    assert_eq!(cluster.json("volume show restored")["serial"], "volume-2", "the serial number was rolled back");
    restore("db2").success();
    assert_eq!(cluster.json("vm show db2")["disks"][0]["serial"], "volume-1");

    let migrate = |from: &str, to: &str| cluster.run(&format!("volume move data --from {from} --to {to}"));
    assert!(!migrate("n2:main", "n2:second").success().err.contains("warning"));
    migrate("n1:main", "n2:main").failed(4, &["VM db would not survive", "--allow-unprotected"]);
}

#[test]
fn repair_follows_the_majority_whichever_replica_is_damaged() {
    let cluster = TestCluster::new(1);
    let pools = ["a", "b", "c"].map(|name| cluster.pool("n1", name));
    let content = crate::rebuild::import(&cluster, "data", "--pool n1:a --pool n1:b --pool n1:c");
    let files = pools.map(|pool| {
        fs::read_dir(pool).unwrap().map(|file| file.unwrap().path().join("data")).find(|path| path.exists()).unwrap()
    });

    for (file, place) in files.iter().zip(["n1:a", "n1:b", "n1:c"]) {
        File::options().write(true).open(file).unwrap().write_all_at(b"decay", 1 << 20).unwrap();
        cluster.run("volume verify data").failed(10, &[&format!("the data in {place} differs")]);
        cluster.run(&format!("volume verify data --repair --from {place}")).failed(10, &["outvote"]);

        cluster.run("volume verify data --repair").success();
        assert!(files.iter().all(|file| fs::read(file).unwrap() == content), "after the damage in {place}");
    }
}

#[test]
fn pool_in_memory_needs_an_override_and_gets_no_volumes_unasked() {
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let disk = tempfile::tempdir_in("/var/tmp").unwrap();
    let cluster = TestCluster::new(1);
    cluster.retry(&format!("pool add disk {}", disk.path().display()));

    let add = format!("pool add ram {}", memory.path().display());
    cluster.run(&add).failed(4, &["is in memory", "--allow-unsafe-storage"]);
    assert_eq!(fs::read_dir(memory.path()).unwrap().count(), 0, "nothing was written");
    cluster.run(&format!("{add} --allow-unsafe-storage")).success();

    cluster.run("cluster set --default-pool ram").success();
    assert_eq!(cluster.json("volume create data --size 1M")["replicas"][0]["place"], "n1:disk");
    assert_eq!(cluster.json("volume create scratch --size 1M --pool ram")["replicas"][0]["place"], "n1:ram");
}
