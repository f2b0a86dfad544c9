//! Backups of running guests, restore tests, and guests that boot while their data arrives.

use std::{fs, path::PathBuf, process::Command};

use pollux_system_tests::{
    ADDRESS, Failpoint, FailpointGuard, SETTLE, SMALL_POOL, TestCluster, TestGuestClient, assert_succeeds, exit,
    guest_image, postgres_ledger::PostgresCommitLedger, wait_for, wait_true, wait_until,
};
use serde_json::Value;

use crate::daemon_crash;

const BLOCKS: u32 = 512;
const MIB: u64 = 1 << 20;

/// Creates the repository `vault` in `dir`, and returns its recovery sheet.
pub(crate) fn add_vault(cluster: &TestCluster, dir: &std::path::Path) -> PathBuf {
    let vault = dir.join("vault");
    let sheet = dir.join("sheet");
    fs::create_dir(&vault).unwrap();
    fs::write(
        &sheet,
        cluster.run("n1", &format!("repo add vault {} --allow-unsafe-storage", vault.display())).code(exit::OK).out,
    )
    .unwrap();
    let _: Value = cluster.run("n1", &format!("repo confirm vault --key {}", sheet.display())).json();
    sheet
}

/// Backs up `web` while it writes, and checks that the backup shows one moment of that time. Returns the bytes read.
pub(crate) fn back_up(cluster: &TestCluster, guest: &TestGuestClient, via: &str) -> u64 {
    guest.wait_disk_progress(SETTLE);
    let before = guest.flush_disk();
    let made: Value = cluster.run(via, "backup create web").json();
    let after = guest.flush_disk();
    assert_eq!(made["report"]["untracked_bytes"], 0, "{made}");

    let dir = tempfile::tempdir().unwrap();
    let _: Value = cluster.run(via, &format!("backup get web --disk data --to {}", dir.path().display())).json();
    let mut check = Command::new(guest_image::repository().join("deploy/guest/out/pollux-guest"));
    let report = check.arg("--check-image").arg(dir.path().join("data.raw")).arg(BLOCKS.to_string()).output().unwrap();
    let report = String::from_utf8(report.stdout).unwrap();
    let numbers = report.strip_prefix("OK ").unwrap_or_else(|| panic!("{report}")).split_whitespace();
    let writes: u64 = numbers.map(|number| number.parse::<u64>().unwrap()).sum();
    assert!((before..=after).contains(&writes), "{writes} writes, not {before} to {after}");
    made["report"]["read_bytes"].as_u64().unwrap()
}

