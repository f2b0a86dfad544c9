//! `vm create --image` rejects input that would lock everyone out of the new VM, before creating anything.

use std::fs;

use serde_json::Value;

use crate::harness::{CliOutput, SSH_KEY, TestCluster};

/// `vm create web` from a small image, with these options. In them, `DIR` is the directory of `files`.
fn create(cluster: &TestCluster, files: &[(&str, &str)], words: &str) -> CliOutput {
    let dir = cluster.dir();
    fs::write(dir.join("image"), vec![0x5a_u8; 1 << 20]).unwrap();
    files.iter().for_each(|(name, text)| fs::write(dir.join(name), text).unwrap());
    let words = format!("vm create web --image DIR/image --format raw --no-start {words}");
    cluster.run(&words.replace("DIR", &dir.display().to_string()))
}

#[test]
fn bad_key_or_hostname_creates_nothing() {
    let cluster = TestCluster::with_pool();
    let known_hosts = format!("web.example.com {SSH_KEY}");
    let files = [
        ("cut.pub", &SSH_KEY[..60]),
        ("known_hosts", known_hosts.as_str()),
        ("id.pub", SSH_KEY),
        ("users", "#cloud-config\nusers: [{name: bob}]\n"),
        ("broken", "#cloud-config\nusers: [\n"),
    ];
    for (words, expected) in [
        ("--ssh-key DIR/cut.pub", ["cut.pub: line 1", "cut off"]),
        ("--ssh-key DIR/id.pub --ssh-key DIR/known_hosts", ["known_hosts: line 1", "holds host keys"]),
        ("--ssh-key DIR/id.pub --cloud-init DIR/users", ["users: the key", "- default"]),
        ("--ssh-key DIR/id.pub --cloud-init DIR/broken", ["broken: it is", "not valid YAML"]),
        ("--ssh-key DIR/id.pub --hostname my..server", ["my..server", "such as web-1"]),
    ] {
        create(&cluster, &files, words).failed(2, &expected);
    }
    assert!(cluster.run("volume list -o json").success().json::<Vec<Value>>().is_empty());

    let created = create(&cluster, &files, "--ssh-key DIR/id.pub --hostname my_server.example.").success();
    assert!(!created.err.contains("nobody") && !created.err.contains("--ssh-key"), "{created:?}");
}

#[test]
fn vm_without_key_is_created_with_warning() {
    let cluster = TestCluster::with_pool();
    let created = create(&cluster, &[], "").success();
    assert!(created.err.contains("nobody can log in (see --ssh-key)"), "{created:?}");
}

#[test]
fn unusable_keys_are_skipped_and_reported() {
    let cluster = TestCluster::with_pool();
    let keys = format!("web.example.com {SSH_KEY}{SSH_KEY}{}\n", &SSH_KEY[..60]);
    let created = create(&cluster, &[("keys", &keys)], "--ssh-key DIR/keys").success();
    for expected in ["keys: line 1 is skipped: ", "keys: line 3 is skipped: "] {
        assert!(created.err.contains(expected), "{created:?}");
    }
    assert!(!created.err.contains("line 2") && !created.err.contains("nobody can log in"), "{created:?}");
}
