//! Disks and network cards come and go while their VM runs, by its owner's word.

use alloc::{boxed::Box, string::ToString, vec::Vec};

use super::{
    pairs::{begin_pair, beside_older_nodes},
    world::*,
};
use crate::{
    Command, Outcome, Refusal, VmCommand, VolumeCommand,
    id::{Generation, Incarnation, MacAddr, OpId, ReplicaId, VolumeId},
    level::{LEVEL, NOTHING_LEFT_BEHIND_SINCE},
    vm::{Change, Desired, Device, Disk, Nic, Protection, StopCause, Terms, VmSpec},
    volume::Volume,
};

const EXTRA: VolumeId = VolumeId(2);

/// Web runs on n1 under generation 1, with ports, the volume `data` and one network card. The volume `extra` is nobody's.
fn world() -> World {
    let mut world = upgraded(World::with_data());
    world.accept(N1, create_volume("extra", &[P1]));
    world.accept(N1, extra_is_made());
    let spec = VmSpec { disks: [Disk::data(DATA)].into(), ports: Some(Box::default()), ..spec("web") };
    world.accept(N1, Command::CreateVm { spec: spec.seated(), home: N1, desired: Desired::Running });
    world.accept(N1, claim(0, FIRST_LIFE));
    world
}

fn extra_is_made() -> Command {
    VolumeCommand::ReplicaMade { volume: EXTRA, replica: R3 }.into()
}

fn plug(device: Device) -> Command {
    VmCommand::Plug { vm: WEB, expect: Generation(1), incarnation: FIRST_LIFE, device }.into()
}

fn unplug(device: Device) -> Command {
    VmCommand::Unplug { vm: WEB, expect: Generation(1), incarnation: FIRST_LIFE, device }.into()
}

fn extra(world: &World) -> &Volume {
    &world.state.volumes[&EXTRA]
}

fn card(last: u8) -> Nic {
    Nic::new(MacAddr([2, 0, 0, 0, 0, last]), "lan1".to_string(), 1500)
}

/// The numbers of volumes, or the last bytes of addresses, each with its port.
type Places = Vec<(u64, u8)>;

fn ports(world: &World) -> (Places, Places) {
    let ports = world.web().spec.ports.clone().expect("it has ports");
    let disks = ports.disks.into_iter().map(|(volume, port)| (volume.0, port)).collect();
    (disks, ports.nics.into_iter().map(|(mac, port)| (mac.0[5].into(), port)).collect())
}

#[test]
fn a_volume_comes_and_goes_while_its_vm_runs() {
    let mut world = world();
    let before = extra(&world).generation;
    let Outcome::Owned(generation) = world.accept(N1, plug(Device::Disk(EXTRA))) else { panic!("owned") };
    assert_eq!(generation, before.next(), "whoever had it before writes no more");
    assert_eq!(extra(&world).user, Some(WEB));
    assert_eq!(world.last_event(), "VM web has volume extra now");
    assert_eq!(ports(&world).0, [(1, 0), (2, 1)]);
    world.refuse(N1, plug(Device::Disk(EXTRA)));

    world.accept(N1, unplug(Device::Disk(EXTRA)));
    assert_eq!((extra(&world).user, ports(&world).0), (None, [(1, 0)].into()));
    assert_eq!(world.last_event(), "VM web has volume extra no more");
    world.refuse(N1, unplug(Device::Disk(EXTRA)));
}

#[test]
fn a_vm_that_waits_to_move_gets_no_volume_that_would_stay_behind() {
    let waiting = |level| {
        let mut world = world();
        world.state.level = level;
        let Outcome::Accepted(op) = world.accept(N2, move_with_data(1, R1, 1)) else { panic!("accepted") };
        assert!(world.state.operations[&op].waits());
        (world, op)
    };
    let (mut world, op) = waiting(LEVEL);
    let refusal = world.refuse(N1, plug(Device::Disk(EXTRA))).to_string();
    assert!(refusal.contains("would stay behind on n1") && refusal.contains(&op.to_string()), "{refusal}");
    let there = VolumeId(3);
    world.accept(N1, create_volume("there", &[P1, P3]));
    for (node, replica) in [(N1, ReplicaId(5)), (N3, ReplicaId(6))] {
        world.accept(node, VolumeCommand::ReplicaMade { volume: there, replica }.into());
    }
    world.accept(N1, plug(Device::Disk(there)));
    world.accept(N2, Command::Cancel { op });
    world.accept(N1, plug(Device::Disk(EXTRA)));

    // Members of an older version would have given it to the VM.
    let (mut world, _) = waiting(NOTHING_LEFT_BEHIND_SINCE - 1);
    world.accept(N1, plug(Device::Disk(EXTRA)));
}

