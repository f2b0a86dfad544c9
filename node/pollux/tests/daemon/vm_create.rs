//! VM creation: up-front validation, and creations that take a while.

use std::{fs, time::Duration};

use pollux_api::{Blocker, ImportVm, VmRunStateView};
use serde_json::{Value, json};

use crate::harness::{SSH_KEY, TestCluster, assert_response, wait_for, wait_until};

/// Writes a raw disk of so many MiB, without holes, and returns its path.
fn image(cluster: &TestCluster, mib: usize) -> String {
    let path = cluster.dir().canonicalize().unwrap().join("image");
    fs::write(&path, vec![0x5a; mib << 20]).unwrap();
    path.display().to_string()
}

fn from_image(name: &str, image: &str) -> ImportVm {
    serde_json::from_value(json!({ "vm": { "name": name }, "image": { "path": image, "format": "raw" } })).unwrap()
}

#[test]
fn new_vm_waits_for_missing_prerequisites() {
    let cluster = TestCluster::new(2);
    let bridge = "it has no bridge br9";
    let file = "/boot/none cannot be read there: No such file";
    cluster.set_fakes(|fakes| {
        let lacks = vec![Blocker::new("network", bridge), Blocker::new("files", file)];
        fakes.blockers.insert("n2".into(), lacks);
        fakes.start_errors.insert("n2".into(), bridge.into());
    });

    let request = json!({ "name": "web", "kernel": "/boot/none", "nics": [{ "bridge": "br9" }], "node": "n2" });
    assert_response(&cluster.raw("POST /v1/vms", &request.to_string()), 201, &["waits_for", bridge]);
    let create = |name: &str, more: &str| {
        cluster.run(&format!("vm create {name} --kernel /boot/none --nic br9 --node n2 {more}"))
    };
    let created = create("db", "").success();
    assert!(created.err.contains(bridge) && created.err.contains(file), "{created:?}");
    create("mail", "--wait").failed(7, &["mail", bridge]);
    let idle = create("idle", "--no-start").success();
    assert!(idle.err.contains(bridge) && idle.err.contains(file), "{idle:?}");

    // Once the causes are fixed, they start automatically.
    cluster.set_fakes(|fakes| {
        fakes.blockers.clear();
        fakes.start_errors.clear();
    });
    for name in ["web", "db", "mail"] {
        cluster.wait_json(&format!("vm show {name}"), |vm| vm["runtime"] == "running");
    }
    assert_eq!(cluster.json("vm show idle")["phase"], "stopped");
}

#[test]
fn a_vm_that_could_never_start_on_its_node_is_refused() {
    let cluster = TestCluster::new(1);
    cluster.set_fakes(|fakes| {
        fakes.blockers.insert("n1".into(), vec![Blocker::new("memory", "it has 5 MiB of memory to spare")])
    });
    cluster.run("vm create web --kernel /boot/vmlinuz").failed(4, &["web", "5 MiB", "nothing was changed"]);
    assert_eq!(cluster.json("vm list"), json!([]));
}

#[test]
fn image_import_finishes_without_a_client() {
    let cluster = TestCluster::with_pool();
    let client = cluster.client("n1");
    let transfer = cluster.block_on(client.import_vm(&from_image("web", &image(&cluster, 4)))).unwrap();
    assert_eq!((transfer.volume.as_str(), transfer.vm.as_deref()), ("web", Some("web")));

    // Nobody follows it.
    let vm = wait_for("the VM to run", || {
        let vm = cluster.block_on(client.vm("web")).map_err(|error| error.to_string())?;
        if vm.runtime == VmRunStateView::Running { Ok(vm) } else { Err(format!("{vm:?}")) }
    });
    assert_eq!(vm.disks.iter().map(|disk| disk.volume.as_str()).collect::<Vec<_>>(), ["web"]);
}

