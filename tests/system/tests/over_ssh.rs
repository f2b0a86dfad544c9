//! The procedures of docs/upgrades.md and docs/hosts.md that need OpenSSH. Each node's `sshd` listens in its own network
//! namespace. Only `systemctl` is a stand-in: it has this test restart the node.

use std::{
    env,
    fs::{self, File},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command},
    time::Duration,
};

use pollux_lab::CLIENT_ADDRESS;
use pollux_system_tests::{ADDRESS, TestCluster, Vm, assert_succeeds, wait_for, wait_until};
use serde_json::Value;
use tempfile::TempDir;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(300);

/// A process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A cluster whose hosts accept root's key.
struct SshCluster {
    _servers: Vec<Process>,
    cluster: TestCluster,
    dir: TempDir,
}

/// The result of one `cluster upgrade`.
#[derive(Debug)]
struct Upgrade {
    /// `None`: the reboot of its own host ended it.
    code: Option<i32>,
    output: String,
    /// The hosts on which the command ran, sorted.
    upgraded: Vec<String>,
}

fn write_script(path: &Path, script: &str) {
    fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// The directory into which `deploy/tool` has unpacked the server.
fn sshd_root() -> PathBuf {
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/tool")).arg("sshd").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let sshd = PathBuf::from(String::from_utf8(output.stdout).unwrap().trim());
    sshd.ancestors().nth(3).unwrap().to_owned()
}

impl SshCluster {
    fn start() -> Self {
        let cluster = TestCluster::start(3);
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().display();
        for key in ["host", "user"] {
            assert_succeeds(
                Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(temp.path().join(key)),
            );
        }
        let host_key = fs::read_to_string(temp.path().join("host.pub")).unwrap();
        fs::write(temp.path().join("known"), format!("* {host_key}")).unwrap();
        fs::write(temp.path().join("passwd"), format!("root:*:0:0::{dir}:/bin/sh\nsshd:*:65534:65534::/:/bin/false\n"))
            .unwrap();
        fs::create_dir(temp.path().join("bin")).unwrap();
        write_script(&temp.path().join("bin/ssh"), &format!(r#"exec /usr/bin/ssh -F {dir}/ssh_config "$@""#));
        // A restart returns when the daemon is back. A reboot ends the connection.
        let systemctl = format!(
            r#"request={dir}/$1-$NODE
            [ ! -e {dir}/refuse-$NODE ] || exit 1
            touch $request
            [ $1 != reboot ] || kill -KILL $SSH_SESSION
            while [ $1 = restart ] && [ -e $request ]; do sleep 0.1; done"#
        );
        write_script(&temp.path().join("bin/systemctl"), &systemctl);

        let mut client = format!("IdentityFile {dir}/user\nUserKnownHostsFile {dir}/known\nUser root\n");
        let mut servers = Vec::new();
        for (node, number) in NODES.into_iter().zip(1..) {
            let address = format!("10.77.0.{number}");
            client += &format!("Host {node}\nHostName {address}\n");
            servers.push(Self::start_sshd(&cluster, temp.path(), node, &address));
        }
        fs::write(temp.path().join("ssh_config"), client).unwrap();
        for node in NODES {
            let login = || cluster.host("n1").exec(&[&format!("{dir}/bin/ssh"), node, "true"]).unwrap();
            wait_until("a login", login, |output| output.code == Some(0));
        }
        Self { _servers: servers, cluster, dir: temp }
    }

    fn start_sshd(cluster: &TestCluster, dir: &Path, node: &str, address: &str) -> Process {
        let dir = dir.display();
        let root = sshd_root();
        let root = root.display();
        let programs = cluster.program().parent().unwrap().display();
        let socket = cluster.host(node).socket().unwrap();
        let socket = socket.display();
        let config = format!(
            r#"ListenAddress {address}
            HostKey {dir}/host
            AuthorizedKeysFile {dir}/user.pub
            StrictModes no
            PidFile none
            SetEnv NODE={node} PATH={dir}/bin:{programs}:/usr/bin:/bin
            ForceCommand SSH_SESSION=$PPID exec sh -c "$SSH_ORIGINAL_COMMAND"
            "#
        );
        fs::write(format!("{dir}/sshd-{node}"), config).unwrap();

        // Its users and its directory in /run exist only in its mount namespace.
        let script = format!(
            "mount --bind {dir}/passwd /etc/passwd
            mkdir {dir}/run-{node} {dir}/run-{node}/sshd {dir}/run-{node}/pollux-lab {dir}/run-{node}/pollux
            ln -s {socket} {dir}/run-{node}/pollux/api.sock
            mount --rbind /run/pollux-lab {dir}/run-{node}/pollux-lab
            mount --rbind {dir}/run-{node} /run
            LD_LIBRARY_PATH={root}/usr/lib/x86_64-linux-gnu exec {root}/usr/sbin/sshd -D -e -f {dir}/sshd-{node}"
        );
        Process(cluster.host(node).command(&["unshare", "--mount", "sh", "-ec", &script]).spawn().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A `PATH` with this cluster's `ssh` and `pollux`.
    fn search_path(&self) -> String {
        let programs = self.cluster.program().parent().unwrap().display();
        format!("{}:{programs}:{}", self.path("bin").display(), env::var("PATH").unwrap())
    }

    /// Runs `cluster upgrade` on n1, and does what it asks of systemd.
    fn upgrade(&self, flags: &[&str]) -> Upgrade {
        fs::write(self.path("upgraded"), "").unwrap();
        let run = format!("echo $NODE >> {}", self.path("upgraded").display());
        let args = ["cluster", "upgrade", "--via", "n1,n2,n3", "--timeout", "2m", "--run", &run];
        let mut command = self.cluster.command("n1", &[&args, flags].concat());
        let output = File::create(self.path("output")).unwrap();
        command.env("PATH", self.search_path()).env("XDG_STATE_HOME", self.path("state"));
        let mut process = Process(command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap());

        let output = || fs::read_to_string(self.path("output")).unwrap();
        let status = wait_for("the upgrade to end", UPGRADE_TIMEOUT, || {
            NODES.iter().for_each(|node| self.serve_systemctl(node, &mut process));
            process.0.try_wait().unwrap().ok_or_else(output)
        });
        let mut upgraded: Vec<String> =
            fs::read_to_string(self.path("upgraded")).unwrap().lines().map(str::to_owned).collect();
        upgraded.sort();
        Upgrade { code: status.code(), output: output(), upgraded }
    }

    fn serve_systemctl(&self, node: &str, upgrade: &mut Process) {
        if fs::remove_file(self.path(&format!("reboot-{node}"))).is_ok() {
            if node == "n1" {
                upgrade.0.kill().unwrap();
            }
            self.cluster.stop(node);
            self.cluster.start_node(node);
        }
        let restart = self.path(&format!("restart-{node}"));
        if restart.exists() {
            self.cluster.restart_keeping_guests(node);
            fs::remove_file(restart).unwrap();
        }
    }
}

#[test]
#[ignore = "downloads sshd: deploy/test --all"]
fn every_upgrade_reaches_all_hosts_while_the_guest_runs() {
    let hosts = SshCluster::start();
    let cluster = &hosts.cluster;
    let (guest, boot) = cluster.boot_vm("n2");

    let in_place = hosts.upgrade(&[]);
    assert!(in_place.code == Some(0) && in_place.upgraded == NODES, "{in_place:?}");

    // A run that fails at its last step continues there.
    fs::write(hosts.path("refuse-n1"), "").unwrap();
    let failed = hosts.upgrade(&["--reboot"]);
    assert!(failed.code == Some(7) && failed.upgraded == NODES, "{failed:?}");
    fs::remove_file(hosts.path("refuse-n1")).unwrap();
    let continued = hosts.upgrade(&["--reboot"]);
    assert!(continued.code.is_none() && continued.upgraded == ["n1"], "{continued:?}");
    assert!(continued.output.contains("pollux node undrain n1"), "{continued:?}");

    // The next upgrade has the same command, and the operator has even forgotten to undrain n1.
    cluster.wait_healthy();
    let next = hosts.upgrade(&["--reboot"]);
    assert!(next.code.is_none() && next.upgraded == NODES, "{next:?}");

    cluster.wait_healthy();
    let _: Value = cluster.run("n1", "node undrain n1").json();
    let _: Value = cluster.run("n1", "cluster balance").json();
    assert_eq!(guest.boot_id(), boot);
}

#[test]
#[ignore = "downloads sshd: deploy/test --all"]
fn upgrade_that_would_stop_a_vm_is_refused_before_it_begins() {
    let hosts = SshCluster::start();
    let cluster = &hosts.cluster;
    cluster.add_pools();
    cluster.create_volume("data", "16M", &["n3"]);
    let guest = cluster.create_vm("web", "n2", ADDRESS, &["--volume", "data"]);
    guest.boot_id();
    let assert_refused = |flags: &[&str], reason: &str| {
        for dry_run in [&["--dry-run"][..], &[]] {
            let refused = hosts.upgrade(&[flags, dry_run].concat());
            assert!(refused.code == Some(4) && refused.upgraded.is_empty(), "{refused:?}");
            assert!(refused.output.contains(reason), "{refused:?}");
        }
    };

    assert_refused(&["--reboot"], "a reboot of n3 would stop");
    let accepted = hosts.upgrade(&["--reboot", "--interrupt", "web", "--dry-run"]);
    assert!(accepted.code == Some(0) && accepted.output.contains("volume data is in sync on n3 only"), "{accepted:?}");

    let _: Vm = cluster.run("n1", "vm place web --only-on n2").json();
    assert_refused(&["--drain"], "n2 cannot be drained: VM web");
}

#[test]
#[ignore = "downloads sshd: deploy/test --all"]
fn monthly_exercise_passes_from_outside_the_cluster() {
    let hosts = SshCluster::start();
    let cluster = &hosts.cluster;
    let outside = cluster.host("lan");
    assert_succeeds(&mut outside.command(&["ip", "route", "add", "10.77.0.0/24", "dev", "lan0"]));
    for node in NODES {
        let client = CLIENT_ADDRESS.to_string();
        assert_succeeds(&mut cluster.host(node).command(&["ip", "route", "add", &client, "dev", "br0"]));
    }
    let (guest, boot) = cluster.boot_vm("n1");
    let _: Vm = cluster.run("n1", "vm protect web restart").json();
    cluster.wait_healthy();

    // The manual's commands, with this VM's address. Only systemd would undo a `kill`, which `real_host` tests.
    let (_, section) = include_str!("../../../docs/hosts.md").split_once("## A monthly exercise").unwrap();
    let commands = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh")).unwrap();
    let commands = commands.replace("192.0.2.20:22", &format!("{ADDRESS}:7000")).replace(r#""kill""#, r#""cut""#);
    let mut shell = outside.command(&["sh", "-ec", &commands]);
    let output = shell.env("PATH", hosts.search_path()).current_dir(hosts.dir.path()).output().unwrap();

    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains("web restarts on") && report.contains("PASS"), "{output:?}");
    assert_ne!(guest.boot_id(), boot);
    assert!(cluster.run("n2", "chaos list").json::<Value>()["permission"].is_null());
}
