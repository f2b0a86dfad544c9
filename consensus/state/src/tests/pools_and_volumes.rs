//! Pools, volumes, and the VMs that have them.

use super::*;
use crate::limits::{DATA_DISKS_MAX, DISKS_MAX_LEVEL_6, DISKS_PER_PORT_GROUP, POOLS_MAX, VOLUME_BYTES, VOLUMES_MAX};

fn boots_from(name: &str, disks: &[VolumeId]) -> VmSpec {
    let disks = disks.iter().map(|volume| AttachedDisk::data(*volume)).collect();
    VmSpec { disks, kernel: String::new(), initrd: String::new(), append: String::new(), ..spec(name) }
}

#[test]
fn pools_are_known_by_node_and_name() {
    let mut cluster = ClusterStateFixture::three_nodes();
    assert_eq!(cluster.accept(N1, add_pool("fast")), ApplyOutcome::PoolAdded(P1));
    assert_eq!(cluster.last_event(), "pool n1:fast was added: /srv/fast");
    assert_eq!(cluster.accept(N2, add_pool("fast")), ApplyOutcome::PoolAdded(P2), "each node has its own");

    assert_eq!(cluster.refuse(N1, add_pool("fast")), Refusal::NameTaken("n1:fast".to_string()));
    let twice = Command::AddPool { name: "other".to_string(), path: "/srv/fast".to_string() };
    cluster.refuse_with(N1, twice, "it is pool n1:fast already");
    for (name, path) in [("Fast", "/srv/x"), ("x", "srv"), ("x", ""), ("x", "/a\nb")] {
        let wrong = Command::AddPool { name: name.to_string(), path: path.to_string() };
        assert!(matches!(cluster.refuse(N1, wrong), Refusal::Invalid { .. }), "{name:?} {path:?}");
    }
}

#[test]
fn only_empty_pool_is_removed_and_id_is_not_reused() {
    let mut cluster = ClusterStateFixture::with_data();
    let refusal = cluster.refuse(N3, Command::RemovePool { pool: P1 });
    let expected = "pool n1:fast cannot be removed: it holds replicas of data; move them first";
    assert!(refusal.to_string().starts_with(expected), "{refusal}");

    cluster.accept(N3, Command::RemovePool { pool: SLOW });
    assert_eq!(cluster.refuse(N3, Command::RemovePool { pool: SLOW }), Refusal::NoSuchPool("pool-4".to_string()));
    assert_eq!(cluster.accept(N1, add_pool("slow")), ApplyOutcome::PoolAdded(PoolId(5)));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn pool_and_volume_limits_are_enforced() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    let fill = |cluster: &mut ClusterStateFixture, what: &dyn Fn(usize) -> Command| {
        let mut number = 0;
        loop {
            let proposal = cluster.proposal(N1, what(number));
            if let Err(refusal) = cluster.state.apply(1, &proposal).outcome.into_result() {
                break refusal;
            }
            number += 1;
        }
    };
    let pools = fill(&mut cluster, &|number| add_pool(&format!("p{number}")));
    assert!(matches!(pools, Refusal::LimitReached { .. }), "{pools}");
    let volumes = fill(&mut cluster, &|number| create_volume(&format!("v{number}"), &[P1, P2, P3]));
    assert!(matches!(volumes, Refusal::LimitReached { .. }), "{volumes}");
    assert_eq!((cluster.state.pools.len(), cluster.state.volumes.len()), (POOLS_MAX, VOLUMES_MAX));
    cluster.state.check().expect("sound");
}

