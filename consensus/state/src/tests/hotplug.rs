//! Hotplug of disks and NICs, proposed by the VM's owner.

use super::{lockstep_pairs::disable_successors, *};
use crate::feature_level::QUEUED_ATTACH_CHECK_SINCE;

const EXTRA: VolumeId = VolumeId(2);
const EXTRA_DISK: HotpluggableDevice = HotpluggableDevice::Disk(EXTRA);

/// Web runs on n1 at generation 1, with ports, the volume `data` and one NIC. The volume `extra` is unattached.
fn fixture() -> ClusterStateFixture {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.add_volume("extra", &[P1]);
    let spec = VmSpec { disks: [AttachedDisk::data(DATA)].into(), ports: Some(Box::default()), ..spec("web") };
    cluster.run_vm(spec.assign_ports(), N1);
    cluster
}

fn plug(device: HotpluggableDevice) -> Command {
    VmCommand::Plug { vm: WEB, expect: Generation(1), incarnation: FIRST_RUN, device }.into()
}

fn unplug(device: HotpluggableDevice) -> Command {
    VmCommand::Unplug { vm: WEB, expect: Generation(1), incarnation: FIRST_RUN, device }.into()
}

fn extra(cluster: &ClusterStateFixture) -> &Volume {
    &cluster.state.volumes[&EXTRA]
}

pub(super) fn test_nic(last: u8) -> Nic {
    Nic::new(MacAddr([2, 0, 0, 0, 0, last]), "lan1".to_string(), 1500)
}

/// The numbers of volumes, or the last bytes of addresses, each with its port.
type PortAssignments = Vec<(u64, u8)>;

fn ports(cluster: &ClusterStateFixture) -> (PortAssignments, PortAssignments) {
    let ports = cluster.web().spec.ports.clone().expect("it has ports");
    let disks = ports.disks.into_iter().map(|(volume, port)| (volume.0, port)).collect();
    (disks, ports.nics.into_iter().map(|(mac, port)| (mac.0[5].into(), port)).collect())
}

#[test]
fn disk_hotplug_adds_and_removes() {
    let mut cluster = fixture();
    let before = extra(&cluster).generation;
    let ApplyOutcome::NewGeneration(generation) = cluster.accept(N1, plug(EXTRA_DISK)) else { panic!("owned") };
    assert_eq!(generation, before.next(), "the previous writer is fenced");
    assert_eq!(extra(&cluster).attached_vm, Some(WEB));
    assert_eq!(cluster.last_event(), "VM web now has volume extra");
    assert_eq!(ports(&cluster).0, [(1, 0), (2, 1)]);
    cluster.refuse(N1, plug(EXTRA_DISK));

    cluster.accept(N1, unplug(EXTRA_DISK));
    assert_eq!((extra(&cluster).attached_vm, ports(&cluster).0), (None, [(1, 0)].into()));
    assert_eq!(cluster.last_event(), "VM web no longer has volume extra");
    cluster.refuse(N1, unplug(EXTRA_DISK));
}

#[test]
fn a_running_vm_gets_no_more_ports() {
    let mut cluster = fixture();
    for number in 1..crate::limits::DISKS_PER_PORT_GROUP {
        let volume = cluster.add_volume(&format!("v{number}"), &[P1]);
        cluster.accept(N1, plug(HotpluggableDevice::Disk(volume)));
    }
    cluster.refuse_with(N1, plug(EXTRA_DISK), "all of its 8 disk ports are in use");
}

#[test]
fn queued_migration_refuses_source_only_volume() {
    let waiting = |level| {
        let mut cluster = fixture();
        cluster.state.level = level;
        let op = cluster.begin(N2, migrate_with_data(1, R1, 1));
        assert!(cluster.state.operations[&op].is_queued());
        (cluster, op)
    };
    let (mut cluster, op) = waiting(LEVEL);
    let refusal = cluster.refuse(N1, plug(EXTRA_DISK)).to_string();
    assert!(refusal.contains("would stay behind on n1") && refusal.contains(&op.to_string()), "{refusal}");
    let there = cluster.add_volume("there", &[P1, P3]);
    cluster.accept(N1, plug(HotpluggableDevice::Disk(there)));
    cluster.accept(N2, Command::Cancel { op });
    cluster.accept(N1, plug(EXTRA_DISK));

    // Members of an older version would have given it to the VM.
    let (mut cluster, _) = waiting(QUEUED_ATTACH_CHECK_SINCE - 1);
    cluster.accept(N1, plug(EXTRA_DISK));
}

