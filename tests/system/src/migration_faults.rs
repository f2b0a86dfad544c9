//! The migration fault table: every fault at every failpoint.
//!
//! Each case suspends a migration at a failpoint, injects a fault, resumes, and undoes the fault. It then checks that
//! there is one owner, nothing leaked, the operation reports the outcome, and, if a complete copy survived, no memory
//! or acknowledged request was lost.

use std::{fs, path::PathBuf, time::Duration};

pub use pollux_failpoints::failpoints::Failpoint;

use pollux_failpoints::injected_panics::PanicPoint;

use crate::{
    Operation, OperationResult, SETTLE, TestCluster, TestGuestClient, exit, guest_safety_monitor::CLIENT_TIMEOUT,
    try_wait_for, wait_for, wait_true,
};

/// The failpoints of a migration, in order.
pub const FAILPOINTS: [Failpoint; 8] = [
    Failpoint::Connect,
    Failpoint::Round,
    Failpoint::Paused,
    Failpoint::Complete,
    Failpoint::Switchover,
    Failpoint::Load,
    Failpoint::Run,
    Failpoint::Arrived,
];

/// True if the failpoint is on the source rather than the target.
#[must_use]
pub fn at_source(point: Failpoint) -> bool {
    point < Failpoint::Switchover
}

/// A fault injected into a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationFault {
    /// The source's daemon is killed, and started again.
    SourceDaemon,
    /// The source's QEMU is killed.
    SourceQemu,
    /// The target's daemon is killed, and started again.
    TargetDaemon,
    /// The target's QEMU is killed.
    TargetQemu,
    /// The target's host reboots gracefully.
    TargetReboots,
    /// The third node, which leads, is killed, and started again.
    Leader,
    /// Messages of the source to the target are lost.
    LinkToTarget,
    /// Messages of the target to the source are lost.
    LinkToSource,
    /// Source and target are partitioned.
    Link,
    /// The source and the leader are partitioned.
    SourceAndLeader,
    /// The target and the leader are partitioned.
    TargetAndLeader,
    /// The source is isolated.
    SourceIsolated,
    /// The target is isolated.
    TargetIsolated,
    /// The source's host freezes for a minute.
    SourceFreezes,
    /// The target's host freezes for a minute.
    TargetFreezes,
    /// A user cancels the migration.
    Cancel,
    /// All daemons are killed at once, and started again.
    AllDaemons,
}

impl MigrationFault {
    /// Those that take seconds.
    pub const QUICK: [Self; 15] = [
        Self::SourceDaemon,
        Self::SourceQemu,
        Self::TargetDaemon,
        Self::TargetQemu,
        Self::TargetReboots,
        Self::Leader,
        Self::LinkToTarget,
        Self::LinkToSource,
        Self::Link,
        Self::SourceAndLeader,
        Self::TargetAndLeader,
        Self::SourceIsolated,
        Self::TargetIsolated,
        Self::Cancel,
        Self::AllDaemons,
    ];

    /// The guest may be gone afterwards: whoever had its memory was killed.
    fn may_lose_guest(self, point: Failpoint) -> bool {
        match self {
            // Until the target has everything, only the source has it.
            Self::SourceDaemon | Self::SourceQemu => at_source(point),
            // Once the guest may have acted at the target, the source's older copy must not act.
            Self::TargetDaemon => point >= Failpoint::Run,
            // On a graceful shutdown the daemon reports that the guest never ran.
            Self::TargetQemu | Self::TargetReboots => point == Failpoint::Arrived,
            Self::AllDaemons => true,
            Self::Leader
            | Self::LinkToTarget
            | Self::LinkToSource
            | Self::Link
            | Self::SourceAndLeader
            | Self::TargetAndLeader
            | Self::SourceIsolated
            | Self::TargetIsolated
            | Self::SourceFreezes
            | Self::TargetFreezes
            | Self::Cancel => false,
        }
    }
}

/// Guest memory to verify afterwards; enough for several pre-copy rounds.
const FILL: &str = "FILL 24 random";
const DIRTY: &str = "DIRTY 24 5";
/// How long a link stays cut unless the migration ends first.
const PARTITION_TIME: Duration = Duration::from_secs(12);
/// How long a host stays frozen.
const FREEZE_TIME: Duration = Duration::from_secs(60);
/// A cancelled operation has ended within this.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// A cluster that runs one case after another.
pub struct MigrationFaultTestCluster {
    cluster: TestCluster,
    guest: TestGuestClient,
    boot: String,
}