#[test]
fn a_volume_has_a_size_and_one_to_three_different_pools() {
    let mut cluster = ClusterStateFixture::with_new_data();
    assert_eq!(cluster.last_event(), "volume data of 10 GiB was created in n1:fast and n2:fast");
    assert_eq!(cluster.set(), (0, 1, vec![R1, R2]));
    assert_eq!(cluster.data().authoritative_replica, R1);

    assert_eq!(cluster.refuse(N1, create_volume("data", &[P1])), Refusal::NameTaken("data".to_string()));
    assert_eq!(cluster.refuse(N1, create_volume("logs", &[PoolId(9)])), Refusal::NoSuchPool("pool-9".to_string()));
    for pools in [&[][..], &[P1, P1], &[P1, P2, P3, SLOW]] {
        assert!(matches!(cluster.refuse(N1, create_volume("logs", pools)), Refusal::Invalid { .. }), "{pools:?}");
    }
    let min = *VOLUME_BYTES.start();
    let max = *VOLUME_BYTES.end();
    for (size, right) in [(min - 4096, false), (max + 4096, false), (GIB + 512, false), (min, true), (max, true)] {
        let create = Command::CreateVolume { name: format!("v{size}"), size, pools: vec![P1] };
        assert_eq!(matches!(cluster.propose(N1, create), ApplyOutcome::VolumeCreated(_)), right, "{size}");
    }
}

#[test]
fn volume_is_not_writable_before_replicas_exist() {
    let mut cluster = ClusterStateFixture::with_new_data();
    cluster.accept(N1, replica_created(R1));
    let spec = VmSpec { disks: vec![AttachedDisk::data(DATA)], ..spec("web") };
    cluster.accept(N1, Command::CreateVm { spec, home: N1, desired: DesiredVmState::Running });
    cluster.refuse_with(N1, claim(0, FIRST_RUN), "the replica of its volume data in n2:fast does not exist yet");

    cluster.accept(N2, failed(R2, "the file system is read-only"));
    cluster.refuse_with(N1, claim(0, FIRST_RUN), "n2:fast could not be created: the file system is read-only");

    // Its node eventually creates it, or the user removes it.
    let mut without = cluster.clone();
    cluster.accept(N2, replica_created(R2));
    cluster.accept(N1, claim(0, FIRST_RUN));
    without.accept(N3, VolumeCommand::RemoveReplica { volume: DATA, replica: R2, version: 1 });
    without.accept(N1, claim(0, FIRST_RUN));
}

#[test]
fn only_its_node_reports_replica_state() {
    let mut cluster = ClusterStateFixture::with_new_data();
    assert_volume(&cluster.refuse(N2, replica_created(R1)), "belongs to another node");
    assert_volume(&cluster.refuse(N1, failed(R2, "no")), "belongs to another node");
    assert!(matches!(cluster.refuse(N1, replica_created(R3)), Refusal::NoSuchReplica { .. }));

    cluster.accept(N1, replica_created(R1));
    assert_eq!(cluster.last_event(), "the replica of volume data in n1:fast was created");
    cluster.accept(N1, failed(R1, "its log is torn"));
    let told = cluster.state.last_event;
    cluster.accept(N1, failed(R1, "its log is torn"));
    assert_eq!(cluster.state.last_event, told, "reported once");
    assert!(cluster.data().replicas[&R1].is_created, "it still counts as created");
    cluster.accept(N1, replica_created(R1));
    assert_eq!(cluster.last_event(), "the replica of volume data in n1:fast is healthy again");
    assert!(cluster.data().replicas[&R1].is_healthy());
}

#[test]
fn volume_generation_follows_the_writer() {
    let fencing = |cluster: &ClusterStateFixture| (cluster.data().generation, cluster.writer());
    let mut cluster = ClusterStateFixture::with_web_on_data();
    assert_eq!(fencing(&cluster), (Generation(1), None), "attached");
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.accept(N1, claim(0, FIRST_RUN));
    assert_eq!(fencing(&cluster), (Generation(2), Some(daemon(N1, 1))), "started");

    let op = cluster.begin(N3, begin_migration(1, N2));
    assert_eq!(fencing(&cluster), (Generation(2), Some(daemon(N1, 1))), "migrating");
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    assert_eq!(fencing(&cluster), (Generation(3), Some(daemon(N2, 1))), "switched over");
    cluster.accept(N2, give_back(op, 2));
    assert_eq!(fencing(&cluster), (Generation(4), Some(daemon(N1, 1))), "handed back");

    let second = cluster.restart(N1);
    assert_eq!(fencing(&cluster), (Generation(4), Some(daemon(N1, 1))), "a dead incarnation");
    cluster.accept(N1, claim(3, second));
    assert_eq!(fencing(&cluster), (Generation(5), Some(daemon(N1, 2))), "restarted");
    cluster.accept(N1, set_desired(STOP));
    cluster.accept(N1, release(4, second, VmStopCause::Operator));
    assert_eq!(fencing(&cluster), (Generation(6), None), "stopped");

    cluster.accept(N3, detach(6));
    assert_eq!(fencing(&cluster), (Generation(7), None), "detached");
}

