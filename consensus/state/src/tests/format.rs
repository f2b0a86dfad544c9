//! Pins the on-disk format of log entries and snapshots, which must stay readable for years.

use alloc::collections::BTreeMap;

use pollux_wire::{
    cbor_record,
    limits::{EncodedSizeLimit, STATE_BYTES_MAX},
};
use serde::de::IgnoredAny;
use strum::VariantNames as _;

use super::{
    backups::{NIGHTLY, VAULT, adopt, backed_up, job_settings, repository_settings, restore_volume},
    nic_guards::{change_guard, reserve},
    *,
};
use crate::{
    BackupCommand, ImageCommand, RecycleBinCommand,
    access::{AccessControl, User},
    annotations::{AnnotationChange, Annotations},
    backup::{
        BackupInventory, BackupJob, BackupJobId, BackupJobSettings, BackupRepository, BackupTask, BackupTaskId,
        BackupTaskResult, BackupWork, RecordedBackup, RepositoryId, RestoreTestSettings, VmSelection,
    },
    chaos::{ChaosState, FAULTS_MAX, FaultInjectionPermission, InjectedFault},
    event::ClusterEvent,
    failover_history::{CompletedFailover, FailoverHistory, FailoverKind, MeasuredHaRestartDelays, PendingFailover},
    ha_settings::HaRestartOverrides,
    limits::*,
    node::{JoinTokenRecord, Node, NodeDrain, RemovedNode},
    operation::OperationKind,
    outage_event_dedup::NodeOrQuorumChange,
    single_sign_on::GroupRole,
    smbios_uuid::SmbiosUuid,
    tests::access::{identity, provider, scope},
    vm::{LockstepPair, PairReplacementNode, PairRole, PendingReboot, TakeoverAwaitingLease},
    volume::{OfflineVolumeHold, Pool, Replica, StorageMigration, VolumeMoveRetention, VolumeSnapshot},
    volume_restore::{MissingUnits, VolumeRestore},
};
use crate::{
    ip_claims::ReservedIp,
    limits::{GUARD_ADDRESSES_MAX, RESERVED_IPS_MAX},
    nic_guard::{Allowance, GuardMode, IpNet, NicGuard},
};