#[test]
fn nic_keeps_its_port_when_another_is_removed() {
    let mut cluster = fixture();
    let first = cluster.web().spec.nics[0].clone();
    for last in [1, 2] {
        cluster.accept(N1, plug(HotpluggableDevice::Nic(test_nic(last))));
    }
    cluster.refuse_with(N1, plug(HotpluggableDevice::Nic(test_nic(2))), "already has NIC 02:00:00:00:00:02");
    cluster.accept(N1, unplug(HotpluggableDevice::Nic(test_nic(1))));
    let port_of_first = (first.mac.0[5].into(), 0);
    assert!(ports(&cluster).1.contains(&(2, 2)), "guests name NICs after their slot");
    // The next one takes the freed port, and no NIC changes port at the next start.
    cluster.accept(N1, plug(HotpluggableDevice::Nic(test_nic(3))));
    assert!([port_of_first, (2, 2), (3, 1)].iter().all(|port| ports(&cluster).1.contains(port)));
}

#[test]
fn pending_spec_gets_hotplugged_devices() {
    let mut cluster = fixture();
    let change = VmSpecChange { memory_mib: Some(1024), ..VmSpecChange::default() };
    cluster.accept(N2, VmCommand::ChangeVm { vm: WEB, change });
    cluster.accept(N1, plug(EXTRA_DISK));
    cluster.accept(N1, plug(HotpluggableDevice::Nic(test_nic(1))));
    let next = cluster.web().next_spec.clone().expect("the memory waits");
    assert_eq!((next.memory_mib, next.disks.len(), next.nics.len()), (1024, 2, 2));
    assert_eq!(cluster.web().spec.memory_mib, 512);
}

#[test]
fn hotplug_needs_the_owner_and_no_migration() {
    let mut cluster = fixture();
    assert!(matches!(cluster.refuse(N2, plug(EXTRA_DISK)), Refusal::NotPermitted { .. }));
    let late = |expect, incarnation| VmCommand::Plug { vm: WEB, expect, incarnation, device: EXTRA_DISK };
    cluster.refuse(N1, late(Generation(0), FIRST_RUN));
    assert!(matches!(cluster.refuse(N1, late(Generation(1), Incarnation(2))), Refusal::StaleIncarnation { .. }));

    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.refuse_with(N1, plug(EXTRA_DISK), "it is migrating");
    cluster.refuse(N1, unplug(HotpluggableDevice::Disk(DATA)));
    cluster.accept(N1, abort_migration(op, 1));
    cluster.accept(N1, plug(EXTRA_DISK));
}

#[test]
fn a_vm_without_ports_gets_them_at_its_next_start() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.refuse_with(N1, plug(HotpluggableDevice::Nic(test_nic(1))), "pollux vm set web --hotplug yes");
    let change = |ports| change_web(VmSpecChange { ports: Some(ports), ..VmSpecChange::default() });
    cluster.accept(N2, change(true));
    assert_eq!(cluster.last_event(), "VM web was changed, partly effective at its next start: hotplug");
    assert_eq!(cluster.web().spec.ports, None, "it runs as it is");
    let next = cluster.web().next_spec.clone().expect("it waits");
    assert_eq!(next.ports.map(|ports| ports.nics.into_values().collect()), Some([0].to_vec()));

    let machine =
        VmSpecChange { ports: Some(true), machine: Some("pc-i440fx-7.2".to_string()), ..VmSpecChange::default() };
    cluster.refuse_with(N2, VmCommand::ChangeVm { vm: WEB, change: machine }, "choose a pc-q35 type");
}

#[test]
fn any_node_changes_devices_of_a_stopped_vm() {
    let mut cluster = fixture();
    cluster.stop_web(STOP);
    let at_2 = |device| VmCommand::Plug { vm: WEB, expect: Generation(2), incarnation: Incarnation(0), device };
    cluster.accept(N3, at_2(HotpluggableDevice::Nic(test_nic(1))));
    cluster.accept(N2, at_2(EXTRA_DISK));
    assert_eq!((cluster.web().spec.nics.len(), cluster.web().spec.disks.len()), (2, 2));
    let device = HotpluggableDevice::Nic(test_nic(1));
    cluster.accept(N3, VmCommand::Unplug { vm: WEB, expect: Generation(2), incarnation: Incarnation(0), device });
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.refuse(N3, at_2(HotpluggableDevice::Nic(test_nic(1))));
}

