//! The parts of shared pools that only NFS has.

use std::time::{Duration, Instant};

use pollux_system_tests::{TestCluster, exit, wait_until};
use serde_json::Value;

use crate::{
    shared_storage::{
        Kind, OUTAGE_TIMEOUT, Storage, add_command, boot, check_guest, has_logged, images, objects, set_full, start,
        wait_paused,
    },
    web_ui::submit_dialog,
};

#[test]
fn server_that_keeps_the_hosts_apart_is_refused() {
    let cluster = TestCluster::start(2);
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
    assert_eq!(objects(&storage), [""; 0]);

    nfs.run("nft delete table ip balancer").unwrap();
    let _ = cluster.run("n1", &add).code(exit::OK);
    cluster.run("n2", &add.replace("shared", "twin")).assert_refused(exit::USAGE, &["is pool shared already"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_outlasts_a_server_that_restarts_or_hangs() {
    /// Ganesha's default.
    const GRACE_PERIOD: Duration = Duration::from_secs(90);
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
    cluster.add_pools();
    cluster.create_volume("local", "8M", &["n1", "n2"]);
    cluster.wait_in_sync("n3", "local", &["n1", "n2"]);
    nfs.set_hung(false);
    guest.hello_within(OUTAGE_TIMEOUT);
    check_guest(&guest, &boot);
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