/// The node that is leader when the migration starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationRaftLeaderRole {
    /// The source.
    Source,
    /// The target.
    Target,
    /// The node not involved in the migration.
    Third,
}

/// The nodes' roles in a case.
#[derive(Debug)]
struct MigrationNodeRoles {
    source: String,
    target: String,
    third: String,
}

impl MigrationFaultTestCluster {
    /// A cluster with a guest in it.
    #[must_use]
    pub fn start() -> Self {
        let cluster = TestCluster::start(3);
        let (guest, boot) = cluster.boot_vm("n1");
        guest.request(FILL);
        guest.request(DIRTY);
        Self { cluster, guest, boot }
    }

    /// Runs one case.
    ///
    /// # Panics
    /// If a check fails.
    #[track_caller]
    pub fn run_case(&mut self, point: Failpoint, fault: MigrationFault, leads: MigrationRaftLeaderRole) {
        eprintln!("=== {fault:?} at {point:?}; leader: {leads:?}");
        let roles = self.assign_roles(leads);
        let before = self.cluster.wait_settled(&roles.third);
        // A client that timed out would lose its connection whatever the guest did. With TCP's exponential backoff, the
        // next retry may come as long after the freeze as the freeze lasted.
        let freezes = matches!(fault, MigrationFault::SourceFreezes | MigrationFault::TargetFreezes);
        let monitor = self.cluster.monitor_with(&self.guest, if freezes { FREEZE_TIME * 4 } else { CLIENT_TIMEOUT });
        monitor.wait_first_acks();
        let hold =
            FailpointGuard::arm(&self.cluster, if at_source(point) { &roles.source } else { &roles.target }, point);
        let op_id = self.cluster.migrate_detached(&roles.third, &roles.target);
        hold.wait_reached_by(&self.cluster, &roles.third, &op_id);

        self.inject(fault, point, &roles, &op_id, hold);

        let asked = self.cluster.node_with_quorum(&[&roles.third, &roles.source, &roles.target]);
        let ended = self.cluster.wait_operation(&asked, &op_id);
        let vm = self.cluster.wait_settled(&asked);
        let boot = self.guest.boot_id();
        let report = monitor.finish();
        eprintln!("    {:?}: {}; on {}", ended.result, ended.reason.as_deref().unwrap_or("-"), vm.owner());
        report.assert_one_owner();
        self.check_outcome(&ended, &before.generation, &vm.generation);
        if (point, fault) == (Failpoint::Round, MigrationFault::Link) {
            let reason = ended.reason.as_deref().unwrap_or_default();
            assert!(reason.contains("connection"), "it does not name the connection: {ended:?}");
        }
        if boot == self.boot {
            self.guest.check_memory();
            report.assert_nothing_lost(&boot);
            let expected = if ended.result == Some(OperationResult::Succeeded) { &roles.target } else { &roles.source };
            assert_eq!(vm.owner(), expected, "{ended:?}");
        } else {
            assert!(fault.may_lose_guest(point), "the guest rebooted although a complete copy survived: {ended:?}");
            self.boot = boot;
            self.guest.request(FILL);
            self.guest.request(DIRTY);
        }
        self.cluster.wait_healthy();
    }

    /// Assigns the roles, first migrating the VM if necessary.
    fn assign_roles(&self, leads: MigrationRaftLeaderRole) -> MigrationNodeRoles {
        let leader = self.cluster.leader("n1");
        let at = self.cluster.wait_settled(&leader).owner().to_owned();
        let other_than = |taken: &[&str]| {
            let free = self.cluster.nodes().into_iter().find(|node| !taken.contains(node));
            free.expect("three nodes").to_owned()
        };
        let source = match leads {
            MigrationRaftLeaderRole::Source => leader.clone(),
            MigrationRaftLeaderRole::Target | MigrationRaftLeaderRole::Third if at == leader => other_than(&[&leader]),
            MigrationRaftLeaderRole::Target | MigrationRaftLeaderRole::Third => at.clone(),
        };
        if source != at {
            self.cluster.migrate(&leader, &source);
        }
        let target = if leads == MigrationRaftLeaderRole::Target { leader } else { other_than(&[&leader, &source]) };
        let third = other_than(&[&source, &target]);
        MigrationNodeRoles { source, target, third }
    }

