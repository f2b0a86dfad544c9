//! VMs whose disks are in a shared pool, on a real Ceph and on a real NFS server.

use std::fs;

use pollux_system_tests::{SETTLE, exit, wait_for, wait_true, wait_until};
use serde_json::Value;

use crate::{
    backups::{add_vault, back_up, write_payload},
    shared_storage::{
        BLOCKS, Kind, OUTAGE_TIMEOUT, RATE, assert_blocklisted, boot, check_guest, has_logged, images, objects,
        on_both_kinds, replicas, set_full, start, wait_gateway, wait_paused,
    },
};

on_both_kinds! {
    vm_migrates_and_restarts_without_a_copy,
    #[ignore = "slow: deploy/test --all"]
    frozen_host_is_fenced_and_its_vm_restarts_elsewhere,
    #[ignore = "slow: deploy/test --all"]
    host_without_a_path_to_the_storage_keeps_its_guest_running,
    #[ignore = "slow: deploy/test --all"]
    guest_pauses_while_the_storage_is_down_or_full,
    #[ignore = "slow: deploy/test --all"]
    disk_moves_between_shared_and_local_pools_and_is_backed_up,
    #[ignore = "slow: deploy/test --all"]
    vm_is_drained_undeleted_and_restored_without_any_local_pool,
    #[ignore = "slow: deploy/test --all"]
    vm_is_created_from_an_image_in_the_default_shared_pool,
}

fn vm_migrates_and_restarts_without_a_copy(kind: Kind) {
    let (cluster, storage) = start(kind);
    // That is the fence test's.
    assert_blocklisted(&storage, 1);
    assert_eq!(images(&storage), [""; 0]);
    let (guest, boot) = boot(&cluster);

    for to in ["n2", "n3", "n1"] {
        cluster.migrate("n2", to);
        wait_gateway(&cluster, "the gateway to follow", |gateway| gateway == to);
        check_guest(&guest, &boot);
    }
    assert!(!has_logged(&cluster, "a guest I/O request failed"), "a change of gateway does not pause the guest");

    cluster.restart_keeping_guests("n1");
    check_guest(&guest, &boot);
    let _: Value = cluster.run("n2", "volume grow data --size 96M").json();
    assert_eq!(guest.shell("dd if=/dev/vda bs=1M skip=95 count=1 2> /dev/null | wc -c"), "1048576");

    let flushed = guest.flush_disk();
    let _ = cluster.run("n2", "vm stop web").code(exit::OK);
    let _ = cluster.run("n2", "vm start web --node n2 --wait").code(exit::OK);
    guest.wait_reboot(&boot, SETTLE);
    assert!(guest.adopt_disk(BLOCKS) >= flushed);
    assert_eq!(images(&storage).len(), 1);

    let _ = cluster.run("n2", "vm stop web --force").code(exit::OK);
    let _ = cluster.run("n2", "volume detach data").code(exit::OK);
    let _ = cluster.run("n2", "volume delete data --now --yes").code(exit::OK);
    wait_true("the image to be deleted", || images(&storage).is_empty());
    assert_blocklisted(&storage, 1);
    let _ = cluster.run("n1", "pool remove shared").code(exit::OK);
    wait_true("all its objects to be deleted", || !objects(&storage).concat().contains("pollux"));
}

fn frozen_host_is_fenced_and_its_vm_restarts_elsewhere(kind: Kind) {
    let (cluster, storage) = start(kind);
    let (guest, boot) = boot(&cluster);
    let _ = cluster.run("n3", "vm protect web restart").code(exit::OK);

    let flushed = guest.flush_disk();
    // Its next writes stay in the host's sockets.
    storage.cut_off(&["n1"]).unwrap();
    wait_true("a write in flight", || cluster.run("n3", "volume show data").json::<Value>()["open_requests"] != 0);
    cluster.pause("n1");
    let _ = cluster.wait_running_elsewhere("n3", "n1");
    let after = guest.wait_reboot(&boot, SETTLE);
    assert!(guest.adopt_disk(BLOCKS) >= flushed, "what was flushed is on the disk");
    guest.start_disk_workload(BLOCKS, RATE);
    assert_blocklisted(&storage, 2);

    storage.cut_off(&[]).unwrap();
    cluster.resume("n1");
    wait_for("the former owner to have nothing of it", SETTLE, || cluster.check_vm_count("n1", 0));
    check_guest(&guest, &after);
    cluster.wait_healthy();
}

