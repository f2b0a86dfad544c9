//! The serial numbers of volumes.

use super::*;

const LOGS: VolumeId = VolumeId(2);

fn set(volume: VolumeId, serial: &str) -> Command {
    VolumeCommand::SetSerial { volume, serial: serial.into() }.into()
}

#[test]
fn two_disks_of_a_vm_never_share_a_serial_number() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_on_data());
    assert_eq!(cluster.data().serial(), "volume-1");
    cluster.accept(N1, create_volume("logs", &[P1]));
    cluster.accept(N1, set(LOGS, "volume-1"));
    let expect = cluster.state.volumes[&LOGS].generation;
    let attach = Command::from(VolumeCommand::AttachVolume { vm: WEB, volume: LOGS, expect, boot: false });
    let change = VmSpecChange {
        disks: Some(vec![AttachedDisk::data(DATA), AttachedDisk::data(LOGS)]),
        ..VmSpecChange::default()
    };
    for command in [attach.clone(), VmCommand::ChangeVm { vm: WEB, change }.into()] {
        cluster.refuse_with(N1, command, "share the serial number of volume");
    }

    cluster.accept(N1, set(DATA, "WD_1.a"));
    cluster.accept(N1, attach);
    cluster.refuse_with(N1, set(LOGS, "WD_1.a"), "share the serial number");
}

#[test]
fn a_serial_number_is_plain_and_does_not_change_under_a_guest() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    for bad in ["", "a,readonly=on", "012345678901234567890"] {
        assert!(matches!(cluster.refuse(N1, set(DATA, bad)), Refusal::Invalid { .. }), "{bad}");
    }
    cluster.refuse_with(N1, set(DATA, "root"), "pollux vm stop web");
}