/// One proposal per kind of command, in the order of the golden file.
pub(super) fn sample_proposals() -> Vec<Proposal> {
    let vm = WEB;
    let volume = DATA;
    let op = op_id(0xabcd);
    let expect = Generation(4);
    let incarnation = FIRST_RUN;
    let rollback = VolumeRollback { volume, expect, version: 7, snapshot: VolumeId(2), sources: [R3].into() };
    let drain = Some(DrainSpec { reason: "a new disk".into(), deadline: Some(NOON), ..DrainSpec::default() });
    let commands = vec![
        bootstrap(),
        token(N2, NOON + 1),
        join(N2),
        start_incarnation(N1, FIRST_RUN),
        create("web", N1, DesiredVmState::Running),
        Command::Vm(VmCommand::SetDesired { vm, desired: DesiredVmState::Stopped { force: true }, home: Some(N2) }),
        Command::Vm(VmCommand::DeleteVm { vm }),
        claim(6, Incarnation(3)),
        release(7, Incarnation(3), VmStopCause::QemuEnded("signal 9".to_string())),
        migrate_with_data(7, R1, 3),
        switchover(op, 7, Incarnation(4)),
        arrived(op, 8),
        give_back(op, 8),
        abort_migration(op, 7),
        take_back(8),
        Command::Cancel { op },
        Command::RecordDowntime { op, network_downtime_ms: 131 },
        release_lost(8),
        remove(N2),
        add_pool("fast"),
        Command::RemovePool { pool: P2 },
        create_volume("data", &[P1, P2]),
        Command::Volume(VolumeCommand::DeleteVolume { volume, expect }),
        Command::Volume(VolumeCommand::GrowVolume { volume, size: 20 * GIB }),
        replica_created(R1),
        failed(R2, "the directory is read-only"),
        Command::Volume(VolumeCommand::AddReplica { volume, pool: P3, version: 5 }),
        Command::Volume(VolumeCommand::RemoveReplica { volume, replica: R2, version: 6 }),
        leave(R2, 3, 7),
        join_set(R2, 3, 8),
        attach(4),
        detach(5),
        hold(6, 3, VolumeHoldPurpose::Verify),
        drop_hold(7),
        migrate_data(P3, 9),
        equal(op, 8, 10),
        end_migration(op, 11),
        different(op, 8, 10),
        protect(Protection::Lockstep),
        begin_pair(9, N2),
        paired(op, 9),
        take_over(op, 10, Incarnation(3)),
        end_pair(op, 10),
        protect(Protection::Restart),
        leased(9, Incarnation(3)),
        VmCommand::RestartElsewhere {
            vm,
            expect: Generation(9),
            to: N2,
            term: 4,
            delays: MeasuredHaRestartDelays::default(),
        }
        .into(),
        VmCommand::SetAffinity { vm, placement: placement() }.into(),
        Command::SetHaOverrides { overrides: HaRestartOverrides { paused_until: NOON, despite_storm_until: 0 } },
        Command::LabelNode { node: N2, labels: ["rack1".to_string()].into() },
        Command::DrainNode { node: N2, drain },
        VmCommand::ResumeKeptGuest { vm, expect: Generation(9), incarnation: Incarnation(3) }.into(),
        VmCommand::ChangeVm { vm, change: change() }.into(),
        VmCommand::Reboot { vm, force: true }.into(),
        VolumeCommand::RenameVolume { volume, name: "logs".into() }.into(),
        VolumeCommand::ForceStaleReplica { volume, replica: R2, expect, version: 7, operator: "ada".into() }.into(),
        VolumeCommand::Snapshot { volume, expect, label: "monday".into(), sources: [R1, R2].into(), moment: NOON }
            .into(),
        VolumeCommand::FinishSnapshot { volume: VolumeId(2), created_replicas: [R3].into() }.into(),
        VolumeCommand::CloneVolume { volume: VolumeId(2), name: "copy".into(), sources: [R3].into() }.into(),
        Command::RollBack { volumes: vec![rollback] },
        Command::AdoptPool { pool: P2, path: "/srv/fast".into() },
        VmCommand::Plug { vm, expect, incarnation, device: HotpluggableDevice::Nic(spec("ftp").nics.remove(0)) }.into(),
        VmCommand::Unplug { vm, expect, incarnation, device: HotpluggableDevice::Disk(DATA) }.into(),
        VmCommand::ReportHang { vm, expect, incarnation }.into(),
        VmCommand::EndOutage { vm, breakdown: outage_parts() }.into(),
        allow_faults(&[N1, N2], &[FaultKind::Kill, FaultKind::IoSlow], 6),
        begin_fault(op, FaultKind::Cut),
        end_fault(op).into(),
        ChaosCommand::AbortFaults { operator: "ada".into() }.into(),
        VmCommand::PromoteSuccessor { vm, op, expect }.into(),
        VmCommand::AbortSuccession { vm, op, expect, reason: "no answer".into() }.into(),
        VmCommand::DismissSecondary { vm, expect }.into(),
        VmCommand::Plug { vm, expect, incarnation, device: HotpluggableDevice::Iso(DATA, 1) }.into(),
        AccessCommand::AddUser { name: "backup".into(), role: AccessRole::Viewer, key: [7; 32], scope: None }.into(),
        AccessCommand::SetRole { name: "backup".into(), role: AccessRole::Operator, scope: None }.into(),
        AccessCommand::SetKey { name: "backup".into(), key: [8; 32] }.into(),
        AccessCommand::RemoveUser { name: "backup".into() }.into(),
        AccessCommand::OfferCaCertificate { certificate: vec![48, 130] }.into(),
        VolumeCommand::SetSerial { volume, serial: "volume-7".into() }.into(),
        Command::RewindVolumes { replicas: vec![(DATA, Generation(4), R2)] },
        Command::RecordAvailability { what: NodeOrQuorumChange::Down(N2) },
        Command::RecordAvailability { what: NodeOrQuorumChange::Up(N2) },
        Command::RecordAvailability { what: NodeOrQuorumChange::QuorumRestored { lost_ms: 9_000, applied: 7 } },
        change_web(VmSpecChange {
            placement: Some(placement().into()),
            protection: Some(Protection::Restart),
            expect: Some(Box::new(ClusterStateFixture::with_web().web().into())),
            ..VmSpecChange::default()
        }),
        Command::ChangeSettings { rebuild: Some(RebuildPolicy::After(600_000)), auto_balance: Some(true) },
        Command::SetRack { node: N2, rack: Some("a".into()) },
        Command::ReportUplinks { lost: ["br0".into()].into(), present: [].into() },
        Command::SetLink {
            node: N2,
            number: 1,
            link: Some(crate::node::NodeLink {
                address: ([198, 51, 100, 2], 7700).into(),
                purposes: [crate::node::LinkPurpose::Storage].into(),
            }),
        },
        Command::CaKeyStored {},
        Command::StartJob {
            job: op,
            incarnation: Incarnation(1),
            title: "the import of volume data".into(),
            request: "{}".into(),
        },
        Command::EndJob { job: op, failure: Some("no".into()) },
        Command::BeginBalance {},
        Command::EndBalance { op },
        rebuild(Some(R2), 3),
        VolumeCommand::AbortRebuild { op, reason: "n3 is down".into() }.into(),
        VolumeCommand::SetReplicaCount { volume, pools: [P3].into(), version: 3 }.into(),
        VolumeCommand::ReportMismatch {
            volume,
            generation: expect,
            version: 3,
            replicas: [R1, R2].into(),
            outvoted: [].into(),
        }
        .into(),
        add_webhook("chat"),
        NotifyCommand::AddChannel { name: "ops".into(), target: mail(|| "ops@example.org".into(), 1), secret: None }
            .into(),
        NotifyCommand::RemoveChannel { name: "ops".into() }.into(),
        NotifyCommand::RecordProblems {
            raised: [("node_down/n2".into(), "node n2 is down".into())].into(),
            cleared: ["node_down/n3".into()].into(),
        }
        .into(),
        NotifyCommand::RecordDelivery { name: "ops".into(), delivered: 9, failure: Some("no answer".into()) }.into(),
        BackupCommand::AddRepository { name: "vault".into(), settings: repository_settings("/mnt") }.into(),
        BackupCommand::ChangeRepository {
            repository: VAULT,
            expected_settings: repository_settings("/mnt").into(),
            settings: repository_settings("/srv"),
        }
        .into(),
        BackupCommand::RemoveRepository { repository: VAULT }.into(),
        BackupCommand::CreateBackupJob { name: "nightly".into(), settings: job_settings(VAULT) }.into(),
        BackupCommand::ChangeBackupJob { job: NIGHTLY, settings: job_settings(VAULT) }.into(),
        BackupCommand::DeleteBackupJob { job: NIGHTLY }.into(),
        BackupCommand::BeginBackupRun { job: NIGHTLY, due: Some(NOON) }.into(),
        BackupCommand::QueueBackupTask {
            repository: VAULT,
            vm: Some(WEB),
            work: BackupWork::Backup { full: true, restore_test: None },
        }
        .into(),
        BackupCommand::RetryBackupTask { task: BackupTaskId(3) }.into(),
        BackupCommand::ClaimBackupTask { task: BackupTaskId(3), incarnation: FIRST_RUN }.into(),
        BackupCommand::EndBackupTask { task: BackupTaskId(3), incarnation: FIRST_RUN, result: backed_up(5) }.into(),
        BackupCommand::CancelBackupTask { task: BackupTaskId(3) }.into(),
        restore_volume("data", VAULT, &[P1, P2]).into(),
        BackupCommand::RecordRestored {
            volume: DATA,
            generation: Generation(2),
            units: vec![0, 9],
            failure: Some("no answer".into()),
        }
        .into(),
        BackupCommand::RestoreVm {
            spec: spec("web").into(),
            home: N1,
            desired: STOP,
            original: Some(WEB),
            origin: None,
        }
        .into(),
        RecycleBinCommand::RecycleVm { vm: WEB }.into(),
        RecycleBinCommand::RecycleVolume { volume: DATA, expect: Generation(2) }.into(),
        RecycleBinCommand::UndeleteVm { vm: WEB, name: "web".into(), home: N1, spare_macs: Vec::new() }.into(),
        RecycleBinCommand::UndeleteVolume { volume: DATA, name: "data".into() }.into(),
        RecycleBinCommand::Purge { vms: vec![WEB], volumes: vec![DATA] }.into(),
        VolumeCommand::AnnotateVolume {
            volume,
            change: AnnotationChange { add_tags: ["shop".into()].into(), ..Default::default() },
        }
        .into(),
        ImageCommand::AddImage {
            name: "base".into(),
            volumes: vec![AttachedDisk::data(DATA)],
            vm: Some(WEB),
            annotations: Annotations::default(),
            uefi: None,
        }
        .into(),
        ImageCommand::DeleteImage { name: "base".into() }.into(),
        ImageCommand::CloneImage { of: DATA, name: "web".into(), size: GIB, pools: vec![P1] }.into(),
        ImageCommand::CacheImage { of: DATA, volume: VolumeId(2), expect }.into(),
        ImageCommand::UncacheImage { replica: R3 }.into(),
        AccessCommand::SetRole {
            name: "ann".into(),
            role: AccessRole::Operator,
            scope: Some(scope(&["shop"], &["br0,vlan=20-29"]).into()),
        }
        .into(),
        AccessCommand::BeginSession { cookie: [1; 32], key: [8; 32], expires: NOON }.into(),
        AccessCommand::BeginProviderSession { cookie: [1; 32], identity: identity("ann", 9).into(), expires: NOON }
            .into(),
        AccessCommand::EndSession { cookie: [1; 32] }.into(),
        AccessCommand::SetProvider { provider: Some(provider().into()) }.into(),
        AccessCommand::SetGroupRole {
            group: GroupRole { group: "staff".into(), role: AccessRole::Viewer, scope: scope(&["shop"], &[]) }.into(),
        }
        .into(),
        AccessCommand::RemoveGroupRole { group: "staff".into() }.into(),
        adopt(0, 5).into(),
        BackupCommand::ForgetBackups { repository: VAULT, backups: vec![5] }.into(),
        BackupCommand::RewindBackupJob { job: NIGHTLY, expected_due_at: NOON }.into(),
        Command::AnnounceExit { incarnation },
        Command::AnnounceQuorumEnd { incarnation },
        Command::ShutDownCluster {},
        Command::ResumeVms { expected_phase_id: op, priority: Some(VmPlacementPriority::High) },
        VmCommand::Release { vm, expect, incarnation, cause: VmStopCause::Shutdown }.into(),
        Command::ReportUplinks { lost: ["br0".into()].into(), present: ["br0".into(), "br1".into()].into() },
        BackupCommand::RecordRepositoryDamage {
            repository: VAULT,
            damage: Some(crate::backup::RepositoryDamage { what: "config was damaged".into(), backups: [5].into() }),
        }
        .into(),
        AccessCommand::SetQuota { tag: "shop".into(), quota: Some(largest_quota().into()) }.into(),
        NotifyCommand::MoveSecret {
            name: "chat".into(),
            target: NotifyTarget::Webhook {
                url: Secret("https://example.org".into()),
                format: crate::notifications::WebhookFormat::Teams,
            },
            secret: crate::backup::SecretsId(7),
        }
        .into(),
        AccessCommand::MoveClientSecret { secret: crate::backup::SecretsId(8) }.into(),
        Command::ReportCrash { lost: [(VmId(1), "its QEMU exited".into())].into() },
        Command::SetMemoryBudget { node: N2, mib: Some(8_192) },
        Command::ReportEntryDrop {
            entry: "log entry 17 panics".into(),
            unchecked: vec!["n2".into()],
            operator: Some("ada".into()),
        },
        Command::SetDefaultPool { name: Some("fast".into()) },
        add_ceph_pool("ceph"),
        Command::ReportPoolPath { pool: P1, is_lost: true },
        set_ceph_login(P1),
        add_nfs_pool("nas"),
        adopt_image("data", P1),
        set_nfs_location(P1),
        Command::ReportGracePeriod { pool: P1, is_active: true },
        VolumeCommand::WantReplicas { volume, count: 2 }.into(),
        VolumeCommand::ReserveSpace { volume, bytes: 1 << 30 }.into(),
        RecycleBinCommand::DropDeletedReplicas { pool: P1, volumes: vec![DATA] }.into(),
        Command::ReportServerSplit { pool: P1, is_split: true },
        BackupCommand::RollBackVm {
            vm: WEB,
            expected_generation: Generation(2),
            spec: spec("web").into(),
            volume_names: vec![(DATA, "data".into())],
            task: Some(BackupTaskId(3)),
        }
        .into(),
        change_guard(
            WEB,
            spec("web").nics[0].mac,
            &[
                "any-mac",
                "mac=00:00:5e:00:01:01",
                "dhcp-server",
                "router",
                "tags",
                "stp",
                "192.0.2.0/28",
                "2001:db8::5",
            ],
        ),
        Command::DecideGuards { mode: GuardMode::Off },
        reserve(Some(20), "192.0.2.1"),
        Command::SetDefaultProtection { protection: Protection::None },
        Command::SetMemoryOvercommit { percent: 150 },
        VmCommand::ReportDiskPause { vm: WEB, reason: Some("no space left".into()) }.into(),
    ];
    let number = |(at, command): (usize, Command)| Proposal {
        user: None,
        scope: None,
        automatic_reason: None,
        id: op_id(at as u64),
        proposer: N1,
        at: NOON,
        command,
    };
    commands.into_iter().enumerate().map(number).collect()
}

