//! A restore over a VM.

use std::fs;

use serde_json::json;

use crate::harness::TestCluster;

impl TestCluster {
    /// Gives a stopped VM another volume under the VM's name, and returns its content.
    pub(crate) fn replace_disk(&self, vm: &str, size: usize) -> Vec<u8> {
        let image = self.dir().join("image");
        let content = vec![7; size];
        fs::write(&image, &content).unwrap();
        self.run(&format!("volume import new --from {} --format raw --pool n1:fast", image.display())).success();
        self.run(&format!("vm set {vm} --volume new")).success();
        self.run(&format!("volume delete {vm} --now --yes")).success();
        self.run(&format!("volume rename new {vm}")).success();
        content
    }
}

#[test]
fn rollback_keeps_the_vm_and_its_former_self_can_return() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    let backed_up = cluster.vm_with_disk("web", "--memory 96M --firmware uefi --tpm --nic br0");
    let (_, time) = cluster.back_up("web");
    let later = cluster.replace_disk("web", backed_up.len());
    cluster.run("vm set web --memory 128M --add-tag prod --nic br0,vlan=20").success();
    cluster.run("backup job create nightly --vms web --every 300d").success();
    let before = cluster.json("vm show web");

    cluster.run("backup rollback web").failed(2, &["--yes"]);
    cluster.run("backup rollback web --yes").success();

    let after = cluster.json("vm show web");
    assert!(cluster.volume_content("web") == backed_up);
    assert_eq!((&after["memory_mib"], &after["last_backup"]), (&json!(96), &time));
    for kept in ["id", "tags", "nics"] {
        assert_eq!(after[kept], before[kept]);
    }
    assert_eq!(cluster.names("volume list"), ["web", "web-firmware", "web-tpm"]);
    assert_eq!(cluster.json("backup job list")[0]["vms"]["names"], json!(["web"]));

    let former = cluster.json("vm undelete web --as former");
    assert_eq!(former["memory_mib"], 128);
    assert!(cluster.volume_content(former["disks"][0]["volume"].as_str().unwrap()) == later);

    cluster.run("backup rollback web --yes --start").success();
    cluster.run("backup rollback web --yes").failed(4, &["pollux vm stop web"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn rollback_that_is_interrupted_leaves_no_volumes() {
    let mut cluster = TestCluster::with_pool();
    cluster.add_vault("");
    let backed_up = cluster.vm_with_disk("web", "");
    cluster.back_up("web");
    cluster.replace_disk("web", backed_up.len());

    cluster.run("backup rollback web --yes --no-wait").success();
    cluster.wait_json("events", |events| events.to_string().contains("volume rollback-"));
    cluster.stop("n1");
    cluster.start("n1");

    cluster.wait_json("backup tasks", |tasks| tasks.as_array().unwrap().iter().all(|task| !task["ended"].is_null()));
    cluster.wait_json("volume list", |volumes| volumes.as_array().unwrap().len() == 1);
    assert!(cluster.volume_content("web") == backed_up);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn rollback_to_unreadable_data_leaves_the_vm_as_it_is() {
    let cluster = TestCluster::with_pool();
    let (vault, _) = cluster.add_vault("");
    let size = cluster.vm_with_disk("web", "").len();
    cluster.back_up("web");
    let present = cluster.replace_disk("web", size);
    let volume = cluster.json("volume show web")["id"].clone();

    // The index is intact, so only reading the data finds this.
    let packs = fs::read_dir(vault.join("data")).unwrap().flat_map(|dir| fs::read_dir(dir.unwrap().path()).unwrap());
    let largest = packs.map(|pack| pack.unwrap().path()).max_by_key(|pack| pack.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&largest, bytes).unwrap();

    cluster.run("backup rollback web --yes").failed(7, &["disk web cannot be restored", "the VM is unchanged"]);
    assert_eq!(cluster.names("volume list"), ["web"]);
    assert_eq!(cluster.json("volume show web")["id"], volume);
    assert!(cluster.volume_content("web") == present);
}
