//! Backups and restores of stopped VMs, with real volumes, workers and repositories.

use std::{
    fs,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

use crate::harness::{TestCluster, wait_until};

pub(crate) const MIB: usize = 1 << 20;

/// 6 MiB that do not compress, with a hole in them, and a tail that fills no chunk.
pub(crate) fn disk_content(seed: u64) -> Vec<u8> {
    let next = |x: &u64| Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
    let words = std::iter::successors(Some(seed), next).flat_map(|word| ((word >> 32) as u32).to_le_bytes());
    let mut content: Vec<u8> = words.take(6 * MIB + 1536).collect();
    content[2 * MIB..4 * MIB + 100].fill(0);
    content
}

impl TestCluster {
    /// Creates the stopped VM `name` with a volume of that name, and returns its content.
    pub(crate) fn vm_with_disk(&self, name: &str, flags: &str) -> Vec<u8> {
        let image = self.dir().join("image");
        let content = disk_content(name.len() as u64);
        fs::write(&image, &content).unwrap();
        self.run(&format!("volume import {name} --from {} --format raw --pool n1:fast", image.display())).success();
        self.run(&format!("vm create {name} --volume {name} --no-start --node n1 {flags}")).success();
        content
    }

    /// Creates the repository `vault`, and returns its directory and its recovery sheet.
    pub(crate) fn add_vault(&self, flags: &str) -> (PathBuf, PathBuf) {
        let vault = self.dir().join("vault");
        let sheet = self.dir().join("sheet");
        fs::create_dir(&vault).unwrap();
        let add = format!("repo add vault {} --allow-unsafe-storage {flags}", vault.display());
        fs::write(&sheet, self.run(&add).success().out).unwrap();
        self.run(&format!("repo confirm vault --key {}", sheet.display())).success();
        (vault, sheet)
    }

    /// Changes bytes in a volume's first replica, in `n1:fast`, behind the daemon's back.
    pub(crate) fn damage_replica(&self, volume: &str, offset: u64) {
        let file = fs::File::options().write(true).open(self.replica_file(volume)).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, b"decay", offset).unwrap();
    }

    pub(crate) fn volume_content(&self, name: &str) -> Vec<u8> {
        let file = tempfile::tempdir().unwrap();
        self.retry(&format!("volume export {name} --format raw --to {}/disk", file.path().display()));
        fs::read(file.path().join("disk")).unwrap()
    }

    pub(crate) fn problem_codes(&self) -> Vec<String> {
        let status: Value = self.run("cluster status -o json").json();
        status["problems"]
            .as_array()
            .unwrap()
            .iter()
            .map(|problem| problem["code"].as_str().unwrap().to_owned())
            .collect()
    }

    /// The file of a volume's first replica, which must be in the pool `n1:fast`.
    pub(crate) fn replica_file(&self, name: &str) -> PathBuf {
        let volume = self.json(&format!("volume show {name}"));
        self.dir().join(format!("n1-fast/volume-{}-replica-{}/data", volume["id"], volume["replicas"][0]["id"]))
    }
}

