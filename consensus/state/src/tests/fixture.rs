//! Test fixture: a three-node cluster state, and builders for commands.

use core::net::SocketAddr;

use super::*;
use crate::{
    AppliedEntry, UnixMs,
    failover_history::OutageBreakdown,
    invariant,
    operation::{MigrationOptions, MigrationPauseBreakdown, MigrationReport, ReplicaCopyReport},
    volume::Replica,
};

pub(super) const N1: NodeId = NodeId(1);
pub(super) const N2: NodeId = NodeId(2);
pub(super) const N3: NodeId = NodeId(3);
/// The VM of most tests.
pub(super) const WEB: VmId = VmId(1);
/// The volume of most tests.
pub(super) const DATA: VolumeId = VolumeId(1);
/// `n1:fast`, `n2:fast`, `n3:fast` and `n1:slow`.
pub(super) const P1: PoolId = PoolId(1);
pub(super) const P2: PoolId = PoolId(2);
pub(super) const P3: PoolId = PoolId(3);
pub(super) const SLOW: PoolId = PoolId(4);
/// The replicas of `data` in `n1:fast` and `n2:fast`, and the one that is added first.
pub(super) const R1: ReplicaId = ReplicaId(1);
pub(super) const R2: ReplicaId = ReplicaId(2);
pub(super) const R3: ReplicaId = ReplicaId(3);
/// The usual size of a volume, in bytes.
pub(super) const GIB: u64 = 1 << 30;
pub(super) const FIRST_RUN: Incarnation = Incarnation(1);
pub(super) const SECOND_RUN: Incarnation = Incarnation(2);
pub(super) const THIRD_RUN: Incarnation = Incarnation(3);
pub(super) const STOP: DesiredVmState = DesiredVmState::Stopped { force: false };
/// The time at which each test begins.
pub(super) const NOON: UnixMs = 1_800_000_000_000;

#[derive(Clone)]
pub(super) struct ClusterStateFixture {
    pub(super) state: ClusterState,
    pub(super) rules: ApplySafetyChecks,
    pub(super) now: UnixMs,
    index: u64,
    proposals: u64,
}

impl ClusterStateFixture {
    pub(super) fn empty() -> Self {
        Self { state: ClusterState::default(), rules: ApplySafetyChecks::default(), now: NOON, index: 0, proposals: 0 }
    }

    /// Only n1, whose daemon has not started yet.
    pub(super) fn bootstrapped() -> Self {
        let mut cluster = Self::empty();
        cluster.accept(N1, bootstrap());
        cluster
    }

    /// n1, n2 and n3, each in its first incarnation.
    pub(super) fn three_nodes() -> Self {
        let mut cluster = Self::bootstrapped();
        cluster.admit(N2);
        cluster.admit(N3);
        for node in [N1, N2, N3] {
            cluster.restart(node);
        }
        cluster
    }

    /// Three nodes and the VM `web`, wanted running on n1, never started yet.
    pub(super) fn with_web() -> Self {
        let mut cluster = Self::three_nodes();
        cluster.accept(N1, create("web", N1, DesiredVmState::Running));
        cluster
    }

    /// `web` runs on n1 at generation 1.
    pub(super) fn with_web_running() -> Self {
        let mut cluster = Self::with_web();
        cluster.accept(N1, claim(0, FIRST_RUN));
        cluster
    }

    /// `web` is migrating from n1 to n2, still at generation 1.
    pub(super) fn with_web_migrating() -> (Self, OpId) {
        let mut cluster = Self::with_web_running();
        let op = cluster.begin(N3, begin_migration(1, N2));
        (cluster, op)
    }

    /// `web` switched over from n1 to n2, at generation 2.
    pub(super) fn with_web_arriving() -> (Self, OpId) {
        let (mut cluster, op) = Self::with_web_migrating();
        cluster.accept(N2, switchover(op, 1, FIRST_RUN));
        (cluster, op)
    }

    /// Three nodes with pools, and the volume `data`, just created in `n1:fast` and `n2:fast`.
    pub(super) fn with_new_data() -> Self {
        let mut cluster = Self::three_nodes();
        for (node, name) in [(N1, "fast"), (N2, "fast"), (N3, "fast"), (N1, "slow")] {
            cluster.accept(node, add_pool(name));
        }
        cluster.accept(N3, create_volume("data", &[P1, P2]));
        cluster
    }

