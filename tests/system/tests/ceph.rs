//! The parts of shared pools that only Ceph has.

use pollux_system_tests::{TestCluster, exit, wait_true, wait_until};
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
    refused(&add.replace("rbd://vms", "rbd://vms/lab"), &["no such namespace"]);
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

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn image_that_cannot_be_deleted_is_reported_until_it_is_gone() {
    let (cluster, storage) = start(CEPH);
    let Storage::Ceph(ceph) = &storage else { unreachable!() };
    let _: Value = cluster.run("n1", "volume create data --size 4M --pool shared").json();
    let [image] = images(&storage).try_into().unwrap();
    ceph.run(&format!("rbd snap create --no-progress vms/{image}@foreign")).unwrap();

    let _ = cluster.run("n1", "volume delete data --now --yes").code(exit::OK);
    let why = || cluster.run("n2", "pool list").json::<Value>()[0]["why"].clone();
    wait_until("a warning", why, |why| {
        why.as_str().is_some_and(|why| why.contains(&image) && why.contains("snap purge"))
    });

    ceph.run(&format!("rbd snap purge --no-progress vms/{image}")).unwrap();
    wait_true("the image to be deleted", || images(&storage).is_empty());
    wait_until("the warning to end", why, Value::is_null);
}

#[test]
#[ignore = "needs Ceph: deploy/test --all"]
fn image_whose_data_is_in_a_forbidden_pool_is_not_adopted() {
    let (cluster, storage) = start(CEPH);
    let Storage::Ceph(ceph) = &storage else { unreachable!() };
    for line in ["ceph osd pool create data 1", "rbd pool init data", "rbd create --size 4M --data-pool data vms/old"] {
        ceph.run(line).unwrap();
    }
    let configuration = cluster.dir("n1").join("100.conf");
    std::fs::write(&configuration, "name: web\nmemory: 256\nvirtio0: pve:old,size=4M\n").unwrap();

    let refusal = cluster.run("n1", &format!("vm import {} --adopt pve=shared", configuration.display())).err;
    assert!(refusal.contains("may not read the image's data"), "{refusal}");
    assert_eq!(images(&storage), ["old"]);
}
