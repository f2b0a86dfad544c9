//! `pollux apply`.

use std::fs;

use serde_json::json;

use crate::{
    backups::disk_content,
    harness::{CliOutput, TestCluster},
};

const SITE: &str = r#"
site = "shop"
image.base.file = "base.qcow2"
volume.data.size = "4M"
backup-job.nightly = { vms = ["db", "web"], schedule = "02:00" }

[vm.db]
from = "base"
no-cloud-init = true
memory = "64M"
volumes = ["data"]
tags = ["Shop"]
nic = [{ bridge = "br0" }]

[vm.web]
count = 2
from = "base"
place.apart-from = ["web"]
"#;

impl TestCluster {
    pub(crate) fn apply(&self, site: &str, flags: &str) -> CliOutput {
        fs::write(self.dir().join("site.toml"), site).unwrap();
        self.run(&format!("apply -f {}/site.toml {flags}", self.dir().display()))
    }

    /// The steps as `create vm web`.
    #[track_caller]
    pub(crate) fn steps(&self, site: &str, flags: &str) -> Vec<String> {
        let steps: Vec<serde_json::Value> = self.apply(site, &format!("{flags} -o json")).success().json();
        steps.iter().map(|step| ["action", "kind", "name"].map(|key| step[key].as_str().unwrap()).join(" ")).collect()
    }
}

#[test]
fn apply_creates_corrects_and_prunes_only_its_own() {
    let cluster = TestCluster::new(2);
    cluster.add_pools("fast");
    cluster.add_vault("");
    fs::write(cluster.dir().join("base"), disk_content(1)).unwrap();
    crate::harness::shell(cluster.dir(), "qemu-img convert -f raw -O qcow2 base base.qcow2");
    cluster.run("vm create other --kernel /boot/vmlinuz").success();

    assert_eq!(cluster.steps(SITE, "--dry-run").len(), 6);
    assert_eq!(cluster.names("vm list"), ["other"]);
    cluster.apply(SITE, "").success();
    assert_ne!(cluster.json("vm show web-1")["home"], cluster.json("vm show web-2")["home"]);
    assert_eq!(cluster.steps(&format!("\u{feff}{}", SITE.replace('\n', "\r\n")), ""), [""; 0]);

    cluster.wait_json("vm show db", |vm| vm["runtime"] == "running");
    cluster.run("vm set db --add-tag stray").success();
    cluster.run("backup job set nightly --at 03:00").success();
    let larger = SITE.replace("64M", "128M").replace("\"4M", "\"8M");
    let plan = cluster.apply(&larger, "--dry-run").success().out;
    assert!(plan.contains("~ VM db (needs a restart)") && plan.contains("64 -> 128"), "{plan}");
    assert_eq!(cluster.steps(&larger, ""), ["update volume data", "update vm db", "update backup-job nightly"]);
    assert_eq!(cluster.json("vm show db")["tags"], json!(["shop"]));
    cluster.wait_json("volume show data", |volume| volume["size_bytes"] == 8 << 20);
    assert_eq!(cluster.steps(&larger, ""), [""; 0]);

    // The disks that came with a VM are its own, even if they are renamed, added later or detached.
    cluster.run("volume rename db db-root").success();
    cluster.run("volume create db-disk2 --size 1M --pool n1:fast --pool n2:fast").success();
    cluster.run("volume attach db-disk2 --vm db").success();
    cluster.run("vm stop web-1 --force").success();
    cluster.run("volume detach web-1-seed").success();
    assert_eq!(cluster.steps(&larger, "--prune --prune-volumes"), [""; 0]);
    cluster.run("volume rename db-root db").success();

    // One refused step stops all.
    cluster.apply(&SITE.replace("count = 2", "count = 3"), "").failed(2, &["nothing was changed", "cannot shrink"]);
    cluster.apply(&larger.replace("site = \"shop\"", "site = \"hr\""), "").failed(4, &["belongs to the site shop"]);
    cluster.apply(&larger.replace("memory", "memroy"), "").failed(2, &["site.toml", "line 10", "memroy"]);

    assert_eq!(cluster.steps("site = \"shop\"", ""), [""; 0]);
    cluster.apply("site = \"shop\"", "--prune").failed(2, &["VM db", "--yes"]);
    assert_eq!(cluster.names("vm list").len(), 4);
    cluster.apply("site = \"shop\"", "--prune --yes").success();
    assert_eq!(cluster.names("vm list"), ["other"]);
    assert_eq!(cluster.names("volume list"), ["data", "db", "db-disk2", "web-1", "web-1-seed", "web-2", "web-2-seed"]);
    cluster.apply("site = \"shop\"", "--prune --prune-volumes --yes").success();
    assert_eq!(cluster.names("volume list"), ["db-disk2"]);
}

