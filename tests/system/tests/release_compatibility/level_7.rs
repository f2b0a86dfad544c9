//! The objects that clusters have since 0.4.0, as `tests/releases/objects.bash` makes them.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use pollux_system_tests::{TestCluster, assert_succeeds, guest_image::repository, wait_until};
use serde::Deserialize;
use serde_json::Value;

use super::{STATE_ROOT, assert_same_list, checksum, without_new_fields};

/// Their part of `found.json`.
#[derive(Deserialize)]
pub(super) struct Level7Objects {
    /// The output of `vm export` for each VM.
    definitions: BTreeMap<String, Value>,
    images: Vec<Value>,
    repositories: Vec<Value>,
    backup_jobs: Vec<Value>,
    backups: Vec<Value>,
    channels: Vec<Value>,
    links: Vec<Value>,
    settings: Value,
    single_sign_on: Value,
    deleted: Vec<Value>,
}

impl Level7Objects {
    pub(super) fn check_listings(&self, cluster: &TestCluster) {
        let lists = [
            ("image list", &self.images, "name kind created notes pools size_bytes template volumes uefi"),
            ("repo list", &self.repositories, "name added location key_confirmed read_only timeout_ms"),
            ("backup job list", &self.backup_jobs, "name repository vms schedule zone keep paused"),
            ("backup list", &self.backups, "id vm repository time disk_bytes job"),
            ("notify list", &self.channels, "name mail server format"),
            ("vm undelete", &self.deleted, "name deleted size_bytes"),
        ];
        for (command, then, fields) in lists {
            assert!(!then.is_empty(), "the release has recorded nothing for `{command}`");
            assert_same_list(cluster, command, then, fields);
        }
        assert_same_list(cluster, "node link list", &self.links, "name links");

        let same = |command: &str, then: &Value| {
            let now: Value = cluster.run("n2", command).json();
            assert_eq!(&without_new_fields(&now, then), then, "`{command}` has changed");
        };
        same("cluster show", &self.settings);
        same("sso show", &self.single_sign_on);
        for (vm, definition) in &self.definitions {
            // A file that names no protection now gets the cluster's default, so an export names it.
            let mut definition = definition.clone();
            if definition["protect"].is_null() {
                definition["protect"] = "none".into();
            }
            same(&format!("vm export {vm}"), &definition);
        }
    }

    pub(super) fn remove_channels(&self, cluster: &TestCluster) {
        for channel in &self.channels {
            let name = channel["name"].as_str().expect("it has a name");
            let _: Value = cluster.pollux("n1", &["notify", "remove", name]).json();
        }
    }
}

/// The client secret and the URL of a webhook move from the log into files.
pub(super) fn wait_for_secrets(cluster: &TestCluster) {
    let stored = || {
        let files = fs::read_dir(cluster.dir("n2").join("secrets")).into_iter().flatten().flatten();
        files.filter_map(|file| fs::read_to_string(file.path()).ok()).collect::<String>()
    };
    wait_until("the secrets to move", stored, |text| text.contains("p@ss word:1") && text.contains("/hook"));
}

/// The repository's backups restore, and new ones can be added. `sum` is the checksum of the volume that they have.
pub(super) fn check_backups(cluster: &TestCluster, sum: &str) {
    let volume_of = |vm: &str| {
        let vm: Value = cluster.pollux("n1", &["vm", "show", vm]).json();
        vm["disks"][0]["volume"].as_str().expect("it has a disk").to_owned()
    };
    let restored = volume_of("restored");
    let volume = || cluster.pollux("n1", &["volume", "show", &restored]).json::<Value>();
    wait_until("the restore that the release began to finish", volume, |volume| volume["restore"].is_null());
    assert_eq!(checksum(cluster, &restored), sum);

    let _: Value = cluster.run("n1", "backup create archive").json();
    let _: Value = cluster.run("n1", "backup restore archive --as again --new-identity").json();
    assert_eq!(checksum(cluster, &volume_of("again")), sum);

    let _: Value = cluster.run("n1", &format!("repo confirm vault --key {STATE_ROOT}/n1/vault.txt")).json();
    verify_repository(cluster);
}

/// The archive has its repository on the file system of its pools. A verification that ran before has failed for that.
pub(super) fn allow_repository_beside_pool(cluster: &TestCluster) {
    let _: Value = cluster.run("n1", "repo set vault --allow-unsafe-storage").json();
    verify_repository(cluster);
}

fn verify_repository(cluster: &TestCluster) {
    // The daily verification may be under way.
    let verify = || cluster.run("n1", "repo verify vault --read 100").try_json::<Value>();
    let _ = wait_until("the repository to pass its verification", verify, Result::is_ok);
}

/// Images can be cloned, deleted VMs come back, and a site still knows what it has created.
pub(super) fn check_images_and_recycle_bin(cluster: &TestCluster) {
    for age in ["old", "new"] {
        let _: Value =
            cluster.run("n1", &format!("vm create twin-{age} --from base-{age} --no-cloud-init --no-start")).json();
        assert_eq!(checksum(cluster, &format!("twin-{age}")), checksum(cluster, &format!("clone-{age}")));

        let steps: Vec<Value> =
            cluster.run("n1", &format!("apply -f {STATE_ROOT}/n1/site-{age}.toml --dry-run")).json();
        assert_eq!(steps, [Value::Null; 0]);

        let vm = format!("gone-{age}");
        let _: Value = cluster.run("n1", &format!("vm undelete {vm}")).json();
        let _: Value = cluster.run("n1", &format!("vm start {vm} --wait")).json();
        cluster.wait_console_output("n1", &vm, "is back");
    }
}

/// This version's provider reads the state that the release's has written, and finds nothing to do.
pub(super) fn check_terraform_state(cluster: &TestCluster) {
    let installed = Command::new(repository().join("deploy/tool")).arg("tofu").output().expect("it starts");
    let tofu = String::from_utf8_lossy(&installed.stdout).trim().to_owned();
    let dir = Path::new(STATE_ROOT).join("n1/terraform");
    let programs = TestCluster::current_binary().with_file_name("");
    let overrides =
        format!("provider_installation {{\n dev_overrides {{ \"local/pollux/pollux\" = {programs:?} }}\n}}\n");
    fs::write(dir.join("tofurc"), overrides).expect("the directory was unpacked");

    // With changes to make, it exits with 2.
    let mut plan = cluster.host("n1").command(&[tofu.as_str(), "plan", "-detailed-exitcode", "-no-color"]);
    assert_succeeds(plan.env("TF_CLI_CONFIG_FILE", "tofurc").env("CHECKPOINT_DISABLE", "1").current_dir(dir));
}
