//! Disks return to a moment, and are copied as they were then, while their VM runs on.

use std::{fs, net::Ipv4Addr, time::Duration};

use pollux_system_tests::{
    World,
    cli::{Answer, exit},
};
use serde_json::Value;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
/// Longest time for a command in the guest.
const SOON: Duration = Duration::from_secs(20);

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_vm_returns_to_a_snapshot_and_is_cloned() {
    let world = World::start(2);
    let pools = ["n1", "n2"].map(|node| world.sharing_pool(node));
    ["data", "logs"].iter().for_each(|name| world.make_volume_in("small", name, "16M", &["n1", "n2"]));
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "data", "--volume", "logs"]);
    let write = |word: &str| {
        let both =
            format!("for disk in vda vdb; do printf {word} | dd of=/dev/$disk bs=512 conv=notrunc,fsync 2>&1; done");
        let ran = guest.run(&both, SOON);
        assert_eq!(ran.code, 0, "{}", ran.output);
    };
    let holds = |word: &str| {
        let read = guest.run("head -c 5 /dev/vda; head -c 5 /dev/vdb", SOON).output;
        assert_eq!(read.trim(), word.repeat(2));
    };
    // The VMs have one address by turns, and a network card each.
    let boots = || {
        let forgotten = world.host("lan").exec(&["ip", "neighbour", "flush", "all"]);
        assert_eq!(forgotten.expect("`ip` can be run").code, Some(0));
        guest.boot()
    };
    let boot = guest.boot();
    write("first");
    let taken: Value = world.pollux("n2", &["snapshot", "create", "web", "monday"]).json();
    assert_eq!(
        (taken["usable"].as_bool(), taken["volumes"].as_array().map(Vec::len)),
        (Some(true), Some(2)),
        "{taken}"
    );
    assert_eq!(taken["volumes"][0]["places"].as_array().map(Vec::len), Some(2), "both replicas were copied: {taken}");
    write("later");
    assert_eq!(guest.boot(), boot, "it only stood still");
    world.pollux("n2", &["snapshot", "create", "web", "monday"]).refused(exit::CONFLICT, &["data@monday"]);

    // A volume is no snapshot, and a snapshot no disk.
    let volumes: Value = world.pollux("n1", &["volume", "list"]).json();
    assert_eq!(volumes.as_array().map(Vec::len), Some(2), "{volumes}");
    world.pollux("n1", &["volume", "delete", "data", "--yes"]).refused(exit::CONFLICT, &["web"]);

    let alone: Value = world.pollux("n1", &["snapshot", "clone", "data", "monday", "--volume", "--to", "alone"]).json();
    assert_eq!(
        (&alone["vm"], &alone["volumes"]),
        (&Value::Null, &serde_json::json!(["alone"])),
        "its VM runs, and is not cloned"
    );
    let back = ["snapshot", "rollback", "web", "monday", "--yes"];
    world.pollux("n1", &back).refused(exit::CONFLICT, &["web runs"]);
    let cloned: Value = world.pollux("n1", &["snapshot", "clone", "web", "monday", "--to", "copy"]).json();
    assert_eq!(cloned["volumes"], serde_json::json!(["copy-data", "copy-logs"]));
    let _: Value = world.pollux("n1", &["vm", "stop", "web", "--force"]).json();
    world.pollux("n1", &["volume", "attach", "data@monday", "--vm", "web"]).refused(exit::CONFLICT, &["data@monday"]);
    let _: Value = world.pollux("n1", &["vm", "start", "copy", "--wait"]).json();
    boots();
    holds("first");
    assert_eq!(guest.run("cat /sys/block/vdb/serial", SOON).output.trim(), "volume-2", "as in the original");
    write("other");
    let _: Value = world.pollux("n1", &["vm", "stop", "copy", "--force"]).json();

    let _: Value = world.pollux("n1", &back).json();
    let _: Value = world.pollux("n1", &["vm", "start", "web", "--wait"]).json();
    boots();
    holds("first");
    let equal: Value = world.pollux("n1", &["volume", "verify", "data"]).json();
    assert_eq!(equal["result"], "equal", "{equal}");

    let _: Value = world.pollux("n1", &["snapshot", "delete", "web", "monday", "--yes"]).json();
    let again = ["snapshot", "clone", "web", "monday", "--to", "again"];
    world.pollux("n1", &again).refused(exit::NOT_FOUND, &["monday"]);
    drop(world);
    pools.iter().for_each(|pool| pool.is_gone());
}