#[test]
fn attach_and_detach_need_a_stopped_vm() {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.accept(N1, create("web", N1, DesiredVmState::Running));
    assert!(cluster.refuse(N3, attach(0)).to_string().contains("pollux vm stop web"), "it is about to be started");
    cluster.accept(N1, set_desired(STOP));
    assert_eq!(cluster.accept(N3, attach(0)), ApplyOutcome::NewGeneration(Generation(1)));
    assert_eq!(cluster.last_event(), "VM web now has volume data");
    assert_volume(&cluster.refuse(N3, attach(1)), "it is attached to VM web");

    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.refuse_with(N3, detach(1), "pollux vm stop web");
    cluster.accept(N1, claim(0, FIRST_RUN));
    assert!(matches!(cluster.refuse(N3, detach(1)), Refusal::StaleVolumeGeneration { .. }), "of before it ran");
    cluster.refuse_with(N3, detach(2), "pollux vm stop web");
    cluster.stop_web(STOP);
    cluster.accept(N3, detach(3));
    assert_eq!((cluster.data().attached_vm, cluster.web().spec.disks.len()), (None, 0));
    assert_volume(&cluster.refuse(N3, detach(4)), "is not attached to VM web");
}

#[test]
fn the_volume_to_boot_from_comes_first_and_stays() {
    let mut cluster = ClusterStateFixture::with_data();
    let ApplyOutcome::VolumeCreated(root) = cluster.accept(N1, create_volume("root", &[P1])) else { panic!("created") };
    cluster.accept(N1, Command::CreateVm { spec: boots_from("web", &[root]), home: N1, desired: STOP });
    assert_eq!(cluster.state.volumes[&root].attached_vm, Some(WEB));
    let last = Command::Volume(VolumeCommand::DetachVolume { vm: WEB, volume: root, expect: Generation(1) });
    assert_volume(&cluster.refuse(N1, last), "boots from it");

    cluster.accept(N1, VolumeCommand::AttachVolume { vm: WEB, volume: DATA, expect: Generation(0), boot: true });
    let order: Vec<VolumeId> = cluster.web().spec.disks.iter().map(|disk| disk.volume).collect();
    assert_eq!(order, [DATA, root]);
    cluster.accept(N1, VolumeCommand::DetachVolume { vm: WEB, volume: root, expect: Generation(1) });
}

#[test]
fn vm_needs_a_valid_boot_source() {
    let data = [DATA];
    let many = |count: usize| boots_from("web", &(1..=count as u64).map(VolumeId).collect::<Vec<_>>());
    let wrong = [
        (VmSpec { kernel: String::new(), ..spec("web") }, "kernel"),
        (VmSpec { initrd: "/initrd".to_string(), ..boots_from("web", &data) }, "initrd"),
        (VmSpec { append: "quiet".to_string(), ..boots_from("web", &data) }, "append"),
        (boots_from("web", &[DATA, DATA]), "disks"),
        (many(DISKS_PER_PORT_GROUP + 1), "disks"),
        (many(DATA_DISKS_MAX + 1).with_ports(), "disks"),
    ];
    for (spec, field) in wrong {
        let refusal = spec.validate().expect_err("it is wrong");
        assert!(matches!(&refusal, Refusal::Invalid { what, .. } if what == field), "{refusal}");
    }
    many(DISKS_PER_PORT_GROUP).validate().expect("they fit on the root bus");
    many(DATA_DISKS_MAX).with_ports().validate().expect("they have ports");
}