/// The command's name in the log, which is the one in `VARIANTS`. A renamed variant keeps its old name there.
fn serialized_name(command: &Command) -> String {
    let limit = EncodedSizeLimit::State;
    let bytes = cbor_record::encode(command, limit).expect("a sample fits");
    match cbor_record::decode::<BTreeMap<String, IgnoredAny>>(&bytes, limit) {
        Ok(fields_by_name) => fields_by_name.into_keys().next().expect("the name is the only key"),
        Err(_) => cbor_record::decode::<String>(&bytes, limit).expect("a variant without fields is only its name"),
    }
}

#[test]
fn every_kind_of_command_has_a_sample() {
    let mut sampled = BTreeSet::new();
    for proposal in sample_proposals() {
        sampled.insert(serialized_name(&proposal.command));
        // A group is a variant of `Command` too, but is not serialised.
        if let Some((group, _)) = kind(&proposal.command).split_once('(') {
            sampled.insert(group.to_string());
        }
    }
    let nested = [
        VmCommand::VARIANTS,
        VolumeCommand::VARIANTS,
        ChaosCommand::VARIANTS,
        AccessCommand::VARIANTS,
        NotifyCommand::VARIANTS,
        BackupCommand::VARIANTS,
        RecycleBinCommand::VARIANTS,
        ImageCommand::VARIANTS,
    ];
    for variant in nested.into_iter().flatten().chain(Command::VARIANTS) {
        assert!(sampled.contains(*variant), "add a {variant}");
    }
}

