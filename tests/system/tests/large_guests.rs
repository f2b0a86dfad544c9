//! Resource limits, hot-add, many disks, the random number generator and the VM generation ID.

use std::{fs, time::Instant};

use pollux_system_tests::{ADDRESS, TestCluster, TestGuestClient, exit, wait_until};
use serde_json::{Value, json};

/// The time that the guest takes for 60 direct reads, in milliseconds.
fn read_ms(guest: &TestGuestClient, disk: &str) -> u128 {
    let began = Instant::now();
    guest.shell(&format!("dd if=/dev/{disk} of=/dev/null bs=4096 count=60 iflag=direct 2>&1"));
    began.elapsed().as_millis()
}

fn limited_frames(cluster: &TestCluster, node: &str) -> bool {
    let metrics = String::from_utf8(cluster.command(node, &["metrics"]).output().unwrap().stdout).unwrap();
    metrics.lines().any(|line| line.contains(r#"outcome="limited""#) && !line.ends_with(" 0"))
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn limits_apply_at_once_and_follow_the_vm() {
    let cluster = TestCluster::start(2);
    let pollux = |line: &str| cluster.run("n1", line);
    cluster.add_pools();
    ["data", "more"].iter().for_each(|name| cluster.create_volume(name, "8M", &["n1", "n2"]));
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot_id();
    pollux("vm set web --iops 3").assert_refused(exit::USAGE, &["iops", "give 10 to"]);

    let vm: Value = pollux("vm set web --iops 20 --net-bandwidth 1Mbit --cpu-weight 50").json();
    assert_eq!(
        (&vm["limits"], &vm["next"]),
        (&json!({ "iops": 20, "net_bytes_per_s": 125_000, "cpu_weight": 50 }), &Value::Null)
    );
    // A limit sets a minimum duration, however fast the machine is.
    wait_until("the IOPS limit", || read_ms(&guest, "vda"), |ms| *ms > 2_500);
    let limit_wait_us = || {
        read_ms(&guest, "vda");
        pollux("top").json::<Value>()["usage"]["vms"]["web"]["limit_wait_us"].as_u64()
    };
    wait_until("the wait for the limit to show", limit_wait_us, |us| *us > Some(20_000));

    cluster.migrate("n1", "n2");
    let _: Value = pollux("volume attach more --vm web").json();
    wait_until("the second disk", || guest.shell("ls /sys/block"), |disks| disks.contains("vdb"));
    assert!(read_ms(&guest, "vda") > 2_500 && read_ms(&guest, "vdb") > 2_500);
    assert!(!limited_frames(&cluster, "n2"));
    guest.request("FLOOD udp 10.78.0.254:7002 1400 1");
    wait_until("frames to be dropped", || limited_frames(&cluster, "n2"), |dropped| *dropped);

    let vm: Value = pollux("vm set web --iops none --net-bandwidth none").json();
    assert_eq!(vm["limits"], json!({ "cpu_weight": 50 }));
    wait_until("the limit to end", || read_ms(&guest, "vda"), |ms| *ms < 2_500);
    assert_eq!(guest.boot_id(), boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_vm_with_many_disks_boots_hotplugs_and_migrates() {
    let cluster = TestCluster::start(2);
    let pollux = |line: &str| cluster.run("n1", line);
    cluster.add_pools();
    (1..=17).for_each(|number| cluster.create_volume(&format!("d{number}"), "1M", &["n1", "n2"]));
    let names: Vec<String> = (1..=15).map(|number| format!("d{number}")).collect();
    let flags: Vec<&str> = names.iter().flat_map(|name| ["--volume", name]).collect();
    let guest = cluster.create_vm("web", "n1", ADDRESS, &flags);
    let disks = || guest.shell("ls -d /sys/block/vd*").split_whitespace().count();
    let boot = guest.boot_id();
    assert_eq!(disks(), 15);

    let _: Value = pollux("volume attach d16 --vm web").json();
    wait_until("the guest to see it", disks, |count| *count == 16);
    pollux("volume attach d17 --vm web").assert_refused(exit::CONFLICT, &["all of its 16 disk ports are in use"]);
    guest.shell("echo last | dd of=/dev/vdp conv=fsync 2>&1");
    cluster.migrate("n1", "n2");
    assert_eq!(guest.shell("dd if=/dev/vdp count=1 iflag=direct 2> /dev/null | head -c 4"), "last");

    for line in ["vm stop web --force", "volume attach d17 --vm web", "vm start web --wait"] {
        let _: Value = pollux(line).json();
    }
    assert_ne!(guest.boot_id(), boot);
    assert_eq!(disks(), 17);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn qemu_may_open_the_eventfds_of_many_disks_with_many_queues() {
    let cluster = TestCluster::start(1);
    // As under KVM.
    cluster.restart_with("n1", &["--ioeventfd", "on"]);
    cluster.wait_healthy();
    cluster.add_pools();
    let names: Vec<String> = (1..=24).map(|number| format!("d{number}")).collect();
    names.iter().for_each(|name| cluster.create_volume(name, "1M", &["n1"]));
    let mut flags: Vec<&str> = names.iter().flat_map(|name| ["--volume", name]).collect();
    flags.extend(["--max-vcpus", "64", "--memory", "512M"]);

    let guest = cluster.create_vm("web", "n1", ADDRESS, &flags);

    let read = guest.shell("for disk in /dev/vd*; do dd if=$disk count=1 iflag=direct 2> /dev/null; done | wc -c");
    assert_eq!(read.trim(), (24 * 512).to_string());
    let files = fs::read_dir(format!("/proc/{}/fd", cluster.qemu_pid("n1"))).unwrap().count();
    assert!(files > 24 * 64, "{files} open files");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn nested_virtualisation_needs_a_request_and_rules_out_live_migration_and_lockstep() {
    let cluster = TestCluster::start(3);
    let pollux = |line: &str| cluster.run("n3", line);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--cpu", "max,-la57"]);
    let has_svm = || guest.shell("grep -m 1 flags /proc/cpuinfo").split_whitespace().any(|flag| flag == "svm");
    guest.boot_id();
    assert!(!has_svm());

    for line in ["vm stop web --force", "vm set web --cpu max,-la57,+svm", "vm start web --wait"] {
        let _: Value = pollux(line).json();
    }
    guest.boot_id();
    assert!(has_svm());

    pollux("vm migrate web --to n2").assert_refused(exit::CONFLICT, &["nested virtualisation"]);
    pollux("vm protect web lockstep").assert_refused(exit::USAGE, &["nested virtualisation"]);
    for line in ["vm stop web --force", "vm migrate web --to n2"] {
        let _: Value = pollux(line).json();
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn generation_id_changes_with_a_rollback_and_never_in_a_failover() {
    let cluster = TestCluster::start(3);
    let pollux = |line: &str| cluster.run("n3", line).json::<Value>();
    let _pools = ["n1", "n2"].map(|node| cluster.reflink_pool(node));
    cluster.create_volume_in("small", "data", "8M", &["n1", "n2"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let in_qemu = |node| {
        let arguments = fs::read_to_string(format!("/proc/{}/cmdline", cluster.qemu_pid(node))).unwrap();
        arguments.split('\0').find_map(|argument| argument.strip_prefix("vmgenid,guid=")).unwrap().to_owned()
    };
    let boot = guest.boot_id();
    let first = in_qemu("n1");
    assert_eq!(pollux("vm show web")["generation_id"], first);
    assert!(guest.shell("cat /sys/bus/acpi/devices/*/modalias").contains("VM_GEN_COUNTER"));
    assert_eq!(guest.shell("head -c 64 /dev/hwrng | wc -c"), "64");
    pollux("snapshot create web monday");

    // Each load writes the ID into guest memory.
    cluster.enable_lockstep("n3");
    for owner in ["n2", "n1"] {
        pollux("vm failover web --test");
        cluster.verify_secondary("n3");
        assert_eq!(cluster.vm("n3", "web").owner(), owner);
    }
    pollux("vm protect web none");
    cluster.wait_settled("n3");
    assert_eq!((guest.boot_id(), in_qemu("n1")), (boot, first.clone()));

    for (lines, is_same) in
        [(&["vm stop web --force"][..], true), (&["vm stop web --force", "snapshot rollback web monday --yes"], false)]
    {
        lines.iter().for_each(|line| drop(pollux(line)));
        pollux("vm start web --wait");
        assert_eq!(in_qemu("n1") == first, is_same, "after {lines:?}");
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn vcpus_and_memory_grow_and_survive_migration_and_failover() {
    grow_migrate_and_fail_over();
}

pub(crate) fn grow_migrate_and_fail_over() {
    let cluster = TestCluster::start(3);
    let pollux = |line: &str| cluster.run("n1", line);
    cluster.add_pools();
    for volume in ["data", "more"] {
        cluster.create_volume(volume, "8M", &["n1", "n2"]);
    }
    let guest =
        cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data", "--max-vcpus", "3", "--max-memory", "1G"]);
    let boot = guest.boot_id();
    let grow = |vcpus: usize, memory_mib: usize, fill_mib: u32| {
        let _: Value = pollux(&format!("vm grow web --vcpus {vcpus} --memory {memory_mib}M")).json();
        let online = "for file in /sys/devices/system/*/*/online; do echo 1 > $file; done 2> /dev/null";
        let size =
            || guest.shell(&format!("{online}; nproc; awk '/MemTotal/ {{ print int($2 / 1024) }}' /proc/meminfo"));
        wait_until("the guest to bring them online", size, |size| {
            let numbers: Vec<usize> = size.split_whitespace().flat_map(str::parse).collect();
            numbers.len() == 2 && numbers[0] == vcpus && numbers[1] > memory_mib - 120
        });
        // More than the guest had before.
        guest.request(&format!("FILL {fill_mib} text"));
        guest.request(&format!("DIRTY {fill_mib} 4"));
    };
    pollux("vm grow web --memory 300M").assert_refused(exit::USAGE, &["in steps of 128 MiB"]);

    grow(2, 352, 140);
    let _: Value = pollux("volume attach more --vm web").json();
    cluster.migrate("n1", "n2");
    guest.check_memory();

    cluster.enable_lockstep("n1");
    grow(3, 480, 250);
    cluster.verify_secondary("n1");
    let _: Value = pollux("vm failover web --test").json();
    guest.check_memory();
    assert_eq!((guest.boot_id(), guest.shell("nproc")), (boot, "3".to_owned()));
}