#[test]
fn a_card_keeps_its_port_when_another_goes() {
    let mut world = world();
    let first = world.web().spec.nics[0].clone();
    for last in [1, 2] {
        world.accept(N1, plug(Device::Nic(card(last))));
    }
    let refusal = world.refuse(N1, plug(Device::Nic(card(2))));
    assert!(refusal.to_string().contains("has a card 02:00:00:00:00:02 already"), "{refusal}");
    world.accept(N1, unplug(Device::Nic(card(1))));
    let port_of_first = (first.mac.0[5].into(), 0);
    assert!(ports(&world).1.contains(&(2, 2)), "guests name cards after their place");
    // The next one takes the place that became free, and nobody moves at the next start.
    world.accept(N1, plug(Device::Nic(card(3))));
    assert!([port_of_first, (2, 2), (3, 1)].iter().all(|port| ports(&world).1.contains(port)));
}

#[test]
fn what_waits_for_the_next_start_has_the_new_devices_too() {
    let mut world = world();
    let change = Change { memory_mib: Some(1024), ..Change::default() };
    world.accept(N2, VmCommand::ChangeVm { vm: WEB, change }.into());
    world.accept(N1, plug(Device::Disk(EXTRA)));
    world.accept(N1, plug(Device::Nic(card(1))));
    let next = world.web().next.clone().expect("the memory waits");
    assert_eq!((next.memory_mib, next.disks.len(), next.nics.len()), (1024, 2, 2));
    assert_eq!(world.web().spec.memory_mib, 512);
}

#[test]
fn only_the_owner_says_so_and_only_of_a_guest_in_one_place() {
    let mut world = world();
    assert!(matches!(world.refuse(N2, plug(Device::Disk(EXTRA))), Refusal::NotYours { .. }));
    let late = |expect, incarnation| {
        VmCommand::Plug { vm: WEB, expect: Generation(expect), incarnation, device: Device::Disk(EXTRA) }.into()
    };
    world.refuse(N1, late(0, FIRST_LIFE));
    assert!(matches!(world.refuse(N1, late(1, Incarnation(2))), Refusal::StaleIncarnation { .. }));

    let Outcome::Accepted(op) = world.accept(N3, begin_move(1, N2)) else { panic!("accepted") };
    assert!(world.refuse(N1, plug(Device::Disk(EXTRA))).to_string().contains("it is moving"));
    world.refuse(N1, unplug(Device::Disk(DATA)));
    world.accept(N1, abort_move(op, 1));
    world.accept(N1, plug(Device::Disk(EXTRA)));
}

#[test]
fn a_vm_without_ports_gets_them_at_its_next_start() {
    let mut world = upgraded(World::with_web_running());
    let refusal = world.refuse(N1, plug(Device::Nic(card(1))));
    assert!(refusal.to_string().contains("pollux vm set web --hotplug yes"), "{refusal}");
    let change = |ports| VmCommand::ChangeVm { vm: WEB, change: Change { ports: Some(ports), ..Change::default() } };
    world.accept(N2, change(true).into());
    assert_eq!(world.last_event(), "VM web was changed, in part from its next start on: hotplug");
    assert_eq!(world.web().spec.ports, None, "it runs as it is");
    let next = world.web().next.clone().expect("it waits");
    assert_eq!(next.ports.map(|ports| ports.nics.into_values().collect()), Some([0].to_vec()));

    let machine = Change { ports: Some(true), machine: Some("pc-i440fx-7.2".to_string()), ..Change::default() };
    let refusal = world.refuse(N2, VmCommand::ChangeVm { vm: WEB, change: machine }.into());
    assert!(refusal.to_string().contains("choose a pc-q35 type"), "{refusal}");
}