fn longest_ips(count: usize) -> impl Iterator<Item = IpNet> {
    (0..count as u128).map(|number| core::net::IpAddr::V6((u128::MAX - number).into()).into())
}

fn largest_quota() -> crate::quota::Quota {
    let max = Some(u64::MAX);
    let vm_limits =
        crate::vm_limits::VmLimits { iops: max, disk_bytes_per_s: max, net_bytes_per_s: max, cpu_weight: max };
    let priority = Some(VmPlacementPriority::Normal);
    crate::quota::Quota { vcpus: max, memory_mib: max, storage_bytes: max, vm_limits, priority }
}

fn mail(text: impl Fn() -> String, recipients: usize) -> NotifyTarget {
    NotifyTarget::Mail {
        to: vec![text(); recipients],
        from: text(),
        server: text(),
        login: Some((text(), Secret(text()))),
    }
}

/// Affinity rules with every field set.
fn placement() -> AffinityRules {
    let nodes = [N2].into();
    let labels = ["rack1".to_string()].into();
    AffinityRules { nodes, labels, apart_from: [VmId(7)].into(), together_with: [VmId(8)].into() }
}

/// One that changes everything.
fn change() -> VmSpecChange {
    let VmSpec { name, memory_mib, vcpus, kernel, initrd, append, nics, machine, cpu, autostart, disks, .. } =
        spec("ftp");
    VmSpecChange {
        name: Some(name),
        autostart: Some(autostart),
        disks: Some(disks),
        memory_mib: Some(memory_mib),
        vcpus: Some(vcpus),
        kernel: Some(kernel),
        initrd: Some(initrd),
        append: Some(append),
        nics: Some(nics),
        machine: Some(machine),
        cpu: Some(cpu),
        ..VmSpecChange::default()
    }
}

/// A cluster with a VM in every phase, a used and an unused token, migrations with every result, and many kinds of
/// outcomes.
fn sample_state() -> ClusterState {
    let mut cluster = ClusterStateFixture::with_web_running();
    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N1, abort_migration(op, 1));
    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N3, Command::Cancel { op });
    cluster.accept(N1, abort_migration(op, 1));
    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    cluster.accept(N2, arrived(op, 2));
    cluster.accept(N1, token(NodeId(4), NOON + 1_000));

    cluster.accept(N1, create("new", N1, DesiredVmState::Running));
    for (name, switched) in [("moving", false), ("arriving", true)] {
        let vm = cluster.run_vm(spec(name), N1);
        let op = cluster.begin(N2, migrate_vm(vm, 1, N3, migration_options(50)));
        if switched {
            cluster.accept(N3, VmCommand::Switchover { vm, op, expect: Generation(1), incarnation: FIRST_RUN });
        }
    }
    let vm = cluster.run_vm(spec("broken"), N1);
    let cause = VmStopCause::StartFailed("no kernel".to_string());
    cluster.accept(N1, VmCommand::Release { vm, expect: Generation(1), incarnation: FIRST_RUN, cause });

    cluster.admit(NodeId(5));
    cluster.accept(
        N1,
        Command::RemoveNode { node: NodeId(4), expected_incarnation: Incarnation(0), new_home: N1, lost: false },
    );
    let vm = cluster.run_vm(spec("lost"), N1);
    cluster.accept(N2, VmCommand::ReleaseFromLostHost { vm, expect: Generation(1), operator: "carol".to_string() });

    add_volumes(&mut cluster);
    cluster.refuse(N1, bootstrap());
    cluster.refuse(NodeId(4), claim(9, FIRST_RUN));
    cluster.refuse(N1, remove(N2));
    cluster.refuse(N1, claim(9, FIRST_RUN));
    cluster.refuse(N1, claim(2, FIRST_RUN));
    cluster.refuse(N2, claim(2, Incarnation(7)));
    cluster.refuse(N1, begin_migration(2, NodeId(9)));
    cluster.refuse(N1, VmCommand::DeleteVm { vm: WEB });
    cluster.refuse(N1, Command::Cancel { op });
    cluster.refuse(N1, Command::Cancel { op: op_id(9_999) });
    cluster.state
}

