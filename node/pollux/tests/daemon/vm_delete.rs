//! Deleting a VM, alone and with its volumes.

use pollux_api::ErrorKind;

use crate::harness::TestCluster;

#[test]
fn volumes_flag_deletes_vm_and_volumes() {
    let cluster = TestCluster::with_pool();
    for volume in ["root", "data"] {
        cluster.run(&format!("volume create {volume} --size 1M --pool n1:fast")).success();
    }
    cluster.run("vm create web --volume root --firmware uefi --wait").success();
    cluster.run("vm delete web --volumes --yes").failed(4, &["pollux vm stop web"]);
    cluster.run("vm stop web --force").success();
    cluster.run("vm delete web --volumes").failed(2, &["root, web-firmware", "--yes"]);

    // A volume attached after the user's confirmation is not deleted.
    let client = cluster.client("n1");
    let seen = ["root".to_owned()];
    let refused = cluster
        .block_on(client.delete_vm_with("web", &pollux_api::DeleteVm { volumes: Some(seen.join(",")), now: false }))
        .unwrap_err();
    assert!(refused.kind == ErrorKind::Conflict && refused.message.contains("web-firmware"), "{refused:?}");
    assert_eq!(cluster.names("volume list"), ["data", "root", "web-firmware"]);

    cluster.run("vm delete web --volumes --yes").success();
    assert_eq!(cluster.names("volume list"), ["data"]);
    assert!(cluster.block_on(client.vms()).unwrap().is_empty());
}

#[test]
fn remaining_volumes_are_listed_with_delete_commands() {
    let cluster = TestCluster::with_pool();
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    cluster.run("vm create db --volume data --no-start").success();
    let output = cluster.run("vm delete db").success();
    assert!(output.out.contains("VM db is deleted") && output.out.contains("pollux volume delete data"), "{output:?}");
    assert_eq!(cluster.names("volume list"), ["data"]);
}
