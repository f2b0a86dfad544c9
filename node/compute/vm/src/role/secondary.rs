//! The lockstep secondary: holds a copy as of the last complete epoch, and takes over when the primary stops
//! responding.
//!
//! ```text
//!   Copying --protects--> Holding --timeout--> Loading --> Waiting --> TakeOver proposed
//!                                                                             '--won--> marker written --> Running
//! ```
//! Once it suspects the primary it acknowledges no further epoch, so that no output is released that this copy lacks.
//! Only the log decides: a live primary may have committed first that it continues alone.
//!
//! The primary keeps its copy until the guest runs here. If this copy is lost before then, the idle role reports the
//! failed takeover.
//!
//! A successor receives its copy like a secondary that does not protect yet. When a new pair is committed, the role
//! keeps the copy and joins that pair or [becomes its primary](super::promotion_to_primary).

use alloc::{format, string::String};

use pollux_state::{VmCommand, id::OpId};

use crate::{
    Effects, Millis, VmCore, VmEffect, VmEvent, VmRoleActivityKind,
    migration_messages::MigrationStandbyDevices,
    replicated_state_view::VmRecordForActor,
    role::{PromotedSuccessorRole, RoleTransition, RunningRole, VmRole},
};

#[derive(Debug)]
pub(crate) struct SecondaryRole {
    op: OpId,
    since: Millis,
    /// The copy came from an earlier pair or standby, and protects the VM even without a connection or a new standby.
    is_copy_reused: bool,
    /// When it first saw a migration to this node.
    migration_since: Option<Millis>,
    standby_ready: bool,
    /// The owner has asked for another standby.
    requested_standby: Option<MigrationStandbyDevices>,
    connected: bool,
    suspicion: Option<Suspicion>,
    loading: bool,
    loaded: bool,
    takeover_marker: TakeoverMarker,
    failure: Option<String>,
}

/// The primary is unresponsive, or hands the VM over.
#[derive(Debug, Clone)]
struct Suspicion {
    reason: String,
    /// The time at which this node last acknowledged an epoch.
    acknowledged_at: Millis,
}

impl Suspicion {
    /// The time from which the primary's kernel lets no frame pass, so that a takeover is safe (safety rule 11).
    fn owner_fenced_at(&self, core: &VmCore) -> Millis {
        self.acknowledged_at + core.timeouts.pair_fence_ms
    }
}

/// The durable record that the guest may act here: see [`VmEffect::CommitToTakeOver`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TakeoverMarker {
    Missing,
    Requested,
    Written,
    /// This host cannot write it, so the log has to.
    Unwritable,
}

impl SecondaryRole {
    pub(crate) fn new(op: OpId, since: Millis) -> Self {
        Self {
            op,
            since,
            is_copy_reused: false,
            migration_since: None,
            standby_ready: false,
            requested_standby: None,
            connected: false,
            suspicion: None,
            loading: false,
            loaded: false,
            takeover_marker: TakeoverMarker::Missing,
            failure: None,
        }
    }

    /// The former owner, whose machine is being replaced by a standby.
    pub(super) fn demoted(op: OpId, since: Millis) -> Self {
        Self { is_copy_reused: true, ..Self::new(op, since) }
    }

    pub(crate) fn activity(&self) -> VmRoleActivityKind {
        match (&self.suspicion, self.connected || self.is_copy_reused) {
            (Some(_), _) => VmRoleActivityKind::TakingOver,
            (None, true) => VmRoleActivityKind::Secondary,
            (None, false) => VmRoleActivityKind::Preparing,
        }
    }