/// A VM that boots from `disk` by UEFI, whose variables are in `firmware`.
fn boots_by_uefi(name: &str, disk: VolumeId, firmware: VolumeId) -> VmSpec {
    VmSpec { disks: vec![AttachedDisk::firmware(firmware), AttachedDisk::data(disk)], ..boots_from(name, &[]) }
}

#[test]
fn uefi_needs_a_volume_to_boot_from_and_one_for_its_variables() {
    let right = boots_by_uefi("web", DATA, VolumeId(2));
    right.validate().expect("right");
    assert_eq!(right.firmware(), Some(VolumeId(2)));
    assert_eq!(
        right.data_disks().map(|disk| disk.volume).collect::<Vec<_>>(),
        [DATA],
        "the guest does not see the other"
    );
    assert_eq!(boots_from("web", &[DATA]).firmware(), None);

    let two_firmwares =
        vec![AttachedDisk::firmware(DATA), AttachedDisk::firmware(VolumeId(2)), AttachedDisk::data(VolumeId(3))];
    let wrong = [
        (VmSpec { kernel: "/vmlinuz".to_string(), ..right.clone() }, "firmware"),
        (VmSpec { secure_boot: true, ..boots_from("web", &[DATA]) }, "secure-boot"),
        (VmSpec { secure_boot: true, ..spec("web") }, "secure-boot"),
        (VmSpec { secure_boot: true, machine: "pc-i440fx-7.2".to_string(), ..right.clone() }, "secure-boot"),
        (VmSpec { disks: two_firmwares, ..right }, "firmware"),
        (boots_by_uefi("web", DATA, DATA), "disks"),
        (VmSpec { disks: vec![AttachedDisk::firmware(DATA)], ..boots_from("web", &[]) }, "kernel"),
    ];
    for (spec, field) in wrong {
        let refusal = spec.validate().expect_err("it is wrong");
        assert!(matches!(&refusal, Refusal::Invalid { what, .. } if what == field), "{refusal}");
    }
}

#[test]
fn the_firmwares_variables_stay_with_the_vm_and_outlive_it() {
    let mut cluster = ClusterStateFixture::with_data();
    let root = cluster.add_volume("root", &[P1]);
    let vars = cluster.add_volume("web-firmware", &[P1]);
    let spec = boots_by_uefi("web", root, vars);
    cluster.accept(N1, Command::CreateVm { spec, home: N1, desired: STOP });
    assert_eq!(cluster.state.volumes[&vars].attached_vm, Some(WEB));

    let take = |volume| Command::Volume(VolumeCommand::DetachVolume { vm: WEB, volume, expect: Generation(1) });
    assert_volume(&cluster.refuse(N1, take(vars)), "released when web is deleted");
    assert_volume(&cluster.refuse(N1, take(root)), "boots from it");

    // Only the VM's owner may write them.
    cluster.accept(N1, VmCommand::SetDesired { vm: WEB, desired: DesiredVmState::Running, home: None });
    cluster.accept(N1, claim(0, FIRST_RUN));
    assert_eq!(cluster.state.volumes[&vars].generation, Generation(2));

    cluster.stop_web(STOP);
    cluster.accept(N1, VmCommand::DeleteVm { vm: WEB });
    assert_eq!(cluster.state.volumes[&vars].attached_vm, None);
}

#[test]
fn volumes_per_vm_are_limited() {
    for (level, max, why) in [(6, DISKS_MAX_LEVEL_6, "until all nodes are upgraded"), (7, DATA_DISKS_MAX, "at most 24")]
    {
        let mut cluster = ClusterStateFixture::with_data();
        cluster.restart_all_at(level);
        cluster.accept(N1, Command::CreateVm { spec: spec("web").with_ports(), home: N1, desired: STOP });
        for number in 0..max {
            let volume = cluster.add_volume(&format!("v{number}"), &[P1]);
            cluster.accept(N1, VolumeCommand::AttachVolume { vm: WEB, volume, expect: Generation(0), boot: false });
        }
        cluster.refuse_with(N1, attach(0), why);
        assert_eq!(cluster.web().spec.disk_slot_count(), max);
    }
}

