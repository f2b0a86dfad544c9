//! Linux guests under KVM, whose vCPUs, clock and page tables differ from those of TCG.

use std::{collections::BTreeSet, fs, time::Duration};

use pollux_system_tests::{
    ADDRESS, OperationResultJson, SETTLE, TestCluster, TestGuestClient, exit, guest_image, on_numa_host, tpm,
    under_kvm, wait_until,
};
use serde_json::Value;

use crate::daemon_crash;

/// On an emulated host with a core of its own, the boot takes up to 90 s, 70 of them in the firmware.
const UEFI_BOOT_TIMEOUT: Duration = Duration::from_secs(180);

/// Waits until KVM maps the guest's working set in huge pages.
fn wait_huge(cluster: &TestCluster, guest: &TestGuestClient, node: &str) {
    let huge_pages = || {
        // KVM maps only what the guest touches.
        guest.check_memory();
        cluster.kvm_statistic(node, "pages_2m")
    };
    wait_until("KVM to map huge pages", huge_pages, |pages| *pages >= 4);
}

/// Waits until the guest's clock has the lag that it had at first.
fn wait_clock(guest: &TestGuestClient, lag_ms: i64) {
    wait_until("the guest's clock to catch up", || guest.clock_lag_ms() - lag_ms, |lost| lost.abs() < 250);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_guest_migrates_and_has_huge_pages() {
    under_kvm(|| {
        let cluster = TestCluster::start(2);
        let (guest, boot) = cluster.boot_vm("n1");
        let cpu =
            guest.shell("grep -m 1 flags /proc/cpuinfo; cat /sys/devices/system/clocksource/*/available_clocksource");
        assert!(["smep", "kvm-clock"].iter().all(|word| cpu.contains(word)), "{cpu}");
        guest.request("FILL 8 random");
        guest.request("DIRTY 8 1");
        wait_huge(&cluster, &guest, "n1");

        cluster.migrate("n1", "n2");

        assert_eq!(guest.boot_id(), boot);
        wait_huge(&cluster, &guest, "n2");
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_guest_in_lockstep_survives_failovers() {
    under_kvm(|| {
        // As the package sets it. The other tests cover an untouched host.
        let setting = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";
        if std::env::var_os("POLLUX_EMULATED_HOST").is_some() {
            std::fs::write(setting, "advise").unwrap();
        }
        let cluster = TestCluster::start(3);
        cluster.add_pools();
        cluster.create_volume("data", "16M", &["n1", "n2"]);
        let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data", "--vcpus", "2"]);
        let boot = guest.boot_id();
        let lag_ms = guest.clock_lag_ms();
        guest.request("FILL 8 random");
        guest.request("DIRTY 8 1");
        guest.start_disk_workload(256, 20);
        wait_huge(&cluster, &guest, "n1");

        assert_eq!(cluster.enable_lockstep("n3"), ("n1".to_owned(), "n2".to_owned()));
        assert_eq!(cluster.kvm_statistic("n1", "pages_2m"), 0, "writes are tracked in small pages");
        let monitor = cluster.monitor(&guest);
        monitor.wait_first_acks();
        cluster.verify_secondary("n3");
        let _ = cluster.run("n3", "vm failover web --test").code(exit::OK);
        cluster.verify_secondary("n3");
        cluster.kill("n2");
        cluster.wait_running_on("n1");

        guest.check_memory();
        guest.check_disk();
        monitor.finish().assert_nothing_lost(&boot);
        wait_clock(&guest, lag_ms);
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_guest_survives_snapshot_throttle_and_reboot() {
    under_kvm(|| {
        let cluster = TestCluster::start(2);
        let _pools = ["n1", "n2"].map(|node| cluster.reflink_pool(node));
        cluster.create_volume_in("small", "data", "16M", &["n1", "n2"]);
        let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
        let boot = guest.boot_id();
        let lag_ms = guest.clock_lag_ms();
        assert!(lag_ms.abs() < 1500, "it booted {lag_ms} ms behind the host");
        guest.start_disk_workload(256, 20);
        assert_eq!(cluster.run("n2", "snapshot create web monday").json::<Value>()["usable"], true);

        guest.request("FILL 16 random");
        guest.request("DIRTY 16 4000");
        let migration =
            cluster.run("n2", "vm migrate web --to n2 --bandwidth 10MB --allow-throttle --max-blackout 600ms");
        let report = migration.code(exit::OK).value::<OperationResultJson>().report.unwrap();
        assert!(report.throttle_percent > 0, "it would not have converged otherwise: {report:?}");
        guest.request("DIRTY 16 1");
        wait_clock(&guest, lag_ms);

        guest.check_memory();
        guest.check_disk();
        assert_eq!(guest.boot_id(), boot);
        guest.send("REBOOT");
        guest.wait_reboot(&boot, SETTLE);
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_uefi_guest_survives_daemon_restart_and_migration() {
    under_kvm(|| {
        let cluster = TestCluster::start(2);
        cluster.add_pools();
        let disk = cluster.dir("n1").join("uefi.img");
        guest_image::uefi_disk(&disk, &format!("{} pollux.ip={ADDRESS}/24", guest_image::KERNEL_OPTIONS));
        cluster.import("root", &disk, &["n1", "n2"]);
        let _: Value = cluster.run("n1", "vm create web --node n1 --nic br0 --volume root --firmware uefi").json();
        let guest = TestGuestClient::at(&cluster, ADDRESS);
        let boot = guest.hello_within(UEFI_BOOT_TIMEOUT).boot;
        let lag_ms = guest.clock_lag_ms();
        guest.request("FILL 8 random");

        cluster.restart_keeping_guests("n1");
        wait_clock(&guest, lag_ms);
        wait_huge(&cluster, &guest, "n1");
        cluster.migrate("n1", "n2");

        guest.check_memory();
        assert_eq!(guest.boot_id(), boot);
        assert!(guest.shell("ls /sys/firmware/efi/efivars").contains("BootOrder"));
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_guest_survives_daemon_crashes() {
    under_kvm(|| {
        let (cluster, guest, boot) = daemon_crash::start_with_writing_guest(&["n1", "n2"]);
        let lag_ms = guest.clock_lag_ms();
        for _ in 0..2 {
            daemon_crash::assert_survives(&cluster, &guest, &boot, || daemon_crash::crash_and_restart(&cluster, "n1"));
            wait_clock(&guest, lag_ms);
        }

        cluster.enable_lockstep("n3");
        daemon_crash::assert_survives(&cluster, &guest, &boot, || daemon_crash::crash_and_restart_all(&cluster));
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_guest_survives_a_kill_and_a_hang_under_systemd() {
    pollux_system_tests::check_systemd_unit();
}

/// Linux does not use Hyper-V's timers under KVM, but its machine has their memory blocks.
#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_guest_with_hyper_v_and_tpm_fails_over() {
    under_kvm(|| {
        let cluster = TestCluster::start(3);
        cluster.add_pools();
        cluster.create_volume("data", "16M", &["n1", "n2"]);
        let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data", "--tpm", "--no-start"]);
        for line in ["vm set web --windows yes", "vm start web --wait"] {
            let _: Value = cluster.run("n1", line).json();
        }
        let boot = guest.boot_id();
        cluster.enable_lockstep("n3");
        tpm::define(&guest);
        tpm::write(&guest, 7);

        cluster.kill("n1");

        cluster.wait_running_on("n2");
        assert_eq!((guest.boot_id(), tpm::read(&guest)), (boot, Some(7)));
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_guest_grows_migrates_and_fails_over() {
    under_kvm(super::large_guests::grow_migrate_and_fail_over);
}

/// The CPUs on which the threads of a node's QEMU may run, and the policy of its guest's memory.
fn numa_placement(cluster: &TestCluster, node: &str) -> (BTreeSet<String>, String) {
    let process = format!("/proc/{}", cluster.qemu_pid(node));
    let mut cpus = BTreeSet::new();
    for thread in fs::read_dir(format!("{process}/task")).unwrap().flatten() {
        // A thread may have ended meanwhile.
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        let field_of = |field| status.lines().find_map(|line| line.strip_prefix(field)).map(str::trim);
        // KVM's own workers belong to the kernel.
        if field_of("Name:").is_some_and(|name| !name.starts_with("kvm-")) {
            cpus.extend(field_of("Cpus_allowed_list:").map(str::to_owned));
        }
    }
    let maps = fs::read_to_string(format!("{process}/numa_maps")).unwrap();
    let memory = maps.lines().find(|line| line.contains("memfd:") && line.contains("web")).expect("it maps the memory");
    (cpus, memory.split(' ').nth(1).unwrap().to_owned())
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kvm_guest_keeps_to_one_numa_node() {
    on_numa_host(|| {
        let cluster = TestCluster::start(2);
        let on_node = |node: u8| (BTreeSet::from([node.to_string()]), format!("prefer:{node}"));
        cluster.add_pools();
        // These guests boot nothing.
        for name in ["first", "web"] {
            cluster.create_volume(name, "1M", &["n1", "n2"]);
            let _: Value =
                cluster.run("n1", &format!("vm create {name} --memory 64M --node n1 --volume {name} --wait")).json();
        }
        let _ = cluster.run("n1", "vm stop first --force").code(exit::OK);
        let placed = numa_placement(&cluster, "n1");
        assert!([on_node(0), on_node(1)].contains(&placed), "{placed:?}");

        // A new guest would get the other node, as the first one did.
        cluster.restart_keeping_guests("n1");
        cluster.wait_running_on("n1");
        assert_eq!(numa_placement(&cluster, "n1"), placed);

        cluster.migrate("n1", "n2");
        let migrated = numa_placement(&cluster, "n2");
        assert!([on_node(0), on_node(1)].contains(&migrated) && migrated != placed, "{migrated:?}");

        cluster.restart_with("n1", &["--numa", "off"]);
        // The restart may yet take its replica out of sync.
        cluster.migrate_with("n2", "n1", &["--remote-storage"]);
        assert_eq!(numa_placement(&cluster, "n1"), (BTreeSet::from(["0-1".to_owned()]), "default".to_owned()));
    });
}
