//! Backup jobs: their schedule, their retention, and their failures.

use std::{collections::BTreeSet, fs, time::UNIX_EPOCH};

use serde_json::Value;

use crate::{
    harness::{TestCluster, wait_until},
    notifications::serve_webhook,
};

#[test]
#[ignore = "slow: deploy/test --all"]
fn job_runs_under_a_new_leader_with_the_key_from_another_host() {
    let mut cluster = TestCluster::led_by_n1(3);
    cluster.add_pools("fast");
    cluster.add_vault("");
    cluster.run("volume create data --size 1M --pool n2:fast").success();
    cluster.run("vm create db --volume data --no-start --node n2").success();
    cluster.run("backup job create often --vms all --every 10s").success();
    fs::remove_dir_all(cluster.state_dir("n2").join("repositories")).unwrap();
    cluster.kill("n1");

    let list = || cluster.run_on("n3", "backup list db -o json");
    let backups =
        wait_until("a backup", list, |output| output.code == 0 && output.json::<Value>()[0]["job"] == "often")
            .json::<Value>();
    let periods: BTreeSet<_> =
        backups.as_array().unwrap().iter().map(|backup| backup["time"].as_u64().unwrap() / 10_000).collect();
    assert_eq!(periods.len(), backups.as_array().unwrap().len(), "{backups}");
}

#[test]
fn failure_is_reported_and_only_a_success_expires_backups() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "");
    let (vault, _) = cluster.add_vault("");
    let by_hand = cluster.json("backup create web")["backup"].clone();
    cluster.run("backup job create nightly --vms all --every 300d --keep 2").success();
    let run = || {
        cluster.run("backup job run nightly").success();
        cluster.wait_json("backup job list", |jobs| jobs[0]["pending"] == 0)[0].clone()
    };
    let ids = || -> Vec<Value> {
        cluster.json("backup list web").as_array().unwrap().iter().map(|backup| backup["id"].clone()).collect()
    };
    run();
    run();
    let before = ids();

    // An unmounted share.
    let (webhook, messages) = serve_webhook();
    cluster.run(&format!("notify add chat --webhook http://{webhook}/hook?token=secret")).success();
    fs::rename(&vault, cluster.dir().join("away")).unwrap();
    fs::create_dir(&vault).unwrap();
    assert_eq!(run()["failed"][0], "web");
    let status = cluster.run("cluster status").out;
    assert!(status.contains("backup job nightly has failed for VM web") && status.contains("is mounted"), "{status}");
    assert!(cluster.run("metrics").out.contains("pollux_backup_job_failed_tasks{backup_job=\"nightly\"} 1"));
    let sent = || serde_json::to_string(&*messages.lock()).unwrap();
    wait_until("the notification", sent, |text| text.contains("backup job nightly has failed for VM web"));
    assert_eq!(fs::read_dir(&vault).unwrap().count(), 0);
    fs::rename(cluster.dir().join("away"), &vault).unwrap();
    assert_eq!((ids(), before.len()), (before.clone(), 3));

    run();
    assert_eq!((&ids()[..2], ids().len()), (&[by_hand, before[2].clone()][..], 3));
    assert!(cluster.problem_codes().is_empty());
}

#[test]
fn retention_spares_the_backups_of_vms_that_the_run_did_not_cover() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "");
    cluster.vm_with_disk("db", "");
    cluster.add_vault("");
    let run = || {
        cluster.run("backup job run nightly").success();
        cluster.wait_json("backup job list", |jobs| jobs[0]["pending"] == 0);
    };
    cluster.run("backup job create nightly --vms all --every 300d --keep 2").success();
    run();
    run();

    // As another cluster's job of that name.
    cluster.run("backup job delete nightly").success();
    cluster.run("backup job create nightly --vms web --every 300d --keep 1").success();
    run();
    let count = |vm: &str| cluster.json(&format!("backup list {vm}")).as_array().unwrap().len();
    assert_eq!([count("web"), count("db")], [1, 2]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn backup_of_a_vm_on_a_dead_host_is_overdue() {
    let mut cluster = TestCluster::new(3);
    cluster.add_vault("");
    cluster.run("vm create web --kernel /boot/vmlinuz --node n3 --no-start").success();
    cluster.run("backup job create nightly --vms web --every 300d --overdue-after 1s").success();
    cluster.stop("n3");
    cluster.run("backup job run nightly").success();
    let status = || cluster.run("cluster status").out.split_whitespace().collect::<Vec<_>>().join(" ");
    wait_until("the problem", status, |text| text.contains("for VM web: the VM's host is down"));

    cluster.start("n3");
    cluster.wait_json("backup job list", |jobs| jobs[0]["last_success"].is_u64());
    assert!(!cluster.problem_codes().contains(&"backup_overdue".to_owned()));
}

#[test]
fn vm_that_is_restored_in_place_stays_in_its_job_and_the_original_can_return() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "--nic br0");
    cluster.add_vault("");
    cluster.run("backup job create nightly --vms web --every 300d").success();
    cluster.run("backup create web").success();
    cluster.run("vm delete web --volumes --yes").success();
    cluster.run("backup restore web").success();
    assert_eq!(cluster.json("backup job list")[0]["vms"]["names"], serde_json::json!(["web"]));

    let original = cluster.json("vm undelete web --as old");
    assert_ne!(original["nics"][0]["mac"], cluster.json("vm show web")["nics"][0]["mac"]);
}