#[test]
fn protected_vm_refuses_unmirrored_volume() {
    let mut cluster = fixture();
    cluster.accept(N1, protect(Protection::Restart));
    cluster.refuse_with(N1, plug(EXTRA_DISK), "pollux volume replica add");
    cluster.accept(N1, protect(Protection::None));
    cluster.accept(N1, plug(EXTRA_DISK));
}

#[test]
fn nic_keeps_its_port_in_the_pending_spec() {
    let mut cluster = fixture();
    cluster.accept(N1, plug(HotpluggableDevice::Nic(test_nic(1))));
    let nics = Some(cluster.web().spec.nics[..1].to_vec());
    cluster.accept(N1, change_web(VmSpecChange { nics, ..VmSpecChange::default() }));
    cluster.accept(N1, plug(HotpluggableDevice::Nic(test_nic(2))));
    let next = cluster.web().next_spec.clone().and_then(|next| next.ports).expect("it waits");
    assert_eq!(next.nics.get(&test_nic(2).mac), Some(&2));
    assert_eq!(next.nics.len(), 2);
}

#[test]
fn boot_disk_cannot_be_unplugged() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.add_volume("extra", &[P1]);
    let disks = [AttachedDisk::data(DATA), AttachedDisk::data(EXTRA)].into();
    let (kernel, initrd, append) = Default::default();
    let spec = VmSpec { disks, kernel, initrd, append, ..spec("web") };
    let spec = VmSpec { ports: Some(Box::default()), ..spec };
    cluster.run_vm(spec.assign_ports(), N1);
    cluster.refuse_with(N1, unplug(HotpluggableDevice::Disk(DATA)), "boots from it");
    cluster.accept(N1, unplug(EXTRA_DISK));
}

#[test]
fn new_boot_disk_gets_the_first_port() {
    let mut cluster = fixture();
    cluster.stop_web(STOP);
    let expect = extra(&cluster).generation;
    cluster.accept(N1, VolumeCommand::AttachVolume { vm: WEB, volume: EXTRA, expect, boot: true });
    assert_eq!(ports(&cluster).0, [(1, 1), (2, 0)]);
}

/// Web is to be in lockstep, and n2 has begun to copy it. Returns the pair.
fn start_initial_copy(cluster: &mut ClusterStateFixture) -> OpId {
    cluster.accept(N3, protect(Protection::Lockstep));
    cluster.pair_with(1, N2)
}

#[test]
fn hotplug_restarts_the_initial_copy() {
    let mut cluster = fixture();
    let op = start_initial_copy(&mut cluster);
    cluster.accept(N1, plug(HotpluggableDevice::Nic(test_nic(9))));
    assert_eq!(cluster.web().pair, None, "its standby lacks the NIC");
    cluster.refuse(N1, paired(op, 1));
}

#[test]
fn lockstep_hotplug_needs_the_current_generation() {
    let mut cluster = fixture();
    let op = start_initial_copy(&mut cluster);
    cluster.accept(N1, paired(op, 1));
    let vm = WEB;
    let expect = Generation(2);
    let incarnation = FIRST_RUN;
    let nic = HotpluggableDevice::Nic(test_nic(9));
    let hotplug = |device| Command::from(VmCommand::Plug { vm, expect, incarnation, device });
    cluster.accept(N1, hotplug(nic.clone()));
    cluster.refuse(N1, unplug(nic.clone()));
    cluster.accept(N1, VmCommand::Unplug { vm, expect, incarnation, device: nic.clone() });
    cluster.accept(N1, VmCommand::Unplug { vm, expect, incarnation, device: HotpluggableDevice::Disk(DATA) });
    cluster.accept(N1, hotplug(HotpluggableDevice::Disk(DATA)));
    assert!(cluster.web().has_synced_secondary());

    cluster.refuse_with(N1, hotplug(EXTRA_DISK), "volume replica add");
    disable_successors(&mut cluster);
    cluster.refuse_with(N1, hotplug(nic), "it is in lockstep");
}

