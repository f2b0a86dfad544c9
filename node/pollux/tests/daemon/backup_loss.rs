//! Backups that vanish from their repository, and key files that no longer open it.

use std::fs;

use crate::harness::{TestCluster, shell};

impl TestCluster {
    /// Backs up VM `web`, and returns the first digits of the backup's ID.
    fn back_up_web(&self) -> String {
        self.json("backup create web")["backup"].as_str().unwrap()[..8].to_owned()
    }
}

#[test]
fn vanished_backups_are_reported_and_keep_their_data_until_they_are_given_up() {
    let cluster = TestCluster::with_pool();
    let content = cluster.vm_with_disk("web", "");
    let (vault, _) = cluster.add_vault("");
    let backup = cluster.back_up_web();
    let named = format!("{backup} of VM web");
    let away = cluster.dir().join("away");

    fs::rename(vault.join("snapshots"), &away).unwrap();
    cluster.run("repo verify vault").failed(7, &["vanished", &named, "repo accept-loss vault"]);
    assert_eq!(cluster.problem_codes(), ["repository_failed"]);
    cluster.run("repo prune vault --now").failed(7, &[&named, "nothing was pruned"]);
    assert!(cluster.run("backup list").success().err.contains("repository vault has lost 1 backup"));

    // No change of the settings gives the backup up.
    cluster.run("repo remove vault").failed(4, &[&named, "--force"]);
    cluster.run("repo set vault --read-only").success();
    assert_eq!(cluster.problem_codes(), ["repository_failed"]);
    cluster.run("repo set vault --read-only=no").success();
    cluster.run("repo prune vault --now").failed(7, &[&named, "nothing was pruned"]);

    fs::rename(&away, vault.join("snapshots")).unwrap();
    cluster.run("backup restore web --as copy").success();
    assert!(cluster.volume_content("copy") == content);

    // Negative control: once the cluster has forgotten the backup, a prune deletes its data.
    fs::remove_dir_all(vault.join("snapshots")).unwrap();
    cluster.run("repo accept-loss vault").failed(2, &[&named, "--yes"]);
    cluster.run("repo accept-loss vault --yes").success();
    assert!(cluster.json("repo prune vault --now")["deleted_bytes"].as_u64().unwrap() > 3 << 20);
    cluster.run("repo verify vault").success();
    assert!(cluster.problem_codes().is_empty());
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn backups_of_an_earlier_cluster_are_watched_and_deleted_ones_are_not() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "");
    let (vault, sheet) = cluster.add_vault("");
    let deleted = cluster.back_up_web();
    let vanished = cluster.back_up_web();
    cluster.run("repo remove vault").success();
    cluster
        .run(&format!(
            "repo add vault {} --key {} --read-only=no --allow-unsafe-storage",
            vault.display(),
            sheet.display()
        ))
        .success();
    cluster.run("repo prune vault").success();

    cluster.run(&format!("backup delete web --id {deleted} --yes")).success();
    cluster.run("repo verify vault").success();
    shell(&vault, "rm snapshots/*");
    cluster.run("repo verify vault").failed(7, &[&format!("read: {vanished} of VM web;")]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn restore_takes_no_older_backup_in_the_place_of_a_damaged_one() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "");
    cluster.vm_with_disk("db", "");
    let (vault, sheet) = cluster.add_vault("");
    cluster.run("backup create db").success();
    let older = cluster.back_up_web();
    let newest = cluster.back_up_web();
    shell(&vault, "truncate -s -1 snapshots/$(ls -t snapshots | head -n 1)");

    // The cluster that made it knows which backup it was.
    let hint = format!("--id {older}");
    cluster.run("backup restore web --as copy").failed(4, &[&format!("has lost the backup {newest}"), &hint]);
    cluster.run("backup show db").success();

    // A new one does not.
    cluster.run(&format!("repo add new {} --key {} --read-only", vault.display(), sheet.display())).success();
    cluster.run("backup restore web --from new --as copy").failed(4, &["may be the newest backup of VM web", &hint]);
    cluster.run("repo verify new").failed(7, &["snapshots/"]);
    cluster.run("repo accept-loss new --yes").failed(4, &["read-only"]);
    cluster.run(&format!("backup restore web --from new --as copy {hint}")).success();

    cluster.run("repo accept-loss vault --yes").success();
    cluster.run("repo prune vault").success();
    assert!(cluster.run("backup show web --from vault").success().out.contains(&older));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn every_command_that_vouches_for_a_repository_rewrites_its_key_file() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "");
    let (vault, sheet) = cluster.add_vault("");
    let damage = || shell(&vault, "truncate -s -1 keys/*");
    let add_again = format!("repo add new {} --key {} --read-only", vault.display(), sheet.display());

    for (command, code) in [
        ("repo verify vault".to_owned(), 7),
        ("repo check vault".to_owned(), 0),
        (format!("repo confirm vault --key {}", sheet.display()), 0),
        ("backup create web".to_owned(), 0),
    ] {
        damage();
        cluster.run(&add_again).failed(4, &["is damaged"]);
        assert_eq!(cluster.run(&command).code, code, "{command}");
        cluster.run(&add_again).success();
        cluster.run("repo remove new").success();

        assert_eq!(cluster.problem_codes(), ["repository_failed"], "{command}");
        cluster.run("repo verify vault").success();
        assert!(cluster.problem_codes().is_empty());
    }

    // Without the storage, nothing is known about its key file.
    let away = cluster.dir().join("away");
    fs::rename(&vault, &away).unwrap();
    cluster.run(&format!("repo confirm vault --key {}", sheet.display())).failed(5, &["repository vault"]);
    fs::rename(&away, &vault).unwrap();

    cluster.run("repo set vault --read-only").success();
    damage();
    cluster.run("repo verify vault").failed(7, &["the recovery key opens nothing"]);
    assert!(cluster.run("repo check vault").failed(5, &[]).out.contains("the recovery key opens nothing"));
    cluster.run(&format!("repo confirm vault --key {}", sheet.display())).failed(4, &["--read-only=no"]);
    cluster.run("repo remove vault").failed(4, &["the recovery key opens nothing", "--force"]);
    cluster.run("repo set vault --read-only=no").success();
    assert!(cluster.run("repo check vault").success().err.contains("is repaired"));
    cluster.run(&add_again).success();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn backup_after_the_loss_of_a_pack_is_whole_and_reports_the_loss() {
    let cluster = TestCluster::with_pool();
    let content = cluster.vm_with_disk("web", "");
    let (vault, _) = cluster.add_vault("");
    cluster.back_up_web();
    let damaged = || {
        let backups = cluster.json("backup list");
        backups.as_array().unwrap().iter().map(|backup| backup["damaged"] == true).collect::<Vec<_>>()
    };

    shell(&vault, "rm $(ls -S data/*/* | head -n 1)");
    cluster.back_up_web();
    cluster.run("backup restore web --as copy").success();
    assert!(cluster.volume_content("copy") == content);
    assert_eq!(cluster.problem_codes(), ["repository_failed"]);
    assert_eq!(damaged(), [true, false]);
    assert!(cluster.run("backup list").success().out.contains("DAMAGED"));

    // The blocks that it has sent again repair the first backup, too.
    cluster.run("repo verify vault --read 100").success();
    assert_eq!(damaged(), [false, false]);
    assert!(cluster.problem_codes().is_empty());
}
