//! VMs whose disks are in a shared pool, on a real Ceph.

use std::{fs, time::Duration};

use pollux_lab::LabCeph;
use pollux_system_tests::{ADDRESS, SETTLE, TestCluster, TestGuestClient, exit, wait_for, wait_true, wait_until};
use serde_json::Value;

use crate::backups::{add_vault, back_up, write_payload};

const BLOCKS: u32 = 512;
const RATE: u32 = 50;
/// It covers the 20 s for which a request is repeated, and Ceph's return.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(120);

fn add_command(ceph: &LabCeph, name: &str, url: &str) -> String {
    format!("pool add {name} {url} --conf {} --keyring {}", ceph.conf().display(), ceph.keyring().display())
}

/// Three nodes with the shared pool `ceph`.
fn start() -> (TestCluster, LabCeph) {
    let cluster = TestCluster::start(3);
    let ceph = cluster.lab().start_ceph(1).unwrap();
    let pool: Value = cluster.run("n2", &add_command(&ceph, "ceph", "rbd://vms")).json();
    assert_eq!((&pool["place"], &pool["is_shared"]), (&"ceph".into(), &true.into()), "{pool}");
    (cluster, ceph)
}

/// Boots `web` on n1 with the volume `data` in `ceph`, and has it write.
fn boot(cluster: &TestCluster) -> (TestGuestClient, String) {
    let _: Value = cluster.run("n3", "volume create data --size 64M --pool ceph").json();
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot_id();
    guest.start_disk_workload(BLOCKS, RATE);
    guest.wait_disk_progress(SETTLE);
    (guest, boot)
}

fn replicas(cluster: &TestCluster, via: &str) -> Vec<Value> {
    let volume: Value = cluster.run(via, "volume show data").json();
    volume["replicas"].as_array().unwrap().clone()
}

fn wait_gateway(cluster: &TestCluster, what: &str, condition: impl Fn(&str) -> bool) {
    wait_until(what, || replicas(cluster, "n3"), |replicas| replicas[0]["gateway"].as_str().is_some_and(&condition));
}

fn images(ceph: &LabCeph) -> Vec<String> {
    ceph.run("rbd ls vms").unwrap().lines().map(str::to_owned).collect()
}

fn blocklisted(ceph: &LabCeph) -> usize {
    ceph.run("ceph osd blocklist ls").unwrap().lines().filter(|line| line.contains("10.77.0.")).count()
}

fn has_logged(cluster: &TestCluster, text: &str) -> bool {
    cluster.nodes().iter().any(|node| fs::read_to_string(cluster.dir(node).join("daemon.log")).unwrap().contains(text))
}

/// The guest has not rebooted, has seen no I/O error, and finds all that it wrote.
fn check_guest(guest: &TestGuestClient, boot: &str) {
    guest.wait_disk_progress(SETTLE);
    guest.check_disk();
    assert_eq!(guest.boot_id(), boot);
}