    /// The same, with both replicas created.
    pub(super) fn with_data() -> Self {
        let mut cluster = Self::with_new_data();
        cluster.accept(N1, replica_created(R1));
        cluster.accept(N2, replica_created(R2));
        cluster
    }

    /// The same, and the stopped VM `web` has it. The volume is at generation 1.
    pub(super) fn with_web_on_data() -> Self {
        let mut cluster = Self::with_data();
        let spec = VmSpec { disks: vec![AttachedDisk::data(DATA)], ..spec("web") };
        cluster.accept(N1, Command::CreateVm { spec, home: N1, desired: STOP });
        cluster
    }

    /// The same, and `web` runs on n1. The volume is at generation 2.
    pub(super) fn with_web_writing() -> Self {
        let mut cluster = Self::with_web_on_data();
        cluster.accept(N1, set_desired(DesiredVmState::Running));
        cluster.accept(N1, claim(0, FIRST_RUN));
        cluster
    }

    /// The same, and `data` is migrating from `n1:fast` to `n3:fast`, where the new replica was just created.
    pub(super) fn with_data_migrating() -> (Self, OpId) {
        let mut cluster = Self::with_web_writing();
        let op = cluster.begin(N2, migrate_data(P3, 1));
        cluster.accept(N3, replica_created(R3));
        (cluster, op)
    }

    pub(super) fn data(&self) -> &Volume {
        &self.state.volumes[&DATA]
    }

    /// Generation, version and set of `data`.
    pub(super) fn set(&self) -> (u64, u64, Vec<ReplicaId>) {
        let data = self.data();
        (data.generation.0, data.set_version, data.in_sync.iter().copied().collect())
    }

    pub(super) fn writer(&self) -> Option<Owner> {
        self.state.writer(self.data())
    }