    /// Records news about the standby and the primary. The next step acts on it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other events do not apply to a secondary")]
    pub(crate) fn handle(&mut self, now: Millis, event: VmEvent) {
        match event {
            VmEvent::MachineReady => self.standby_ready = true,
            // A device is being added to or removed from the guest, and the standby must match it (safety rule 27).
            VmEvent::StandbyRebuildRequested(devices) => self.requested_standby = Some(devices),
            VmEvent::SourceConnected => self.connected = true,
            VmEvent::MachineFailed(reason) => {
                self.failure = Some(format!("the secondary could not create a standby: {reason}"))
            }
            VmEvent::MachineExited(reason) => self.failure = Some(format!("the secondary's standby exited: {reason}")),
            VmEvent::LoadFailed(reason) => {
                self.failure = Some(format!("the secondary could not load the device state: {reason}"))
            }
            VmEvent::DeviceStateLoaded => self.loaded = true,
            // The marker records on this host's disk that the guest may run here after a takeover (safety rule 17).
            VmEvent::CommittedToRun => self.takeover_marker = TakeoverMarker::Written,
            VmEvent::CommitToRunFailed(_) => self.takeover_marker = TakeoverMarker::Unwritable,
            VmEvent::OwnerLost { reason, acknowledged_at } => {
                // `acknowledged_at` is the time of the last acknowledgement, from which the wait before a takeover
                // counts. It is not later than now, whatever the clock of the session says. The first report stands.
                self.suspicion.get_or_insert(Suspicion { reason, acknowledged_at: acknowledged_at.min(now) });
            }
            _ => {}
        }
    }

    /// Keeps the copy of a lockstep secondary or successor while the log lists it, and takes over if the primary is
    /// suspected to be lost. `self.op` names the pair or succession; `is_protecting` means that the log allows a
    /// takeover.
    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        let me = core.me;
        let Some(record) = core.view.vm.clone() else { return self.leave(core, fx, "the VM was deleted") };
        // A lockstep migration has made this node the owner.
        if let Some(op) = record.promotion_of(me) {
            return self.become_primary(core, fx, op);
        }
        // This node's takeover is committed. It proposes one only after it has loaded the last epoch.
        if record.is_owned_by(me) && self.loaded {
            return self.finish_takeover(core, fx, &record);
        }

        // The pair may have been replaced by one with the same secondary. This updates `self.op` for the checks below.
        self.follow_pair(core, fx, &record);
        let pair = record.pair.as_ref().filter(|pair| pair.op == self.op && pair.secondary == me);
        let successor = record.pending_successor().filter(|successor| successor.to == me);
        // This time only serves to report the migration's duration.
        if successor.is_some() {
            self.migration_since.get_or_insert(core.now);
        } else {
            self.migration_since = None;
        }
        let is_successor = successor.is_some_and(|successor| successor.op == self.op);
        // The log no longer lists this copy, so no guest can resume from it.
        if pair.is_none() && !is_successor {
            return self.leave(core, fx, "the pair has ended");
        }

        // A late standby or first connection sets `failure`. If the owner of a reused copy is late, it is suspected.
        self.check_timeouts(core);
        if let Some(why) = self.failure.take() {
            // The owner notices, and continues without this node.
            core.failed_op = Some((self.op, why.clone()));
            return self.leave(core, fx, &why);
        }

