//! The VM has no resources on this node. Starts new work, or cleans up after an earlier incarnation.

use alloc::string::String;

use pollux_state::{
    Command, VmCommand,
    id::{Incarnation, OpId, Owner},
    vm::{DesiredVmState, LockstepPair, PairReplacementNode, VmOwnershipPhase, VmStopCause},
};

use crate::{
    Effects, Millis, VmCore, VmEffect,
    replicated_state_view::VmRecordForActor,
    role::{
        MigrationTargetRole, RoleTransition, SecondaryRole, StartingRole, VmRole, lockstep_primary,
        migration_target::TARGET_EXITING,
    },
};

/// Why a migration to an earlier incarnation cannot continue.
const RESTARTED: &str = "the daemon of the target node was restarted";
/// Why an earlier incarnation's takeover failed.
const NEVER_RAN: &str = "its daemon was restarted before the guest ran there";

#[derive(Debug, Default)]
pub(crate) struct IdleRole {
    /// The time at which the role began; the delay after failed starts counts from here.
    since: Millis,
    /// When it began to wait for another node: the target of an earlier incarnation's migration, a secondary that is to
    /// take over, or an owner that is to end the pair.
    waiting_since: Option<Millis>,
    /// The time at which it first let VMs of higher priority start before this one.
    yielding_since: Option<Millis>,
    /// When it first saw that this node's takeover had failed.
    takeover_failed_at: Option<Millis>,
    /// The daemon of the owner's node for which it waits, as a secondary without a copy.
    awaited_incarnation: Option<Incarnation>,
    /// The migration that made this node the owner, without a copy.
    promoted_by: Option<OpId>,
}