    /// A new proposal, so a new id.
    pub(super) fn proposal(&mut self, proposer: NodeId, command: impl Into<Command>) -> Proposal {
        self.proposals += 1;
        Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: op_id(self.proposals),
            proposer,
            at: self.now,
            command: command.into(),
        }
    }

    /// Applies the next log entry and checks all invariants.
    pub(super) fn apply(&mut self, proposal: &Proposal) -> AppliedEntry {
        self.index += 1;
        let before = self.state.clone();
        let applied = self.state.apply_with(&self.rules, self.index, proposal);
        if self.rules == ApplySafetyChecks::default() {
            let first = before.outcomes.get(&proposal.id).map_or(self.index, |applied| applied.index);
            assert_eq!(applied.index, first, "an outcome has the index of its first application");
            invariant::check(&before, &self.state, proposal, &applied.outcome).expect("the step is allowed");
            self.state.check().expect("the state is sound");
        }
        applied
    }

    pub(super) fn propose(&mut self, by: NodeId, command: impl Into<Command>) -> ApplyOutcome {
        let proposal = self.proposal(by, command);
        self.apply(&proposal).outcome
    }

    #[track_caller]
    pub(super) fn accept(&mut self, by: NodeId, command: impl Into<Command>) -> ApplyOutcome {
        let command: Command = command.into();
        let outcome = self.propose(by, command.clone());
        assert!(!matches!(outcome, ApplyOutcome::Refused(_)), "{command:?}: {outcome:?}");
        outcome
    }

    #[track_caller]
    pub(super) fn refuse(&mut self, by: NodeId, command: impl Into<Command>) -> Refusal {
        let command: Command = command.into();
        let outcome = self.propose(by, command.clone());
        let ApplyOutcome::Refused(refusal) = outcome else { panic!("{command:?} was accepted: {outcome:?}") };
        refusal
    }

    /// Expects a refusal whose message contains `expected`.
    #[track_caller]
    pub(super) fn refuse_with(&mut self, by: NodeId, command: impl Into<Command>, expected: &str) {
        let refusal = self.refuse(by, command).to_string();
        assert!(refusal.contains(expected), "{refusal:?} lacks {expected:?}");
    }

    /// Applies a command that starts an operation.
    #[track_caller]
    pub(super) fn begin(&mut self, by: NodeId, command: impl Into<Command>) -> OpId {
        let ApplyOutcome::OperationAccepted(op) = self.accept(by, command) else { panic!("it started no operation") };
        op
    }

    /// Creates a VM that runs on `home` at generation 1.
    pub(super) fn run_vm(&mut self, spec: VmSpec, home: NodeId) -> VmId {
        let create = Command::CreateVm { spec, home, desired: DesiredVmState::Running };
        let ApplyOutcome::VmCreated(vm) = self.accept(N1, create) else { panic!("it created no VM") };
        let incarnation = self.state.nodes[&home].incarnation;
        self.accept(home, VmCommand::Claim { vm, expect: Generation(0), incarnation });
        vm
    }

    /// Creates a volume and all of its replicas.
    pub(super) fn add_volume(&mut self, name: &str, pools: &[PoolId]) -> VolumeId {
        let ApplyOutcome::VolumeCreated(volume) = self.accept(N1, create_volume(name, pools)) else {
            panic!("no volume")
        };
        for (replica, Replica { pool, .. }) in self.state.volumes[&volume].replicas.clone() {
            self.accept(
                self.state.pools[&pool].node.expect("a local pool"),
                VolumeCommand::ReplicaMade { volume, replica },
            );
        }
        volume
    }

    /// Joins `node` without starting its daemon.
    pub(super) fn admit(&mut self, node: NodeId) {
        self.accept(N1, token(node, NOON + 1_000));
        self.accept(N1, join(node));
    }

    /// Stops `web`, which runs on n1 at generation 1.
    pub(super) fn stop_web(&mut self, desired: DesiredVmState) {
        self.accept(N1, set_desired(desired));
        self.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    }

    /// Restarts all three daemons with a version that supports `level`.
    pub(super) fn restart_all_at(&mut self, level: u32) {
        for node in [N1, N2, N3] {
            let after = self.state.nodes[&node].incarnation;
            self.accept(node, start_with(node, after, HostCapabilities::default().with_level(level)));
        }
    }

    /// Starts the initial copy of `web` on `to`, and returns the pair.
    pub(super) fn pair_with(&mut self, expect: u64, to: NodeId) -> OpId {
        self.accept(N3, begin_pair(expect, to));
        self.pair_op()
    }

    pub(super) fn pair_op(&self) -> OpId {
        self.web().pair.as_ref().expect("a pair").op
    }

    #[track_caller]
    pub(super) fn assert_event(&self, expected: &str) {
        assert!(self.last_event().contains(expected), "{}", self.last_event());
    }

    /// Starts the node's daemon, and returns its new incarnation.
    pub(super) fn restart(&mut self, node: NodeId) -> Incarnation {
        let after = self.state.nodes[&node].incarnation;
        let outcome = self.accept(node, start_incarnation(node, after));
        let ApplyOutcome::Incarnation(incarnation) = outcome else {
            panic!("a starting daemon gets an incarnation: {outcome:?}")
        };
        incarnation
    }

    pub(super) fn web(&self) -> &Vm {
        &self.state.vms[&WEB]
    }

    /// Generation and phase of `web`.
    pub(super) fn web_state(&self) -> (Generation, VmOwnershipPhase) {
        (self.web().generation, self.web().phase.clone())
    }

    pub(super) fn result(&self, op: OpId) -> Option<&OperationResult> {
        self.state.operations[&op].ended.as_ref().map(|(_, result)| result)
    }

    pub(super) fn last_event(&self) -> &str {
        self.state.events.back().map_or("", |event| &event.text)
    }
}

/// `op` failed, and its reason names all of `words`.
#[track_caller]
pub(super) fn assert_failed(cluster: &ClusterStateFixture, op: OpId, words: &[&str]) {
    match cluster.result(op) {
        Some(OperationResult::Failed { reason }) => {
            assert!(words.iter().all(|word| reason.contains(word)), "{reason:?} names {words:?}");
        }
        other => panic!("the operation failed, not {other:?}"),
    }
}