#[test]
fn a_stopped_vm_gets_and_loses_devices_by_anybodys_word() {
    let mut world = world();
    world.accept(N1, set_desired(Desired::Stopped { force: false }));
    world.accept(N1, release(1, FIRST_LIFE, StopCause::Operator));
    let at_2 = |device| VmCommand::Plug { vm: WEB, expect: Generation(2), incarnation: Incarnation(0), device };
    world.accept(N3, at_2(Device::Nic(card(1))).into());
    world.accept(N2, at_2(Device::Disk(EXTRA)).into());
    assert_eq!((world.web().spec.nics.len(), world.web().spec.disks.len()), (2, 2));
    let gone =
        VmCommand::Unplug { vm: WEB, expect: Generation(2), incarnation: Incarnation(0), device: Device::Nic(card(1)) };
    world.accept(N3, gone.into());
    world.accept(N1, set_desired(Desired::Running));
    world.refuse(N3, at_2(Device::Nic(card(1))).into());
}

#[test]
fn a_vm_that_is_to_survive_its_host_gets_no_volume_that_would_not() {
    let mut world = world();
    let protect = |protection| VmCommand::Protect { vm: WEB, protection, terms: crate::vm::Terms::default() };
    world.accept(N1, protect(Protection::Restart).into());
    let refusal = world.refuse(N1, plug(Device::Disk(EXTRA)));
    assert!(refusal.to_string().contains("pollux volume replica add"), "{refusal}");
    world.accept(N1, protect(Protection::None).into());
    world.accept(N1, plug(Device::Disk(EXTRA)));
}

#[test]
fn a_card_has_the_same_port_after_a_restart_that_changes_others() {
    let mut world = world();
    world.accept(N1, plug(Device::Nic(card(1))));
    let nics = Some(world.web().spec.nics[..1].to_vec());
    world.accept(N1, VmCommand::ChangeVm { vm: WEB, change: Change { nics, ..Change::default() } }.into());
    world.accept(N1, plug(Device::Nic(card(2))));
    let next = world.web().next.clone().and_then(|next| next.ports).expect("it waits");
    assert_eq!(next.nics.get(&card(2).mac), Some(&2));
    assert_eq!(next.nics.len(), 2);
}

#[test]
fn a_guest_keeps_what_it_boots_from() {
    let mut world = upgraded(World::with_data());
    world.accept(N1, create_volume("extra", &[P1]));
    world.accept(N1, extra_is_made());
    let disks = [Disk::data(DATA), Disk::data(EXTRA)].into();
    let (kernel, initrd, append) = Default::default();
    let spec = VmSpec { disks, kernel, initrd, append, ..spec("web") };
    let spec = VmSpec { ports: Some(Box::default()), ..spec };
    world.accept(N1, Command::CreateVm { spec: spec.seated(), home: N1, desired: Desired::Running });
    world.accept(N1, claim(0, FIRST_LIFE));
    let refusal = world.refuse(N1, unplug(Device::Disk(DATA)));
    assert!(refusal.to_string().contains("boots from it"), "{refusal}");
    world.accept(N1, unplug(Device::Disk(EXTRA)));
}

#[test]
fn of_a_stopped_vm_the_disks_are_seen_in_their_order() {
    let mut world = world();
    world.accept(N1, set_desired(Desired::Stopped { force: false }));
    world.accept(N1, release(1, FIRST_LIFE, StopCause::Operator));
    world.accept(
        N1,
        VolumeCommand::AttachVolume { vm: WEB, volume: EXTRA, expect: extra(&world).generation, boot: true }.into(),
    );
    assert_eq!(ports(&world).0, [(1, 1), (2, 0)]);
}

/// Web is to be in lockstep, and n2 has begun to copy it. Returns the pair.
fn being_copied(world: &mut World) -> OpId {
    world.accept(N3, VmCommand::Protect { vm: WEB, protection: Protection::Lockstep, terms: Terms::default() }.into());
    world.accept(N3, begin_pair(1, N2));
    world.web().pair.as_ref().expect("a pair").op
}

#[test]
fn a_first_copy_begins_anew_when_a_device_comes() {
    let mut world = world();
    let op = being_copied(&mut world);
    world.accept(N1, plug(Device::Nic(card(9))));
    assert_eq!(world.web().pair, None, "its standby lacks the card");
    world.refuse(N1, VmCommand::Paired { vm: WEB, op, expect: Generation(1) }.into());
}