#[test]
fn merge_keeps_the_settings_that_a_file_omits() {
    let cluster = TestCluster::new(1);
    cluster
        .run("vm create web --kernel /boot/vmlinuz --memory 96M --nic br0,model=e1000e --iops 50 --tag old --no-start")
        .success();
    assert_eq!(cluster.steps("vm.web.vcpus = 2", "--merge"), ["update vm web"]);
    let web = cluster.json("vm show web");
    assert_eq!(
        (&web["vcpus"], &web["memory_mib"], &web["tags"], &web["phase"]),
        (&json!(2), &json!(96), &json!(["old"]), &json!("stopped"))
    );
    assert_eq!(cluster.steps("vm.web.vcpus = 2", "--merge"), [""; 0]);

    cluster.apply("[vm.web]\nnic = [{ bridge = 'br0', mtu = 1400 }]\nlimits.cpu-weight = 9", "--merge").success();
    let web = cluster.json("vm show web");
    assert!(web["nics"][0]["model"] == "e1000e" && web["limits"]["iops"] == 50, "{web}");

    // The CLI of 0.3.0 rejects a `next` with newer settings.
    cluster.run("vm start web").success();
    cluster.run("vm set web --mtu 1300").success();
    let web = cluster.json("vm show web");
    assert!(web["pending"]["nics"][0]["model"] == "e1000e" && web["next"]["nics"][0].get("model").is_none(), "{web}");
}

#[test]
fn an_omission_neither_shortens_retention_nor_removes_protection() {
    let cluster = TestCluster::new(3);
    cluster.add_vault("");
    cluster.run("vm create web --kernel /boot/vmlinuz --protect restart --watchdog restart --no-start").success();
    cluster.run("backup job create nightly --vms web --at 02:00 --keep 10,7y --zone Asia/Tokyo --check true").success();
    cluster.run("backup job pause nightly").success();
    let job = |fields: &str| {
        let job = &cluster.json("backup job list")[0];
        serde_json::Value::from_iter(fields.split(' ').map(|field| job[field].clone()))
    };
    let protective = job("keep zone prove protect_backups");
    let site = "vm.web.kernel = '/boot/vmlinuz'\nbackup-job.nightly.schedule = '03:00'";

    assert_eq!(cluster.steps(site, "--merge"), ["update backup-job nightly"]);
    assert_eq!(job("vms paused"), json!([{ "all": false, "names": ["web"] }, true]));
    assert_eq!(cluster.steps(site, ""), ["update backup-job nightly"]);
    assert_eq!(job("vms paused"), json!([{ "all": true, "names": [] }, false]));
    assert_eq!(job("keep zone prove protect_backups"), protective);
    assert_eq!(cluster.steps(site, ""), [""; 0]);

    let declared =
        format!("{site}\nvm.web.protect = 'none'\nbackup-job.nightly.keep = '3'\nbackup-job.nightly.prove = false");
    assert_eq!(cluster.steps(&declared, ""), ["update vm web", "update backup-job nightly"]);
    assert_eq!(job("keep prove"), json!(["3", null]));
}