/// Adds pools, and volumes that are attached, held, out of sync, and in every stage of migration.
fn add_volumes(cluster: &mut ClusterStateFixture) {
    for (node, name) in [(N1, "fast"), (N2, "fast"), (N3, "fast"), (N1, "slow")] {
        cluster.accept(node, add_pool(name));
    }
    let held = cluster.add_volume("held", &[P1, P2]);
    let purpose = VolumeHoldPurpose::Import;
    let hold = VolumeCommand::HoldVolume { volume: held, expect: Generation(0), incarnation: FIRST_RUN, purpose };
    cluster.accept(N2, hold);
    let replica = *cluster.state.volumes[&held].in_sync.last().expect("two");
    let generation = Generation(1);
    let why = "no answer".to_string();
    cluster.accept(N2, VolumeCommand::LeaveSet { volume: held, replica, generation, version: 1, why });
    cluster.accept(N2, VolumeCommand::ReplicaFailed { volume: held, replica, reason: "its disk is full".to_string() });

    let used = cluster.add_volume("used", &[P1]);
    let variables = cluster.add_volume("variables", &[P1]);
    let spec = VmSpec {
        disks: vec![AttachedDisk::data(used), AttachedDisk::firmware(variables)],
        kernel: String::new(),
        ..spec("disks")
    };
    let spec = VmSpec { initrd: String::new(), append: String::new(), ..spec };
    cluster.run_vm(spec, N1);
    for stage in 0..3 {
        let from = cluster.state.volumes[&used].authoritative_replica;
        let pool = [P2, P3, P1][stage];
        let mut version = cluster.state.volumes[&used].set_version;
        let generation = Generation(2);
        let bandwidth = Some(1_000_000);
        let begin =
            VolumeCommand::BeginStorageMigration { volume: used, from, pool, retention_ms: 1_000, version, bandwidth };
        let op = cluster.begin(N1, begin);
        let replica = cluster.state.last_replica_id;
        cluster.accept(cluster.state.pools[&pool].node.unwrap(), VolumeCommand::ReplicaMade { volume: used, replica });
        version += 1;
        cluster.accept(N1, VolumeCommand::JoinSet { volume: used, replica, generation, version });
        version += 1;
        let mismatch = ReplicaDigestComparison::Different("4 KiB at 12345".to_string());
        let comparison = if stage == 1 { mismatch } else { ReplicaDigestComparison::Equal(copy_report()) };
        cluster.accept(N1, VolumeCommand::RecordComparison { volume: used, op, generation, version, comparison });
        if stage == 0 {
            cluster.accept(N1, VolumeCommand::EndStorageMigration { volume: used, op, version });
        }
    }
    for (volume, version) in [(held, 1), (used, 1)] {
        cluster.refuse(N1, VolumeCommand::DeleteVolume { volume, expect: Generation(9) });
        cluster.refuse(N1, VolumeCommand::RemoveReplica { volume, replica: ReplicaId(99), version });
    }
    cluster.refuse(N1, leave(R1, 1, 2));
    cluster.refuse(N1, Command::RemovePool { pool: P1 });
    cluster.refuse(N1, Command::RemovePool { pool: PoolId(99) });
    cluster.refuse(N1, VolumeCommand::GrowVolume { volume: VolumeId(99), size: GIB });
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(digits: &str) -> Vec<u8> {
    let pairs = (0..digits.len()).step_by(2).map(|at| &digits[at..at + 2]);
    pairs.map(|pair| u8::from_str_radix(pair, 16).expect("hexadecimal digits")).collect()
}

/// One line for each kind of command, as it was first written. If this fails, logs that exist can no longer be read, or mean
/// something else: a field that was added needs a default, and a name stays for ever.
#[test]
fn golden_proposals_still_decode() {
    let encode =
        |proposal: &Proposal| hex(&cbor_record::encode(proposal, EncodedSizeLimit::Small).expect("it can be written"));
    let pinned: Vec<&str> = include_str!("golden/proposals.hex").lines().collect();
    let proposals = sample_proposals();
    let new: Vec<String> = proposals.iter().skip(pinned.len()).map(encode).collect();
    assert!(new.is_empty(), "add the encodings of the new commands to golden/proposals.hex:\n{}", new.join("\n"));
    for (proposal, pinned) in proposals.iter().zip(pinned) {
        let then = cbor_record::decode::<Proposal>(&from_hex(pinned), EncodedSizeLimit::Small);
        assert_eq!(then.as_ref(), Ok(proposal), "written today it is {}", encode(proposal));
    }
}

/// The same for snapshots. The wording of events and refusals may change; what was written down stays readable.
#[test]
fn golden_snapshot_still_decodes() {
    let now = sample_state();
    let bytes = from_hex(include_str!("golden/state.hex").trim());
    let fresh = || hex(&cbor_record::encode(&now, EncodedSizeLimit::State).expect("it can be written"));
    let Ok(then) = cbor_record::decode::<ClusterState>(&bytes, EncodedSizeLimit::State) else {
        panic!("it cannot be read; a new one is:\n{}", fresh())
    };
    then.check().expect("sound");
    assert_eq!((&then.cluster, &then.nodes, &then.tokens), (&now.cluster, &now.nodes, &now.tokens));
    assert_eq!(then.removed_nodes, now.removed_nodes);
    assert_eq!((&then.vms, &then.operations), (&now.vms, &now.operations));
    assert_eq!((&then.pools, &then.volumes), (&now.pools, &now.volumes));
    assert!(then.outcomes.keys().eq(now.outcomes.keys()));
    let again = cbor_record::encode(&then, EncodedSizeLimit::State).expect("it can be written");
    assert_eq!(cbor_record::decode(&again, EncodedSizeLimit::State), Ok(then));
}

#[test]
fn largest_possible_state_fits_in_a_snapshot() {
    let mut state = sample_state();
    let fact = || "f".repeat(HOST_INFO_MAX);
    let text = || "t".repeat(TEXT_MAX);
    let capabilities = HostCapabilities {
        version: fact(),
        kernel: fact(),
        qemu: fact(),
        accelerator: fact(),
        memory_mib: 1,
        processors: 1,
        bridges: vec!["b".repeat(BRIDGE_MAX); BRIDGES_MAX],
        dirty_tracking_error: fact(),
        extra: (0..EXTRA_HOST_INFO_MAX).map(|at| (format!("{at:0HOST_INFO_MAX$}"), fact())).collect(),
    };
    let words = |many: usize| (0..many).map(|at| format!("{at:0NAME_MAX$}")).collect();
    let request = DrainSpec {
        reason: text(),
        deadline: Some(u64::MAX),
        exempt_vms: (0..DRAIN_EXEMPT_MAX as u64).map(|vm| VmId(u64::MAX - vm)).collect(),
        timed_out_op: None,
        evacuates_replicas: true,
    };
    let drain = Some(NodeDrain { op: op_id(1), since: u64::MAX, spec: request });
    let name = "n".repeat(NAME_MAX);
    let rack = Some(name.clone());
    let bridges = || (0..BRIDGES_MAX).map(|at| format!("{at:0BRIDGE_MAX$}")).collect();
    let node = Node {
        name,
        capabilities,
        labels: words(AFFINITY_ENTRIES_MAX),
        drain,
        rack,
        lost_uplinks: bridges(),
        uplinked_bridges: bridges(),
        memory_budget_mib: Some(u64::MAX),
        ..state.nodes[&N1].clone()
    };
    state.nodes = (0..NODES_MAX as u64).map(|id| (NodeId(id), node.clone())).collect();
    let trunk: Vec<_> = (0..TRUNK_RANGES_MAX).map(|at| format!("{}", 4_000 + 2 * at)).collect();
    let vlan = Some(4_094);
    let trunk = trunk.join(",").parse().unwrap();
    let nic = Nic {
        mac: MacAddr([2; 6]),
        bridge: "b".repeat(BRIDGE_MAX),
        mtu: 9_000,
        vlan,
        trunk,
        disconnected: true,
        model: crate::vm::NicModel::E1000e,
        guard: Box::new(NicGuard {
            mode: GuardMode::Off,
            allow: [Allowance::AnyMac, Allowance::DhcpServer, Allowance::Router, Allowance::Tags, Allowance::Stp]
                .into(),
            ips: longest_ips(GUARD_ADDRESSES_MAX / NICS_MAX).collect(),
        }),
    };
    let reserved = |ip| ReservedIp { bridge: nic.bridge.clone(), vlan, ip };
    state.reserved_ips = longest_ips(RESERVED_IPS_MAX).map(reserved).collect::<BTreeSet<_>>().into();
    let tagged = Annotations { tags: words(TAGS_MAX), notes: String::new(), managed_by: "m".repeat(NAME_MAX) };
    let annotated = Annotations { notes: "n".repeat(NOTES_MAX), ..tagged.clone() };
    let spec = VmSpec {
        sata_disks: u8::MAX,
        hardware_version: u8::MAX,
        disk_layout: Some(alloc::boxed::Box::new(crate::disk_layout::DiskLayout {
            later_sata_disks: (0..).take(VOLUMES_MAX.div_ceil(VMS_MAX)).collect(),
            boot_order: vec![crate::disk_layout::BootDevice::Disk(u8::MAX); VOLUMES_MAX.div_ceil(VMS_MAX) + 1],
        })),
        annotations: annotated.clone().boxed(),
        name: "v".repeat(NAME_MAX),
        kernel: "/".repeat(PATH_MAX),
        initrd: "/".repeat(PATH_MAX),
        append: "a".repeat(KERNEL_CMDLINE_MAX),
        nics: vec![nic; NICS_MAX],
        machine: "m".repeat(MACHINE_MAX),
        cpu: "c".repeat(CPU_MAX),
        // A volume belongs to one VM.
        disks: vec![AttachedDisk::data(VolumeId(u64::MAX)); VOLUMES_MAX.div_ceil(VMS_MAX)],
        uuid: Some(SmbiosUuid::from_proposal(OpId([0xff; 16]))),
        watchdog: GuestWatchdogAction::Restart,
        priority: VmPlacementPriority::High,
        screen: true,
        secure_boot: true,
        windows: true,
        rng: true,
        vmgenid: true,
        max_vcpus: Some(u32::MAX),
        max_memory_mib: Some(u64::MAX),
        limits: crate::vm_limits::VmLimits {
            iops: Some(u64::MAX),
            disk_bytes_per_s: Some(u64::MAX),
            net_bytes_per_s: Some(u64::MAX),
            cpu_weight: Some(u64::MAX),
        }
        .boxed(),
        ..spec("web")
    };
    let phase = stopped(VmStopCause::QemuEnded(text()));
    let secondary = Owner { node: NodeId(u64::MAX), incarnation: Incarnation(u64::MAX) };
    let pair = Some(LockstepPair { op: op_id(1), secondary, is_protecting: true, since: u64::MAX });
    let vms = |first: u64| (first..first + AFFINITY_ENTRIES_MAX as u64).map(VmId).collect();
    let placement = AffinityRules {
        nodes: (0..AFFINITY_ENTRIES_MAX as u64).map(|at| NodeId(u64::MAX - at)).collect(),
        labels: words(AFFINITY_ENTRIES_MAX),
        apart_from: vms(u64::MAX - 100),
        together_with: vms(u64::MAX - 50),
    };
    let next_spec = Some(Box::new(spec.clone()));
    let pending_reboot = Some(PendingReboot { force: true });
    let takeover = Some(TakeoverAwaitingLease { op: op_id(1), previous_owner: secondary, guest_never_ran: true });
    let successor =
        Some(PairReplacementNode { op: op_id(1), role: PairRole::Secondary, from: secondary, to: secondary });
    let mut vm = Vm {
        spec,
        phase: phase.clone(),
        pair,
        placement,
        next_spec,
        pending_reboot,
        takeover,
        successor,
        tsc_khz: Some(u32::MAX),
        earlier_backup: Some((crate::backup::RepositoryId(u64::MAX), u64::MAX)),
        assigned_backup_identity: Some(crate::backup::BackupIdentity(VmId(u64::MAX), u64::MAX)),
        imposed_limits: largest_quota().vm_limits.boxed(),
        ..state.vms[&WEB].clone()
    };
    [(true, 0), (false, u64::MAX), (true, u64::MAX)]
        .into_iter()
        .for_each(|(at_risk, at)| vm.unprotected_time.update(at_risk, at));
    state.vms = (0..VMS_MAX as u64).map(|id| (VmId(id), vm.clone())).collect();
    let restart_delays = MeasuredHaRestartDelays { detection_ms: u32::MAX, decision_ms: u32::MAX };
    let outage =
        PendingFailover { kind: FailoverKind::Lockstep, from: NodeId(u64::MAX), to: secondary, restart_delays };
    let vm = "v".repeat(NAME_MAX);
    let from = NodeId(u64::MAX);
    let to = NodeId(u64::MAX);
    let last = Some(CompletedFailover { vm, from, to, at: u64::MAX, breakdown: outage_parts() });
    let outages = (0..VMS_MAX as u64).map(|id| (VmId(u64::MAX - id), outage)).collect();
    state.failovers = FailoverHistory { lockstep: last.clone(), restart: last, outages };
    let refusal = Refusal::WrongPhase { vm: "v".repeat(NAME_MAX), why: text(), current: Generation(1), phase };
    let ids = (0..OUTCOMES_MAX as u64).map(|number| op_id(1_000_000 + number));
    let refused = crate::AppliedEntry { index: 1, outcome: ApplyOutcome::Refused(refusal) };
    state.outcomes = ids.clone().map(|id| (id, refused.clone())).collect();
    state.outcome_order = ids.collect();
    let mut operation = state.operations.values().next().expect("there are some").clone();
    let place = || "p".repeat(2 * NAME_MAX + 1);
    operation.kind = OperationKind::MigrateVolume {
        volume: VolumeId(u64::MAX),
        volume_name: "v".repeat(NAME_MAX),
        from: ReplicaId(u64::MAX),
        to: ReplicaId(u64::MAX),
        from_location: place(),
        to_location: place(),
        retention_ms: OLD_REPLICA_RETENTION_MS_MAX,
        bandwidth: Some(u64::MAX),
    };
    operation.automatic_reason = Some("t".repeat(AUTOMATIC_REASON_MAX));
    operation.ended = Some((NOON, OperationResult::Failed { reason: text() }));
    state.operations =
        (0..OPERATIONS_WITH_RESERVES_MAX as u64).map(|number| (op_id(number), operation.clone())).collect();
    let volume = Some(VolumeId(u64::MAX));
    let spec = state.vms[&VmId(0)].spec.clone();
    let network =
        crate::access_scope::AllowedNetwork { bridge: "b".repeat(BRIDGE_MAX), vlans: spec.nics[0].trunk.clone() };
    let scope = crate::access_scope::AccessScope {
        tags: words(SCOPE_ITEMS_MAX).into_iter().collect(),
        networks: vec![network; SCOPE_ITEMS_MAX],
    };
    let group = GroupRole { group: "g".repeat(OIDC_TEXT_MAX), role: AccessRole::Operator, scope: scope.clone() };
    let user = User {
        role: group.role,
        key_hash: [0xff; 32],
        key_issued_at: u64::MAX,
        scope,
        provider_subject: Some(group.group.clone()),
        granting_groups: (0..GROUPS_MAX).collect(),
    };
    let session = crate::access::Session { key_hash: [0xff; 32], expires_at: u64::MAX };
    state.access = AccessControl {
        users: (0..USERS_MAX).map(|number| (format!("{number:u<OIDC_TEXT_MAX$}"), user.clone())).collect(),
        ca_certificate: vec![0xff; CERTIFICATE_MAX],
        quotas: words(QUOTAS_MAX).into_iter().map(|tag| (tag, largest_quota())).collect(),
        sessions: (0..SESSIONS_MAX as u64).map(|number| (bytes(NodeId(number)), session)).collect(),
        single_sign_on: Some(
            crate::single_sign_on::SingleSignOn { provider: provider(), groups: vec![group; GROUPS_MAX] }.into(),
        ),
    };
    let template = Some(crate::image::Template { spec: spec.clone(), tpm: true }.into());
    let image = alloc::sync::Arc::new(crate::image::Image {
        volumes: spec.disks.clone(),
        template,
        uefi: Some(crate::image::ImageUefi { secure_boot: true }),
        annotations: annotated,
        created: u64::MAX,
    });
    state.images.by_name = (0..IMAGES_MAX).map(|number| (format!("{number:0NAME_MAX$}"), image.clone())).collect();
    let cached = crate::image::CachedImageVolume {
        image_volume: VolumeId(u64::MAX),
        pool: PoolId(u64::MAX),
        filled_as: VolumeId(u64::MAX),
    };
    state.images.cached = (0..CACHED_IMAGES_MAX as u64).map(|id| (ReplicaId(u64::MAX - id), cached)).collect();
    let user = Some("u".repeat(NAME_MAX));
    let op = Some(op_id(1));
    let key = |at: usize| format!("{at:0FAILURE_REASON_MAX$}");
    let target = mail(|| "m".repeat(NOTIFY_ADDRESS_MAX), RECIPIENTS_MAX);
    let channel = crate::notifications::NotifyChannel {
        target,
        secret: Some(crate::backup::SecretsId(u64::MAX)),
        last_delivered_event: u64::MAX,
        failure: Some(key(0)),
    };
    state.notifications.channels = (0..CHANNELS_MAX).map(|at| (format!("{at:0NAME_MAX$}"), channel.clone())).collect();
    state.notifications.open_problems = (0..OPEN_PROBLEMS_MAX).map(|at| (key(at), text())).collect();
    let notice = Some(crate::event::Notice::ProblemCleared(key(0)));
    let event =
        ClusterEvent { user, notice, number: 1, at: NOON, node: Some(N1), vm: Some(WEB), op, text: text(), volume };
    state.events = core::iter::repeat_n(event, EVENTS_MAX).collect();
    let node_name = "n".repeat(NAME_MAX);
    let token = JoinTokenRecord {
        node_name,
        expires_at: NOON,
        used_by: Some(([1; 32], N1)),
        created_by: Some(N1),
        witness: true,
    };
    let removed = RemovedNode { name: "n".repeat(NAME_MAX), key_hash: [9; 32], at: NOON, index: 1 };
    state.removed_nodes = (0..REMOVED_NODES_MAX as u64).map(|id| (NodeId(id), removed.clone())).collect();
    state.tokens = (0..TOKENS_MAX as u64).map(|number| (bytes(NodeId(number)), token.clone())).collect();

    let name = "p".repeat(NAME_MAX);
    let path = "/".repeat(POOL_PATH_MAX);
    let pool = Pool::local(PoolId(u64::MAX), NodeId(u64::MAX), &name, &path, u64::MAX);
    state.pools = (0..POOLS_MAX as u64).map(|id| (PoolId(u64::MAX - id), pool.clone())).collect();
    let replica = Replica {
        adopted_image: None,
        pool: PoolId(u64::MAX),
        is_created: true,
        failure: Some("f".repeat(FAILURE_REASON_MAX)),
        cloned_from: Some(ReplicaId(u64::MAX)),
        is_filling: true,
        degraded_since: Some(u64::MAX),
        gateway: Some(crate::shared_pool::Gateway {
            node: NodeId(u64::MAX),
            generation: Generation(u64::MAX),
            expects_release: true,
        }),
    };
    let replicas = (0..REPLICAS_MAX as u64).map(|id| (ReplicaId(u64::MAX - id), replica.clone()));
    let replicas: BTreeMap<_, _> = replicas.collect();
    let owner = Owner { node: NodeId(u64::MAX), incarnation: Incarnation(u64::MAX) };
    let from = ReplicaId(u64::MAX);
    let to = ReplicaId(u64::MAX);
    let report = copy_report();
    let volume = Volume {
        id: VolumeId(u64::MAX),
        name: "v".repeat(NAME_MAX),
        size: u64::MAX,
        generation: Generation(u64::MAX),
        attached_vm: Some(VmId(u64::MAX)),
        hold: Some(OfflineVolumeHold { owner, purpose: VolumeHoldPurpose::Verify, since: u64::MAX }),
        in_sync: replicas.keys().copied().collect(),
        mismatched: replicas.keys().copied().collect(),
        outvoted: replicas.keys().copied().collect(),
        missing_replica_count: u8::MAX,
        user_placement_index: Some(u64::MAX),
        named_after: Some(VmId(u64::MAX)),
        has_booted: Some(false),
        replicas,
        set_version: u64::MAX,
        authoritative_replica: ReplicaId(u64::MAX),
        created_at: u64::MAX,
        migration: Some(StorageMigration {
            op: op_id(1),
            from,
            to,
            verified: Some(VolumeMoveRetention { since: u64::MAX, report }),
        }),
        import_incomplete: true,
        restore: None,
        annotations: tagged.boxed(),
        image: None,
        serial: Some("s".repeat(20)),
        rewind: Some(crate::volume::ReplicaRewindDecision {
            replica: ReplicaId(u64::MAX),
            generation: Generation(u64::MAX),
            members_ahead: (1..4).map(|less| ReplicaId(u64::MAX - less)).collect(),
        }),
        snapshot: Some(VolumeSnapshot {
            source_volume: DATA,
            label: "s".repeat(NAME_MAX),
            is_finished: true,
            generation: Generation(u64::MAX),
            taken_at: u64::MAX,
        }),
    };
    state.volumes = (0..VOLUMES_MAX as u64).map(|id| (VolumeId(u64::MAX - id), volume.clone())).collect();

    let operator = || "o".repeat(NAME_MAX);
    let permission = FaultInjectionPermission {
        id: op_id(1),
        operator: operator(),
        since: u64::MAX,
        until: u64::MAX,
        nodes: (0..NODES_MAX as u64).map(|node| NodeId(u64::MAX - node)).collect(),
        kinds: FaultKind::ALL.into(),
        faults_left: FAULTS_MAX,
    };
    let fault = InjectedFault {
        id: op_id(2),
        node: NodeId(u64::MAX),
        kind: FaultKind::IoError,
        vm: Some(VmId(u64::MAX)),
        since: u64::MAX,
        until: u64::MAX,
        operator: operator(),
        aborted: true,
    };
    state.chaos = ChaosState { permission: Some(permission), fault: Some(fault) };

    let job =
        crate::job::NodeJob { owner: secondary, title: text(), request: "r".repeat(JOB_REQUEST_MAX), attempts: 1 };
    state.jobs = (0..JOBS_MAX as u64).map(|number| (op_id(number), job.clone())).collect();

    add_largest_backups(&mut state);

    let bytes = cbor_record::encode(&state, EncodedSizeLimit::State).expect("it fits");
    assert!(bytes.len() < STATE_BYTES_MAX, "{} bytes", bytes.len());
    let decoded = cbor_record::decode::<ClusterState>(&bytes, EncodedSizeLimit::State);
    assert_eq!(decoded.as_ref(), Ok(&state), "and is read back");

    // Negative control: twice the VMs would not fit.
    let vm = state.vms[&VmId(0)].clone();
    (0..VMS_MAX as u64).for_each(|id| state.vms.insert(VmId(VMS_MAX as u64 + id), vm.clone()));
    assert!(cbor_record::encode(&state, EncodedSizeLimit::State).is_err());
}

/// Deleted objects count towards the limits for VMs and volumes, and are smaller than the largest of those.
fn add_largest_backups(state: &mut ClusterState) {
    let name = || "n".repeat(NAME_MAX);
    let setting = || "s".repeat(BACKUP_SETTING_MAX);
    let text = || "t".repeat(TEXT_MAX);
    let repository = RepositoryId(u64::MAX);
    let job = BackupJobId(u64::MAX);
    let max = u64::MAX;
    let settings = repository_settings(&"/".repeat(POOL_PATH_MAX));
    let recorded =
        RecordedBackup { vm: name(), time: max, identity: Some(crate::backup::BackupIdentity(VmId(max), max)) };
    let backups = (0..(INVENTORY_BACKUPS_MAX / REPOSITORIES_MAX) as u64).map(|id| (max - id, recorded.clone()));
    let inventory = BackupInventory { backups: backups.collect(), version: max };
    let backups = (0..crate::limits::DAMAGED_BACKUPS_MAX as u64).map(|id| max - id).collect();
    let damage = Some(crate::backup::RepositoryDamage { what: text(), backups });
    let one = BackupRepository {
        id: repository,
        name: name(),
        settings,
        added_at: max,
        locked_until: Some(max),
        inventory,
        damage,
    };
    state.backups.repositories = (0..REPOSITORIES_MAX as u64).map(|id| (RepositoryId(max - id), one.clone())).collect();
    let proof = RestoreTestSettings { check: Some(setting()), timeout_ms: max };
    let vms = VmSelection::Only((0..BACKUP_JOB_VMS_MAX as u64).map(|id| VmId(max - id)).collect());
    let settings = BackupJobSettings {
        vms,
        schedule: setting(),
        time_zone: setting(),
        retention: setting(),
        restore_test: Some(proof.clone()),
        ..job_settings(repository)
    };
    let earlier_due_times = vec![max; BACKUP_JOB_EARLIER_DUES_MAX];
    let deleted_vms = (0..BACKUP_JOB_DELETED_VMS_MAX as u64).map(|id| (VmId(max - id), name())).collect();
    let one = BackupJob { id: job, name: name(), settings, last_due_at: max, earlier_due_times, deleted_vms };
    state.backups.jobs = (0..BACKUP_JOBS_MAX as u64).map(|id| (BackupJobId(max - id), one.clone())).collect();
    let task = BackupTask {
        id: BackupTaskId(max),
        repository,
        vm: Some(VmId(max)),
        job: Some(job),
        work: BackupWork::RestoreTest { backup: max, settings: proof },
        queued_at: max,
        node: NodeId(max),
        runner: Some(daemon(NodeId(max), max)),
        attempts: u8::MAX,
        retries: u8::MAX,
        ended: Some((max, BackupTaskResult::Failed { code: name(), reason: text() })),
    };
    state.backups.tasks = (0..BACKUP_TASKS_MAX as u64).map(|id| (BackupTaskId(max - id), task.clone())).collect();
    state.backups.last_id = max;
    state.backups.last_task = max;
    let missing = MissingUnits::covering(1 << 40, core::iter::once(0..1 << 40));
    let restore = VolumeRestore {
        is_halted: true,
        repository,
        backup: max,
        disk: name(),
        missing,
        restore_test: Some(task.id),
        failure: Some(text()),
    };
    for id in (0..RESTORES_MAX as u64).map(|id| VolumeId(max - id)) {
        state.volumes.insert(id, Volume { restore: Some(restore.clone().into()), ..state.volumes[&id].clone() });
    }
}
