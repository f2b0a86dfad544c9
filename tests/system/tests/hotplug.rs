//! Hotplug of disks and NICs, across migrations and failovers.

use pollux_lab::CLIENT_ADDRESS;
use pollux_system_tests::{
    ADDRESS, COMMAND_TIMEOUT, Failpoint, FailpointGuard, TestCluster, TestGuestClient, exit, wait_for,
};
use serde_json::Value;

/// The guest's names for its disks and NICs.
fn list_devices(guest: &TestGuestClient) -> String {
    guest.shell("echo $(ls /sys/block | grep vd) $(ls /sys/class/net | grep eth)")
}

fn wait_devices(guest: &TestGuestClient, devices: &str) {
    wait_for("the guest to notice its devices", COMMAND_TIMEOUT, || match list_devices(guest) {
        now if now == devices => Ok(()),
        other => Err(other),
    });
}

/// Checks that eth1 sends and receives. It shares its network with eth0, so it must neither use eth0's address nor answer
/// for it: the client would cache eth1's MAC address, and lose the guest for up to a minute when that NIC is removed.
fn ping_from_second_nic(guest: &TestGuestClient) {
    const SECOND_ADDRESS: &str = "10.78.0.11";
    guest.shell("echo 1 > /proc/sys/net/ipv4/conf/eth1/arp_ignore");
    guest.shell(&format!("ip address replace {SECOND_ADDRESS}/32 dev eth1 && ip link set eth1 up"));
    guest.shell(&format!("arping -f -c 20 -I eth1 -s {SECOND_ADDRESS} {CLIENT_ADDRESS}"));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn disks_and_nics_are_hotplugged_and_removed() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    ["data", "logs"].iter().for_each(|name| cluster.create_volume(name, "16M", &["n1", "n2"]));
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot_id();
    assert_eq!(list_devices(&guest), "vda eth0");
    failed_hotplug_changes_nothing(&cluster, &guest);

    // Any node accepts the request.
    let volume: Value = cluster.run("n2", "volume attach logs --vm web").json();
    assert_eq!(volume["vm"], "web", "{volume}");
    let vm: Value = cluster.run("n3", "vm nic add web br0").json();
    let second = vm["nics"][1]["mac"].as_str().expect("an address");
    wait_devices(&guest, "vda vdb eth0 eth1");
    guest.shell("printf kept | dd of=/dev/vdb conv=notrunc,fsync 2>&1");
    ping_from_second_nic(&guest);
    let taken = cluster.run("n1", "volume attach logs --vm web");
    taken.assert_refused(exit::CONFLICT, &["VM web already has volume logs"]);

    // Hotplugged devices survive a migration.
    cluster.migrate("n1", "n2");
    assert_eq!(list_devices(&guest), "vda vdb eth0 eth1");
    assert_eq!(guest.shell("head -c 4 /dev/vdb"), "kept");
    ping_from_second_nic(&guest);

    let without: Value = cluster.pollux("n1", &["vm", "nic", "remove", "web", second]).json();
    assert_eq!(without["nics"], Value::from(vec![vm["nics"][0].clone()]));
    let _ = cluster.run("n1", "volume detach logs").code(exit::OK);
    wait_devices(&guest, "vda eth0");
    let _ = cluster.run("n3", "volume verify logs").code(exit::OK);
    assert_eq!(guest.boot_id(), boot, "it never stopped");

    // A detached volume can be attached again.
    let _ = cluster.run("n3", "volume attach logs --vm web").code(exit::OK);
    wait_devices(&guest, "vda vdb eth0");
    assert_eq!(guest.shell("head -c 4 /dev/vdb"), "kept");
    cluster.migrate("n2", "n1");
    assert_eq!(guest.shell("head -c 4 /dev/vdb"), "kept");
    ejected_disk_migrates_and_reattaches(&cluster, &guest);
    assert_eq!(guest.boot_id(), boot, "it never stopped");
}

fn failed_hotplug_changes_nothing(cluster: &TestCluster, guest: &TestGuestClient) {
    let nics = || {
        let vm: Value = cluster.run("n2", "vm show web").json();
        vm["nics"].as_array().map(Vec::len)
    };
    let refused = cluster.run("n2", "vm nic add web br7 --allow-unprotected");
    refused.assert_refused(exit::CONFLICT, &["was not added to VM web", "br7"]);
    assert_eq!((nics(), list_devices(guest).as_str()), (Some(1), "vda eth0"));
    let refused = cluster.run("n2", "vm nic remove web br7");
    refused.assert_refused(exit::NOT_FOUND, &["no NIC br7", "on br0"]);
}