#[test]
fn a_vm_that_was_handed_over_is_not_pruned() {
    let cluster = TestCluster::with_pool();
    cluster.add_user("ann", "admin --tag hr --net br0");
    let site = |tags: &str| {
        let rest = "kernel = '/boot/vmlinuz', start = false";
        let vm = |name| format!("volume.{name}.size = '1M'\nvm.{name} = {{ volumes = ['{name}'], {rest} }}\n");
        let own = format!("vm.own = {{ kernel = '/boot/vmlinuz', start = false, tags = [{tags}] }}");
        format!("site = 'shop'\n{}{}{}{own}", vm("retagged"), vm("merged"), vm("given"))
    };
    cluster.apply(&site(""), "").success();
    cluster.apply(&site("'hr'"), "").success();

    cluster.run("vm set retagged --add-tag hr").success();
    cluster.apply("vm.merged.tags = ['hr']", "--merge").success();
    cluster.run("vm set given --managed-by office").success();
    cluster.run("volume detach retagged").success();
    assert_eq!(cluster.json("volume show given")["managed_by"], "office");

    assert_eq!(cluster.steps("site = 'shop'", "--prune --prune-volumes --yes"), ["delete vm own"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn what_is_exported_can_be_applied() {
    let cluster = TestCluster::with_pool();
    cluster.add_vault("");
    cluster.vm_with_disk("db", "--firmware uefi --tpm --nic br0,trunk=20-22 --tag shop --iops 50");
    cluster.run("vm create web --kernel /boot/vmlinuz --cpu x86-64-v2 --no-start").success();
    cluster.run("vm place web --together-with db").success();
    cluster.run("backup job create nightly --vms db --at 02:00 --prove --prove-timeout 90s").success();

    let web = cluster.run("vm export web").success().out;
    assert_eq!(cluster.steps(&web, ""), [""; 0]);
    assert_eq!(cluster.steps(&web.replace("vcpus = 1", "vcpus = 2"), ""), ["update vm web"]);

    let site = cluster.run("export").success().out;
    assert_eq!(cluster.steps(&site, ""), [""; 0]);

    drop(cluster);
    let empty = TestCluster::with_pool();
    empty.add_vault("");
    empty.apply(&site.replace("autostart = true", "autostart = true\nstart = false"), "").success();
    assert_eq!(empty.run("export").success().out, site);
}

#[test]
fn a_renamed_vm_keeps_its_own_disks() {
    let cluster = TestCluster::with_pool();
    cluster.vm_with_disk("old", "");
    cluster.run("volume create old-disk --size 1M --pool n1:fast").success();
    cluster.run("volume create extra --size 1M --pool n1:fast").success();
    cluster.run("volume attach old-disk --vm old").success();
    cluster.run("vm rename old new").success();

    cluster.apply("vm.new.volumes = ['extra']", "--merge").success();
    assert_eq!(cluster.json("vm export new")["volumes"], json!(["old", "extra"]));
    assert_eq!(cluster.steps("vm.new.volumes = ['extra']", "--merge"), [""; 0]);
}

#[test]
fn new_vms_must_fit_a_quota_together() {
    let cluster = TestCluster::with_pool();
    let ann = cluster.add_user("ann", "admin --tag shop --all-networks");
    cluster.run("quota set shop --vcpus 3").success();
    let apply = |count: u32| {
        let vm = |number| {
            format!("volume.disk{number}.size = '1M'\nvm.web{number} = {{ volumes = ['disk{number}'], start = false }}")
        };
        let site = Vec::from_iter((0..count).map(vm)).join("\n");
        fs::write(cluster.dir().join("site.toml"), site).unwrap();
        ann.run(&format!("apply -f {}/site.toml", cluster.dir().display()))
    };

    apply(4).failed(4, &["4 vCPUs", "quota is 3"]);
    assert_eq!(cluster.names("volume list"), [""; 0]);
    apply(3).success();
}

#[test]
fn an_omission_takes_no_vlan_and_no_disk_of_a_running_vm_unasked() {
    let cluster = TestCluster::with_pool();
    let file = |nic: &str| format!("vm.web = {{ kernel = '/boot/vmlinuz', nic = [{{ bridge = 'br0'{nic} }}] }}");
    let vlan = || cluster.json("vm show web")["nics"][0]["vlan"].clone();
    cluster.run("vm create web --kernel /boot/vmlinuz --nic br0,vlan=20 --no-start").success();
    cluster.apply(&file(""), "").success();
    assert_eq!(vlan(), 20);
    cluster.apply(&file(", vlan = 0"), "").success();
    assert!(vlan().is_null());

    cluster.run("volume create data --size 1M").success();
    cluster.run("vm start web --wait").success();
    cluster.run("volume attach data --vm web").success();
    cluster.apply(&file(""), "").failed(2, &["lose these disks: data", "--yes"]);
    assert_eq!(cluster.json("volume show data")["vm"], "web");
    cluster.apply(&file(""), "--yes").success();
    assert!(cluster.json("volume show data")["vm"].is_null());
}
