//! Holds: work on volumes that no running VM uses.

use super::*;
use crate::volume::VolumeHoldPurpose::{Copy, Export, Import, Verify};

#[test]
fn holder_is_the_writer_until_release() {
    let mut cluster = ClusterStateFixture::with_data();
    assert_eq!(cluster.accept(N2, hold(0, 1, Import)), ApplyOutcome::NewGeneration(Generation(1)));
    assert_eq!(cluster.writer(), Some(daemon(N2, 1)));
    assert_eq!(cluster.last_event(), "n2 is importing volume data");
    cluster.accept(N2, leave(R1, 1, 1));
    assert!(matches!(cluster.refuse(N1, drop_hold(1)), Refusal::NotTheWriter { .. }));
    assert!(matches!(cluster.refuse(N2, drop_hold(0)), Refusal::StaleVolumeGeneration { .. }));
    assert_eq!(cluster.accept(N2, drop_hold(1)), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!(cluster.writer(), None);
    assert!(matches!(cluster.refuse(N2, join_set(R1, 1, 2)), Refusal::StaleVolumeGeneration { .. }));
    assert!(matches!(cluster.refuse(N2, drop_hold(2)), Refusal::NotTheWriter { .. }), "there is no hold to release");
}

#[test]
fn volume_of_running_or_starting_vm_cannot_be_held() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    assert_volume(&cluster.refuse(N2, hold(2, 1, Verify)), "run `pollux vm stop web` first");
    cluster.accept(N1, set_desired(STOP));
    assert_volume(&cluster.refuse(N2, hold(2, 1, Verify)), "VM web is using it");
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    assert_volume(&cluster.refuse(N2, hold(3, 1, Verify)), "or is about to");
    cluster.accept(N1, set_desired(STOP));
    cluster.accept(N2, hold(3, 1, Verify));
}

#[test]
fn volume_with_pending_replicas_cannot_be_held() {
    let mut cluster = ClusterStateFixture::with_new_data();
    assert_volume(&cluster.refuse(N1, hold(0, 1, Import)), "does not exist yet");
}

#[test]
fn hold_needs_the_current_incarnation() {
    let mut cluster = ClusterStateFixture::with_data();
    for incarnation in [0, 2] {
        let refusal = cluster.refuse(N1, hold(0, incarnation, Copy));
        assert!(matches!(refusal, Refusal::NotTheWriter { .. }), "{incarnation}");
    }
    cluster.accept(N1, hold(0, 1, Copy));
    assert_volume(&cluster.refuse(N1, hold(1, 1, Copy)), "n1 is resyncing one of its replicas");
    let second = cluster.restart(N1);
    assert!(matches!(cluster.refuse(N1, leave(R2, 1, 1)), Refusal::NotTheWriter { .. }), "that incarnation is dead");
    cluster.accept(N1, hold(1, second.0, Copy));
    assert_eq!((cluster.data().generation, cluster.writer()), (Generation(2), Some(daemon(N1, 2))));
}

#[test]
fn hold_of_dead_incarnation_can_be_taken() {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.accept(N1, hold(0, 1, Import));
    assert_volume(&cluster.refuse(N2, hold(1, 1, Copy)), "n1 is importing it; wait for that to finish");
    cluster.restart(N1);
    cluster.accept(N2, hold(1, 1, Copy));
    assert_eq!((cluster.data().generation, cluster.writer()), (Generation(2), Some(daemon(N2, 1))));
    assert!(matches!(cluster.refuse(N1, drop_hold(2)), Refusal::NotTheWriter { .. }));
}

#[test]
fn resumable_holds_are_preempted() {
    for yields in [Copy, Verify] {
        let mut cluster = ClusterStateFixture::with_data();
        cluster.accept(N1, hold(0, 1, yields));
        assert_volume(&cluster.refuse(N2, hold(1, 1, Verify)), "n1 is");
        let late = cluster.proposal(N1, leave(R2, 1, 1));
        cluster.accept(N2, hold(1, 1, Export));
        assert_eq!(cluster.writer(), Some(daemon(N2, 1)));
        assert!(matches!(cluster.apply(&late).outcome, ApplyOutcome::Refused(Refusal::StaleVolumeGeneration { .. })));
        assert_volume(&cluster.refuse(N1, hold(2, 1, Import)), "n2 is exporting it");
    }
}