impl IdleRole {
    pub(crate) fn new(since: Millis) -> Self {
        Self { since, ..Self::default() }
    }

    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        match self.next_role(core, fx) {
            Some(role) => RoleTransition::Switch(role),
            None => RoleTransition::Stay(VmRole::Idle(self)),
        }
    }

    /// Chooses a role for a node that has no machine for the VM. Returns `None` to stay idle. Lockstep duties come
    /// first, because the VM's phase names only its owner and a migration's target. Comparing nodes instead of
    /// incarnations also finds the duties that an earlier daemon on this node left behind.
    fn next_role(&mut self, core: &mut VmCore, fx: &mut Effects) -> Option<VmRole> {
        let record = core.view.vm.clone()?;
        let me = core.me;
        if let Some(pair) = &record.pair
            && pair.secondary.node == me.node
        {
            return self.become_secondary(core, fx, &record, pair);
        }
        if let Some(successor) = record.pending_successor()
            && successor.to.node == me.node
        {
            return Self::become_successor(core, fx, &record, successor);
        }
        // A lockstep migration made this node the owner, but being idle, it has lost its copy. It must not simply boot
        // the guest, because the secondary may still have it.
        if let Some(op) = record.promotion_of(me) {
            self.after_promotion_without_copy(core, fx, &record, op);
            return None;
        }
        // Likewise, during an unfinished takeover the former primary may still have the guest.
        if self.awaits_takeover(core, fx, &record) {
            return None;
        }
        self.follow_phase(core, fx, &record)
    }

    /// Does what the phase asks of this node. A phase that names this node, but not `me`, means an earlier incarnation.
    fn follow_phase(&mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) -> Option<VmRole> {
        let me = core.me;
        match record.phase {
            VmOwnershipPhase::Stopped { .. } => self.claim_if_due(core, fx, record),
            VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Migrating { from: owner, .. } if owner == me => {
                return self.launch(core, fx, record);
            }
            VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Migrating { from: owner, .. }
                if owner.node == me.node =>
            {
                self.after_daemon_restart(core, fx, record);
            }
            VmOwnershipPhase::Migrating { op, from, to } if to == me => {
                return Self::become_target(core, fx, record, op, from);
            }
            // The target's standby died with the earlier incarnation, so this migration cannot finish.
            VmOwnershipPhase::Migrating { op, to, .. } if to.node == me.node => {
                core.abort_migration(fx, op, record.generation, RESTARTED.into())
            }
            VmOwnershipPhase::SwitchedOver { op, to, .. } if to == me => {
                // The switchover was won, but the copy was lost before it ran: only a target that failed gets here.
                let reason = core.failure_reason(op).expect("a target that resumed its guest stays in its role");
                hand_back(core, fx, record, op, reason);
            }
            VmOwnershipPhase::SwitchedOver { op, to, .. } if to.node == me.node => {
                if record.target_may_resume && core.kept_generation == Some(record.generation) {
                    // The earlier incarnation crashed, and its guest was rescued (safety rule 37).
                    claim_kept_guest(core, fx, record);
                } else if core.unused_standby == Some(op) {
                    // The earlier incarnation's standby certainly never ran, so the source may resume (safety rule 17).
                    hand_back(core, fx, record, op, RESTARTED.into());
                } else {
                    // The earlier incarnation may have let the guest act: an older copy of it must not act again.
                    release(core, fx, record, VmStopCause::DaemonEnded);
                }
            }
            // Only other nodes are involved.
            VmOwnershipPhase::Running { .. }
            | VmOwnershipPhase::Migrating { .. }
            | VmOwnershipPhase::SwitchedOver { .. } => {}
        }
        None
    }

    /// Claims a stopped VM that should run on this node.
    fn claim_if_due(&mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) {
        let wanted = record.desired == DesiredVmState::Running && record.home == core.me.node;
        // Failed starts delay the next one, so that a broken VM does not restart in a tight loop.
        let due = core.now >= self.next_start_at(core, record);
        // `may_start`: its volumes exist and no shutdown defers it. A daemon that is about to exit starts no more
        // guests, whether it powers them off or keeps them.
        let may_start = record.may_start && !core.powering_off && !core.keeps_guests_on_exit;
        // `should_yield` comes last, because it starts the limited wait for VMs of higher priority.
        if wanted && may_start && due && !self.should_yield(core, record) {
            claim(core, fx, record);
        }
    }

    /// Creates the machine of a VM that this incarnation owns: from the kept guest if there is one, or for a boot.
    fn launch(&self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) -> Option<VmRole> {
        // Wait out the delay after a failed restore. A daemon that is exiting and keeping its guests leaves the start
        // to its next incarnation. And no guest starts until the quorum has confirmed the ownership (safety rule 3).
        if core.now < self.next_launch_at(core) || core.keeps_guests_on_exit || !core.ensure_confirmed(fx) {
            return None;
        }

        let generation = record.generation;
        // A kept guest is valid only if the VM cannot have run anywhere since it was paused.
        let restoring = core.can_restore_kept_guest(record);
        if restoring {
            fx.push(VmEffect::RestoreKept { generation });
        } else {
            fx.push(VmEffect::Launch { standby: false, generation });
        }
        Some(VmRole::Starting(StartingRole::new(generation, restoring)))
    }

    /// The migration `op` made this node the owner, but its copy was lost before the guest ran here. Booting the guest
    /// would destroy the secondary's copy, so the secondary gets time to take over (safety rule 25).
    fn after_promotion_without_copy(
        &mut self,
        core: &mut VmCore,
        fx: &mut Effects,
        record: &VmRecordForActor,
        op: OpId,
    ) {
        // This runs in every step, but the wait starts only once per migration.
        if self.promoted_by != Some(op) {
            self.promoted_by = Some(op);
            self.waiting_since = Some(core.now);
        }
        // No secondary can take over, or it has not done so in time. Record the VM as stopped, so that it can boot
        // again.
        if record.protecting_pair().is_none() || core.now >= self.takeover_deadline(core) {
            let why = core.failure_reason(op).unwrap_or_else(|| "its copy was lost during the migration".into());
            release(core, fx, record, VmStopCause::QemuEnded(why));
        }
    }

    /// An earlier incarnation owns the VM. Its guest was kept, continues elsewhere, or died with it.
    fn after_daemon_restart(&mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) {
        if core.keeps_guests_on_exit {
            // This daemon is about to exit too, and its next incarnation handles the VM.
            return;
        }
        // `leases_supported` is a level check: the entry `ResumeKeptGuest` needs the same level as leases.
        if record.leases_supported && core.kept_generation == Some(record.generation) {
            // The guest was kept at the current generation, so it has not run since, and `ResumeKeptGuest` claims it
            // for this incarnation. No target can have a copy: a guest is kept only after its migration has ended.
            return claim_kept_guest(core, fx, record);
        }

        let migrating = matches!(record.phase, VmOwnershipPhase::Migrating { .. });
        if migrating && (core.now < self.target_deadline(core) || !core.ensure_confirmed(fx)) {
            // The target may have everything by now and be about to report it; if not, it gives up by itself. Without a
            // leader it cannot report anything, so there must be one when the time is up.
            self.waiting_since.get_or_insert(core.now);
            // Either entry would end the migration, and with it the target's copy, which may be the last one.
            let gives_up_guest =
                |command: &Command| matches!(command, Command::Vm(VmCommand::Claim { .. } | VmCommand::Release { .. }));
            return core.withdraw_proposals(fx, gives_up_guest);
        }

        let protects = record.protecting_pair().is_some();
        if !migrating && protects && core.now < self.takeover_deadline(core) {
            // Its secondary takes over, if it is alive.
            self.waiting_since.get_or_insert(core.now);
            return;
        }

        // The guest died with the earlier incarnation. Boot it again if it restarts with its daemon, and this daemon is
        // not stopping its guests. Otherwise record the stop.
        let restarts = record.autostart && record.desired == DesiredVmState::Running && record.home == core.me.node;
        if !restarts || core.powering_off {
            release(core, fx, record, VmStopCause::DaemonEnded);
        } else if !self.should_yield(core, record) {
            claim(core, fx, record);
        }
    }

    /// Prepares to hold the lockstep copy of a VM that another node runs. Returns `None` if this node cannot, or has
    /// lost that copy; the pair then has to end.
    fn become_secondary(
        &mut self,
        core: &mut VmCore,
        fx: &mut Effects,
        record: &VmRecordForActor,
        pair: &LockstepPair,
    ) -> Option<VmRole> {
        // An idle node has no copy, so a pair that already protects the VM has lost it.
        let owner = match record.phase.owner() {
            Some(owner) if !pair.is_protecting => owner,
            Some(_) | None => {
                self.after_losing_copy(core, fx, record, pair);
                return None;
            }
        };

        // The pair names one incarnation of this node. If that is an earlier one, this daemon can only end the pair.
        let refusal = if pair.secondary == core.me {
            reason_to_refuse(core, pair.op)
        } else {
            core.failure_reason(pair.op).or_else(|| Some("the daemon of the secondary was restarted".into()))
        };
        if let Some(reason) = refusal {
            core.end_pair(fx, pair.op, record.generation, reason);
            return None;
        }

        // Accept pages only from this owner, pair and generation (safety rule 4), and create a standby to hold them.
        fx.push(VmEffect::AdmitPair { op: pair.op, from: owner, generation: record.generation });
        fx.push(VmEffect::Launch { standby: true, generation: record.generation });
        Some(VmRole::Secondary(SecondaryRole::new(pair.op, core.now)))
    }

    /// The secondary's copy is lost, by this incarnation or an earlier one. Normally the owner notices, and continues
    /// alone. If it does not, this node ends the pair: the VM can be started elsewhere only once the log knows that
    /// nobody takes it over. By then, nothing that was acknowledged here can leave the owner's host (safety rule 10).
    fn after_losing_copy(
        &mut self,
        core: &mut VmCore,
        fx: &mut Effects,
        record: &VmRecordForActor,
        pair: &LockstepPair,
    ) {
        if self.awaited_incarnation != record.owner_incarnation {
            // A new daemon there gets the full timeout to restore a kept guest.
            self.awaited_incarnation = record.owner_incarnation;
            self.waiting_since = None;
        }
        self.waiting_since.get_or_insert(core.now);

        // `secondary_may_end_pair` is a level check: an older cluster lets only the owner end a pair that protects the
        // VM.
        if record.secondary_may_end_pair && core.now >= self.owner_deadline(core) {
            core.end_pair(fx, pair.op, record.generation, "the copy was lost, and its owner is unresponsive");
        }
    }

    /// Prepares to receive a copy beside the secondary's, and then take a place in the pair. Calls the succession off
    /// if this node has already failed at it or is shutting down.
    fn become_successor(
        core: &mut VmCore,
        fx: &mut Effects,
        record: &VmRecordForActor,
        successor: PairReplacementNode,
    ) -> Option<VmRole> {
        let op = successor.op;
        let generation = record.generation;
        if successor.to != core.me {
            // The log ends the succession of an earlier incarnation by itself.
            return None;
        }
        let from = record.phase.owner()?;
        if let Some(reason) = reason_to_refuse(core, op) {
            core.cancel_succession(fx, op, generation, reason);
            return None;
        }

        // A successor receives its copy just like a new secondary, so it uses the same role.
        fx.push(VmEffect::AdmitPair { op, from, generation });
        fx.push(VmEffect::Launch { standby: true, generation });
        Some(VmRole::Secondary(SecondaryRole::new(op, core.now)))
    }

    /// Handles a lockstep takeover whose guest has not been reported running, on a node without a machine for the VM.
    /// Returns `true` if the node must stay idle, and `false` if normal handling applies. `takeover.previous_owner` is
    /// the former primary; `guest_never_ran` means that the log records that the guest never ran on the secondary.
    fn awaits_takeover(&mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) -> bool {
        let Some(takeover) = record.takeover else { return false };
        let me = core.me;

        if record.phase.owner().is_none_or(|owner| owner.node != me.node) {
            // A guest that was kept here may continue only once the log records that it never ran on the secondary
            // (safety rule 17).
            let kept = core.kept_generation.is_some_and(|kept| record.kept_generation(kept, me.node).is_some());
            if takeover.guest_never_ran && kept && !core.is_shutting_down() {
                claim_kept_guest(core, fx, record);
            }
            return true;
        }
        if takeover.previous_owner.node == me.node {
            // The takeover failed, and the VM has come back to this node.
            return false;
        }

        // This node took the VM over, and has no copy of the guest any more.
        let reason = core.failure_reason(takeover.op).unwrap_or_else(|| NEVER_RAN.into());
        if !takeover.guest_never_ran {
            // `failed_takeover` is this node's own proof that the guest never ran here. Only with it may the node
            // report the failure, which lets the former primary resume.
            if core.failed_takeover != Some(takeover.op) {
                // The guest may have run here: the previous owner's older copy must not act again.
                return false;
            }
            hand_back(core, fx, record, takeover.op, reason);
            return true;
        }

        // The failure is in the log. The former primary gets some time to resume its copy, if it still has one.
        let since = *self.takeover_failed_at.get_or_insert(core.now);
        if core.now < lockstep_primary::takeover_deadline(core, since) {
            return true;
        }
        if record.is_owned_by(me) {
            // This entry excludes the former primary. The guest then reboots.
            release(core, fx, record, VmStopCause::StartFailed(reason));
            return true;
        }
        // An earlier incarnation is the owner, so this is handled like any guest that died with its daemon.
        false
    }

    /// True while VMs of higher priority start first, for a limited time: whatever blocks them must not block this one.
    fn should_yield(&mut self, core: &VmCore, record: &VmRecordForActor) -> bool {
        if !record.yields_to_priority {
            return false;
        }
        let since = *self.yielding_since.get_or_insert(core.now);
        core.now < since + core.timeouts.priority_wait_ms
    }

    /// The end of that time, if it has begun.
    fn yield_deadline(&self, core: &VmCore) -> Option<Millis> {
        if_future(core, self.yielding_since? + core.timeouts.priority_wait_ms)
    }

    /// The time until which an owner without its guest waits for the secondary to take over.
    fn takeover_deadline(&self, core: &VmCore) -> Millis {
        lockstep_primary::takeover_deadline(core, self.waiting_since.unwrap_or(core.now))
    }

    /// The deadline for the owner to react after the copy here was lost. Its daemon may be restarting too, and keep the
    /// guest for its next incarnation or wait for this node.
    fn owner_deadline(&self, core: &VmCore) -> Millis {
        self.takeover_deadline(core) + core.timeouts.take_over_ms
    }

    /// Prepares to receive the migration `op`, or aborts it if this node has already failed at it or is shutting down.
    fn become_target(
        core: &mut VmCore,
        fx: &mut Effects,
        record: &VmRecordForActor,
        op: OpId,
        from: Owner,
    ) -> Option<VmRole> {
        if let Some(reason) = reason_to_refuse(core, op) {
            core.abort_migration(fx, op, record.generation, reason);
            return None;
        }
        // Accept pages only from this source, operation and generation (safety rule 4), and create a standby for them.
        fx.push(VmEffect::AdmitSource { op, from, generation: record.generation });
        fx.push(VmEffect::Launch { standby: true, generation: record.generation });
        Some(VmRole::MigrationTarget(MigrationTargetRole::new(op, from, record.generation, core.now)))
    }

    /// The earliest time for the next start. Always from the newest record: a user's start ends the delay.
    fn next_start_at(&self, core: &VmCore, record: &VmRecordForActor) -> Millis {
        self.since + backoff_ms(core, record.failed_starts)
    }

    /// The earliest time to create a machine, after failed attempts to restore a kept guest.
    fn next_launch_at(&self, core: &VmCore) -> Millis {
        self.since + backoff_ms(core, core.restore_attempts)
    }

    /// The time at which an idle node's current wait ends, so that it steps again without any other event.
    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        let record = core.view.vm.as_ref()?;
        // This node's takeover failed, and the former primary has until then to resume its copy.
        if record.takeover.is_some()
            && let Some(failed_at) = self.takeover_failed_at
            && let Some(due) = if_future(core, lockstep_primary::takeover_deadline(core, failed_at))
        {
            return Some(due);
        }

        match record.phase {
            // A start waits both for VMs of higher priority and for the delay after failed starts, so the later one
            // counts.
            VmOwnershipPhase::Stopped { .. } => self.yield_deadline(core).max(Some(self.next_start_at(core, record))),
            // An owner without its guest waits for the secondary to take over. A secondary without its copy waits for
            // the owner to end the pair.
            VmOwnershipPhase::Running { owner } if record.pair.is_some() => {
                let is_local = owner.node == core.me.node;
                let until = if is_local { self.takeover_deadline(core) } else { self.owner_deadline(core) };
                if_future(core, until)
            }
            // An earlier incarnation was the source, and the target may still switch over.
            VmOwnershipPhase::Migrating { from, .. } if from.node == core.me.node && from != core.me => {
                if_future(core, self.target_deadline(core))
            }
            // This incarnation owns the VM, and waits to retry the restore of a kept guest.
            VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Migrating { from: owner, .. }
                if owner == core.me =>
            {
                if_future(core, self.next_launch_at(core))
            }
            // The reboot of a guest that died with an earlier incarnation may wait for VMs of higher priority.
            VmOwnershipPhase::Running { .. }
            | VmOwnershipPhase::Migrating { .. }
            | VmOwnershipPhase::SwitchedOver { .. } => self.yield_deadline(core),
        }
    }

    /// The deadline for the target of an earlier incarnation's migration to switch over. It needs a leader for that.
    fn target_deadline(&self, core: &VmCore) -> Millis {
        self.waiting_since.unwrap_or(core.now).max(core.leader_changed_at) + core.timeouts.switchover_ms
    }
}