#[track_caller]
pub(super) fn assert_volume(refusal: &Refusal, expected: &str) {
    assert!(matches!(refusal, Refusal::WrongVolumeState { why, .. } if why.contains(expected)), "{refusal}");
}

#[track_caller]
pub(super) fn assert_in_use(refusal: &Refusal, expected: &str) {
    assert!(matches!(refusal, Refusal::NodeInUse { why, .. } if why.contains(expected)), "{refusal}");
}

/// The VM's generation and phase, as reported by a refusal.
pub(super) fn vm_state(refusal: &Refusal) -> Option<(Generation, &VmOwnershipPhase)> {
    let (Refusal::NotPermitted { current, phase, .. }
    | Refusal::StaleIncarnation { generation: current, phase, .. }
    | Refusal::WrongPhase { current, phase, .. }) = refusal
    else {
        return None;
    };
    Some((*current, phase))
}

pub(super) fn op_id(number: u64) -> OpId {
    OpId(u128::from(number).to_be_bytes())
}

/// The given incarnation of `node`.
pub(super) fn daemon(node: NodeId, incarnation: u64) -> Owner {
    Owner { node, incarnation: Incarnation(incarnation) }
}

pub(super) fn running(owner: Owner) -> VmOwnershipPhase {
    VmOwnershipPhase::Running { owner }
}

pub(super) fn stopped(cause: VmStopCause) -> VmOwnershipPhase {
    VmOwnershipPhase::Stopped { cause }
}

pub(super) fn name(node: NodeId) -> String {
    format!("n{}", node.0)
}

pub(super) fn address(node: NodeId) -> SocketAddr {
    let host = u8::try_from(node.0 % 250).expect("it is below 250") + 1;
    let port = u16::try_from(7000 + node.0).expect("tests have few nodes");
    SocketAddr::from(([192, 0, 2, host], port))
}

/// Bytes unique to a node, used as its key and as the hash of its token's secret.
pub(super) fn bytes(node: NodeId) -> [u8; 32] {
    let mut bytes = [7; 32];
    bytes[..8].copy_from_slice(&node.0.to_be_bytes());
    bytes
}

pub(super) fn spec(name: &str) -> VmSpec {
    let serial = name.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(byte)));
    let [a, b, c, d] = serial.to_be_bytes();
    VmSpec {
        name: name.to_string(),
        memory_mib: 512,
        vcpus: 2,
        kernel: "/srv/guest/vmlinuz".to_string(),
        initrd: "/srv/guest/initrd".to_string(),
        append: "console=ttyS0".to_string(),
        nics: vec![Nic::new(MacAddr([0x52, 0x54, a, b, c, d]), "lan0".to_string(), 1500)],
        machine: "pc-q35-7.2".to_string(),
        cpu: "qemu64,+ssse3".to_string(),
        autostart: true,
        ..VmSpec::default()
    }
}

pub(super) fn bootstrap() -> Command {
    Command::Bootstrap { cluster: ClusterId([0xc0; 16]), name: name(N1), address: address(N1), key: bytes(N1) }
}

pub(super) fn token(node: NodeId, expires: UnixMs) -> Command {
    Command::AddToken { secret_hash: bytes(node), node_name: name(node), expires, witness: false }
}

pub(super) fn witness_token(node: NodeId, expires: UnixMs) -> Command {
    Command::AddToken { secret_hash: bytes(node), node_name: name(node), expires, witness: true }
}

pub(super) fn join(node: NodeId) -> Command {
    Command::Join { secret_hash: bytes(node), name: name(node), address: address(node), key: bytes(node) }
}

pub(super) fn start_incarnation(node: NodeId, after: Incarnation) -> Command {
    let facts = HostCapabilities { qemu: "QEMU emulator version 10.0.2".to_string(), ..HostCapabilities::default() };
    start_with(node, after, facts)
}

pub(super) fn start_with(node: NodeId, previous_incarnation: Incarnation, capabilities: HostCapabilities) -> Command {
    Command::StartIncarnation { previous_incarnation, address: address(node), capabilities }
}

pub(super) fn start_upgraded(node: NodeId, after: Incarnation) -> Command {
    start_with(node, after, HostCapabilities::default().with_level(LEVEL))
}