fn host_without_a_path_to_the_storage_keeps_its_guest_running(kind: Kind) {
    let (cluster, storage) = start(kind);
    let (guest, boot) = boot(&cluster);

    storage.cut_off(&["n1"]).unwrap();
    wait_gateway(&cluster, "a stand-in", |gateway| gateway != "n1");
    check_guest(&guest, &boot);
    let pools: Value = cluster.run("n2", "pool list").json();
    assert_eq!(pools[0]["state"], "ready");
    assert!(pools[0]["why"].as_str().unwrap().contains("n1 cannot use it"), "{pools}");
    for command in ["cluster status", "vm why web"] {
        assert!(cluster.run("n2", command).out.contains("pool shared cannot be reached from n1"), "{command}");
    }
    let dir = tempfile::tempdir().unwrap();
    let _: Value = cluster.run("n1", "volume create other --size 4M --pool shared").json();
    let _ = cluster.run("n1", &format!("volume export other --to {}/other", dir.path().display())).code(exit::OK);

    storage.cut_off(&[]).unwrap();
    wait_gateway(&cluster, "the gateway to return", |gateway| gateway == "n1");
    check_guest(&guest, &boot);
    assert_eq!(cluster.vm("n2", "web").owner(), "n1");
}

fn guest_pauses_while_the_storage_is_down_or_full(kind: Kind) {
    let (cluster, mut storage) = start(kind);
    let (guest, boot) = boot(&cluster);

    storage.set_down(true).unwrap();
    wait_paused(&cluster);
    for command in ["cluster status", "vm why web"] {
        let report = cluster.run("n2", command).out;
        assert!(report.contains("pool shared cannot be used"), "{report}");
    }
    // Other pools work meanwhile.
    cluster.add_pools();
    cluster.create_volume("local", "8M", &["n1", "n2"]);
    cluster.wait_in_sync("n3", "local", &["n1", "n2"]);
    storage.set_down(false).unwrap();
    guest.hello_within(OUTAGE_TIMEOUT);
    check_guest(&guest, &boot);
    assert_eq!(replicas(&cluster, "n3")[0]["gateway"], "n1", "no other host was better off");

    // A file system still lets the blocks be overwritten that have been written before.
    let write_new_block = "dd if=/dev/urandom of=/dev/vda bs=4096 count=1 seek=$at oflag=direct";
    guest.shell(&format!("(for at in $(seq 4096 16383); do {write_new_block}; done) > /dev/null 2>&1 &"));
    set_full(&storage, true);
    wait_paused(&cluster);
    set_full(&storage, false);
    guest.hello_within(OUTAGE_TIMEOUT);
    check_guest(&guest, &boot);
}

fn disk_moves_between_shared_and_local_pools_and_is_backed_up(kind: Kind) {
    let (cluster, storage) = start(kind);
    cluster.add_pools();
    let (guest, boot) = boot(&cluster);

    for to in ["n2:fast", "shared"] {
        let _ = cluster.run("n3", &format!("volume move data --to {to} --keep 0s")).code(exit::OK);
        wait_until("the move", || replicas(&cluster, "n3"), |all| all.len() == 1 && all[0]["place"] == to);
        check_guest(&guest, &boot);
    }
    wait_until("the first image to be deleted", || images(&storage), |images| images.len() == 1);

    let dir = tempfile::tempdir().unwrap();
    add_vault(&cluster, dir.path());
    write_payload(&guest, 8);
    let full = back_up(&cluster, &guest, "n1");
    cluster.migrate("n2", "n3");
    let incremental = back_up(&cluster, &guest, "n1");
    assert!(incremental < full / 2, "the changed blocks outlast a change of gateway: {incremental} of {full} bytes");

    cluster.run("n2", "snapshot create web before").assert_refused(exit::CONFLICT, &["shared pool shared"]);
    let _ = cluster.run("n2", "vm clone web twin").code(exit::OK);
    assert_eq!(images(&storage).len(), 2);
}

fn vm_is_drained_undeleted_and_restored_without_any_local_pool(kind: Kind) {
    let (cluster, storage) = start(kind);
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
    assert_eq!(replicas(&cluster, "n3")[0]["place"], "shared");
    assert_eq!(images(&storage).len(), 2, "the deleted volume is in the recycle bin");
    assert_blocklisted(&storage, 1);
}

fn vm_is_created_from_an_image_in_the_default_shared_pool(kind: Kind) {
    let (cluster, _storage) = start(kind);
    let _ = cluster.run("n1", "cluster set --default-pool shared").code(exit::OK);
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
    assert!(places.clone().count() == volumes.len() && places.clone().all(|place| place == "shared"), "{volumes:?}");
}
