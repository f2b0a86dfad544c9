//! The parts of shared pools that only NFS has.

use std::{
    fs,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use pollux_lab::LabNfs;
use pollux_system_tests::{SETTLE, TestCluster, exit, wait_for, wait_until};
use serde_json::Value;

use crate::{
    shared_storage::{
        Kind, OUTAGE_TIMEOUT, Storage, add_command, boot, check_guest, fill_more_than_an_undo_log, has_logged, images,
        objects, overflow_undo_log, replicas, set_full, start, wait_gateway, wait_paused,
    },
    web_ui::submit_dialog,
};

/// Ganesha's default.
const GRACE_PERIOD: Duration = Duration::from_secs(90);

fn is_in_grace_period(cluster: &TestCluster) -> bool {
    cluster.run("n1", "cluster status").out.contains("is in its grace period")
}

/// Restarts the server. Its grace period lasts, because it waits for the client of `absent_host`, which is cut off.
fn begin_grace_period(cluster: &TestCluster, nfs: &mut LabNfs, absent_host: &str) {
    nfs.cut_off(&[absent_host]).unwrap();
    nfs.kill_server().unwrap();
    nfs.start_server().unwrap();
    wait_until("the grace period to be reported", || is_in_grace_period(cluster), |is_reported| *is_reported);
}

#[test]
fn server_that_keeps_the_hosts_apart_is_refused() {
    let cluster = TestCluster::start(3);
    let storage = Storage::start(cluster.lab(), Kind::Nfs).unwrap();
    let Storage::Nfs(nfs) = &storage else { unreachable!() };
    let add = add_command(&storage);
    let refused = |line: &str, named: &[&str]| {
        let output = cluster.run("n1", line);
        assert!(named.iter().all(|text| output.err.contains(text)), "{}", output.err);
        assert_eq!(cluster.run("n1", "pool list").json::<Vec<Value>>().len(), 0);
    };

    refused(&format!("{add}/missing"), &["exports no /vms/missing"]);
    refused(&format!("{add}?uid=107"), &["does not permit", "no_root_squash"]);
    refused(&add.replace("/vms", ":2050/vms"), &["cannot connect"]);

    // As a load balancer would, this sends n2 to another address, whose clients Ganesha keeps apart.
    nfs.run("ip address add 10.77.0.252/32 dev lo").unwrap();
    nfs.run("nft add table ip balancer ; add chain ip balancer in { type nat hook prerouting priority 0 ; }").unwrap();
    nfs.run("nft add rule ip balancer in ip saddr 10.77.0.2 dnat to 10.77.0.252").unwrap();
    refused(&add, &["n2 cannot take an image", "does not shut a host out"]);
    assert!(cluster.run("n3", &add).err.contains("n2 cannot take an image"), "although n1 and n3 fence each other");
    assert_eq!(objects(&storage), [""; 0]);

    nfs.run("nft delete table ip balancer").unwrap();
    let _ = cluster.run("n1", &add).code(exit::OK);
    cluster.run("n2", &add.replace("shared", "twin")).assert_refused(exit::USAGE, &["is pool shared already"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_outlasts_a_server_that_restarts_or_hangs() {
    let (cluster, mut storage) = start(Kind::Nfs);
    let Storage::Nfs(nfs) = &mut storage else { unreachable!() };
    let (guest, boot) = boot(&cluster);

    // The server waits for this host's client throughout its grace period.
    nfs.cut_off(&["n3"]).unwrap();
    let restarted = Instant::now();
    nfs.kill_server().unwrap();
    nfs.start_server().unwrap();
    check_guest(&guest, &boot);
    assert!(restarted.elapsed() < GRACE_PERIOD && !has_logged(&cluster, "a guest I/O request failed"));
    nfs.cut_off(&[]).unwrap();

    nfs.set_hung(true);
    wait_paused(&cluster);
    // The guest stays paused while the next request times out.
    let log = cluster.dir("n1").join("daemon.log");
    let failures = || fs::read_to_string(&log).unwrap().matches("the guest waits for it").count();
    wait_until("QEMU to pause it", failures, |count| *count > 0);
    let paused = Instant::now();
    while paused.elapsed() < Duration::from_secs(40) {
        assert!(cluster.run("n2", "cluster status").out.contains("VM web is paused"));
        assert_eq!(failures(), 1);
        thread::sleep(Duration::from_secs(1));
    }
    cluster.add_pools();
    cluster.create_volume("local", "8M", &["n1", "n2"]);
    cluster.wait_in_sync("n3", "local", &["n1", "n2"]);
    nfs.set_hung(false);
    guest.hello_within(OUTAGE_TIMEOUT);
    check_guest(&guest, &boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn planned_changes_during_the_grace_period_do_not_stall_the_guest() {
    let (cluster, mut storage) = start(Kind::Nfs);
    let Storage::Nfs(nfs) = &mut storage else { unreachable!() };
    let (guest, boot) = boot(&cluster);
    let (_, secondary) = cluster.enable_lockstep("n1");
    let third = if secondary == "n2" { "n3" } else { "n2" };
    begin_grace_period(&cluster, nfs, third);

    cluster.run("n1", "vm failover web").assert_refused(exit::CONFLICT, &["grace period", "repeat the command"]);
    let _ = cluster.run("n1", "vm protect web none").code(exit::OK);
    check_guest(&guest, &boot);
    let _ = cluster.run("n1", &format!("vm migrate web --to {third}")).code(exit::OK);
    check_guest(&guest, &boot);
    let _ = cluster.run("n1", "vm migrate web --to n1").code(exit::OK);
    check_guest(&guest, &boot);
    assert!(is_in_grace_period(&cluster), "the guest has waited for the end of the grace period");

    nfs.cut_off(&[]).unwrap();
    wait_for("the grace period to end", 2 * GRACE_PERIOD, || {
        if is_in_grace_period(&cluster) { Err("it lasts".into()) } else { Ok(()) }
    });
    wait_gateway(&cluster, "the gateway to follow the guest", |gateway| gateway == "n1");
    cluster.enable_lockstep("n1");
    let _ = cluster.run("n1", "vm failover web").code(exit::OK);
    check_guest(&guest, &boot);
    assert!(!has_logged(&cluster, "a guest I/O request failed"));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn pair_that_ends_during_the_grace_period_does_not_stall_the_guest() {
    let (cluster, mut storage) = start(Kind::Nfs);
    let Storage::Nfs(nfs) = &mut storage else { unreachable!() };
    let (guest, boot) = boot(&cluster);
    fill_more_than_an_undo_log(&cluster, &guest);
    let (_, secondary) = cluster.enable_lockstep("n1");
    begin_grace_period(&cluster, nfs, &cluster.third_node("n1", &secondary));

    overflow_undo_log(&cluster, &guest);

    check_guest(&guest, &boot);
    assert!(is_in_grace_period(&cluster), "the guest has waited for the end of the grace period");
    assert_eq!(replicas(&cluster, "n3")[0]["gateway"], secondary);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn full_pool_purges_its_oldest_deleted_volume_first() {
    let (cluster, storage) = start(Kind::Nfs);
    for name in ["older", "newer"] {
        let _ = cluster.run("n2", &format!("volume create {name} --size 4M --pool shared")).code(exit::OK);
        let _ = cluster.run("n2", &format!("volume delete {name} --yes")).code(exit::OK);
    }
    assert_eq!(images(&storage).len(), 2);

    set_full(&storage, true);
    wait_until("a volume to be purged", || images(&storage), |images| images.len() == 1);
    set_full(&storage, false);
    let _ = cluster.run("n3", "volume undelete newer").code(exit::OK);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn pool_and_volume_are_added_in_the_web_ui() {
    let cluster = TestCluster::start(2);
    let storage = Storage::start(cluster.lab(), Kind::Nfs).unwrap();
    let Storage::Nfs(nfs) = &storage else { unreachable!() };
    let browser = cluster.browser();
    browser.sign_in();

    browser.open("/storage");
    submit_dialog(&browser, "Add NFS pool", &[("URL", &nfs.url())]);
    browser.wait_for_text(&nfs.url());
    let _ = cluster.run("n1", "cluster set --default-pool nas").code(exit::OK);
    submit_dialog(&browser, "New volume", &[("Name", "data"), ("Size", "1")]);
    wait_until("its file", || images(&storage), |images| images.len() == 1);

    browser.open("/hosts/n2");
    browser.wait_for_text(&nfs.url());
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_continues_after_the_server_gets_another_address() {
    let (cluster, mut storage) = start(Kind::Nfs);
    let Storage::Nfs(nfs) = &mut storage else { unreachable!() };
    let (guest, boot) = boot(&cluster);
    let set = format!("pool set shared --url {}", nfs.url().replace(".251", ".252"));
    nfs.run("ip address add 10.77.0.252/32 dev lo").unwrap();
    cluster.run("n2", &set).assert_refused(exit::CONFLICT, &["still works at"]);

    nfs.run("nft add table ip moved ; add chain ip moved in { type filter hook input priority 0 ; }").unwrap();
    nfs.run("nft add rule ip moved in ip daddr 10.77.0.251 drop").unwrap();
    wait_pool_failure(&cluster, "");
    wait_paused(&cluster);
    fs::create_dir(nfs.export().join("empty")).unwrap();
    assert!(cluster.run("n2", &format!("{set}/empty")).err.contains("lacks the pool's marker"));
    let _ = cluster.run("n2", &set).code(exit::OK);

    wait_for("the old session's lease to expire", OUTAGE_TIMEOUT, || {
        cluster.vm("n2", "web").trouble.map_or(Ok(()), Err)
    });
    check_guest(&guest, &boot);
    cluster.migrate("n2", "n3");
    check_guest(&guest, &boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn changes_on_the_server_are_reported() {
    let (cluster, mut storage) = start(Kind::Nfs);
    let (guest, boot) = boot(&cluster);
    let [file] = images(&storage).try_into().unwrap();
    let Storage::Nfs(nfs) = &mut storage else { unreachable!() };
    let export = nfs.export();
    let _ = cluster.run("n2", "vm stop web").code(exit::OK);

    let replace_by_copy = |file: PathBuf| {
        fs::copy(&file, export.join("copy")).unwrap();
        fs::rename(export.join("copy"), file).unwrap();
    };
    replace_by_copy(export.join(&file));
    let _ = cluster.run("n2", "vm start web");
    let status = || cluster.run("n3", "cluster status").out;
    wait_until("the replica to fail", status, |status| status.contains("was replaced by another file"));
    replace_by_copy(export.join(&file).with_extension("meta"));
    nfs.kill_server().unwrap();
    nfs.start_server().unwrap();
    wait_for("the replica to be used again", OUTAGE_TIMEOUT, || {
        Some(status()).filter(|status| status.contains("was replaced")).map_or(Ok(()), Err)
    });
    let _ = cluster.run("n2", "vm start web --wait").code(exit::OK);
    guest.wait_reboot(&boot, SETTLE);

    nfs.kill_server().unwrap();
    let configuration = fs::read_to_string(nfs.configuration()).unwrap();
    fs::write(nfs.configuration(), configuration.replace("= RW", "= RO")).unwrap();
    nfs.start_server().unwrap();
    wait_pool_failure(&cluster, "read-only");
}

fn wait_pool_failure(cluster: &TestCluster, reason: &str) {
    let pool = || cluster.run("n2", "pool list").json::<Value>()[0].clone();
    wait_until("the pool to fail", pool, |pool| pool["state"] == "failed" && pool["why"].to_string().contains(reason));
}
