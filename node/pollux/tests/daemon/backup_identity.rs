//! The backups of a VM are its own, whatever its name, and whoever else had that.

use serde_json::Value;

use crate::harness::TestCluster;

impl TestCluster {
    /// Backs a VM up, and returns the backup's ID and time.
    pub(crate) fn back_up(&self, vm: &str) -> (String, Value) {
        let task = self.json(&format!("backup create {vm}"));
        (task["backup"].as_str().unwrap().to_owned(), task["report"]["time"].clone())
    }

    fn chosen_backup(&self, vm: &str) -> Value {
        self.json(&format!("backup show {vm}"))["backup"]["id"].clone()
    }
}

#[test]
fn a_name_never_stands_for_the_backup_of_another_vm() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    cluster.vm_with_disk("db", "");
    cluster.vm_with_disk("web", "");
    let (of_db, _) = cluster.back_up("db");
    let (of_web, _) = cluster.back_up("web");

    // The newest backup under the name `web` is not of the VM that has it now.
    cluster.run("vm rename web shop").success();
    cluster.run("backup show web").failed(4, &["also has the name shop", "--id"]);
    cluster.run("vm rename db web").success();
    assert_eq!([cluster.chosen_backup("web"), cluster.chosen_backup("shop")], [of_db.as_str(), &of_web]);

    cluster.back_up("web");
    cluster.run("vm delete web --volumes --yes").success();
    for command in ["restore web", "prove web", "get web --disk db"] {
        cluster.run(&format!("backup {command}")).failed(4, &["2 VMs were called web", "--id"]);
    }

    cluster.run("vm create web --kernel /boot/vmlinuz --no-start").success();
    cluster.run("backup restore web --as copy").failed(4, &["another VM that had its name"]);
    cluster.run(&format!("backup restore web --id {of_db} --as copy")).success();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn the_last_backup_follows_its_vm_until_it_is_deleted() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    cluster.vm_with_disk("old", "");
    let (first, first_time) = cluster.back_up("old");
    let (second, second_time) = cluster.back_up("old");
    let last_backup = |vm: &str| cluster.json(&format!("vm show {vm}"))["last_backup"].clone();
    let listed = || cluster.json("backup list web").as_array().unwrap().len();

    cluster.run("vm rename old web").success();
    cluster.run("vm delete web --volumes --yes").success();
    cluster.run("vm undelete web").success();
    assert_eq!((last_backup("web"), listed()), (second_time.clone(), 2));

    cluster.run("vm delete web --volumes --yes").success();
    cluster.run(&format!("backup restore web --id {first}")).success();
    assert_eq!((last_backup("web"), listed()), (second_time, 2));
    cluster.run("backup restore web --as copy --new-identity").success();
    assert_eq!(last_backup("copy"), Value::Null);

    cluster.run(&format!("backup delete web --id {second} --yes")).success();
    assert_eq!(last_backup("web"), first_time);
    cluster.run(&format!("backup delete web --id {first} --yes")).success();
    assert_eq!(last_backup("web"), Value::Null);
}

#[test]
fn the_first_backup_of_a_restored_vm_has_its_data_and_not_that_of_its_base() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    let content = cluster.vm_with_disk("web", "");
    let (first, _) = cluster.back_up("web");
    cluster.replace_disk("web", content.len());
    cluster.back_up("web");

    cluster.run("vm delete web --volumes --yes").success();
    cluster.run(&format!("backup restore web --id {first}")).success();
    assert_eq!(cluster.json("backup create web")["report"]["untracked_bytes"], 0);

    cluster.run("backup restore web --as copy").success();
    assert!(cluster.volume_content("copy") == content);
}