#[test]
fn image_import_is_validated_before_copying() {
    let cluster = TestCluster::with_web();
    cluster.pool("n1", "fast");
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    cluster
        .set_fakes(|fakes| fakes.blockers.insert("n1".into(), vec![Blocker::new("network", "it has no bridge br9")]));
    let image = image(&cluster, 1);
    let long = "a".repeat(36);
    for (name, more, code, expected) in [
        ("web", "", 4, "VM web already exists"),
        ("data", "", 4, "pollux volume delete data"),
        (long.as_str(), "", 2, "at most 35 characters"),
        ("db", "--pool n1:fsat", 3, "did you mean n1:fast"),
        ("db", "--node n9", 3, "n9"),
        ("db", "--nic br9", 4, "it has no bridge br9"),
        ("db", "--protect restart", 2, "needs 3"),
    ] {
        cluster.run(&format!("vm create {name} --image {image} --format raw {more}")).failed(code, &[expected]);
    }
    assert_eq!(cluster.names("volume list"), ["data"]);
}

#[test]
fn failed_creation_leaves_no_volumes() {
    let cluster = TestCluster::with_pool();
    let client = cluster.client("n1");
    let transfer = cluster.block_on(client.import_vm(&from_image("web", &image(&cluster, 16)))).unwrap();
    // Another user takes the name while the image is copied.
    cluster.run("vm create web --kernel /boot/vmlinuz --no-start").success();

    let error = wait_for("the end", || {
        let now = cluster.block_on(client.transfer_after(&transfer.id.to_string(), None, Duration::ZERO)).unwrap().view;
        if now.ended() { Ok(now.error) } else { Err(now.phase) }
    });
    assert!(error.as_ref().is_some_and(|error| error.message.contains("web")), "{error:?}");
    assert!(cluster.block_on(client.volumes()).unwrap().is_empty());
}

#[test]
fn interrupted_import_starts_over_or_is_cleaned_up() {
    let mut cluster = TestCluster::with_pool();
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    let client = cluster.client("n1");
    let image = image(&cluster, 64);
    for (name, keeps_image, before) in [("web", true, 1), ("db", false, 2)] {
        let job = cluster.block_on(client.import_vm(&from_image(name, &image))).unwrap();
        wait_until("the copy to begin", || cluster.block_on(client.volumes()).unwrap(), |all| all.len() > before);
        cluster.stop("n1");
        if !keeps_image {
            fs::remove_file(&image).unwrap();
        }
        cluster.start("n1");
        let ended = wait_for("the job to end", || {
            let now = cluster.block_on(client.transfer(&job.id.to_string())).map_err(|error| error.to_string())?;
            if now.ended() { Ok(now) } else { Err(now.phase) }
        });
        assert_eq!((ended.started, ended.error.is_none()), (job.started, keeps_image), "{ended:?}");
    }
    let volumes: Vec<String> =
        cluster.block_on(client.volumes()).unwrap().into_iter().map(|volume| volume.name).collect();
    assert_eq!(volumes, ["data", "web"]);
    let vms: Vec<String> = cluster.block_on(client.vms()).unwrap().into_iter().map(|vm| vm.name).collect();
    assert_eq!(vms, ["web"]);
    let events = cluster.run("events").success();
    assert!(events.out.contains("n1 restarts the creation of VM web"), "{}", events.out);
    assert!(events.out.contains("n1 could not finish the creation of VM db"), "{}", events.out);
}

#[test]
fn deleted_vm_can_be_recreated() {
    let cluster = TestCluster::with_pool();
    let image = image(&cluster, 1);
    let key = cluster.dir().join("id.pub");
    fs::write(&key, SSH_KEY).unwrap();
    let create = format!("vm create web --image {image} --format raw --ssh-key {} -o json --wait", key.display());
    for seed in ["web-seed", "web-seed-2"] {
        let vm: Value = cluster.run(&create).success().json();
        assert_eq!((&vm["disks"][0]["volume"], &vm["disks"][1]["volume"]), (&"web".into(), &seed.into()), "{vm}");
        cluster.run("vm stop web --force").success();
        cluster.run("vm delete web").success();
        cluster.run("volume delete web --yes").success();
    }
}