pub(super) fn start_on(home: NodeId) -> Command {
    VmCommand::SetDesired { vm: WEB, desired: DesiredVmState::Running, home: Some(home) }.into()
}

pub(super) fn change_web(change: VmSpecChange) -> Command {
    VmCommand::ChangeVm { vm: WEB, change }.into()
}

pub(super) fn create(name: &str, home: NodeId, desired: DesiredVmState) -> Command {
    Command::CreateVm { spec: spec(name), home, desired }
}

pub(super) fn set_desired(desired: DesiredVmState) -> Command {
    VmCommand::SetDesired { vm: WEB, desired, home: None }.into()
}

pub(super) fn claim(expect: u64, incarnation: Incarnation) -> Command {
    VmCommand::Claim { vm: WEB, expect: Generation(expect), incarnation }.into()
}

pub(super) fn release(expect: u64, incarnation: Incarnation, cause: VmStopCause) -> Command {
    VmCommand::Release { vm: WEB, expect: Generation(expect), incarnation, cause }.into()
}

pub(super) fn begin_migration(expect: u64, to: NodeId) -> Command {
    migrate_vm(WEB, expect, to, migration_options(300))
}

pub(super) fn migrate_vm(vm: VmId, expect: u64, to: NodeId, options: MigrationOptions) -> Command {
    VmCommand::BeginMigration { vm, expect: Generation(expect), to, options, migrating_volumes: vec![] }.into()
}

/// Migrates `web` to n3, and `data` with it: from the replica `from` to `n3:fast`.
pub(super) fn migrate_with_data(expect: u64, from: ReplicaId, version: u64) -> Command {
    let migrating_volumes = vec![VolumeMigratingWithVm { volume: DATA, from, pool: P3, version }];
    VmCommand::BeginMigration {
        vm: WEB,
        expect: Generation(expect),
        to: N3,
        options: migration_options(300),
        migrating_volumes,
    }
    .into()
}

/// Options with only a blackout limit, in milliseconds.
pub(super) fn migration_options(blackout_ms_max: u32) -> MigrationOptions {
    MigrationOptions { blackout_ms_max, bandwidth: None, may_throttle: false, pause_throughout: false }
}

pub(super) fn switchover(op: OpId, expect: u64, incarnation: Incarnation) -> Command {
    VmCommand::Switchover { vm: WEB, op, expect: Generation(expect), incarnation }.into()
}

pub(super) fn arrived(op: OpId, expect: u64) -> Command {
    VmCommand::CompleteMigration { vm: WEB, op, expect: Generation(expect), report: report() }.into()
}

pub(super) fn report() -> MigrationReport {
    let pause_breakdown = MigrationPauseBreakdown {
        stop_us: 1_200,
        pages_us: 4_000,
        save_us: 9_000,
        commit_us: 4_000,
        load_us: 11_000,
        resume_us: 2_500,
    };
    MigrationReport {
        rounds: 4,
        wire_bytes: 90_000_000,
        pages: 131_072,
        zero_pages: 90_000,
        pause_ms: 35,
        total_ms: 2_100,
        pause_breakdown,
        throttle_percent: 20,
        network_downtime_ms: None,
    }
}

pub(super) fn outage_parts() -> OutageBreakdown {
    OutageBreakdown { detection_ms: Some(400), decision_ms: 679, startup_ms: 5, first_frame_ms: Some(174) }
}

pub(super) fn give_back(op: OpId, expect: u64) -> Command {
    let reason = "QEMU refused the device state".to_string();
    VmCommand::HandBack { vm: WEB, op, expect: Generation(expect), reason }.into()
}

pub(super) fn abort_migration(op: OpId, expect: u64) -> Command {
    VmCommand::AbortMigration { vm: WEB, op, expect: Generation(expect), reason: "the link broke".to_string() }.into()
}

pub(super) fn release_lost(expect: u64) -> Command {
    VmCommand::ReleaseFromLostHost { vm: WEB, expect: Generation(expect), operator: "carol".to_string() }.into()
}

/// Removes `node`, expected in its first incarnation, and rehomes its stopped VMs to n1.
pub(super) fn remove(node: NodeId) -> Command {
    Command::RemoveNode { node, expected_incarnation: FIRST_RUN, new_home: N1, lost: false }
}

