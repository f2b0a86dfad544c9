//! Repositories that are missing, hang or are damaged, and wrong settings.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    backups::disk_content,
    harness::{TestCluster, wait_until},
};

fn largest_pack(vault: &Path) -> PathBuf {
    let packs = fs::read_dir(vault.join("data"))
        .unwrap()
        .flat_map(|directory| fs::read_dir(directory.unwrap().path()).unwrap());
    packs.map(|pack| pack.unwrap().path()).max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap()
}

#[test]
fn wrong_settings_are_refused() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "");
    cluster.run("backup create web").failed(3, &["no writable backup repository", "pollux repo add"]);
    cluster.run("repo add vault backups").failed(2, &["absolute path"]);
    cluster.run("repo add vault /no/such/mount").failed(5, &["/no/such/mount does not exist"]);
    cluster.run("repo add vault s3:http://127.0.0.1:9/bucket").failed(2, &["--credentials"]);
    cluster.run("repo add vault /tmp --lock 30d").failed(2, &["only to S3"]);
    assert!(cluster.names("repo list").is_empty());

    let vault = tempfile::tempdir().unwrap();
    cluster.run(&format!("repo add vault {} --allow-unsafe-storage", vault.path().display())).success();
    assert_eq!(cluster.problem_codes(), ["recovery_key_unconfirmed"]);
    cluster.run("repo remove vault").failed(4, &["only copy of the recovery key"]);
    for (flags, code, words) in [
        ("--vms all --at 25:00", 2, "not a time of day"),
        ("--vms all --every 1s", 2, "10 seconds to a year"),
        ("--vms all --at 02:00 --zone Europe/Nowhere", 2, "not a time zone"),
        ("--vms all --at 02:00 --keep 0", 2, "not a retention rule"),
        ("--vms wbe --at 02:00", 3, "did you mean web"),
        ("--vms all", 2, "--at or --every"),
    ] {
        cluster.run(&format!("backup job create nightly {flags}")).failed(code, &[words]);
    }
    assert!(cluster.names("backup job list").is_empty());
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn hanging_repository_fails_the_backup_and_stalls_a_restore_until_it_is_back() {
    let cluster = TestCluster::with_pool();
    let content = cluster.vm_with_disk("web", "");
    let (vault, _) = cluster.add_vault("--timeout 2s");
    // This one stores the same data, so the definition of the next is in a pack of its own.
    cluster.vm_with_disk("old", "");
    cluster.run("backup create old").success();
    cluster.run("backup create web").success();
    // Opening a FIFO blocks, as any file does on a dead NFS server.
    let hang = |file: &Path| {
        fs::rename(file, cluster.dir().join("away")).unwrap();
        assert!(Command::new("mkfifo").arg(file).status().unwrap().success());
    };
    let pack = largest_pack(&vault);
    let lock = vault.join("config");

    hang(&pack);
    cluster.run("backup restore web --as copy").failed(7, &["stalled", "has not responded for 2s"]);
    assert!(cluster.problem_codes().contains(&"restore_stalled".to_owned()));
    cluster.run("repo prune vault --now").failed(4, &["volume copy is being restored"]);
    cluster.run("snapshot create copy").failed(4, &[]);
    fs::rename(cluster.dir().join("away"), &pack).unwrap();
    cluster.wait_json("volume show copy", |volume| volume["restore"].is_null());
    assert!(cluster.volume_content("copy") == content);

    hang(&lock);
    cluster.run("backup create web").failed(7, &["repository vault, on n1"]);
    fs::rename(cluster.dir().join("away"), &lock).unwrap();
    assert_eq!(cluster.json("backup list web").as_array().unwrap().len(), 1);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn many_restores_take_turns() {
    let cluster = TestCluster::with_pool();
    let (vault, _) = cluster.add_vault("--timeout 5s");
    // This one stores the data, so the definition of the next is in a pack of its own.
    cluster.vm_with_disk("old", "");
    cluster.run("backup create old").success();
    let pack = largest_pack(&vault);

    // Ten disks with four fetches each, all from that pack.
    let content = disk_content("old".len() as u64)[..2 << 20].repeat(8);
    let image = cluster.dir().join("image");
    fs::write(&image, &content).unwrap();
    let mut create = "vm create web --no-start --node n1".to_owned();
    for disk in 0..10 {
        cluster.run(&format!("volume import d{disk} --from {} --format raw --pool n1:fast", image.display())).success();
        create.push_str(&format!(" --volume d{disk}"));
    }
    cluster.run(&create).success();
    cluster.run("backup create web").success();

    // Opening a FIFO blocks, so the fetches keep their slots.
    fs::rename(&pack, cluster.dir().join("away")).unwrap();
    assert!(Command::new("mkfifo").arg(&pack).status().unwrap().success());
    let before = cluster.names("volume list");
    cluster.run("backup restore web --as copy --no-wait").success();
    let none_waits = "pollux_restores_waiting 0\n";
    wait_until("a restore that waits", || cluster.run("metrics").success().out, |text| !text.contains(none_waits));

    fs::rename(cluster.dir().join("away"), &pack).unwrap();
    let copies: Vec<String> = cluster.names("volume list").into_iter().filter(|name| !before.contains(name)).collect();
    assert_eq!(copies.len(), 10);
    for name in copies {
        cluster.wait_json(&format!("volume show {name}"), |volume| volume["restore"].is_null());
        assert!(cluster.volume_content(&name) == content, "{name}");
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn damaged_pack_is_named_and_repaired_by_the_next_backup() {
    let cluster = TestCluster::with_pool();
    let content = cluster.vm_with_disk("web", "");
    let (vault, _) = cluster.add_vault("");
    let first = cluster.json("backup create web")["backup"].as_str().unwrap()[..8].to_owned();
    let pack = largest_pack(&vault);
    let mut bytes = fs::read(&pack).unwrap();
    bytes[1 << 20] ^= 1;
    fs::write(&pack, bytes).unwrap();

    cluster.run("repo verify vault --read 100").failed(7, &[&format!("{first} of VM web")]);
    assert_eq!(cluster.problem_codes(), ["repository_failed"]);
    cluster.run("backup restore web --as copy").failed(4, &["has lost 512.0 KiB of disk web"]);
    assert_eq!(cluster.names("volume list"), ["web"]);

    cluster.run("backup create web").success();
    cluster.run("repo verify vault --read 100").success();
    cluster.run("repo prune vault").success();
    cluster.run(&format!("backup restore web --id {first} --as copy")).success();
    assert!(cluster.volume_content("copy") == content);
    wait_until("no problem", || cluster.problem_codes(), Vec::is_empty);
}

#[test]
fn repository_in_memory_or_beside_a_pool_needs_consent() {
    let cluster = TestCluster::with_pool();
    let in_memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let add = format!("repo add ram {}", in_memory.path().display());
    cluster.run(&add).failed(4, &["on host n1, repository ram is in memory", "--allow-unsafe-storage"]);
    assert_eq!(fs::read_dir(in_memory.path()).unwrap().count(), 0, "the refusal comes before the first file");

    let in_pool = cluster.dir().join("n1-fast/backups");
    let link = cluster.dir().join("link");
    fs::create_dir(&in_pool).unwrap();
    std::os::unix::fs::symlink(&in_pool, &link).unwrap();
    let add = format!("repo add vault {}", link.display());
    cluster.run(&add).failed(4, &["repository vault is inside pool fast"]);
    cluster.run(&format!("{add} --allow-unsafe-storage")).success();
    cluster.run("repo set vault --timeout 2m").success();
    cluster.run("repo verify vault").success();

    let beside = cluster.dir().join("beside");
    fs::rename(&in_pool, &beside).unwrap();
    let relocate = format!("repo set vault --location {}", beside.display());
    cluster.run(&relocate).failed(4, &["shares a file system with pool fast"]);
    cluster.run(&format!("{relocate} --read-only")).success();
    cluster.run("repo set vault --read-only=no").failed(4, &["shares a file system with pool fast"]);
}

#[test]
fn pool_that_is_added_beside_a_repository_fails_its_verification() {
    let cluster = TestCluster::new(2);
    let vault = cluster.dir().join("vault");
    fs::create_dir(&vault).unwrap();
    cluster.run(&format!("repo add vault {}", vault.display())).success();
    cluster.run("repo verify vault").success();

    cluster.add_pools("fast");
    cluster.run("repo verify vault").failed(7, &["n2", "shares a file system with pool fast"]);
    assert!(cluster.problem_codes().contains(&"repository_failed".to_owned()));

    cluster.run("repo set vault --allow-unsafe-storage").success();
    cluster.run("repo verify vault").success();
    assert!(!cluster.problem_codes().contains(&"repository_failed".to_owned()));
}

#[test]
fn prune_says_what_it_leaves_for_later_and_can_delete_it_now() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "");
    let (vault, _) = cluster.add_vault("");
    let backup = cluster.json("backup create web")["backup"].as_str().unwrap().to_owned();
    let pack = largest_pack(&vault);
    cluster.run(&format!("backup delete web --id {backup} --yes")).success();

    let delayed = cluster.run("repo prune vault").success().out;
    assert!(delayed.contains("MiB stay for up to a day") && delayed.contains("repo prune vault --now"), "{delayed}");
    assert!(pack.exists());
    assert_eq!(cluster.json("repo prune vault --now")["pending_bytes"], 0);
    assert!(!pack.exists());
}
