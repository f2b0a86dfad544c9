//! VM definitions: dry runs, revisions, and applying a complete definition.

use pollux_api::{ApplyVm, CreateVm, ErrorCode, Protection, SetVm};
use serde_json::json;

use crate::harness::TestCluster;

#[test]
fn dry_runs_report_effects_and_errors_but_change_nothing() {
    let cluster = TestCluster::with_web();
    cluster.pool("n1", "fast");
    cluster.run("volume create root --size 1M --pool n1:fast").success();

    let plan = cluster.json("vm create win --windows --volume root --no-start --dry-run");
    assert_eq!(plan["spec"]["memory_mib"], 4096);
    assert_eq!(plan["new_volumes"], json!(["win-firmware", "win-tpm"]));
    for (arguments, exit, message) in [
        ("web --kernel /k", 4, "web"),
        ("db", 2, "nothing to boot from"),
        ("db --kernel /k --secure-boot", 2, "UEFI"),
        ("db --volume root --firmware-vars root", 2, "--firmware uefi"),
    ] {
        for mode in ["--dry-run", ""] {
            cluster.run(&format!("vm create {arguments} {mode}")).failed(exit, &[message]);
        }
    }
    let client = cluster.client("n1");
    let request = json!({ "vm": { "name": "win", "windows": true, "protection": "lockstep" }, "new_disk": true });
    let error = cluster.block_on(client.plan_vm(&serde_json::from_value(request).unwrap())).unwrap_err();
    assert!(error.message.contains("lockstep needs 3"), "{error:?}");
    for list in ["vm list", "volume list"] {
        assert_eq!(cluster.json(list).as_array().unwrap().len(), 1, "{list}");
    }

    assert_eq!(cluster.json("vm create db --iso root --dry-run")["spec"]["memory_mib"], 2048);
    assert!(cluster.run("vm rename web shop --dry-run").success().out.starts_with("VM web "));
    cluster.run("vm protect web restart --dry-run").failed(2, &["needs 3"]);

    let plan = cluster.json("vm set web --vcpus 2 --dry-run");
    assert_eq!(plan["changes"], json!([{ "setting": "vcpus", "from": "1", "to": "2" }]));
    assert_eq!(plan["restart_required"], true);
    cluster.run("vm set web --volume root --dry-run").failed(4, &["web"]);
    let revision = plan["revision"].as_str().unwrap();
    assert_eq!(cluster.json("vm place web --only-on n1 --dry-run")["revision"], revision);
    cluster.run(&format!("vm place web --only-on n1 --if-revision {revision}")).success();
    cluster.run(&format!("vm set web --vcpus 2 --if-revision {revision}")).failed(4, &["modified"]);
}

#[test]
fn dry_runs_predict_device_and_protection_changes_on_another_node() {
    let cluster = TestCluster::new(3);
    cluster.pool("n2", "fast");
    cluster.run("volume create data --size 1M --pool n2:fast").success();
    cluster.run("vm create web --kernel /k --screen --node n2 --wait").success();
    let client = cluster.client("n1");
    let read = || cluster.block_on(client.vm_definition("web")).unwrap();
    for command in [
        "vm nic add web br0,mac=52:54:00:00:00:0a",
        "vm nic remove web br0",
        "volume attach data --vm web",
        "volume detach data",
        "vm insert web data",
        "vm eject web",
        "vm protect web restart",
        "vm protect web none",
    ] {
        let before = read();
        let plan = cluster.json(&format!("{command} --dry-run"));
        assert_eq!(read(), before, "{command}");
        cluster.run(command).success();
        assert_eq!(plan["spec"], json!(read().spec), "{command}");
    }

    assert_eq!(cluster.json("vm insert web tools.iso --dry-run")["new_volumes"], json!(["tools"]));
    cluster.run("vm eject web data --dry-run").failed(3, &["no ISO"]);
    cluster.run("vm create db --kernel /k --no-start").success();
    // The daemon refuses before the file is opened.
    cluster.run("vm insert db tools.iso").failed(4, &["no CD-ROM drive"]);
}

#[test]
fn definition_is_applied_idempotently_and_only_one_concurrent_writer_wins() {
    let cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /k --nic br0 --priority high --no-start").success();
    let clients = ["n1", "n2"].map(|node| cluster.client(node));
    let read = || cluster.block_on(clients[0].vm_definition("web")).unwrap();
    let apply = |spec: &CreateVm| {
        let request = ApplyVm { spec: Some(spec.clone()), ..ApplyVm::default() };
        cluster.block_on(clients[0].apply_vm("web", &request)).unwrap()
    };
    let created = read();
    cluster.run("vm start web").success();
    assert_eq!(apply(&created.spec).changes, []);
    assert_eq!(read(), created);

    let sparse = json!({ "name": "web", "kernel": "/k", "nics": [{ "bridge": "br0" }], "protection": "restart" });
    let sparse = serde_json::from_value(sparse).unwrap();
    let plan = apply(&sparse);
    assert_eq!(plan.changes.iter().map(|change| &change.setting).collect::<Vec<_>>(), ["priority", "protection"]);
    assert_eq!(apply(&sparse).changes, []);
    assert_eq!((Some(read().revision), read().spec.protection), (plan.revision.clone(), Some(Protection::Restart)));

    let [two, three] = [2, 3].map(|vcpus| ApplyVm {
        set: Some(SetVm { vcpus: Some(vcpus), ..SetVm::default() }),
        revision: plan.revision.clone(),
        ..ApplyVm::default()
    });
    let race = async { tokio::join!(clients[0].apply_vm("web", &two), clients[1].apply_vm("web", &three)) };
    match cluster.block_on(Box::pin(race)) {
        (Ok(winner), Err(loser)) | (Err(loser), Ok(winner)) => {
            assert_eq!((winner.spec, loser.code), (read().spec, ErrorCode::ConcurrentModification));
        }
        other => panic!("{other:?}"),
    }
}