fn wait_paused(cluster: &TestCluster) {
    wait_for("the guest to pause", OUTAGE_TIMEOUT, || {
        let vm = cluster.vm("n2", "web");
        if vm.trouble.is_some() { Ok(()) } else { Err(format!("{vm:?}")) }
    });
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn vm_migrates_and_restarts_without_a_copy_or_a_blocklist_entry() {
    let (cluster, ceph) = start();
    // The fence test has left one.
    assert_eq!((blocklisted(&ceph), images(&ceph).len()), (1, 0));
    let (guest, boot) = boot(&cluster);

    for to in ["n2", "n3", "n1"] {
        cluster.migrate("n2", to);
        wait_gateway(&cluster, "the gateway to follow", |gateway| gateway == to);
        check_guest(&guest, &boot);
    }
    assert!(!has_logged(&cluster, "a guest I/O request failed"), "a change of gateway does not pause the guest");

    ceph.run("ceph auth get-or-create client.next mon profile\trbd osd profile\trbd -o next.keyring").unwrap();
    let keyring = ceph.keyring().with_file_name("next.keyring");
    let set = format!("pool set ceph --conf {} --keyring {}", ceph.conf().display(), keyring.display());
    let _: Value = cluster.run("n2", &set).json();
    cluster.restart_keeping_guests("n1");
    ceph.run("ceph auth rm client.pollux").unwrap();
    check_guest(&guest, &boot);
    let _: Value = cluster.run("n2", "volume grow data --size 96M").json();
    assert_eq!(guest.shell("dd if=/dev/vda bs=1M skip=95 count=1 2> /dev/null | wc -c"), "1048576");

    let flushed = guest.flush_disk();
    let _ = cluster.run("n2", "vm stop web").code(exit::OK);
    let _ = cluster.run("n2", "vm start web --node n2 --wait").code(exit::OK);
    guest.wait_reboot(&boot, SETTLE);
    assert!(guest.adopt_disk(BLOCKS) >= flushed);
    assert_eq!((blocklisted(&ceph), images(&ceph).len()), (2, 1), "only the two fence tests have left entries");

    let _ = cluster.run("n2", "vm stop web --force").code(exit::OK);
    let _ = cluster.run("n2", "volume detach data").code(exit::OK);
    let _ = cluster.run("n2", "volume delete data --now --yes").code(exit::OK);
    wait_true("the image to be deleted", || images(&ceph).is_empty());
    wait_true("its objects to be deleted", || !ceph.run("rados -p vms ls").unwrap().contains("pollux."));
    assert_eq!(blocklisted(&ceph), 2);
    let _ = cluster.run("n1", "pool remove ceph").code(exit::OK);
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn frozen_host_is_fenced_and_its_vm_restarts_elsewhere() {
    let (cluster, ceph) = start();
    let (guest, boot) = boot(&cluster);
    let _ = cluster.run("n3", "vm protect web restart").code(exit::OK);

    let flushed = guest.flush_disk();
    // Its next writes stay in the host's sockets.
    ceph.cut_off(&["n1"]).unwrap();
    wait_true("a write in flight", || cluster.run("n3", "volume show data").json::<Value>()["open_requests"] != 0);
    cluster.pause("n1");
    let _ = cluster.wait_running_elsewhere("n3", "n1");
    let after = guest.wait_reboot(&boot, SETTLE);
    assert!(guest.adopt_disk(BLOCKS) >= flushed, "what was flushed is on the disk");
    guest.start_disk_workload(BLOCKS, RATE);
    assert_eq!(blocklisted(&ceph), 2);

    ceph.cut_off(&[]).unwrap();
    cluster.resume("n1");
    wait_for("the former owner to have nothing of it", SETTLE, || cluster.check_vm_count("n1", 0));
    check_guest(&guest, &after);
    cluster.wait_healthy();
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn host_without_a_path_to_ceph_keeps_its_guest_running() {
    let (cluster, ceph) = start();
    let (guest, boot) = boot(&cluster);

    ceph.cut_off(&["n1"]).unwrap();
    wait_gateway(&cluster, "a stand-in", |gateway| gateway != "n1");
    check_guest(&guest, &boot);
    let pools: Value = cluster.run("n2", "pool list").json();
    assert_eq!(pools[0]["state"], "ready");
    assert!(pools[0]["why"].as_str().unwrap().contains("n1 cannot use it"), "{pools}");
    let dir = tempfile::tempdir().unwrap();
    let _: Value = cluster.run("n1", "volume create other --size 4M --pool ceph").json();
    let _ = cluster.run("n1", &format!("volume export other --to {}/other", dir.path().display())).code(exit::OK);

    ceph.cut_off(&[]).unwrap();
    wait_gateway(&cluster, "the gateway to return", |gateway| gateway == "n1");
    check_guest(&guest, &boot);
    assert_eq!(cluster.vm("n2", "web").owner(), "n1");
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn guest_pauses_while_ceph_is_down_or_full() {
    let (cluster, mut ceph) = start();
    let (guest, boot) = boot(&cluster);

    ceph.kill_osd(0).unwrap();
    wait_paused(&cluster);
    let status = cluster.run("n2", "cluster status");
    assert!(status.out.contains("pool ceph cannot be used"), "{}", status.out);
    // Other pools work meanwhile.
    cluster.add_pools();
    cluster.create_volume("local", "8M", &["n1", "n2"]);
    cluster.wait_in_sync("n3", "local", &["n1", "n2"]);
    ceph.start_osd(0).unwrap();
    guest.hello_within(OUTAGE_TIMEOUT);
    check_guest(&guest, &boot);
    assert_eq!(replicas(&cluster, "n3")[0]["gateway"], "n1", "no other host was better off");

    ceph.run("ceph osd pool set-quota vms max_bytes 1").unwrap();
    wait_paused(&cluster);
    ceph.run("ceph osd pool set-quota vms max_bytes 0").unwrap();
    guest.hello_within(OUTAGE_TIMEOUT);
    check_guest(&guest, &boot);
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn disk_moves_between_ceph_and_local_pools_and_is_backed_up() {
    let (cluster, ceph) = start();
    cluster.add_pools();
    let (guest, boot) = boot(&cluster);

    for to in ["n2:fast", "ceph"] {
        let _ = cluster.run("n3", &format!("volume move data --to {to} --keep 0s")).code(exit::OK);
        wait_until("the move", || replicas(&cluster, "n3"), |all| all.len() == 1 && all[0]["place"] == to);
        check_guest(&guest, &boot);
    }
    wait_until("the first image to be deleted", || images(&ceph), |images| images.len() == 1);

    let dir = tempfile::tempdir().unwrap();
    add_vault(&cluster, dir.path());
    write_payload(&guest, 8);
    let full = back_up(&cluster, &guest, "n1");
    cluster.migrate("n2", "n3");
    let incremental = back_up(&cluster, &guest, "n1");
    assert!(incremental < full / 2, "the changed blocks outlast a change of gateway: {incremental} of {full} bytes");

    cluster.run("n2", "snapshot create web before").assert_refused(exit::CONFLICT, &["shared pool ceph"]);
    cluster.run("n2", "vm protect web lockstep").assert_refused(exit::USAGE, &["shared pool ceph"]);
    let _ = cluster.run("n2", "vm clone web twin").code(exit::OK);
    assert_eq!(images(&ceph).len(), 2);
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn vm_is_drained_undeleted_and_restored_without_any_local_pool() {
    let (cluster, ceph) = start();
    let (guest, mut boot) = boot(&cluster);
    let has_payload = write_payload(&guest, 8);
    let dir = tempfile::tempdir().unwrap();
    add_vault(&cluster, dir.path());
    back_up(&cluster, &guest, "n2");

    let _ = cluster.run("n2", "node drain n1").code(exit::OK);
    wait_gateway(&cluster, "the gateway to leave", |gateway| gateway != "n1");
    cluster.stop("n1");
    check_guest(&guest, &boot);

    for revive in ["vm undelete web", "backup restore web"] {
        for line in ["vm stop web --force", "vm delete web --volumes --yes", revive, "vm start web --wait"] {
            let _ = cluster.run("n2", line).code(exit::OK);
        }
        boot = guest.wait_reboot(&boot, SETTLE);
        guest.shell(&has_payload);
    }
    assert_eq!(replicas(&cluster, "n3")[0]["place"], "ceph");
    assert_eq!((images(&ceph).len(), blocklisted(&ceph)), (2, 1), "the deleted volume is in the recycle bin");
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn vm_is_created_from_an_image_in_the_default_shared_pool() {
    let (cluster, _ceph) = start();
    let _ = cluster.run("n1", "cluster set --default-pool ceph").code(exit::OK);
    let dir = tempfile::tempdir().unwrap();
    let content: Vec<u8> = (0..3_u32 << 20).map(|index| (index % 251) as u8).collect();
    let file = dir.path().join("base.raw");
    fs::write(&file, &content).unwrap();

    let _ = cluster.run("n1", &format!("image add base {} --format raw", file.display())).code(exit::OK);
    let _ = cluster.run("n2", "vm create web --from base --disk-size 8M --nic br0 --no-start").code(exit::OK);

    let exported = dir.path().join("web.raw");
    let _ = cluster.run("n3", &format!("volume export web --to {}", exported.display())).code(exit::OK);
    let exported = fs::read(exported).unwrap();
    assert!(exported.len() == 8 << 20 && exported.starts_with(&content));
    let volumes: Vec<Value> = cluster.run("n1", "volume list").json();
    let places =
        volumes.iter().flat_map(|volume| volume["replicas"].as_array().unwrap()).map(|replica| &replica["place"]);
    assert!(places.clone().count() == volumes.len() && places.clone().all(|place| place == "ceph"), "{volumes:?}");
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn pool_is_refused_unless_its_fence_holds() {
    let cluster = TestCluster::start(2);
    let ceph = cluster.lab().start_ceph(1).unwrap();
    let add = add_command(&ceph, "ceph", "rbd://vms");
    let refused = |line: &str, named: &[&str]| {
        let output = cluster.run("n1", line);
        assert!(named.iter().all(|text| output.err.contains(text)), "{}", output.err);
        assert_eq!(cluster.run("n1", "pool list").json::<Vec<Value>>().len(), 0);
    };

    refused(&add_command(&ceph, "ceph", "rbd://other"), &["rbd://other", "no such pool"]);
    ceph.cut_off(&["n2"]).unwrap();
    refused(&add, &["n2 cannot take an image", "no Ceph monitor responds"]);
    ceph.cut_off(&[]).unwrap();
    ceph.run("ceph auth get-or-create client.weak mon allow\tr osd profile\trbd -o weak.keyring").unwrap();
    refused(&add.replace("pollux.keyring", "weak.keyring"), &["may not", "profile rbd"]);
    assert_eq!(images(&ceph), [""; 0]);

    let _ = cluster.run("n1", &add).code(exit::OK);
    cluster.run("n2", &add).assert_refused(exit::CONFLICT, &["ceph"]);
    let key = ceph.run("ceph-authtool pollux.keyring --print-key -n client.pollux").unwrap();
    for node in cluster.nodes() {
        let found = cluster.host(node).exec(&["grep", "-rlF", "--", key.trim(), &cluster.dir(node).to_string_lossy()]);
        let found = found.unwrap().stdout;
        assert!(
            !found.is_empty() && found.lines().all(|file| file.contains("/secrets/")),
            "only those files have the key: {found}"
        );
    }
}