#[test]
fn iso_needs_a_drive_but_no_port() {
    let mut headless = fixture();
    headless.refuse_with(N1, plug(HotpluggableDevice::Iso(EXTRA, 0)), "--screen yes");

    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.add_volume("extra", &[P1]);
    let spec = VmSpec { disks: [AttachedDisk::iso(DATA, 0)].into(), screen: true, ..spec("web") };
    cluster.run_vm(spec, N1);
    for taken_or_missing in [0, 2] {
        cluster.refuse(N1, plug(HotpluggableDevice::Iso(EXTRA, taken_or_missing)));
    }
    cluster.accept(N1, plug(HotpluggableDevice::Iso(EXTRA, 1)));
    assert_eq!(extra(&cluster).attached_vm, Some(WEB));
    cluster.refuse(N1, change_web(VmSpecChange { screen: Some(false), ..VmSpecChange::default() }));

    cluster.refuse(N1, unplug(HotpluggableDevice::Iso(EXTRA, 0)));
    cluster.accept(N1, unplug(HotpluggableDevice::Iso(EXTRA, 1)));
    assert_eq!(
        (extra(&cluster).attached_vm, cluster.web().spec.isos().collect::<Vec<_>>()),
        (None, [(DATA, 0)].into())
    );
}

#[test]
fn nic_vlans_are_validated_and_need_their_level() {
    let tagged =
        |vlan, trunk: &str| HotpluggableDevice::Nic(Nic { vlan, trunk: trunk.parse().unwrap(), ..test_nic(7) });
    let mut cluster = fixture();
    for wrong in [0, 4_095, 20] {
        let refusal = cluster.refuse(N1, plug(tagged(Some(wrong), "10-30")));
        assert!(matches!(&refusal, Refusal::Invalid { what, .. } if what == "vlan"), "{refusal}");
    }
    cluster.accept(N1, plug(tagged(Some(5), "10-30")));

    let nics = cluster.web().spec.nics.clone();
    let create = Command::CreateVm { spec: cluster.web().spec.clone(), home: N1, desired: DesiredVmState::Running };
    let change = VmCommand::ChangeVm { vm: WEB, change: VmSpecChange { nics: Some(nics), ..VmSpecChange::default() } };
    for command in [create, change.into(), plug(tagged(None, "10"))] {
        assert_eq!(command.level(), crate::feature_level::VLANS_SINCE, "{command:?}");
    }
}

#[test]
fn a_tpm_and_lockstep_exclude_each_other_only_below_level_7() {
    let disks = Some([AttachedDisk::tpm(DATA)].into());
    let tpm = change_web(VmSpecChange { disks, ..VmSpecChange::default() });
    assert_eq!(tpm.level(), crate::feature_level::WINDOWS_SINCE);
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.accept(N1, create("web", N1, STOP));
    let level = core::mem::replace(&mut cluster.state.level, crate::feature_level::WINDOWS_SINCE);

    cluster.accept(N1, protect(Protection::Lockstep));
    cluster.refuse_with(N1, tpm.clone(), "with a TPM");

    cluster.accept(N1, protect(Protection::None));
    cluster.accept(N1, tpm);
    cluster.refuse_with(N1, protect(Protection::Lockstep), "with a TPM");
    cluster.refuse_with(N1, detach(cluster.data().generation.0), "--tpm no");

    cluster.state.level = level;
    cluster.accept(N1, protect(Protection::Lockstep));
}

#[test]
fn a_running_vm_grows_within_its_maximums() {
    use crate::hot_add::VmSize;
    let size = |vcpus, memory_mib| VmSize { vcpus, memory_mib };
    let grow = |from, to| HotpluggableDevice::Growth { from, to };
    let small = size(1, 1024);
    let large = size(2, 1280);
    let machine = "pc-q35-10.0".to_string();
    let spec =
        VmSpec { vcpus: 1, memory_mib: 1024, max_vcpus: Some(4), max_memory_mib: Some(2048), machine, ..spec("web") };
    assert!(VmSpec { machine: "pc-q35-7.2".to_string(), ..spec.clone() }.validate().is_err());
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    cluster.run_vm(spec, N1);
    for (to, why) in
        [(size(5, 1024), "--max-vcpus of 4"), (size(1, 512), "shrink"), (size(1, 1100), "steps of 128 MiB")]
    {
        cluster.refuse_with(N1, plug(grow(small, to)), why);
    }
    cluster.accept(N1, change_web(VmSpecChange { vcpus: Some(3), ..VmSpecChange::default() }));

    cluster.accept(N1, plug(grow(small, large)));
    cluster.refuse(N1, plug(grow(small, large)));
    assert_eq!((cluster.web().spec.size(), cluster.web().dimm_slots().boot_mib), (large, 1024));
    cluster.accept(N1, unplug(grow(small, large)));
    assert_eq!(cluster.web().spec.size(), small);

    cluster.accept(N1, plug(grow(small, large)));
    cluster.stop_web(STOP);
    assert_eq!((cluster.web().spec.size(), cluster.web().dimm_slots().boot_mib), (size(3, 1280), 1280));
}