pub(super) fn add_pool(name: &str) -> Command {
    Command::AddPool { name: name.to_string(), path: format!("/srv/{name}") }
}

pub(super) fn add_ceph_pool(name: &str) -> Command {
    let ceph = crate::shared_pool::CephPool {
        monitors: "192.0.2.5".into(),
        pool: "vms".into(),
        namespace: String::new(),
        user: "pollux".into(),
        key: crate::backup::SecretsId(7),
        image_tag: 9,
    };
    Command::AddSharedPool { name: name.into(), storage: crate::shared_pool::SharedStorage::Ceph(ceph).into() }
}

pub(super) fn add_nfs_pool(name: &str) -> Command {
    let server = "192.0.2.7:2049".parse().unwrap();
    let nfs = crate::shared_pool::NfsPool { server, path: "/vms".into(), uid: 107, gid: 108, image_tag: 9 };
    Command::AddSharedPool { name: name.into(), storage: crate::shared_pool::SharedStorage::Nfs(nfs).into() }
}

pub(super) fn set_nfs_location(pool: PoolId) -> Command {
    let server = "192.0.2.8:2049".parse().unwrap();
    let nfs = crate::shared_pool::NfsPool { server, path: "/next".into(), uid: 0, gid: 0, image_tag: 1 };
    Command::SetNfsLocation { pool, nfs: nfs.into() }
}

pub(super) fn set_ceph_login(pool: PoolId) -> Command {
    Command::SetCephLogin { pool, monitors: "192.0.2.6".into(), user: "next".into(), key: crate::backup::SecretsId(8) }
}

pub(super) fn create_volume(name: &str, pools: &[PoolId]) -> Command {
    Command::CreateVolume { name: name.to_string(), size: 10 * GIB, pools: pools.to_vec() }
}

pub(super) fn replica_created(replica: ReplicaId) -> Command {
    VolumeCommand::ReplicaMade { volume: DATA, replica }.into()
}

pub(super) fn failed(replica: ReplicaId, reason: &str) -> Command {
    VolumeCommand::ReplicaFailed { volume: DATA, replica, reason: reason.to_string() }.into()
}

pub(super) fn leave(replica: ReplicaId, generation: u64, version: u64) -> Command {
    let why = "it does not answer".to_string();
    VolumeCommand::LeaveSet { volume: DATA, replica, generation: Generation(generation), version, why }.into()
}

pub(super) fn join_set(replica: ReplicaId, generation: u64, version: u64) -> Command {
    VolumeCommand::JoinSet { volume: DATA, replica, generation: Generation(generation), version }.into()
}

pub(super) fn attach(expect: u64) -> Command {
    VolumeCommand::AttachVolume { vm: WEB, volume: DATA, expect: Generation(expect), boot: false }.into()
}

pub(super) fn detach(expect: u64) -> Command {
    VolumeCommand::DetachVolume { vm: WEB, volume: DATA, expect: Generation(expect) }.into()
}

pub(super) fn hold(expect: u64, incarnation: u64, purpose: VolumeHoldPurpose) -> Command {
    let incarnation = Incarnation(incarnation);
    VolumeCommand::HoldVolume { volume: DATA, expect: Generation(expect), incarnation, purpose }.into()
}

pub(super) fn drop_hold(expect: u64) -> Command {
    VolumeCommand::ReleaseHold { volume: DATA, expect: Generation(expect), done: true }.into()
}

/// Migrates the replica in `n1:fast` to `pool`, retaining the old one for ten minutes.
pub(super) fn migrate_data(pool: PoolId, version: u64) -> Command {
    VolumeCommand::BeginStorageMigration {
        volume: DATA,
        from: R1,
        pool,
        retention_ms: 600_000,
        version,
        bandwidth: None,
    }
    .into()
}

/// Rebuilds the replica `from` of `data` in `n3:fast`.
pub(super) fn rebuild(from: Option<ReplicaId>, version: u64) -> Command {
    VolumeCommand::BeginRebuild { volume: DATA, from, pool: P3, version }.into()
}