/// Adds random data behind the workload's blocks, and returns a command that succeeds if the disk has them.
pub(crate) fn write_payload(guest: &TestGuestClient, mib: u32) -> String {
    // An emulated guest needs 40 ms of CPU time to hash a MiB, and beside four other clusters may get a tenth of a core.
    const PIECE_MIB: u32 = 8;
    assert!(mib.is_multiple_of(PIECE_MIB));
    let mut checks = Vec::new();
    for at in (32..32 + mib).step_by(PIECE_MIB as usize) {
        guest.shell(&format!(
            "dd if=/dev/urandom of=/dev/vda bs=1M seek={at} count={PIECE_MIB} iflag=fullblock conv=fsync"
        ));
        let sum = format!("dd if=/dev/vda bs=1M skip={at} count={PIECE_MIB} iflag=direct 2> /dev/null | md5sum");
        checks.push(format!("{sum} | grep -q {}", guest.shell(&sum).split(' ').next().unwrap()));
    }
    format!("({} && echo intact)", checks.join(" && "))
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn running_guest_is_backed_up_incrementally_and_proven() {
    let cluster = TestCluster::start(2);
    let dir = tempfile::tempdir().unwrap();
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    add_vault(&cluster, dir.path());
    let has_payload = write_payload(&guest, 8);
    guest.start_disk_workload(BLOCKS, 50);
    assert!(back_up(&cluster, &guest, "n2") >= 8 * MIB);
    cluster.migrate("n1", "n2");
    assert!(back_up(&cluster, &guest, "n1") <= 3 * MIB);

    // The copy has the same addresses, and must not take the original's clients. Its check outlasts a request to the agent.
    let check = format!("sleep 3; {has_payload}");
    let _: Value = cluster.pollux("n1", &["backup", "prove", "web", "--check", &check, "--prove-timeout", "3m"]).json();
    let listed: Value = cluster.run("n1", "backup list web").json();
    assert_eq!((&listed[0]["proven"], &listed[1]["proven"]), (&false.into(), &true.into()), "{listed}");
    assert_eq!(guest.boot_id(), boot);
    guest.check_disk();
    cluster.wait_settled("n1");
    assert_eq!(cluster.run("n1", "volume list").json::<Vec<Value>>().len(), 1);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn increments_survive_lockstep_failover_and_crash() {
    let cluster = TestCluster::start(3);
    let dir = tempfile::tempdir().unwrap();
    let (guest, boot) = cluster.boot_with_volume("512M", &["n1", "n2"]);
    add_vault(&cluster, dir.path());
    write_payload(&guest, 8);
    guest.start_disk_workload(BLOCKS, 50);
    back_up(&cluster, &guest, "n3");
    cluster.enable_lockstep("n1");
    assert!(back_up(&cluster, &guest, "n3") <= 3 * MIB);
    cluster.kill("n1");
    cluster.wait_running_on("n2");
    back_up(&cluster, &guest, "n3");
    assert_eq!(guest.boot_id(), boot);

    cluster.start_node("n1");
    cluster.wait_protected_by("n3", "n1");
    cluster.kill_all();
    cluster.start_all();
    guest.wait_reboot(&boot, 2 * SETTLE);
    let _ = guest.adopt_disk(BLOCKS);
    guest.start_disk_workload(BLOCKS, 50);
    back_up(&cluster, &guest, "n3");
    let full: Value = cluster.run("n3", "backup create web --full").json();
    assert_eq!(full["report"]["untracked_bytes"], 0, "{full}");

    let failing = ["backup", "prove", "web", "--check", "exit 3", "--prove-timeout", "60s"];
    cluster.pollux("n3", &failing).assert_refused(exit::FAILED, &["the check has failed with exit code 3"]);
    assert_eq!(cluster.run("n3", "vm list").json::<Vec<Value>>().len(), 1);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_and_its_backups_survive_a_daemon_crash_during_a_backup() {
    let cluster = TestCluster::start(3);
    let dir = tempfile::tempdir().unwrap();
    cluster.restart_with("n1", &["--bulk-bandwidth", "20Mbit"]);
    let (guest, boot) = cluster.boot_with_volume("128M", &["n1", "n2"]);
    add_vault(&cluster, dir.path());
    guest.start_disk_workload(BLOCKS, 50);
    back_up(&cluster, &guest, "n2");
    write_payload(&guest, 48);

    let _: Value = cluster.run("n2", "backup create web --no-wait").json();
    let packs = || pack_count(&dir.path().join("vault"));
    let packs_before = packs();
    wait_until("the backup to store data", packs, |packs| *packs > packs_before);
    cluster.crash("n1");
    assert_eq!(cluster.run("n2", "backup list web").json::<Vec<Value>>().len(), 1, "it had finished already");
    cluster.start_node("n1");

    assert_eq!(guest.boot_id(), boot);
    wait_for("another backup", 2 * SETTLE, || cluster.run("n2", "backup create web").try_json::<Value>());
    back_up(&cluster, &guest, "n2");
    guest.check_disk();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_and_its_backups_survive_a_daemon_crash_at_every_point_of_a_backup() {
    let cluster = TestCluster::start(3);
    let dir = tempfile::tempdir().unwrap();
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    add_vault(&cluster, dir.path());
    guest.start_disk_workload(BLOCKS, 50);
    back_up(&cluster, &guest, "n2");

    for point in [Failpoint::BackupPaused, Failpoint::BackupTransfer, Failpoint::BackupCommit, Failpoint::BackupReport]
    {
        eprintln!("=== at {point:?}");
        daemon_crash::assert_survives(&cluster, &guest, &boot, || {
            let hold = FailpointGuard::arm(&cluster, "n1", point);
            let _: Value = cluster.run("n2", "backup create web --no-wait").json();
            hold.wait_reached();
            cluster.crash("n1");
            drop(hold);
            cluster.start_node("n1");
        });
        // It has the writes of before and after the crash, although it reads only the blocks that count as changed.
        wait_for("another backup", 2 * SETTLE, || cluster.run("n2", "backup create web").try_json::<Value>());
        back_up(&cluster, &guest, "n2");
    }
}

fn pack_count(vault: &std::path::Path) -> usize {
    let prefixes = fs::read_dir(vault.join("data")).unwrap().flatten();
    prefixes.flat_map(|prefix| fs::read_dir(prefix.path())).map(Iterator::count).sum()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_that_boots_from_a_backup_keeps_its_writes_through_failures() {
    let cluster = TestCluster::start(3);
    let dir = tempfile::tempdir().unwrap();
    let (guest, boot) = cluster.boot_with_volume("128M", &["n1", "n2"]);
    add_vault(&cluster, dir.path());
    let has_payload = write_payload(&guest, 48);
    guest.start_disk_workload(BLOCKS, 50);
    back_up(&cluster, &guest, "n1");
    for line in ["vm stop web --force", "vm delete web --volumes --yes"] {
        let _: Value = cluster.run("n1", line).json();
    }

    // Only what the guest asks for arrives quickly.
    ["n1", "n2"].iter().for_each(|node| cluster.restart_with(node, &["--bulk-bandwidth", "1Mbit"]));
    cluster.wait_healthy();
    let _: Value = cluster.run("n3", "backup restore web --start --node n1").json();
    let boot = guest.wait_reboot(&boot, SETTLE);
    let restored = guest.adopt_disk(BLOCKS);
    guest.start_disk_workload(BLOCKS, 50);
    guest.wait_disk_progress(SETTLE);
    let flushed = guest.flush_disk();
    assert!(restored > 0 && flushed > restored);
    let is_restoring = || !cluster.run("n3", "volume show data").json::<Value>()["restore"].is_null();
    assert!(is_restoring());

    // The repository is lost, and with its host the worker that had it open.
    fs::rename(dir.path().join("vault"), dir.path().join("away")).unwrap();
    cluster.restart_with("n1", &[]);
    cluster.wait_vm("n3", "it to stop", |vm| vm.phase == "stopped" || vm.runtime == "running");
    let _: Value = cluster.run("n3", "vm start web --wait").json();
    guest.wait_reboot(&boot, SETTLE);
    assert!(guest.adopt_disk(BLOCKS) >= flushed);
    guest.send(&format!("RUN {has_payload} > /result"));
    cluster.wait_vm("n3", "a pause", |vm| vm.runtime == "paused");

    fs::rename(dir.path().join("away"), dir.path().join("vault")).unwrap();
    wait_true("the end of the restore", || !is_restoring());
    wait_until("the guest to read it all", || guest.shell("cat /result"), |result| !result.is_empty());
    guest.check_disk();
    cluster.wait_in_sync("n3", "data", &["n1", "n2"]);
    assert_eq!(cluster.run("n3", "volume verify data").json::<Value>()["result"], "equal");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn full_repository_and_memory_limit_fail_only_the_backup() {
    let cluster = TestCluster::start(1);
    cluster.restart_with("n1", &["--backup-memory", "64M"]);
    let dir = tempfile::tempdir().unwrap();
    let add = format!("repo add vault {} --allow-unsafe-storage", dir.path().display());
    cluster.run("n1", &add).assert_refused(exit::CONFLICT, &["has crashed", "memory allocation", "--backup-memory"]);
    cluster.restart_with("n1", &[]);
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1"]);
    write_payload(&guest, 8);
    guest.start_disk_workload(BLOCKS, 50);
    let disk = cluster.small_pool("n1", 64 << 20);
    fs::create_dir(disk.directory().join("vault")).unwrap();
    let add = format!("repo add vault {}/{SMALL_POOL}/vault --allow-unsafe-storage", cluster.dir("n1").display());
    let _: Value = cluster.run("n1", &add).json();

    disk.fill();
    cluster.run("n1", "backup create web").assert_refused(exit::FAILED, &["repository vault", "full"]);
    disk.free_space();
    assert_eq!(cluster.run("n1", "backup list").json::<Vec<Value>>().len(), 0);
    back_up(&cluster, &guest, "n1");
    assert_eq!(guest.boot_id(), boot);
    guest.check_disk();
    drop(cluster);
    disk.wait_detached();
}

#[test]
fn deleted_volume_is_purged_when_its_space_is_needed() {
    let cluster = TestCluster::start(1);
    let pool = cluster.small_pool("n1", 64 << 20);
    cluster.create_volume_in(SMALL_POOL, "old", "16M", &["n1"]);
    let _: Value = cluster.run("n1", "volume delete old --yes").json();
    let deleted = || cluster.run("n1", "volume undelete").json::<Vec<Value>>();
    assert_eq!(deleted().len(), 1);
    pool.fill();
    wait_until("the purge", deleted, Vec::is_empty);
    drop(cluster);
    pool.wait_detached();
}

/// The commands are those of docs/backups.md.
#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_with_postgres_is_restored_into_a_new_cluster() {
    let old = TestCluster::start(2);
    let dir = tempfile::tempdir().unwrap();
    old.add_pools();
    old.import("root", &old.debian_image("n1"), &["n1", "n2"]);
    let (guest, _) = old.boot_debian("n1", &["root"]);
    let sheet = add_vault(&old, dir.path());
    let vault = dir.path().join("vault");
    let ledger = PostgresCommitLedger::start(&guest);
    let _: Value = old.run("n2", "backup create web").json();
    ledger.wait_progress(2 * SETTLE);
    let committed = ledger.close();
    guest.run_ok("echo precious > /root/letter && sync");
    guest.start_pgbench();
    guest.wait_pgbench_progress(2 * SETTLE);
    let _: Value = old.run("n2", "backup create web").json();
    drop(old);

    let new = TestCluster::start(2);
    new.add_pools();
    let add = format!("repo add vault {} --key {} --read-only", vault.display(), sheet.display());
    for line in [&add, "backup list", "backup restore web --start"] {
        let _: Value = new.run("n1", line).json();
    }
    let guest = TestGuestClient::at(&new, ADDRESS);
    guest.wait_for_boot();
    committed.assert_present(&guest);
    guest.assert_no_disk_errors();

    let key: Value = new.run("n1", "repo key vault").json();
    let mut restic = Command::new("restic");
    restic.env("RESTIC_REPOSITORY", vault).env("RESTIC_PASSWORD", key["key"].as_str().unwrap());
    assert_succeeds(restic.args(["--no-cache", "check", "--read-data"]));
}