        let protects = pair.is_some_and(|pair| pair.is_protecting);
        match self.suspicion.clone() {
            Some(suspicion) if protects => self.begin_takeover(core, fx, &record, suspicion),
            Some(suspicion) => {
                // The owner may have committed that this copy protects the VM, and have died since: then it is the last
                // copy. So it is kept until the log has decided (safety rule 8).
                let reason = format!("the connection to the owner was lost: {}", suspicion.reason);
                if is_successor {
                    core.cancel_succession(fx, self.op, record.generation, reason);
                } else {
                    core.end_pair(fx, self.op, record.generation, reason);
                }
            }
            // Not once the owner is suspected: the present standby fits the last epoch, and may be loaded already.
            None if protects => self.rebuild_standby_if_asked(fx),
            None => {}
        }
        RoleTransition::Stay(VmRole::Secondary(self))
    }

    /// Passes the copy to the role of a new primary, since the migration `op` has made this node the owner. A copy that
    /// has failed is discarded instead, and the idle role reports the reason.
    fn become_primary(mut self, core: &mut VmCore, fx: &mut Effects, op: OpId) -> RoleTransition {
        if let Some(why) = self.failure.take() {
            core.failed_op = Some((op, why.clone()));
            return self.leave(core, fx, &why);
        }

        // It may have suspected the former owner meanwhile, and begun to load its last epoch.
        let mut from_epoch = None;
        if self.loading {
            from_epoch = Some(self.loaded);
            fx.push(VmEffect::Disconnect { reason: "the secondary has become the owner".into() });
        }
        // `from_epoch` tells the new role not to load again, and whether that load has finished.
        let successor = PromotedSuccessorRole::new(op, self.migration_since.unwrap_or(core.now), from_epoch);
        RoleTransition::Switch(VmRole::PromotedSuccessor(successor))
    }

    /// Replaces the standby with one that has the same memory and the devices that the primary asks for (safety rule
    /// 27). The request waits while a standby is still being created.
    fn rebuild_standby_if_asked(&mut self, fx: &mut Effects) {
        if self.standby_ready
            && let Some(devices) = self.requested_standby.take()
        {
            self.standby_ready = false;
            // The copy still protects the VM, so the timeout for setting up a new secondary must not discard it.
            self.is_copy_reused = true;
            fx.push(VmEffect::RebuildStandby(devices));
        }
    }

    /// Loads the last epoch, and proposes the takeover once the primary is certainly fenced.
    fn begin_takeover(&mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor, suspicion: Suspicion) {
        if !self.loading && self.standby_ready {
            self.loading = true;
            // Stop accepting epochs first, because a later acknowledgement would release output that the loaded guest
            // does not remember.
            fx.push(VmEffect::StopAcceptingEpochs);
            fx.push(VmEffect::LoadDeviceState);
        }

        // The primary may be alive, and its kernel lets frames pass for a short time after each acknowledgement (safety
        // rule 11). The load must have succeeded too, or the VM would go to a node that cannot run it.
        if self.loaded && core.now >= suspicion.owner_fenced_at(core) {
            let takeover = VmCommand::TakeOver {
                vm: core.vm,
                op: self.op,
                expect: record.generation,
                incarnation: core.me.incarnation,
                reason: suspicion.reason,
            };
            core.propose(fx, takeover);
        }
    }

    /// Resumes the guest after the takeover is committed. By now the VM may even be about to migrate.
    fn finish_takeover(mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) -> RoleTransition {
        // While the log lists the takeover, the former primary keeps its copy, and can resume it if this one fails.
        let former_owner_waits = record.takeover.is_some_and(|takeover| takeover.op == self.op);
        if former_owner_waits && let Some(why) = self.failure.take() {
            core.failed_op = Some((self.op, why.clone()));
            return self.leave(core, fx, &why);
        }
        // The guest resumes only after the quorum has recently confirmed the ownership (safety rule 3).
        if !core.ensure_confirmed(fx) {
            return RoleTransition::Stay(VmRole::Secondary(self));
        }

        // The marker records on this host's disk that the guest may have run here. Without it, the next incarnation
        // would report the takeover as failed, and the former primary would resume an older guest (safety rule 17).
        if former_owner_waits && self.takeover_marker != TakeoverMarker::Written {
            match self.takeover_marker {
                TakeoverMarker::Missing => {
                    self.takeover_marker = TakeoverMarker::Requested;
                    fx.push(VmEffect::CommitToTakeOver { op: self.op });
                }
                // The disk failed, so the log stands in for the marker: `CommitToLease` ends the takeover there. The
                // former primary then discards its copy slightly early, but it may be gone, leaving this as the last
                // copy.
                TakeoverMarker::Unwritable => core.commit_to_lease(fx, record, record.generation),
                TakeoverMarker::Requested | TakeoverMarker::Written => {}
            }
            return RoleTransition::Stay(VmRole::Secondary(self));
        }

        core.resume(fx, record.generation);
        fx.push(VmEffect::Disconnect { reason: "the secondary has taken over".into() });
        // From here on no other copy can resume, so a failed resume is retried until this time: the disks may not be
        // ready yet.
        let deadline = core.now + 2 * core.timeouts.take_over_ms;
        RoleTransition::Switch(VmRole::Running(RunningRole::taken_over(record.generation, deadline)))
    }

    /// Joins a new pair that has this node as its secondary, and keeps the copy for it. A pair can protect before this
    /// role has joined it only if it results from a succession, in which the copy stays valid.
    fn follow_pair(&mut self, core: &VmCore, fx: &mut Effects, record: &VmRecordForActor) {
        let Some(pair) = record.protecting_pair() else { return };
        let Some(from) = record.phase.owner() else { return };
        if pair.secondary != core.me || pair.op == self.op {
            return;
        }

        self.op = pair.op;
        // A standby that was loaded takes no more epochs. It takes over from the new owner, unless that ends the pair
        // first.
        if !self.loading {
            // Start afresh with the new pair's owner: suspicion of the old one and its request for another standby no
            // longer apply. `is_copy_reused` marks the copy as complete, so this node takes over if that owner does not
            // connect.
            self.since = core.now;
            self.is_copy_reused = true;
            self.connected = false;
            self.suspicion = None;
            self.requested_standby = None;
            fx.push(VmEffect::AdmitContinuedPair { op: pair.op, from, generation: record.generation });
        }
    }

    /// Gives up on a standby or an owner that has not come in time.
    fn check_timeouts(&mut self, core: &VmCore) {
        if self.owner_deadline(core).is_some_and(|due| core.now >= due) {
            // This copy already protects the VM, so a new owner that stays away leads to a takeover. Nothing was
            // acknowledged to that owner, so the wait for its fence counts from when this node joined the pair.
            let reason = "its new owner has not connected".into();
            self.suspicion = Some(Suspicion { reason, acknowledged_at: self.since });
        }
        // A new secondary has no copy yet, so it can only give up.
        if self.setup_deadline(core).is_some_and(|due| core.now >= due) {
            let late =
                if self.standby_ready { "the owner did not connect" } else { "the secondary's standby was not ready" };
            self.failure.get_or_insert_with(|| format!("{late} in time"));
        }
    }

    /// Gives up this copy: disconnects from the primary and destroys the standby.
    fn leave(self, core: &mut VmCore, fx: &mut Effects, why: &str) -> RoleTransition {
        // The log may still accept a takeover that was proposed before. Note that the guest never ran here, so that the
        // idle role can then hand the VM back.
        core.failed_takeover = Some(self.op);
        fx.push(VmEffect::Disconnect { reason: why.into() });
        core.discard_machine(fx)
    }

    /// The time by which the standby of a new copy must be ready and the owner connected.
    fn setup_deadline(&self, core: &VmCore) -> Option<Millis> {
        // A reused copy may be the last one. Its standby becomes ready or fails by itself.
        if self.is_copy_reused || (self.standby_ready && self.connected) {
            return None;
        }
        Some(self.since + core.timeouts.connect_ms)
    }

    /// The time by which the owner of a new pair has to connect.
    fn owner_deadline(&self, core: &VmCore) -> Option<Millis> {
        let awaits_new_owner = self.is_copy_reused && !self.connected && self.suspicion.is_none();
        awaits_new_owner.then_some(self.since + core.timeouts.pair_connect_ms)
    }

    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        let fence = self.suspicion.as_ref().map(|suspicion| suspicion.owner_fenced_at(core));
        let setup = if self.failure.is_none() { self.setup_deadline(core) } else { None };
        [fence, self.owner_deadline(core), setup].into_iter().flatten().filter(|at| core.now < *at).min()
    }
}