pub(super) fn add_webhook(name: &str) -> Command {
    let target =
        NotifyTarget::Webhook { url: Secret("https://chat.example.org/hooks/1".into()), format: Default::default() };
    NotifyCommand::AddChannel { name: name.into(), target, secret: None }.into()
}

pub(super) fn copy_report() -> ReplicaCopyReport {
    ReplicaCopyReport { copied_bytes: 3 * GIB, copy_ms: 40_000, compare_ms: 9_000 }
}

pub(super) fn equal(op: OpId, generation: u64, version: u64) -> Command {
    let comparison = ReplicaDigestComparison::Equal(copy_report());
    VolumeCommand::RecordComparison { volume: DATA, op, generation: Generation(generation), version, comparison }.into()
}

pub(super) fn different(op: OpId, generation: u64, version: u64) -> Command {
    let comparison = ReplicaDigestComparison::Different("4 KiB at 12345".to_string());
    VolumeCommand::RecordComparison { volume: DATA, op, generation: Generation(generation), version, comparison }.into()
}

pub(super) fn end_migration(op: OpId, version: u64) -> Command {
    VolumeCommand::EndStorageMigration { volume: DATA, op, version }.into()
}

pub(super) fn take_back(expect: u64) -> Command {
    VmCommand::TakeBack { vm: WEB, expect: Generation(expect), operator: "carol".to_string() }.into()
}

pub(super) fn protect(protection: Protection) -> Command {
    VmCommand::SetProtection { vm: WEB, protection, policy: LockstepPolicy::default() }.into()
}

pub(super) fn leased(expect: u64, incarnation: Incarnation) -> Command {
    VmCommand::CommitToLease { vm: WEB, expect: Generation(expect), incarnation }.into()
}

pub(super) fn begin_pair(expect: u64, to: NodeId) -> Command {
    VmCommand::BeginPair { vm: WEB, expect: Generation(expect), to }.into()
}

pub(super) fn paired(op: OpId, expect: u64) -> Command {
    VmCommand::ActivatePair { vm: WEB, op, expect: Generation(expect) }.into()
}

pub(super) fn take_over(op: OpId, expect: u64, incarnation: Incarnation) -> Command {
    let expect = Generation(expect);
    let reason = "no answer".to_string();
    VmCommand::TakeOver { vm: WEB, op, expect, incarnation, reason }.into()
}

pub(super) fn end_pair(op: OpId, expect: u64) -> Command {
    VmCommand::EndPair { vm: WEB, op, expect: Generation(expect), reason: "no answer".to_string() }.into()
}

/// Ada allows `count` faults of these kinds on these nodes, for the first hour of the test.
pub(super) fn allow_faults(nodes: &[NodeId], kinds: &[FaultKind], count: u32) -> Command {
    let until = NOON + 3_600_000;
    let operator = "ada".to_string();
    let nodes = nodes.iter().copied().collect();
    let kinds = kinds.iter().copied().collect();
    ChaosCommand::AllowFaults { until, nodes, kinds, count, operator }.into()
}

/// For a minute.
pub(super) fn begin_fault(permission: OpId, kind: FaultKind) -> Command {
    ChaosCommand::BeginFault { permission, kind, ms: 60_000, vm: None }.into()
}

/// Ends a successfully injected fault.
pub(super) fn end_fault(fault: OpId) -> ChaosCommand {
    ChaosCommand::EndFault { fault, failure: String::new() }
}

/// Upgrades all nodes to the current level.
pub(super) fn upgraded(mut cluster: ClusterStateFixture) -> ClusterStateFixture {
    for (id, node) in cluster.state.nodes.clone().iter() {
        cluster.state.nodes.insert(
            *id,
            crate::node::Node { capabilities: node.capabilities.clone().with_level(LEVEL), ..node.clone() },
        );
    }
    cluster.state.level = LEVEL;
    cluster
}

/// The variant's name, after that of its group if it has one: `Vm(Claim`.
pub(super) fn kind(command: &Command) -> String {
    format!("{command:?}").split(' ').next().unwrap_or_default().to_string()
}

pub(super) fn adopt_image(name: &str, pool: PoolId) -> Command {
    Command::AdoptImage { name: name.into(), size: 10 * GIB, pool, image: "vm-100-disk-0".into() }
}