/// It has volume data as vda, and logs, which came later, as vdb.
fn ejected_disk_migrates_and_reattaches(cluster: &TestCluster, guest: &TestGuestClient) {
    guest.shell("printf data | dd of=/dev/vda conv=notrunc,fsync 2>&1");
    let eject = "grep -q 0000:01:00 $slot/address && echo 0 > $slot/power";
    guest.shell(&format!("for slot in /sys/bus/pci/slots/*; do {eject}; done; true"));
    wait_devices(guest, "vdb eth0");
    cluster.migrate("n1", "n2");
    assert_eq!(list_devices(guest), "vdb eth0");
    let _ = cluster.run("n1", "volume detach data").code(exit::OK);
    let _ = cluster.run("n1", "volume attach data --vm web").code(exit::OK);
    wait_devices(guest, "vda vdb eth0");
    assert_eq!(guest.shell("head -c 4 /dev/vda"), "data");
    cluster.migrate("n2", "n1");
    assert_eq!(guest.shell("head -c 4 /dev/vda"), "data");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_vm_without_ports_gets_them_at_its_next_start() {
    let cluster = TestCluster::start(2);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--no-hotplug"]);
    let boot = guest.boot_id();
    let refused = cluster.run("n2", "vm nic add web br0");
    refused.assert_refused(exit::CONFLICT, &["pollux vm set web --hotplug yes"]);
    let vm: Value = cluster.run("n2", "vm set web --hotplug yes").json();
    assert_eq!((&vm["hotplug"], &vm["next"]["hotplug"]), (&Value::from(false), &Value::from(true)), "{vm}");
    let vm: Value = cluster.run("n2", "vm restart web").json();
    assert_eq!(vm["hotplug"], true, "{vm}");
    guest.wait_reboot(&boot, COMMAND_TIMEOUT);
    let _ = cluster.run("n2", "vm nic add web br0").code(exit::OK);
    wait_devices(&guest, "eth0 eth1");

    // A reboot from inside finds it as well.
    let boot = guest.boot_id();
    let _ = guest.run("(sleep 1; reboot -f) > /dev/null 2>&1 &", COMMAND_TIMEOUT);
    guest.wait_reboot(&boot, COMMAND_TIMEOUT);
    wait_devices(&guest, "eth0 eth1");
}

/// Boots a lockstep guest on n1 and n2 with volume `data`; `logs` stays unattached. Also returns the boot ID.
fn boot_in_lockstep(cluster: &TestCluster) -> (TestGuestClient, String) {
    cluster.add_pools();
    ["data", "logs"].iter().for_each(|name| cluster.create_volume(name, "16M", &["n1", "n2"]));
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot_id();
    cluster.enable_lockstep("n3");
    (guest, boot)
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn hotplug_in_lockstep_keeps_guest_protected() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_in_lockstep(&cluster);
    let unprotected = || cluster.run("n3", "vm show web").json::<Value>()["unprotected"]["total_ms"].clone();
    let before = unprotected();
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();
    cluster.create_volume("far", "16M", &["n1", "n3"]);
    let refused = cluster.run("n3", "volume attach far --vm web");
    refused.assert_refused(exit::CONFLICT, &["pollux volume replica add far n2:POOL"]);
    failed_hotplug_changes_nothing(&cluster, &guest);

    let _ = cluster.run("n3", "volume attach logs --vm web").code(exit::OK);
    let vm: Value = cluster.run("n3", "vm nic add web br0").json();
    // The trial load with the new NIC may still be running.
    let _ = cluster.run("n3", "vm failover web").code(exit::OK);
    wait_devices(&guest, "vda vdb eth0 eth1");
    guest.shell("printf twin | dd of=/dev/vdb conv=notrunc,fsync 2>&1");
    let second = vm["nics"][1]["mac"].as_str().expect("an address");
    let _ = cluster.pollux("n3", &["vm", "nic", "remove", "web", second]).code(exit::OK);
    let _ = cluster.run("n3", "volume detach data").code(exit::OK);
    let _ = cluster.run("n3", "vm nic add web br0").code(exit::OK);
    wait_devices(&guest, "vdb eth0 eth1");
    ping_from_second_nic(&guest);
    assert_eq!(unprotected(), before);

    cluster.kill("n2");
    cluster.wait_running_on("n1");
    assert_eq!((list_devices(&guest).as_str(), guest.shell("head -c 4 /dev/vdb").as_str()), ("vdb eth0 eth1", "twin"));
    ping_from_second_nic(&guest);
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_survives_owner_crash_during_disk_hotplug() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_in_lockstep(&cluster);
    let attach = &["volume", "attach", "logs", "--vm", "web"][..];
    let detach = &["volume", "detach", "logs"][..];
    // First the secondary has no standby; then its standby lacks a disk that the cluster state has.
    for (args, point) in [(attach, Failpoint::StepDown), (detach, Failpoint::Refitted)] {
        eprintln!("=== {args:?} at {point:?}");
        let (owner, second) = cluster.enable_lockstep("n3");
        let hold = FailpointGuard::arm(&cluster, if point == Failpoint::StepDown { &second } else { &owner }, point);
        let mut command = cluster.command("n3", args).spawn().expect("pollux starts");
        hold.wait_reached();
        cluster.kill(&owner);
        drop(hold);
        cluster.wait_running_on(&second);
        let _ = command.kill();
        command.wait().expect("it ends");
        assert_eq!((guest.boot_id(), list_devices(&guest).as_str()), (boot.clone(), "vda eth0"));
        cluster.start_node(&owner);
        cluster.wait_in_sync("n3", "data", &["n1", "n2"]);
        cluster.wait_in_sync("n3", "logs", &["n1", "n2"]);

        // The log has the disk, and the guest does not.
        cluster.enable_lockstep("n3");
        let _ = cluster.pollux("n3", detach).code(exit::OK);
        let _ = cluster.pollux("n3", attach).code(exit::OK);
        wait_devices(&guest, "vda vdb eth0");
    }
}

/// Negative control for safety rule 27.
#[test]
#[ignore = "slow: deploy/test --all"]
fn a_device_that_the_standby_lacks_ends_the_pair_and_not_the_guest() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_in_lockstep(&cluster);
    let _skips = FailpointGuard::arm(&cluster, "n1", Failpoint::SkipRefit);
    let _ = cluster.run("n3", "vm nic add web br0").code(exit::OK);
    wait_for("the trial to fail", COMMAND_TIMEOUT, || {
        let events = cluster.run("n3", "events").json::<Value>().to_string();
        if events.contains("could not load the guest") { Ok(()) } else { Err(events) }
    });
    cluster.enable_lockstep("n3");
    assert_eq!((list_devices(&guest).as_str(), guest.boot_id()), ("vda eth0 eth1", boot));
}