#[test]
fn only_non_preemptible_holds_block_users() {
    let grow = Command::Volume(VolumeCommand::GrowVolume { volume: DATA, size: 20 * GIB });
    let delete = Command::Volume(VolumeCommand::DeleteVolume { volume: DATA, expect: Generation(1) });
    for command in [attach(1), grow, delete] {
        let mut cluster = ClusterStateFixture::with_data();
        cluster.accept(N1, create("web", N1, STOP));
        let mut import = cluster.clone();
        import.accept(N2, hold(0, 1, Import));
        assert_volume(&import.refuse(N1, command.clone()), "n2 is importing it; wait for that to finish");

        cluster.accept(N2, hold(0, 1, Copy));
        cluster.accept(N1, command);
        let data = cluster.state.volumes.get(&DATA);
        assert!(data.is_none_or(|data| data.hold.is_none() && data.generation == Generation(2)));
    }
}

#[test]
fn import_into_attached_volume_is_refused() {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    assert_volume(&cluster.refuse(N1, hold(1, 1, Import)), "it is attached to VM web; detach it first");
}

#[test]
fn partial_import_cannot_be_attached() {
    let give_up = Command::Volume(VolumeCommand::ReleaseHold { volume: DATA, expect: Generation(1), done: false });
    let ends: [&dyn Fn(&mut ClusterStateFixture); 2] = [
        &|cluster| {
            cluster.accept(N2, give_up.clone());
            assert_eq!(cluster.last_event(), "n2 has given up importing volume data");
        },
        // Its daemon restarts, and another node resyncs meanwhile, which does not complete the import.
        &|cluster| {
            cluster.restart(N2);
            cluster.accept(N1, hold(1, 1, Copy));
            cluster.accept(N1, drop_hold(2));
        },
    ];
    for end in ends {
        let mut cluster = ClusterStateFixture::with_data();
        cluster.accept(N1, create("web", N1, STOP));
        cluster.accept(N2, hold(0, 1, Import));
        end(&mut cluster);
        let generation = cluster.data().generation.0;
        assert_volume(&cluster.refuse(N1, attach(generation)), "import the image again, or delete the volume");
        assert_volume(&cluster.refuse(N1, hold(generation, 1, Export)), "an import into it was never finished");

        let incarnation = cluster.state.nodes[&N2].incarnation.0;
        cluster.accept(N2, hold(generation, incarnation, Import));
        cluster.accept(N2, drop_hold(generation + 1));
        assert_eq!(cluster.last_event(), "n2 has finished importing volume data");
        cluster.accept(N1, attach(generation + 2));
    }
}

#[test]
fn vm_start_ends_holds_on_its_volumes() {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    cluster.accept(N2, hold(1, 1, Export));
    let late = cluster.proposal(N2, leave(R1, 2, 1));
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.accept(N1, claim(0, FIRST_RUN));
    assert_eq!((cluster.data().hold, cluster.data().generation), (None, Generation(3)));
    assert_eq!(cluster.writer(), Some(daemon(N1, 1)));
    assert!(matches!(cluster.apply(&late).outcome, ApplyOutcome::Refused(Refusal::StaleVolumeGeneration { .. })));
    assert!(matches!(cluster.refuse(N2, drop_hold(3)), Refusal::NotTheWriter { .. }));
}

#[test]
fn detaching_a_volume_ends_its_hold() {
    for forget in [detach(2), Command::Vm(VmCommand::DeleteVm { vm: WEB })] {
        let mut cluster = ClusterStateFixture::with_web_on_data();
        cluster.accept(N2, hold(1, 1, Verify));
        cluster.accept(N1, forget);
        assert_eq!((cluster.data().hold, cluster.data().generation, cluster.writer()), (None, Generation(3), None));
    }
}

#[test]
fn holder_node_is_removed_only_when_done_or_lost() {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.accept(N3, hold(0, 1, Export));
    let refusal = cluster.refuse(N1, remove(N3));
    assert!(matches!(&refusal, Refusal::NodeInUse { why, .. } if why.contains("data: exporting it")), "{refusal}");

    let mut lost = cluster.clone();
    lost.accept(N1, Command::RemoveNode { node: N3, expected_incarnation: Incarnation(1), new_home: N1, lost: true });
    assert_eq!((lost.data().hold, lost.data().generation), (None, Generation(2)));

    cluster.accept(N3, drop_hold(1));
    cluster.accept(N1, remove(N3));
}