#[test]
fn the_guest_of_a_cloned_cloud_image_learns_that_it_is_another() {
    let world = World::start(2);
    let pool = world.sharing_pool("n1");
    let dir = world.host("n1").dir().expect("a node has a directory").to_owned();
    let (image, config) = (dir.join("cloud.img"), dir.join("user-data"));
    fs::write(&image, vec![0x5a_u8; 4 << 20]).expect("it can be written");
    fs::write(&config, "#cloud-config\nruncmd: [format-the-data]\nusers: [default]\n").expect("it can be written");
    let (image, config) = (image.to_string_lossy().into_owned(), config.to_string_lossy().into_owned());
    let from = ["--image", image.as_str(), "--format", "raw", "--pool", "n1:small", "--cloud-init", config.as_str()];
    let create = [&["vm", "create", "web", "--nic", "br0", "--no-start"][..], &from].concat();
    let _: Value = world.pollux("n1", &create).json();
    let clone = |snapshot: &str, name: &str, more: &[&str]| {
        let cloned: Value =
            world.pollux("n1", &[&["snapshot", "clone", "web", snapshot, "--to", name][..], more].concat()).json();
        assert_eq!(cloned["own_identity"], true, "{cloned}");
        let to = dir.join(name);
        let (seed, path) = (format!("{name}-seed"), to.to_string_lossy().into_owned());
        let _: Value = world.pollux("n1", &["volume", "export", &seed, "--to", &path]).json();
        (cloned, String::from_utf8_lossy(&fs::read(&to).expect("it was written")).into_owned())
    };

    // Nobody has carried out its instructions yet.
    let _: Value = world.pollux("n1", &["snapshot", "create", "web", "clean"]).json();
    let (cloned, told) = clone("clean", "copy", &[]);
    assert_eq!(cloned["left_out"], serde_json::json!([]), "{cloned}");
    let copy: Value = world.pollux("n1", &["vm", "show", "copy"]).json();
    let card = format!(r#""macaddress":{}"#, copy["nics"][0]["mac"]);
    let own = [r#""instance-id":"copy-"#, r#""local-hostname":"copy""#, r#""dhcp-identifier":"mac""#, &card];
    for part in own.into_iter().chain(["runcmd: [format-the-data]", "users: [default]"]) {
        assert!(told.contains(part), "{part} is missing");
    }

    // Now somebody may have.
    let _: Value = world.pollux("n1", &["vm", "start", "web", "--wait"]).json();
    let _: Value = world.pollux("n1", &["vm", "stop", "web", "--force"]).json();
    let _: Value = world.pollux("n1", &["snapshot", "create", "web", "used"]).json();
    let (cloned, told) = clone("used", "second", &[]);
    assert_eq!(cloned["left_out"], serde_json::json!(["runcmd"]), "{cloned}");
    assert!(told.contains("users: [default]") && !told.contains("format-the-data"), "its data would be gone");
    let (_, told) = clone("used", "third", &["--with-cloud-init"]);
    assert!(told.contains("format-the-data"));
    drop(world);
    pool.is_gone();
}

#[test]
fn backups_hold_only_what_changed_and_make_the_volume_again() {
    let world = World::start(2);
    let dir = world.host("n1").dir().expect("a node has a directory").to_owned();
    let pools = ["n1", "n2"].map(|node| world.sharing_pool(node));
    world.make_volume_in("small", "data", "16M", &["n1", "n2"]);
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "data"]);
    let write = |word: &str, place: u32| {
        let ran =
            guest.run(&format!("printf {word} | dd of=/dev/vda bs=1M seek={place} conv=notrunc,fsync 2>&1"), SOON);
        assert_eq!(ran.code, 0, "{}", ran.output);
    };
    let snapshot = |name: &str| drop(world.pollux("n1", &["snapshot", "create", "web", name]).json::<Value>());
    let export = |volume: &str, more: &[&str], file: &str| {
        let path = dir.join(file);
        let words = [&["volume", "export", volume, "--to", path.to_str().expect("UTF-8")], more].concat();
        (world.pollux("n1", &words), path.to_str().expect("UTF-8").to_owned())
    };
    let bytes =
        |(done, path): (Answer, String)| (done.json::<Value>()["written_bytes"].as_u64().expect("a number"), path);
    write("first", 0);
    write("second", 5);
    snapshot("mon");
    let (_, monday) = bytes(export("data@mon", &[], "mon.qcow2"));
    write("other", 5);
    snapshot("tue");
    let (tuesday_bytes, tuesday) = bytes(export("data@tue", &["--since", "mon"], "tue.qcow2"));
    assert_eq!(tuesday_bytes, 64 << 10, "one cluster has changed");
    write("third", 9);
    snapshot("wed");
    let (_, wednesday) = bytes(export("data@wed", &["--since", "data@tue"], "wed.qcow2"));

    export("data@wed", &["--since", "sun"], "sun.qcow2").0.refused(exit::NOT_FOUND, &["data", "sun"]);
    export("data@wed", &["--since", "wed"], "same.qcow2").0.refused(exit::USAGE, &["data@wed"]);
    export("data@wed", &["--since", "tue"], "wed.raw").0.refused(exit::USAGE, &["qcow2"]);

    let import = |name: &str, from: &str, changes: &[&str]| {
        let mut words = vec!["volume", "import", name, "--from", from, "--pool", "n1:small", "--pool", "n2:small"];
        changes.iter().for_each(|file| words.extend(["--changes", file]));
        world.pollux("n1", &words)
    };
    import("back", &tuesday, &[]).refused(exit::USAGE, &["data@mon", "--changes"]);
    import("back", &monday, &[&wednesday, &tuesday]).refused(exit::USAGE, &["does not follow"]);
    import("back", &monday, &[&wednesday]).refused(exit::FAILED, &["data@tue"]);
    import("back", &monday, &[&monday]).refused(exit::USAGE, &["--since"]);
    let _: Value = import("back", &monday, &[&tuesday, &wednesday]).json();

    // Byte by byte what the snapshot holds.
    let (_, restored) = bytes(export("back", &[], "back.raw"));
    let (_, original) = bytes(export("data@wed", &[], "wed-whole.raw"));
    let content = [restored, original].map(|path| std::fs::read(path).expect("it can be read"));
    assert!(content[0] == content[1] && content[0][9 << 20..].starts_with(b"third"));

    // What was grown is smaller again after a rollback, and its end cannot be among the changes.
    let _: Value = world.pollux("n1", &["vm", "stop", "web", "--force"]).json();
    let _: Value = world.pollux("n1", &["volume", "grow", "data", "--size", "32M"]).json();
    snapshot("thu");
    let _: Value = world.pollux("n1", &["snapshot", "rollback", "web", "wed", "--yes"]).json();
    export("data", &["--since", "thu"], "fri.qcow2").0.refused(exit::CONFLICT, &["data@thu is larger"]);
    drop(world);
    pools.iter().for_each(|pool| pool.is_gone());
}

#[test]
fn where_files_cannot_share_their_data_there_are_no_snapshots() {
    let world = World::start(1);
    let pool = world.small_pool("n1", 64 << 20);
    world.make_volume_in("small", "plain", "16M", &["n1"]);
    let take = ["snapshot", "create", "--volume", "plain"];
    world.pollux("n1", &take).refused(exit::CONFLICT, &["plain", "n1:small", "ext4"]);
    drop(world);
    pool.is_gone();
}