/// Returns the time `at`, unless it has passed.
fn if_future(core: &VmCore, at: Millis) -> Option<Millis> {
    (core.now < at).then_some(at)
}

/// The reason to refuse a copy for `op`: this node has failed at it already, or its daemon is shutting down.
fn reason_to_refuse(core: &VmCore, op: OpId) -> Option<String> {
    match core.failure_reason(op) {
        Some(reason) => Some(reason),
        None if core.is_shutting_down() => Some(TARGET_EXITING.into()),
        None => None,
    }
}

/// The delay after `failures` consecutive failures, in milliseconds. It doubles with each one, up to a maximum.
fn backoff_ms(core: &VmCore, failures: u32) -> u64 {
    if failures == 0 {
        return 0;
    }
    // The cap only keeps the shift from overflowing.
    let doublings = (failures - 1).min(16);
    (core.timeouts.start_backoff_ms << doublings).min(core.timeouts.start_backoff_ms_max)
}

fn claim(core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) {
    core.propose(fx, VmCommand::Claim { vm: core.vm, expect: record.generation, incarnation: core.me.incarnation });
}

fn claim_kept_guest(core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) {
    core.propose(
        fx,
        VmCommand::ResumeKeptGuest { vm: core.vm, expect: record.generation, incarnation: core.me.incarnation },
    );
}

fn release(core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor, cause: VmStopCause) {
    let incarnation = core.me.incarnation;
    core.propose(fx, VmCommand::Release { vm: core.vm, expect: record.generation, incarnation, cause });
}

fn hand_back(core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor, op: OpId, reason: String) {
    core.propose(fx, VmCommand::HandBack { vm: core.vm, op, expect: record.generation, reason });
}