    fn inject(
        &self,
        fault: MigrationFault,
        point: Failpoint,
        roles: &MigrationNodeRoles,
        op_id: &str,
        hold: FailpointGuard,
    ) {
        let cluster = &self.cluster;
        let MigrationNodeRoles { source, target, third } = roles;
        match fault {
            MigrationFault::SourceDaemon => self.crash_and_restart(source, hold, !at_source(point)),
            MigrationFault::TargetDaemon => self.crash_and_restart(target, hold, at_source(point)),
            MigrationFault::TargetReboots => self.reboot(target, hold),
            MigrationFault::Leader => self.crash_and_restart(third, hold, false),
            MigrationFault::SourceQemu => self.kill_qemu(source, hold),
            MigrationFault::TargetQemu if point == Failpoint::Connect => {
                // The standby may still be starting.
                wait_for("the standby", SETTLE, || cluster.check_vm_count(target, 1));
                self.kill_qemu(target, hold);
            }
            MigrationFault::TargetQemu => self.kill_qemu(target, hold),
            MigrationFault::LinkToTarget => self.partition(&format!("{source}>{target}"), third, op_id, hold),
            MigrationFault::LinkToSource => self.partition(&format!("{target}>{source}"), third, op_id, hold),
            MigrationFault::Link => self.partition(&format!("{source}:{target}"), third, op_id, hold),
            MigrationFault::SourceAndLeader => self.partition(&format!("{source}:{third}"), target, op_id, hold),
            MigrationFault::TargetAndLeader => self.partition(&format!("{target}:{third}"), source, op_id, hold),
            MigrationFault::SourceIsolated => self.partition(source, third, op_id, hold),
            MigrationFault::TargetIsolated => self.partition(target, third, op_id, hold),
            MigrationFault::SourceFreezes => self.freeze(source, third, op_id, hold),
            MigrationFault::TargetFreezes => self.freeze(target, third, op_id, hold),
            MigrationFault::Cancel => self.cancel(point, third, op_id, hold),
            MigrationFault::AllDaemons => {
                let nodes = cluster.nodes();
                nodes.iter().for_each(|node| cluster.kill(node));
                drop(hold);
                nodes.iter().for_each(|node| wait_for("all to be gone", SETTLE, || cluster.check_vm_count(node, 0)));
                nodes.iter().for_each(|node| cluster.start_node(node));
            }
        }
    }

    /// `held_elsewhere`: the other side of the migration is suspended until this node is back. Whichever then acts
    /// first must not lose the guest.
    fn crash_and_restart(&self, node: &str, hold: FailpointGuard, held_elsewhere: bool) {
        self.cluster.kill(node);
        let held = held_elsewhere.then_some(hold);
        wait_for("its QEMUs to die with it", SETTLE, || self.cluster.check_vm_count(node, 0));
        self.cluster.start_node(node);
        drop(held);
    }

    /// Reboots a host while the migration stays suspended. The next incarnation knows only what this one reported to
    /// the cluster.
    fn reboot(&self, node: &str, hold: FailpointGuard) {
        self.cluster.stop(node);
        wait_for("its QEMUs to end with it", SETTLE, || self.cluster.check_vm_count(node, 0));
        self.forget_boot(node);
        self.cluster.start_node(node);
        drop(hold);
    }

    /// Makes the records of standbys in `node`'s directory look as if they were written before its host booted.
    fn forget_boot(&self, node: &str) {
        let marks = self.cluster.dir(node).join("standby");
        for mark in fs::read_dir(&marks).expect("marks can be listed").map(|mark| mark.expect("a mark").path()) {
            let text = fs::read_to_string(&mark).expect("a mark can be read");
            let (operation, _) = text.split_once(' ').expect("an operation and a boot");
            fs::write(&mark, format!("{operation} another-boot\n")).expect("a mark can be written");
        }
    }

    fn kill_qemu(&self, node: &str, hold: FailpointGuard) {
        self.cluster.kill_qemu(node);
        drop(hold);
    }

    /// Cuts a link until the migration ends or the time is up. `via` keeps quorum.
    fn partition(&self, link: &str, via: &str, op_id: &str, hold: FailpointGuard) {
        self.cluster.cut(link);
        drop(hold);
        // Not ending is also correct: the other side's fate is unknown.
        let _ = try_wait_for(PARTITION_TIME, || self.cluster.poll_operation(via, op_id));
        self.cluster.heal();
    }

