//! An imported disk whose size is not a multiple of the block size keeps its exact sector count on every node.

use std::{
    fs::{self, File},
    io::Write as _,
    net::Ipv4Addr,
    process::{Command, Stdio},
    time::Duration,
};

use pollux_system_tests::TestCluster;
use serde_json::Value;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
const SECTORS: u64 = 16 * 2048 + 3;
/// Longest time for a command in the guest.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_disk_keeps_its_size_to_the_sector() {
    let cluster = TestCluster::start(3);
    let dir = cluster.host("n1").dir().expect("a node has a directory").to_owned();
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
    let run = |command: &str| {
        let ran = guest.run(command, COMMAND_TIMEOUT);
        assert_eq!(ran.code, 0, "{command}: {}", ran.output);
        ran.output.trim().to_owned()
    };
    assert_eq!(run("cat /sys/block/vda/size"), SECTORS.to_string());
    let last = SECTORS - 40;
    run(&format!("printf twins | dd of=/dev/vda bs=512 seek={last} conv=notrunc,fsync 2>&1"));
    cluster.migrate("n1", "n2");
    assert_eq!(run(&format!("dd if=/dev/vda bs=512 skip={last} count=1 2>/dev/null | head -c 5")), "twins");

    cluster.shut_down_vm("n1");
    cluster.assert_replicas_equal("n1", "odd");
    let volume: Value = cluster.pollux("n1", &["volume", "show", "odd"]).json();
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