/// Runs a shell command in which `restic` has the repository and its key.
fn with_restic(vault: &Path, key: &Value, command: &str) -> Vec<u8> {
    let mut shell = Command::new("bash");
    shell.args(["-o", "pipefail", "-c", command]).current_dir(vault.parent().unwrap());
    shell
        .env("RESTIC_REPOSITORY", vault)
        .env("RESTIC_PASSWORD", key.as_str().unwrap())
        .env("RESTIC_CACHE_DIR", "restic-cache");
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[test]
fn new_cluster_restores_a_whole_vm_from_the_repository_and_its_key() {
    let mut old = TestCluster::with_pool();
    let content = old.vm_with_disk("web", "--firmware uefi --tpm --nic br0 --memory 96M --priority high");
    old.run("volume set web --serial root-disk").success();
    let (vault, sheet) = old.add_vault("");
    let made = old.json("backup create web");
    assert!(made["report"]["added_bytes"].as_u64().unwrap() > 3 * MIB as u64, "{made}");
    let definition = old.run("vm export web").success().out;
    let key = old.json("repo key vault")["key"].clone();
    old.stop("n1");

    // The manual's recipe.
    with_restic(&vault, &key, "restic check --read-data");
    assert!(with_restic(&vault, &key, "restic dump --host web latest /disks/web | tar -xO") == content);

    let new = TestCluster::with_pool();
    let add = format!("repo add vault {} --key", vault.display());
    fs::write(new.dir().join("wrong"), "ABCD-EFGH").unwrap();
    new.run(&format!("{add} {}/wrong", new.dir().display())).failed(2, &["the key does not open this repository"]);
    new.run(&format!("repo add vault {} --allow-unsafe-storage", vault.display()))
        .failed(4, &["exists at this location", "--key"]);
    new.run(&format!("{add} {}", sheet.display())).success();
    new.run("backup restore web --at 2001-01-01").failed(3, &["no backup of VM web from"]);
    new.run("backup restore web").success();
    assert_eq!(new.run("vm export web").success().out, definition);
    assert_eq!(new.names("volume list"), ["web", "web-firmware", "web-tpm"]);
    assert_eq!(new.json("vm show web")["last_backup"], made["report"]["time"]);
    assert!(new.volume_content("web") == content);
    new.run("backup create web --to vault").failed(4, &["read-only"]);

    new.run("backup restore web").failed(4, &["VM web exists already"]);
    new.run("backup restore web --as copy").failed(4, &["MAC address", "--new-identity"]);
    new.run("backup restore web --as copy --new-identity --no-wait").success();
    assert!(new.volume_content("copy") == content, "a read waits for its data");
    let image = new.dir().join("web.raw");
    new.run(&format!("backup get web --disk web --to {}", image.display())).success();
    assert!(fs::read(&image).unwrap() == content);
    assert_eq!(fs::metadata(&image).unwrap().mode() & 0o777, 0o600);
    new.run(&format!("backup get web --disk web --to {}", image.display())).failed(4, &["exists already"]);
}

#[test]
fn increment_reads_nothing_and_the_audit_finds_an_untracked_change() {
    let mut cluster = TestCluster::with_pool();
    let mut content = cluster.vm_with_disk("web", "");
    cluster.add_vault("");
    cluster.run("backup create web").success();
    cluster.stop("n1");
    cluster.start("n1");
    // At most the one chunk of the audit.
    assert!(cluster.json("backup create web")["report"]["read_bytes"].as_u64().unwrap() <= MIB as u64 / 2);

    content[MIB] ^= 1;
    let replica = fs::OpenOptions::new().write(true).open(cluster.replica_file("web")).unwrap();
    replica.write_all_at(&content[MIB..=MIB], MIB as u64).unwrap();
    assert_eq!(cluster.json("backup create web --full")["report"]["untracked_bytes"], MIB / 2);
    assert!(cluster.problem_codes().contains(&"untracked_changes".to_owned()));
    cluster.run("backup restore web --as copy").success();
    assert!(cluster.volume_content("copy") == content);

    cluster.run("backup create web").success();
    wait_until(
        "the end of the problem",
        || cluster.problem_codes(),
        |codes| !codes.contains(&"untracked_changes".to_owned()),
    );
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn new_identity_reaches_cloud_init() {
    let cluster = TestCluster::with_pool();
    let image = cluster.dir().join("cloud.raw");
    let config = cluster.dir().join("user-data");
    fs::write(&image, vec![1; 2 * MIB]).unwrap();
    fs::write(&config, "#cloud-config\nruncmd: [setup]\n").unwrap();
    let create = format!("vm create web --image {} --format raw --cloud-init {}", image.display(), config.display());
    let original = cluster.json(&format!("{create} --nic br0 --no-start"));
    cluster.add_vault("");
    cluster.run("backup create web").success();
    let seed = |vm: &str| {
        let volume = cluster.names("volume list").into_iter().find(|name| name.starts_with(&format!("{vm}-")));
        String::from_utf8_lossy(&cluster.volume_content(&volume.unwrap())).into_owned()
    };
    let original_seed = seed("web");

    for name in ["first", "second"] {
        cluster.run(&format!("vm clone web {name}")).success();
        assert!(seed(name).contains("runcmd"), "no guest has run it yet");
    }

    let restored = cluster.json("backup restore web --as copy --new-identity");
    let mac = restored["vm"]["nics"][0]["mac"].as_str().unwrap();
    assert_ne!(original["nics"][0]["mac"], mac);
    assert!(seed("copy").contains(r#""instance-id":"copy-"#));
    assert!(seed("copy").contains(&format!(r#""macaddress":"{mac}""#)));
    assert!(restored["warnings"].to_string().contains("runcmd"), "{restored}");

    cluster.run("vm delete web --volumes --yes").success();
    cluster.run("backup restore web").success();
    assert!(seed("web") == original_seed, "without the flag it is the same machine");

    // This VM has never started either, but the one in a backup usually has.
    assert_eq!(cluster.json("vm clone web third")["left_out"], serde_json::json!(["runcmd"]));
    assert!(!seed("third").contains("runcmd"));
}
