//! This version opens the on-disk state of earlier releases without loss.
//!
//! For each release, `tests/releases` has the state directories of three nodes and the last output of its `pollux`.
//! `tests/releases/make` creates them.

mod level_7;
mod level_8;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use nix::{
    mount::{MsFlags, mount, umount},
    sched::{CloneFlags, unshare},
};
use pollux_system_tests::{SETTLE, TestCluster, TestGuestClient, Vm, assert_succeeds, tpm, wait_for, wait_until};
use serde::Deserialize;
use serde_json::{Map, Value};

/// Parent of the state directories. It is fixed because the log contains their paths.
const STATE_ROOT: &str = "/run/pollux-released";
/// After how many milliseconds the daemons are killed in their first starts.
const KILLED_AFTER_MS: [u64; 7] = [5, 15, 40, 90, 180, 350, 700];

/// `found.json`.
#[derive(Deserialize)]
struct OldReleaseExpectedState {
    /// SHA-256 of what is in each volume.
    sums: BTreeMap<String, String>,
    pools: Vec<Value>,
    volumes: Vec<Value>,
    vms: Vec<Value>,
    operations: Vec<Value>,
    /// Recorded only by later releases.
    #[serde(default)]
    snapshots: Vec<Value>,
    #[serde(default)]
    nodes: Vec<Value>,
    #[serde(default)]
    users: Vec<Value>,
    /// The key of each user.
    #[serde(default)]
    keys: BTreeMap<String, String>,
    /// The value in the TPM of VM `web`.
    in_tpm: Option<u32>,
    #[serde(flatten)]
    level_7: Option<level_7::Level7Objects>,
    #[serde(flatten)]
    level_8: Option<level_8::Level8Objects>,
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_cluster_of_0_1_0_opens_with_everything_it_had() {
    check_release("0.1.0");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_cluster_of_0_2_0_opens_with_everything_it_had() {
    check_release("0.2.0");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_cluster_of_0_3_0_opens_with_everything_it_had() {
    check_release("0.3.0");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_cluster_of_0_4_0_opens_with_everything_it_had() {
    check_release("0.4.0");
}

#[test]
fn a_cluster_of_0_5_0_opens_with_everything_it_had() {
    check_release("0.5.0");
}

#[test]
#[ignore = "downloads OpenTofu: deploy/test --all"]
fn a_terraform_state_of_0_4_0_plans_no_change() {
    let (cluster, _mounted) = unpack(&release_dir("0.4.0"));
    cluster.start_all();
    cluster.wait_all_alive();

    level_7::check_terraform_state(&cluster);
}

fn release_dir(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../releases").join(version)
}

fn check_release(version: &str) {
    let release = release_dir(version);
    let (cluster, _mounted) = unpack(&release);
    let text = fs::read_to_string(release.join("found.json")).expect("it is beside");
    let mut found: OldReleaseExpectedState = serde_json::from_str(&text).expect("what the tool writes");
    let _nfs = found.level_8.is_some().then(|| level_8::start_nfs(&cluster));

    // A format conversion at the first start may be interrupted at any point.
    for (round, after) in KILLED_AFTER_MS.into_iter().enumerate() {
        let node = cluster.nodes()[round % 3];
        cluster.launch(node);
        thread::sleep(Duration::from_millis(after));
        cluster.kill(node);
    }
    cluster.start_all();
    cluster.wait_all_alive();
    if let Some(objects) = &found.level_7 {
        objects.check_listings(&cluster);
        level_7::wait_for_secrets(&cluster);
        // Their servers do not exist, which is a problem in `cluster status`.
        objects.remove_channels(&cluster);
    }
    if let Some(objects) = &found.level_8 {
        objects.check_listings(&cluster, &mut found.pools);
    }
    // These are steps of the upgrade, which the changelog names.
    cluster.decide_guards();
    if found.level_7.is_some() {
        level_7::allow_repository_beside_pool(&cluster);
    }
    cluster.wait_healthy();
    wait_until("the cluster level to be set", || cluster.status("n1"), |status| status.level > 0);

    let same =
        |noun: &str, then: &[Value], fields: &str| assert_same_list(&cluster, &format!("{noun} list"), then, fields);
    same("pool", &found.pools, "place path state since");
    same(
        "volume",
        &found.volumes,
        "name size_bytes vm firmware created incomplete serial tags managed_by wanted_replicas",
    );
    let spec = "id name desired home memory_mib vcpus nics disks firmware kernel initrd append machine cpu autostart \
                created hotplug next placement protection uuid tpm secure_boot screen discs";
    same("vm", &found.vms, spec);
    same("op", &found.operations, "id kind vm from to result report");
    same("snapshot", &found.snapshots, "name vm volumes taken usable");
    same("node", &found.nodes, "id name address role labels rack");
    // A second host gets the CA key by itself, so only those that had it are compared.
    for node in found.nodes.iter().filter(|node| node["ca_key"] == true) {
        let now: Value = cluster.pollux("n2", &["node", "show", node["name"].as_str().expect("it has a name")]).json();
        assert_eq!(now["ca_key"], true, "{now}");
    }
    same("user", &found.users, "name role key_since tags networks single_sign_on");
    for (user, key) in &found.keys {
        check_sign_in(&cluster, user, key);
    }
    wait_for("every replica to be in sync", SETTLE, || {
        let volumes: Vec<Value> = cluster.run("n3", "volume list").try_json()?;
        let ready = volumes.iter().all(|volume| volume["health"] == "ready");
        if ready { Ok(()) } else { Err(format!("{volumes:?}")) }
    });

    // The VM that was running starts again and can migrate.
    let web = TestGuestClient::at(&cluster, "10.78.0.10".parse().expect("an address"));
    let boot = web.boot_id();
    cluster.migrate("n1", "n1");
    assert_eq!(web.boot_id(), boot);
    cluster.assert_no_guard_drops();
    if found.in_tpm.is_some() {
        assert_eq!(tpm::read(&web), found.in_tpm);
    }
    let _: Vm = cluster.run("n3", "vm stop web").json();

    for (volume, sum) in &found.sums {
        assert_eq!(&checksum(&cluster, volume), sum, "{volume} holds something else");
    }

    for (vm, line) in
        [("mail", "runs from its volume"), ("desk", "runs from its CD-ROM"), ("shared-old", "runs from NFS")]
    {
        if found.vms.iter().any(|known| known["name"] == vm) {
            let _: Vm = cluster.pollux("n1", &["vm", "start", vm, "--wait"]).json();
            cluster.wait_console_output("n1", vm, line);
        }
    }

    if found.level_7.is_some() {
        level_7::check_backups(&cluster, &found.sums["archive"]);
        level_7::check_images_and_recycle_bin(&cluster);
    }
}

/// Asserts that a command lists the same objects as `then`, with the same values in those `fields` that they had.
#[track_caller]
fn assert_same_list(cluster: &TestCluster, command: &str, then: &[Value], fields: &str) {
    let now: Vec<Value> = cluster.run("n2", command).json();
    if then.is_empty() {
        return;
    }

    let is_recorded = |field: &&str| then.iter().any(|object| object.get(field).is_some());
    let known: Vec<&str> = fields.split(' ').filter(is_recorded).collect();
    let now = select_fields(&now, &known);
    let then = select_fields(then, &known);

    assert!(now.keys().eq(then.keys()), "`{command}` lists {:?} in place of {:?}", now.keys(), then.keys());
    for (now, (name, then)) in now.into_values().zip(then) {
        let then = Value::from(then);
        assert_eq!(without_new_fields(&now.into(), &then), then, "{name} has changed in `{command}`");
    }
}

/// The SHA-256 of a volume's content.
fn checksum(cluster: &TestCluster, volume: &str) -> String {
    let to = Path::new(STATE_ROOT).join(format!("{volume}.raw"));
    let _: Value = cluster.pollux("n2", &["volume", "export", volume, "--to", &to.to_string_lossy()]).json();
    let sum = sha256(&to);
    fs::remove_file(&to).expect("it was written");
    sum
}

/// A key of the release opens the HTTPS port of each node, and still trusts its certificate.
fn check_sign_in(cluster: &TestCluster, user: &str, key: &str) {
    for node in cluster.nodes() {
        wait_for(&format!("{node} to accept the key of {user}"), SETTLE, || {
            let mut command = cluster.command(node, &["--cluster", "127.0.0.1", "vm", "list"]);
            let output = command.env("POLLUX_KEY", key).env_remove("POLLUX_SOCKET").output().expect("it starts");
            if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
        });
    }
}

/// Hosts on which the daemons of a release have run, and do not run now.
fn unpack(release: &Path) -> (TestCluster, Option<MountGuard>) {
    // Daemons started from this thread share these mounts, which disappear with the last of them.
    unshare(CloneFlags::CLONE_NEWNS).expect("root may do that");
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).expect("the same");
    let cluster = TestCluster::prepare(Path::new(STATE_ROOT), 3);
    let archive: PathBuf = release.join("state.tar.xz");
    assert_succeeds(Command::new("tar").arg("--extract").arg("--file").arg(&archive).args(["--directory", STATE_ROOT]));
    let image = Path::new(STATE_ROOT).join("n1/sharing.img");
    let mounted = image.exists().then(|| {
        let at = image.with_extension("");
        assert_succeeds(Command::new("mount").args(["-o", "loop"]).args([&image, &at]));
        MountGuard(at)
    });
    let guest = Path::new(STATE_ROOT).join("n1/guest");
    for (from, name) in [(&cluster.image().kernel, "vmlinuz"), (&cluster.image().initrd, "initrd.img")] {
        fs::copy(from, guest.join(name)).expect("the guest's kernel can be copied");
    }
    (cluster, mounted)
}

/// A mount in this thread's namespace, unmounted on drop.
struct MountGuard(PathBuf);

impl Drop for MountGuard {
    fn drop(&mut self) {
        // If the test has failed, that is already reported.
        let _ = umount(&self.0);
    }
}

/// These fields of each, by name.
fn select_fields(list: &[Value], fields: &[&str]) -> BTreeMap<String, Map<String, Value>> {
    let picked = list.iter().map(|object| {
        let named = ["place", "name", "id"].iter().find_map(|key| object[*key].as_str()).expect("it has a name");
        let picked = fields.iter().map(|field| ((*field).to_owned(), object[*field].clone()));
        (named.to_owned(), picked.collect())
    });
    picked.collect()
}

/// The value `now` without the fields that `then` lacks: a release may add some.
fn without_new_fields(now: &Value, then: &Value) -> Value {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            let known =
                now.iter().filter_map(|(key, now)| Some((key.clone(), without_new_fields(now, then.get(key)?))));
            known.collect::<Map<_, _>>().into()
        }
        (Value::Array(now), Value::Array(then)) if now.len() == then.len() => {
            now.iter().zip(then).map(|(now, then)| without_new_fields(now, then)).collect()
        }
        _ => now.clone(),
    }
}

fn sha256(path: &Path) -> String {
    let output = Command::new("sha256sum").arg(path).output().expect("coreutils are there");
    String::from_utf8_lossy(&output.stdout).split(' ').next().unwrap_or_default().to_owned()
}
