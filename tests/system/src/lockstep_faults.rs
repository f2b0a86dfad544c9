//! The lockstep fault table: every fault at every failpoint of an epoch or a takeover.
//!
//! Each case suspends the pair at a failpoint, injects a fault, resumes, and undoes the fault. It then checks that the
//! guest kept its memory and every acknowledged request, had one owner at a time, and is protected again automatically.

use std::time::Duration;

use crate::{Failpoint, FailpointGuard, SETTLE, TestCluster, TestGuestClient, Vm, try_wait_for, wait_for};

/// A selection of the failpoints of a protecting pair, in order.
pub const FAILPOINTS: [Failpoint; 6] = [
    Failpoint::EpochHalted,
    Failpoint::EpochSent,
    Failpoint::EpochTaken,
    Failpoint::EpochApplied,
    Failpoint::EpochAcknowledged,
    Failpoint::Load,
];

/// True if the failpoint is on the owner rather than the secondary.
#[must_use]
pub fn at_owner(point: Failpoint) -> bool {
    !matches!(point, Failpoint::EpochTaken | Failpoint::EpochApplied) && !is_takeover(point)
}

/// The secondary is taking over.
#[must_use]
pub fn is_takeover(point: Failpoint) -> bool {
    matches!(point, Failpoint::Load | Failpoint::TakeOver) || is_after_takeover(point)
}

/// The secondary has taken over, and the guest is not yet protected again.
fn is_after_takeover(point: Failpoint) -> bool {
    matches!(point, Failpoint::Run | Failpoint::Resume | Failpoint::Announce)
}

/// Nothing protects the guest yet.
fn is_before_protection(point: Failpoint) -> bool {
    matches!(point, Failpoint::Trial | Failpoint::BeginEpochs)
}

/// A fault injected into a pair. The guest must survive each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockstepFault {
    /// The owner's daemon is killed, and started again.
    OwnerDaemon,
    /// The guest's QEMU is killed.
    OwnerQemu,
    /// The secondary's daemon is killed, and started again.
    SecondaryDaemon,
    /// The standby's QEMU is killed.
    SecondaryQemu,
    /// The third node is killed, and started again.
    Third,
    /// Packets from the owner to the secondary are lost.
    LinkToSecondary,
    /// Packets from the secondary to the owner are lost.
    LinkToOwner,
    /// Owner and secondary are partitioned.
    Link,
    /// The owner is isolated.
    OwnerIsolated,
    /// The secondary is isolated.
    SecondaryIsolated,
    /// The owner's host freezes for a while.
    OwnerFreezes,
    /// The secondary's host freezes for a while.
    SecondaryFreezes,
}

impl LockstepFault {
    /// All of them.
    pub const ALL: [Self; 12] = [
        Self::OwnerDaemon,
        Self::LinkToSecondary,
        Self::SecondaryQemu,
        Self::OwnerFreezes,
        Self::OwnerQemu,
        Self::SecondaryIsolated,
        Self::Link,
        Self::SecondaryDaemon,
        Self::OwnerIsolated,
        Self::Third,
        Self::LinkToOwner,
        Self::SecondaryFreezes,
    ];

    /// True if the fault is survivable right after a takeover, when the guest is unprotected and the former owner has
    /// no QEMU.
    #[must_use]
    pub fn spares_new_owner(self) -> bool {
        !matches!(self, Self::SecondaryDaemon | Self::SecondaryQemu | Self::OwnerQemu)
    }

    /// True if even an unprotected guest survives the fault.
    #[must_use]
    pub fn spares_owner(self) -> bool {
        !matches!(self, Self::OwnerDaemon | Self::OwnerQemu)
    }
}

/// Memory of the guest that is compared afterwards.
const FILL: &str = "FILL 8 random";
const DIRTY: &str = "DIRTY 8 2";
/// How long links are cut and hosts are frozen; longer than any failure detection timeout.
const OUTAGE: Duration = Duration::from_secs(6);
/// The outage for an unprotected guest: as long as its fence lasts. It may be restarted elsewhere 3.75 s after its last
/// lease (safety rule 7), which can be 0.5 s old when the outage begins. That leaves a second to reconnect.
const OUTAGE_UNPROTECTED: Duration = Duration::from_millis(2_250);

/// A cluster that runs one case after another.
pub struct LockstepFaultHarness {
    cluster: TestCluster,
    guest: TestGuestClient,
    boot: String,
}

impl LockstepFaultHarness {
    /// A cluster with a protected guest in it.
    #[must_use]
    pub fn start() -> Self {
        let cluster = TestCluster::start(3);
        let (guest, boot) = cluster.boot_vm("n1");
        guest.request(FILL);
        guest.request(DIRTY);
        let _ = cluster.run("n1", "vm protect web lockstep").code(0);
        Self { cluster, guest, boot }
    }