#[test]
fn devices_come_and_go_in_lockstep_by_an_owner_that_knows_the_pair() {
    let mut world = world();
    let op = being_copied(&mut world);
    world.accept(N1, VmCommand::Paired { vm: WEB, op, expect: Generation(1) }.into());
    let (vm, expect, incarnation, nic) = (WEB, Generation(2), FIRST_LIFE, Device::Nic(card(9)));
    let comes = |device| Command::from(VmCommand::Plug { vm, expect, incarnation, device });
    world.accept(N1, comes(nic.clone()));
    world.refuse(N1, unplug(nic.clone()));
    world.accept(N1, VmCommand::Unplug { vm, expect, incarnation, device: nic.clone() }.into());
    assert!(world.web().has_heir());

    let refusal = world.refuse(N1, comes(Device::Disk(EXTRA)));
    assert!(refusal.to_string().contains("volume replica add"), "{refusal}");
    beside_older_nodes(&mut world);
    let refusal = world.refuse(N1, comes(nic));
    assert!(refusal.to_string().contains("it is in lockstep"), "{refusal}");
}

#[test]
fn a_disc_needs_a_drive_and_no_port_and_goes_as_what_it_came() {
    let mut blind = world();
    let refusal = blind.refuse(N1, plug(Device::Disc(EXTRA, 0)));
    assert!(refusal.to_string().contains("--screen yes"), "{refusal}");

    let mut world = upgraded(World::with_data());
    world.accept(N1, create_volume("extra", &[P1]));
    world.accept(N1, extra_is_made());
    let spec = VmSpec { disks: [Disk::disc(DATA, 0)].into(), screen: true, ..spec("web") };
    world.accept(N1, Command::CreateVm { spec, home: N1, desired: Desired::Running });
    world.accept(N1, claim(0, FIRST_LIFE));
    for taken_or_missing in [0, 2] {
        world.refuse(N1, plug(Device::Disc(EXTRA, taken_or_missing)));
    }
    world.accept(N1, plug(Device::Disc(EXTRA, 1)));
    assert_eq!(extra(&world).user, Some(WEB));
    world.refuse(
        N1,
        VmCommand::ChangeVm { vm: WEB, change: Change { screen: Some(false), ..Change::default() } }.into(),
    );

    world.refuse(N1, unplug(Device::Disc(EXTRA, 0)));
    world.accept(N1, unplug(Device::Disc(EXTRA, 1)));
    assert_eq!((extra(&world).user, world.web().spec.discs().collect::<Vec<_>>()), (None, [(DATA, 0)].into()));
}

#[test]
fn a_card_has_valid_vlans_and_waits_for_nodes_that_know_them() {
    let tagged = |vlan, trunk: &str| Device::Nic(Nic { vlan, trunk: trunk.parse().unwrap(), ..card(7) });
    let mut world = world();
    for wrong in [0, 4_095, 20] {
        let refusal = world.refuse(N1, plug(tagged(Some(wrong), "10-30")));
        assert!(matches!(&refusal, Refusal::Invalid { what, .. } if what == "vlan"), "{refusal}");
    }
    world.accept(N1, plug(tagged(Some(5), "10-30")));

    let nics = world.web().spec.nics.clone();
    let create = Command::CreateVm { spec: world.web().spec.clone(), home: N1, desired: Desired::Running };
    let change = VmCommand::ChangeVm { vm: WEB, change: Change { nics: Some(nics), ..Change::default() } };
    for command in [create, change.into(), plug(tagged(None, "10"))] {
        assert_eq!(command.level(), crate::level::VLANS_SINCE, "{command:?}");
    }
}

#[test]
fn a_tpm_and_lockstep_exclude_each_other_in_either_order() {
    let protect = |protection| VmCommand::Protect { vm: WEB, protection, terms: Terms::default() }.into();
    let disks = Some([Disk::tpm(DATA)].into());
    let tpm: Command = VmCommand::ChangeVm { vm: WEB, change: Change { disks, ..Change::default() } }.into();
    assert_eq!(tpm.level(), crate::level::WINDOWS_SINCE);
    let mut world = upgraded(World::with_data());
    world.accept(N1, create("web", N1, Desired::Stopped { force: false }));

    world.accept(N1, protect(Protection::Lockstep));
    assert!(world.refuse(N1, tpm.clone()).to_string().contains("with a TPM"));

    world.accept(N1, protect(Protection::None));
    world.accept(N1, tpm);
    assert!(world.refuse(N1, protect(Protection::Lockstep)).to_string().contains("with a TPM"));
    assert!(world.refuse(N1, detach(world.data().generation.0)).to_string().contains("--tpm no"));
}
