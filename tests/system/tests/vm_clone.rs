//! `vm clone`, with and without a file system that shares data.

use std::{fs, process::Command};

use pollux_system_tests::{SETTLE, TestCluster, exit, guest_image, wait_for};
use serde_json::{Value, json};

const BLOCKS: u32 = 512;

fn names(cluster: &TestCluster, noun: &str) -> Vec<String> {
    let all: Vec<Value> = cluster.run("n1", &format!("{noun} list")).json();
    all.iter().map(|object| object["name"].as_str().unwrap().to_owned()).collect()
}

fn content(cluster: &TestCluster, volume: &str) -> Vec<u8> {
    let path = cluster.dir("n1").join(format!("{volume}.raw"));
    let _ = cluster.run("n1", &format!("volume export {volume} --to {}", path.display())).code(exit::OK);
    fs::read(path).unwrap()
}

fn places(cluster: &TestCluster, volume: &str) -> Vec<String> {
    cluster.volume("n1", volume).replicas.into_iter().map(|replica| replica.place).collect()
}

/// The number of the disk workload's writes in a volume, which must show one moment.
fn writes_in(cluster: &TestCluster, volume: &str) -> u64 {
    content(cluster, volume);
    let mut check = Command::new(guest_image::repository().join("deploy/guest/out/pollux-guest"));
    check.arg("--check-image").arg(cluster.dir("n1").join(format!("{volume}.raw"))).arg(BLOCKS.to_string());
    let report = String::from_utf8(check.output().unwrap().stdout).unwrap();
    let numbers = report.strip_prefix("OK ").unwrap_or_else(|| panic!("{report}")).split_whitespace();
    numbers.map(|number| number.parse::<u64>().unwrap()).sum()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn clone_of_a_writing_guest_shows_one_moment() {
    let cluster = TestCluster::start(2);
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    guest.start_disk_workload(BLOCKS, 200);

    // The request goes to the node that does not run the VM. `--pool` forces a copy on any file system.
    for name in ["first", "second"] {
        guest.wait_disk_progress(SETTLE);
        let before = guest.flush_disk();
        let job: Value = cluster.run("n2", &format!("vm clone web {name} --pool n2:fast")).json();
        let after = guest.flush_disk();

        let volume = format!("{name}-data");
        assert_eq!((&job["node"], places(&cluster, &volume)), (&json!("n1"), vec!["n2:fast".to_owned()]));
        let writes = writes_in(&cluster, &volume);
        assert!((before..=after).contains(&writes), "{writes} writes, not {before} to {after}");
    }
    assert_eq!(guest.boot_id(), boot);
    guest.check_disk();
}

#[test]
fn stopped_vm_is_cloned_on_any_file_system() {
    let cluster = TestCluster::start(2);
    cluster.add_pools();
    let pool = cluster.reflink_pool("n1");
    let image = cluster.dir("n1").join("disk.img");
    let data: Vec<u8> = (0..5 << 20).map(|offset: u32| (offset % 251) as u8).collect();
    fs::write(&image, &data).unwrap();

    // Only one of the second VM's replicas could share data, so it is copied.
    for (name, pools) in [("shared", "--pool n1:small"), ("mixed", "--pool n1:small --pool n2:fast")] {
        let create = format!(
            "vm create {name} --image {} --format raw {pools} --nic br0 --no-start --no-cloud-init",
            image.display()
        );
        let original: Value = cluster.run("n1", &create).json();
        let twin = format!("{name}-2");
        let job: Value = cluster.run("n2", &format!("vm clone {name} {twin}")).json();
        assert_eq!(job["written_bytes"] == 0, name == "shared", "{job}");

        let clone: Value = cluster.run("n2", &format!("vm show {twin}")).json();
        assert_ne!(clone["nics"][0]["mac"], original["nics"][0]["mac"]);
        assert_eq!(clone["disks"][0]["serial"], original["disks"][0]["serial"]);
        assert_eq!(places(&cluster, &twin), places(&cluster, name));
        assert!(content(&cluster, &twin) == data);
    }
    assert_eq!(cluster.run("n1", "snapshot list").json::<Value>(), json!([]));

    cluster.run("n1", "vm clone mixed shared").assert_refused(exit::CONFLICT, &["shared already exists"]);
    cluster.run("n1", "vm clone mixed other --pool n2:none").assert_refused(exit::NOT_FOUND, &["none"]);
    assert_eq!(names(&cluster, "volume"), ["mixed", "mixed-2", "shared", "shared-2"]);
    drop(cluster);
    pool.wait_detached();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn interrupted_clone_leaves_nothing_and_starts_over_after_a_restart() {
    let cluster = TestCluster::start(2);
    let (guest, _) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    guest.shell("dd if=/dev/urandom of=/dev/vda bs=1M count=48 iflag=fullblock conv=fsync");
    cluster.restart_with("n1", &["--bulk-bandwidth", "8MB"]);
    cluster.wait_running_on("n1");
    let begin_copy = || {
        let job: Value = cluster.run("n2", "vm clone web twin --pool n2:fast --detach").json();
        let (client, runtime) = cluster.api("n2");
        wait_for("the copy to begin", SETTLE, || {
            let job = runtime.block_on(client.node_transfer("n1", &job["id"].to_string())).unwrap();
            if job.written_bytes > 0 { Ok(()) } else { Err(format!("{job:?}")) }
        });
    };
    let wait_names = |noun: &str, expected: &[&str]| {
        wait_for(noun, SETTLE, || {
            Some(names(&cluster, noun))
                .filter(|found| found != expected)
                .map_or(Ok(()), |found| Err(format!("{found:?}")))
        });
    };

    begin_copy();
    wait_for("the status to list the clone", SETTLE, || {
        let status: Value = cluster.run("n2", "cluster status").try_json()?;
        if status["transfers"][0]["original"] == "web" { Ok(()) } else { Err(status.to_string()) }
    });
    let second = cluster.run("n2", "vm clone web third --pool n2:fast");
    second.assert_refused(exit::FAILED, &["being backed up, restored, cloned or migrated"]);
    let _ = cluster.run("n2", "vm stop web --force").code(exit::OK);
    wait_names("volume", &["data"]);

    begin_copy();
    let _ = cluster.run("n2", "vm start web").code(exit::OK);
    wait_names("volume", &["data"]);
    let events = cluster.run("n2", "events").json::<Value>().to_string();
    assert!(events.contains("the VM was started meanwhile"), "{events}");
    let _ = cluster.run("n2", "vm stop web --force").code(exit::OK);

    begin_copy();
    cluster.restart("n1");
    wait_names("vm", &["twin", "web"]);
    assert!(content(&cluster, "twin-data") == content(&cluster, "data"));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn clone_avoids_a_dead_host_and_keeps_its_redundancy() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    cluster.create_volume("data", "4M", &["n2", "n3"]);
    let _ = cluster.run("n1", "vm create web --volume data --node n3 --no-start").code(exit::OK);
    cluster.kill("n3");
    wait_for("n3 to be down", SETTLE, || {
        let status: Value = cluster.run("n1", "cluster status").try_json()?;
        if status["nodes"][2]["health"] == "down" { Ok(()) } else { Err(status.to_string()) }
    });

    let _ = cluster.run("n1", "vm clone web twin").code(exit::OK);

    assert_eq!(places(&cluster, "twin-data"), ["n2:fast", "n1:fast"]);
    assert_eq!(cluster.run("n1", "vm show twin").json::<Value>()["home"], "n1");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn clone_of_several_disks_stops_before_the_pool_is_full() {
    let cluster = TestCluster::start(1);
    cluster.add_pools();
    let pool = cluster.small_pool("n1", 96 << 20);
    let image = cluster.dir("n1").join("disk.img");
    // Either disk would fit.
    fs::write(&image, vec![0x5a; 52 << 20]).unwrap();
    for name in ["one", "two"] {
        let import = format!("volume import {name} --from {} --format raw --pool n1:fast", image.display());
        let _ = cluster.run("n1", &import).code(exit::OK);
    }
    let _ = cluster.run("n1", "vm create web --volume one --volume two --no-start").code(exit::OK);

    let refused = cluster.run("n1", "vm clone web twin --pool n1:small");

    refused.assert_refused(exit::FAILED, &["does not fit into pool"]);
    assert_eq!(names(&cluster, "volume"), ["one", "two"]);
    drop(cluster);
    pool.wait_detached();
}