#[test]
fn volume_belongs_to_one_vm() {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    let db = |disks: &[VolumeId]| Command::CreateVm { spec: boots_from("db", disks), home: N1, desired: STOP };
    let refusal = cluster.refuse(N1, db(&[DATA]));
    assert_volume(&refusal, "it is attached to VM web; detach it first: `pollux volume detach data`");
    assert_eq!(cluster.refuse(N1, db(&[VolumeId(9)])), Refusal::NoSuchVolume("volume-9".to_string()));

    cluster.accept(N1, VmCommand::DeleteVm { vm: WEB });
    assert_eq!((cluster.data().attached_vm, cluster.data().generation), (None, Generation(2)), "it outlives its VM");
    assert_eq!(cluster.accept(N1, db(&[DATA])), ApplyOutcome::VmCreated(VmId(2)));
}

#[test]
fn deletion_needs_detached_volume_and_current_generation() {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    let delete = |expect| Command::Volume(VolumeCommand::DeleteVolume { volume: DATA, expect: Generation(expect) });
    assert_volume(&cluster.refuse(N1, delete(1)), "it is attached to VM web");
    let late = cluster.proposal(N1, delete(0));
    cluster.accept(N1, detach(1));
    assert!(matches!(cluster.apply(&late).outcome, ApplyOutcome::Refused(Refusal::StaleVolumeGeneration { .. })));
    assert_eq!(cluster.accept(N1, delete(2)), ApplyOutcome::Done);
    assert_eq!(cluster.last_event(), "volume data was deleted");

    assert_eq!(cluster.accept(N1, create_volume("data", &[P1])), ApplyOutcome::VolumeCreated(VolumeId(2)));
    let replicas: Vec<_> = cluster.state.volumes[&VolumeId(2)].replicas.keys().copied().collect();
    assert_eq!(replicas, [R3], "IDs are not reused");
    assert_eq!(cluster.refuse(N1, replica_created(R1)), Refusal::NoSuchVolume("volume-1".to_string()));
}

#[test]
fn volume_grows_online_unless_vm_is_migrating() {
    let grow = |size| Command::Volume(VolumeCommand::GrowVolume { volume: DATA, size });
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    let before = cluster.data().generation;
    cluster.accept(N3, grow(20 * GIB));
    assert_eq!((cluster.data().size, cluster.data().generation), (20 * GIB, before), "its writer continues");
    cluster.accept(N3, begin_migration(1, N2));
    assert_volume(&cluster.refuse(N1, grow(30 * GIB)), "VM web is migrating");
}

#[test]
fn a_volume_grows_while_nobody_writes() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let grow = |size| Command::Volume(VolumeCommand::GrowVolume { volume: DATA, size });
    assert_volume(&cluster.refuse(N1, grow(20 * GIB)), "VM web is using it");
    cluster.accept(N1, set_desired(STOP));
    assert_volume(&cluster.refuse(N1, grow(20 * GIB)), "run `pollux vm stop web` first");
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    for size in [10 * GIB, 5 * GIB] {
        assert_volume(&cluster.refuse(N1, grow(size)), "a volume can only grow");
    }
    assert!(matches!(cluster.refuse(N1, grow(20 * GIB + 1)), Refusal::Invalid { .. }));
    cluster.accept(N1, grow(20 * GIB));
    assert_eq!((cluster.data().size, cluster.last_event()), (20 * GIB, "volume data was grown to 20 GiB"));
}

#[test]
fn storage_migration_has_no_downtime_report() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let silence = Command::RecordDowntime { op: OpId([1; 16]), network_downtime_ms: 5 };
    assert!(matches!(cluster.refuse(N1, silence), Refusal::NoSuchOperation(_)));
    let op = cluster.begin(N1, migrate_data(P3, 1));
    let silence = Command::RecordDowntime { op, network_downtime_ms: 5 };
    cluster.refuse_with(N1, silence, "only a VM migration has a downtime");
}
