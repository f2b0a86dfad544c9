//! An imported disk whose size is not a multiple of the block size keeps its exact sector count on every node.

use std::{
    fs::{self, File},
    io::Write as _,
    process::{Command, Stdio},
};

use pollux_system_tests::{ADDRESS, TestCluster};
use serde_json::Value;

const SECTORS: u64 = 16 * 2048 + 3;

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_disk_keeps_its_size_to_the_sector() {
    let cluster = TestCluster::start(3);
    let dir = cluster.dir("n1");
    ["n1", "n2"].iter().for_each(|node| cluster.add_pool(node, "disks"));
    let image = dir.join("odd.img");
    File::create(&image).and_then(|file| file.set_len(SECTORS * 512)).expect("a file can be made");
    let mut table = Command::new("sfdisk").arg("-q").arg(&image).stdin(Stdio::piped()).spawn().expect("fdisk is there");
    table.stdin.take().expect("a pipe").write_all(b"label: gpt\n").expect("it listens");
    assert!(table.wait().expect("it ends").success());
    let from = image.to_string_lossy();
    let args = ["volume", "import", "odd", "--from", &from, "--pool", "n1:disks", "--pool", "n2:disks"];
    let _: Value = cluster.pollux("n1", &args).json();

    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "odd"]);
    assert_eq!(guest.shell("cat /sys/block/vda/size"), SECTORS.to_string());
    let last = SECTORS - 40;
    guest.shell(&format!("printf twins | dd of=/dev/vda bs=512 seek={last} conv=notrunc,fsync 2>&1"));
    cluster.migrate("n1", "n2");
    assert_eq!(guest.shell(&format!("dd if=/dev/vda bs=512 skip={last} count=1 2>/dev/null | head -c 5")), "twins");

    cluster.shut_down_vm("n1");
    cluster.assert_replicas_equal("n1", "odd");
    let volume: Value = cluster.run("n1", "volume show odd").json();
    assert_eq!(volume["size_bytes"], SECTORS * 512);
    for name in ["back.raw", "back.qcow2"] {
        let to = dir.join(name);
        let _: Value = cluster.pollux("n1", &["volume", "export", "odd", "--to", &to.to_string_lossy()]).json();
    }
    let same = Command::new("qemu-img").args(["compare", "back.raw", "back.qcow2"]).current_dir(&dir).output();
    // qemu-img warns if the sizes differ.
    assert!(same.as_ref().is_ok_and(|same| same.status.success() && same.stderr.is_empty()), "{same:?}");
    assert_eq!(fs::metadata(dir.join("back.raw")).expect("it was made").len(), SECTORS * 512);
    // sfdisk expects the backup GPT in the last sector.
    let checked = Command::new("sfdisk").arg("--verify").arg(dir.join("back.raw")).output().expect("fdisk is there");
    let output = String::from_utf8_lossy(&checked.stdout);
    assert!(checked.status.success() && output.contains("No errors"), "{checked:?}");
}
