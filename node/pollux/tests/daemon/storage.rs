//! Pools and volumes, with their files on a real disk.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
};

use serde_json::Value;

use crate::cluster::{Cluster, until};

#[test]
fn pools_and_volumes_come_grow_and_go() {
    let cluster = Cluster::with_web();
    let (fast, slow) = (cluster.pool("n1", "fast"), cluster.pool("n1", "slow"));
    cluster.run("volume create data --size 4M --pool n1:fast --pool n1:slow").done();
    let show = || cluster.run("volume show data -o json").done().json::<Value>();
    let data = show();
    assert_eq!((&data["size_bytes"], &data["health"]), (&(4 << 20).into(), &"ready".into()), "{data}");

    cluster.run("volume grow data --size 8M").done();
    cluster.run("volume attach data --vm web").done();
    let data = show();
    assert_eq!((&data["size_bytes"], &data["vm"]), (&(8 << 20).into(), &"web".into()), "{data}");
    for words in ["volume list", "volume show data", "pool list", "pool list -o yaml"] {
        assert!(cluster.run(words).done().out.contains("fast"), "{words}");
    }

    cluster.run("volume delete data --yes").failed(4, &["volume detach data"]);
    cluster.run("volume detach data").done();
    cluster.run("pool remove n1:fast").failed(4, &["n1:fast"]);
    cluster.run("volume delete data").failed(2, &["--yes"]);
    cluster.run("volume replica remove data n1:slow").done();
    cluster.run("volume replica add data n1:slow").done();
    cluster.run("volume delete data --yes").done();
    cluster.run("pool remove n1:slow").done();

    // A pool whose directory was taken away.
    fs::remove_dir_all(&fast).unwrap();
    cluster.run("volume create root --size 1M --pool n1:fast").failed(7, &["cannot be created in n1:fast"]);
    drop(slow);
}

#[test]
fn what_is_imported_is_compared_exported_moved_and_found_to_differ() {
    let cluster = Cluster::with_web();
    let pools = [cluster.pool("n1", "fast"), cluster.pool("n1", "slow")];
    cluster.pool("n1", "other");
    let (image, copy) = (cluster.dir().join("image"), cluster.dir().join("copy"));
    let content: Vec<u8> = (0..3u32 << 18).flat_map(|word| word.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    fs::write(&image, &content).unwrap();

    let from = format!("--from {} --format raw", image.display());
    let said = cluster.run(&format!("volume import data {from} --pool n1:fast --pool n1:slow")).done();
    let mut phases = said.err.lines().skip_while(|line| !line.contains("comparing"));
    assert!(phases.all(|line| !line.contains("copying")), "it goes back: {said:?}");
    cluster.run(&format!("volume export data --to {}", copy.display())).done();
    assert!(fs::read(&copy).unwrap().starts_with(&content));
    let not = format!("--from {} --format qcow2", image.display());
    let refused = cluster.run(&format!("volume import root {not} --pool n1:fast"));
    assert!(refused.code == 7 || refused.code == 2, "{refused:?}");
    cluster.run("volume show root").failed(3, &["root"]);

    cluster.run("volume verify data").done();
    // The disk under one of them loses a write.
    let volume = fs::read_dir(&pools[1]).unwrap().map(|file| file.unwrap().path().join("data"));
    let file = volume.into_iter().find(|path| path.exists()).unwrap();
    File::options().write(true).open(file).unwrap().write_all_at(b"decay", 1 << 20).unwrap();
    cluster.run("volume verify data").failed(10, &["data"]);
    let mended: Value = cluster.run("volume verify data --repair -o json").done().json();
    assert_eq!(mended["result"], "equal", "{mended}");
    cluster.run("volume verify data").done();

    // How fast it may copy is said in the words of a VM's move.
    for (from, to, rate, bytes) in [("fast", "other", "1Gbit", 125_000_000), ("other", "fast", "100MB", 100_000_000)] {
        let words = format!("volume move data --from n1:{from} --to n1:{to} --bandwidth {rate} --detach -o json");
        let begun: Value = cluster.run(&words).done().json();
        assert_eq!(begun["bandwidth"], bytes, "{begun}");
        cluster.run(&format!("op watch {}", begun["id"].as_str().unwrap())).done();
    }
}

#[test]
fn a_guest_is_told_the_new_size_of_its_disk_wherever_it_runs() {
    let cluster = Cluster::of(2);
    cluster.pool("n1", "fast");
    cluster.run("volume create data --size 1M --pool n1:fast").done();
    // The leader is n1, so the other node learns of each change a moment later.
    cluster.run("vm create web --kernel /boot/vmlinuz --volume data --node n2 --wait").done();
    let sizes: Vec<u64> = (2..12).map(|mib| mib << 20).collect();
    for size in &sizes {
        cluster.run(&format!("volume grow data --size {}K", size >> 10)).done();
    }
    assert_eq!(cluster.seen().grown, sizes);
}

#[test]
fn a_pool_that_was_away_when_its_daemon_started_is_used_once_it_is_back() {
    let mut cluster = Cluster::of(1);
    let pool = cluster.pool("n1", "fast");
    cluster.run("volume create data --size 4M --pool n1:fast").done();
    let health = |cluster: &Cluster, wanted: &str| {
        until(&format!("the volume to be {wanted}"), || {
            let said = cluster.run("volume show data -o json");
            let is_it = said.code == 0 && said.json::<Value>()["health"] == wanted;
            if is_it { Ok(()) } else { Err(format!("{said:?}")) }
        });
    };
    health(&cluster, "ready");
    cluster.stop("n1");
    let away = pool.with_extension("away");
    fs::rename(&pool, &away).unwrap();
    fs::create_dir(&pool).expect("as where nothing is mounted");
    cluster.start("n1");
    health(&cluster, "failed");
    fs::remove_dir(&pool).expect("it is empty");
    fs::rename(&away, &pool).unwrap();
    health(&cluster, "ready");
}

#[test]
fn a_restored_vm_has_its_serial_numbers_and_a_move_that_ends_its_protection_warns() {
    let cluster = Cluster::of(3);
    for (node, name) in [("n1", "main"), ("n2", "main"), ("n2", "second")] {
        cluster.pool(node, name);
    }
    for name in ["data", "restored"] {
        cluster.run(&format!("volume create {name} --size 1M --pool n1:main --pool n2:main")).done();
    }
    cluster.run("vm create db --volume data --protect restart --no-start").done();
    let file = cluster.dir().join("db.toml");
    std::fs::write(&file, cluster.run("vm export db").done().out).unwrap();
    let restore =
        |name: &str| cluster.run(&format!("vm create {name} --file {} --volume restored --no-start", file.display()));

    assert_ne!(restore("db").code, 0);
    assert_eq!(cluster.json("volume show restored")["serial"], "volume-2", "nothing is half done");
    restore("db2").done();
    assert_eq!(cluster.json("vm show db2")["disks"][0]["serial"], "volume-1");

    let moved = |from: &str, to: &str| cluster.run(&format!("volume move data --from {from} --to {to}")).done().err;
    assert!(!moved("n2:main", "n2:second").contains("warning"));
    assert!(moved("n1:main", "n2:main").starts_with("warning: this ends the protection of VM db"));
}