    fn freeze(&self, node: &str, via: &str, op_id: &str, hold: FailpointGuard) {
        self.cluster.pause(node);
        drop(hold);
        let began = std::time::Instant::now();
        let _ = try_wait_for(FREEZE_TIME, || self.cluster.poll_operation(via, op_id));
        // Wait the full minute: the point is to wake up long after the others have decided.
        std::thread::sleep(FREEZE_TIME.saturating_sub(began.elapsed()));
        self.cluster.resume(node);
    }

    fn cancel(&self, point: Failpoint, via: &str, op_id: &str, hold: FailpointGuard) {
        if point >= Failpoint::Load {
            // The switchover is under way when the target begins to load.
            wait_true("the switchover", || self.cluster.has_switched_over(via, op_id));
        }
        let answer = self.cluster.pollux(via, &["op", "cancel", op_id, "--detach"]);
        if answer.code == exit::OK {
            let within_limit = try_wait_for(CANCEL_TIMEOUT, || self.cluster.poll_operation(via, op_id));
            assert!(
                within_limit.is_ok(),
                "cancelled at {point:?}, and not ended within {CANCEL_TIMEOUT:?}: {within_limit:?}"
            );
        } else {
            // Only a switchover that was committed cannot be taken back.
            assert!(point >= Failpoint::Switchover, "{answer:?}");
            answer.assert_refused(exit::CONFLICT, &["can no longer be cancelled"]);
        }
        drop(hold);
    }

    /// Checks that the operation reports what happened.
    fn check_outcome(&self, ended: &Operation, before: &u64, after: &u64) {
        match ended.result {
            Some(OperationResult::Succeeded) => {
                assert!(ended.report.is_some(), "{ended:?}");
                assert!(after > before, "ownership was transferred: {ended:?}");
            }
            Some(OperationResult::Failed) => {
                assert!(ended.reason.as_deref().is_some_and(|reason| !reason.is_empty()), "{ended:?}");
            }
            Some(OperationResult::Cancelled) => assert_eq!(after, before, "ownership is unchanged: {ended:?}"),
            None => panic!("it has not ended: {ended:?}"),
        }
    }
}

/// An armed failpoint on one node. Dropping it lets the daemon continue.
#[derive(Debug)]
pub struct FailpointGuard {
    file: PathBuf,
    reached: PathBuf,
}

impl FailpointGuard {
    /// Suspends the next migration or epoch that reaches the failpoint.
    ///
    /// # Panics
    /// If the node has no directory.
    #[track_caller]
    #[must_use]
    pub fn arm(cluster: &TestCluster, node: &str, point: Failpoint) -> Self {
        Self::create(cluster, node, point.name())
    }

    /// Makes the next task that reaches `point` panic.
    ///
    /// # Panics
    /// If the node has no directory.
    #[track_caller]
    #[must_use]
    pub fn arm_panic(cluster: &TestCluster, node: &str, point: PanicPoint) -> Self {
        Self::create(cluster, node, &point.file_name())
    }

    #[track_caller]
    fn create(cluster: &TestCluster, node: &str, point: &str) -> Self {
        let dir = cluster.dir(node).join("fault-points");
        fs::create_dir_all(&dir).expect("a directory can be made");
        let file = dir.join(point);
        let reached = dir.join(format!("{point}.reached"));
        // An earlier case may have left one.
        let _ = fs::remove_file(&reached);
        fs::write(&file, "").expect("a file can be made");
        Self { file, reached }
    }

    /// True once a daemon has consumed the failpoint.
    #[must_use]
    pub fn is_consumed(&self) -> bool {
        !self.file.exists()
    }

    /// Waits until a daemon reaches the failpoint.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_reached(&self) {
        wait_true(&format!("a daemon to reach {}", self.file.display()), || self.reached.exists());
    }

    /// Waits until the migration reaches the failpoint.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait_reached_by(&self, cluster: &TestCluster, via: &str, op_id: &str) {
        wait_for(&format!("the migration to reach {}", self.file.display()), SETTLE, || {
            if self.reached.exists() { Ok(()) } else { Err(format!("{:?}", cluster.operation(via, op_id))) }
        });
    }
}

impl Drop for FailpointGuard {
    fn drop(&mut self) {
        // A daemon that was killed holds nothing.
        let _ = fs::remove_file(&self.file);
    }
}