    /// Runs one case.
    ///
    /// # Panics
    /// If a check fails.
    #[track_caller]
    pub fn run_case(&self, point: Failpoint, fault: LockstepFault) {
        eprintln!("=== {fault:?} at {point:?}");
        let cluster = &self.cluster;
        // Repeating the request skips the backoff built up by earlier cases. It is not repeated after the fault.
        let _ = cluster.run("n1", "vm protect web lockstep").code(0);
        let vm = self.wait_protected();
        let owner = vm.owner().to_owned();
        let monitor = cluster.monitor(&self.guest);
        monitor.wait_first_acks();

        // Prevent a role swap, which would need no takeover.
        let _offer = is_takeover(point).then(|| FailpointGuard::arm(cluster, &owner, Failpoint::Offer));
        let (hold, vm, command) = if is_before_protection(point) {
            let _ = cluster.run(&owner, "vm protect web none").code(0);
            let hold = FailpointGuard::arm(cluster, &owner, point);
            let command = self.spawn_command(&owner, &["vm", "protect", "web", "lockstep"]);
            hold.wait_reached();
            (hold, cluster.vm(&owner, "web"), Some(command))
        } else {
            let secondary = &vm.secondary.as_ref().expect("it is protected").node;
            let hold = FailpointGuard::arm(cluster, if at_owner(point) { &owner } else { secondary }, point);
            let command =
                is_takeover(point).then(|| self.spawn_command(&owner, &["vm", "failover", "web", "--detach"]));
            hold.wait_reached();
            (hold, vm, command)
        };
        let secondary = vm.secondary.as_ref().expect("it has a secondary").node.clone();
        let outage = if is_before_protection(point) || is_after_takeover(point) { OUTAGE_UNPROTECTED } else { OUTAGE };
        self.inject(fault, [&owner, &secondary, &cluster.third_node(&owner, &secondary)], hold, outage);
        if let Some(mut command) = command {
            // The outcome is checked below.
            let _ = command.wait();
        }

        let after = self.wait_protected();
        assert_eq!(self.guest.boot_id(), self.boot, "the guest must not reboot: {after:?}");
        self.guest.check_memory();
        let report = monitor.finish();
        eprintln!("    from {owner} to {}", after.owner());
        report.assert_one_owner();
        report.assert_nothing_lost(&self.boot);
    }

    /// Starts a `pollux` command in the background.
    fn spawn_command(&self, via: &str, args: &[&str]) -> std::process::Child {
        let mut command = self.cluster.command(via, args);
        command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
        command.spawn().expect("pollux starts")
    }

    /// Waits until all nodes are healthy and the guest has a secondary.
    fn wait_protected(&self) -> Vm {
        self.cluster.wait_healthy();
        let is_protected =
            |vm: &Vm| vm.secondary.as_ref().is_some_and(|secondary| secondary.protects) && vm.runtime == "running";
        self.cluster.wait_vm("n1", "the guest to be protected", is_protected)
    }

    fn inject(&self, fault: LockstepFault, nodes: [&str; 3], hold: FailpointGuard, outage: Duration) {
        let [owner, secondary, third] = nodes;
        match fault {
            LockstepFault::OwnerDaemon => self.kill_and_restart(owner, hold),
            LockstepFault::SecondaryDaemon => self.kill_and_restart(secondary, hold),
            LockstepFault::Third => self.kill_and_restart(third, hold),
            LockstepFault::OwnerQemu => {
                self.cluster.kill_qemu(owner);
                drop(hold);
            }
            LockstepFault::SecondaryQemu => {
                // The daemon continues before it can have noticed.
                self.cluster.kill_qemu_without_waiting(secondary);
                drop(hold);
            }
            LockstepFault::LinkToSecondary => self.partition(&format!("{owner}>{secondary}"), hold, outage),
            LockstepFault::LinkToOwner => self.partition(&format!("{secondary}>{owner}"), hold, outage),
            LockstepFault::Link => self.partition(&format!("{owner}:{secondary}"), hold, outage),
            LockstepFault::OwnerIsolated => self.partition(owner, hold, outage),
            LockstepFault::SecondaryIsolated => self.partition(secondary, hold, outage),
            LockstepFault::OwnerFreezes => self.freeze(owner, hold, outage),
            LockstepFault::SecondaryFreezes => self.freeze(secondary, hold, outage),
        }
    }

    fn kill_and_restart(&self, node: &str, hold: FailpointGuard) {
        self.cluster.kill(node);
        drop(hold);
        wait_for("its QEMUs to die with it", SETTLE, || self.cluster.check_vm_count(node, 0));
        self.cluster.start_node(node);
    }

    fn partition(&self, link: &str, hold: FailpointGuard, outage: Duration) {
        self.cluster.cut(link);
        drop(hold);
        wait_out(outage);
        self.cluster.heal();
    }

    fn freeze(&self, node: &str, hold: FailpointGuard, outage: Duration) {
        self.cluster.pause(node);
        drop(hold);
        wait_out(outage);
        self.cluster.resume(node);
    }
}

/// Waits for the full duration, whatever the cluster decides meanwhile.
fn wait_out(outage: Duration) {
    let _ = try_wait_for(outage, || Err::<(), _>("the outage continues".to_owned()));
}