#[test]
fn job_reports_its_deleted_vm_until_the_restored_copy_takes_its_name() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("web", "");
    cluster.vm_with_disk("db", "");
    cluster.add_vault("");
    cluster.run("backup job create nightly --vms web,db --every 300d").success();
    cluster.run("backup create web").success();
    cluster.run("backup restore web --as copy").success();

    cluster.run("vm delete web --volumes --yes").success();
    assert_eq!(cluster.problem_codes(), ["backup_job_vms_deleted"]);
    assert!(cluster.run("backup job list").success().out.contains("deleted: web"));

    cluster.run("vm rename copy web").success();
    assert!(cluster.problem_codes().is_empty());
    cluster.run("backup job run nightly").success();
    cluster.wait_json("backup job list", |jobs| jobs[0]["pending"] == 0);
    assert_eq!(cluster.json("backup list web")[1]["job"], "nightly");

    cluster.run("vm delete db --volumes --yes").success();
    assert_eq!(cluster.problem_codes(), ["backup_job_vms_deleted"]);
    cluster.run("backup job set nightly --vms web").success();
    assert!(cluster.problem_codes().is_empty());
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn job_runs_again_after_the_leaders_clock_was_ahead() {
    let cluster = TestCluster::new(3);
    cluster.add_vault("");
    let nodes = cluster.json("node list");
    let leader = nodes.as_array().unwrap().iter().find(|node| node["leader"] == true).unwrap()["name"].clone();
    let leader = leader.as_str().unwrap();
    cluster.run(&format!("vm create web --kernel /boot/vmlinuz --node {leader} --no-start")).success();
    cluster.run("backup job create often --vms all --every 10s --keep 100").success();
    let times = |backups: &Value| -> Vec<u64> {
        backups.as_array().unwrap().iter().map(|backup| backup["time"].as_u64().unwrap()).collect()
    };
    let now = || u64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();

    cluster.run(&format!("chaos allow 10m --operator ada --node {leader}")).success();
    cluster.run(&format!("chaos inject {leader} clock --for 2m")).success();
    let future = now() + 1_800_000;
    cluster.wait_json("backup list web", |backups| times(backups).iter().any(|time| *time > future));
    cluster.run("chaos abort").success();

    // A run that the wrong clock has queued may take its backup just after the correction.
    cluster.wait_json("events", |events| events.to_string().contains("so a clock has been wrong"));
    let corrected = now();
    cluster
        .wait_json("backup list web", |backups| times(backups).iter().any(|time| (corrected..future).contains(time)));
    cluster.run("backup show web").failed(4, &["dated in the future", "--id"]);
}

#[test]
fn no_backup_expires_while_replicas_differ() {
    let cluster = TestCluster::new(2);
    cluster.add_pools("fast");
    cluster.add_vault("");
    cluster.run("volume create data --size 1M --pool n1:fast --pool n2:fast").success();
    cluster.run("vm create web --volume data --no-start").success();
    cluster.run("backup job create nightly --vms web --every 300d --keep 1").success();
    let backups_after_run = || {
        cluster.run("backup job run nightly").success();
        cluster.wait_json("backup job list", |jobs| jobs[0]["pending"] == 0);
        cluster.json("backup list web").as_array().unwrap().len()
    };
    assert_eq!(backups_after_run(), 1);

    cluster.damage_replica("data", 0);
    cluster.run("volume verify data").failed(10, &["data"]);
    assert_eq!(backups_after_run(), 2);

    cluster.run("volume verify data --repair --from n2:fast").success();
    assert_eq!(backups_after_run(), 1);
}
