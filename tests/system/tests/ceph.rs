//! The parts of shared pools that only Ceph has.

use pollux_system_tests::{TestCluster, exit};
use serde_json::Value;

use crate::shared_storage::{CEPH, Storage, add_command, assert_blocklisted, boot, check_guest, images, start};

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn user_is_replaced_while_a_guest_runs() {
    let (cluster, storage) = start(CEPH);
    let Storage::Ceph(ceph) = &storage else { unreachable!() };
    let (guest, boot) = boot(&cluster);

    ceph.run("ceph auth get-or-create client.next mon profile\trbd osd profile\trbd -o next.keyring").unwrap();
    let keyring = ceph.keyring().with_file_name("next.keyring");
    let set = format!("pool set shared --conf {} --keyring {}", ceph.conf().display(), keyring.display());
    let _: Value = cluster.run("n2", &set).json();
    cluster.restart_keeping_guests("n1");
    ceph.run("ceph auth rm client.pollux").unwrap();

    check_guest(&guest, &boot);
    // Those of the two fence tests.
    assert_blocklisted(&storage, 2);
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn pool_is_refused_unless_its_fence_holds() {
    let cluster = TestCluster::start(2);
    let storage = Storage::start(cluster.lab(), CEPH).unwrap();
    let Storage::Ceph(ceph) = &storage else { unreachable!() };
    let add = add_command(&storage);
    let refused = |line: &str, named: &[&str]| {
        let output = cluster.run("n1", line);
        assert!(named.iter().all(|text| output.err.contains(text)), "{}", output.err);
        assert_eq!(cluster.run("n1", "pool list").json::<Vec<Value>>().len(), 0);
    };

    refused(&add.replace("rbd://vms", "rbd://other"), &["rbd://other", "no such pool"]);
    ceph.cut_off(&["n2"]).unwrap();
    refused(&add, &["n2 cannot take an image", "no Ceph monitor responds"]);
    ceph.cut_off(&[]).unwrap();
    ceph.run("ceph auth get-or-create client.weak mon allow\tr osd profile\trbd -o weak.keyring").unwrap();
    refused(&add.replace("pollux.keyring", "weak.keyring"), &["may not", "profile rbd"]);
    assert_eq!(images(&storage), [""; 0]);

    let _ = cluster.run("n1", &add).code(exit::OK);
    cluster.run("n2", &add).assert_refused(exit::CONFLICT, &["shared"]);
    let key = ceph.run("ceph-authtool pollux.keyring --print-key -n client.pollux").unwrap();
    for node in cluster.nodes() {
        let found = cluster.host(node).exec(&["grep", "-rlF", "--", key.trim(), &cluster.dir(node).to_string_lossy()]);
        let found = found.unwrap().stdout;
        assert!(
            !found.is_empty() && found.lines().all(|file| file.contains("/secrets/")),
            "only those files have the key: {found}"
        );
    }
}
