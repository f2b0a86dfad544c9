//! The shell model: executes a core's effects on model machines, each with its own delay.

use std::fmt;

use pollux_state::{
    Command, VmCommand,
    id::{OpId, VmId},
};
use pollux_vm::{VmEffect, VmEvent, VmRoleActivityKind};

use super::{
    ProtocolNegativeControl, Time,
    events::{ProtocolSimQemuEvent, SimDaemonId, SimDaemonTask},
    guest::{ProtocolSimQemu, ProtocolSimQemuState},
    lockstep::SimLockstepPairState,
    nic_fence_model::SimNicFence,
    raft_log_model::SimTraceOutcomeDisplay,
    replication_link_model::SimReplicationMessage,
    world::{ProtocolSimWorld, SimDaemon, SimMigrationTargetRecord},
};

/// Timeout of the resume-on-timeout negative control.
const RESUME_TIMEOUT_MS: Time = 60;

/// Formats an event for the trace.
struct TraceEventDisplay<'a>(&'a VmEvent);

impl fmt::Display for TraceEventDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let VmEvent::ViewUpdated(view) = self.0 {
            write!(f, "ViewUpdated {}: ", view.index)?;
            let Some(seen) = &view.vm else { return f.write_str("no such VM") };
            write!(f, "{} {}, wanted {:?}", seen.generation, seen.phase, seen.desired)
        } else if let VmEvent::ProposalApplied { ticket, index, outcome } = self.0 {
            write!(f, "ProposalApplied {ticket:?} {index}: {}", SimTraceOutcomeDisplay(outcome))
        } else {
            write!(f, "{:?}", self.0)
        }
    }
}

impl ProtocolSimWorld {
    /// Feeds one event to a core and executes the effects.
    pub(super) fn notify(&mut self, process: SimDaemonId, vm: VmId, event: VmEvent) {
        let node = self.nodes[process.node].id;
        let now = self.core_time(process.node);
        if self.actor(process, vm).is_none() {
            return;
        }
        self.trace_line(format_args!("{node} {vm} < {}", TraceEventDisplay(&event)));
        let resumed = event == VmEvent::Resumed;
        let Some(actor) = self.actor(process, vm) else { return };
        let before = actor.core.activity();
        let effects = actor.core.on(now, event);
        let after = actor.core.activity();
        if before != after {
            self.trace_line(format_args!("{node} {vm} {before} -> {after}"));
        }
        for effect in effects {
            if self.actor(process, vm).is_none() {
                return;
            }
            if !matches!(effect, VmEffect::MigrationProgress(_)) {
                self.trace_line(format_args!("{node} {vm} > {effect:?}"));
            }
            self.execute(process, vm, effect);
            if self.should_fail(self.profile.crash_between) {
                self.kill_daemon(process.node);
                self.restart_later(process.node);
            }
        }
        self.start_or_end_renewal(process, vm, resumed);
        self.set_alarm(process, vm);
    }

    fn set_alarm(&mut self, process: SimDaemonId, vm: VmId) {
        let now = self.core_time(process.node);
        let Some(actor) = self.actor(process, vm) else { return };
        let Some(deadline) = actor.core.deadline() else { return };
        if actor.tick.is_none_or(|tick| deadline < tick || tick <= now) {
            actor.tick = Some(deadline);
            self.schedule_task(process, deadline - now, SimDaemonTask::Tick(vm));
        }
    }

    fn execute(&mut self, process: SimDaemonId, vm: VmId, effect: VmEffect) {
        match effect {
            VmEffect::Launch { standby, generation } => {
                // Drop the kept guest before another guest of this VM runs here.
                if !self.keeps_stale_guests() {
                    self.nodes[process.node].kept.remove(&vm);
                }
                self.launch(process, vm, (!standby).then_some(generation.0));
            }
            VmEffect::RestoreKept { .. } => self.restore_kept(process, vm),
            VmEffect::KeepGuest { generation } => {
                self.schedule_machine(process, vm, (1, 15), ProtocolSimQemuEvent::Kept(generation))
            }
            VmEffect::DiscardMachine => self.discard(process, vm),
            VmEffect::PowerButton => self.schedule_machine(process, vm, (1, 10), ProtocolSimQemuEvent::Button),
            VmEffect::FlushDisks => self.schedule_machine(process, vm, (1, 100), ProtocolSimQemuEvent::Settled),
            VmEffect::Pause => self.schedule_machine(process, vm, (1, 5), ProtocolSimQemuEvent::Paused),
            VmEffect::Resume { generation } => {
                self.check_resume(process, vm, generation);
                self.unlock(process, vm);
                if let Some(machine) = self.machine(process, vm) {
                    machine.gate = Some(generation);
                    machine.has_sent = false;
                    self.schedule_machine(process, vm, (0, 5), ProtocolSimQemuEvent::Continue);
                }
                self.target_migration(vm);
            }
            VmEffect::Unlock => self.unlock(process, vm),
            VmEffect::CloseGate => {
                if let Some(machine) = self.machine(process, vm) {
                    machine.close_gate();
                }
            }
            VmEffect::AnnounceNics => self.announce(process, vm),
            VmEffect::Propose { ticket, command } => {
                self.kill_before_commit(process, vm, &command);
                self.propose(process, Some((vm, ticket)), *command);
            }
            VmEffect::Withdraw { ticket } => {
                if let Some(daemon) = self.daemon(process) {
                    daemon.proposals.retain(|_, open| open.about != Some((vm, ticket)));
                }
            }
            VmEffect::ConfirmView { ticket } => {
                if let Some(SimDaemon { reads, .. }) = self.daemon(process) {
                    reads.push(super::world::SimRetriedRaftRead { vm, ticket, reached: None });
                    self.send_read(process, vm, ticket);
                }
            }
            VmEffect::Connect { op, to, generation, .. } => self.connect(process, vm, op, to, generation),
            VmEffect::SendRound { .. } => self.send_round(process, vm),
            VmEffect::ScanDirtyPages => self.scan(process, vm),
            VmEffect::SendFinalState { report } => {
                self.schedule_machine(process, vm, (2, 15), ProtocolSimQemuEvent::HandOver { report })
            }
            VmEffect::Disconnect { reason } => self.disconnect(process, vm, &reason),
            VmEffect::AdmitSource { op, from, generation } => {
                self.record(process, vm, op, false);
                if let Some(actor) = self.actor(process, vm) {
                    actor.admitted = Some((op, from, generation));
                    actor.device = None;
                }
            }
            VmEffect::LoadDeviceState => self.schedule_machine(process, vm, (3, 25), ProtocolSimQemuEvent::Load),
            // The record is durable only on completion; the host may die before.
            VmEffect::CommitToTakeOver { op } => {
                let fails = self.should_fail(self.profile.fail_load);
                self.schedule_machine(process, vm, (1, 12), ProtocolSimQemuEvent::CommittedToTakeOver { op, fails });
            }
            VmEffect::CommitToRun { op } => {
                self.enable_rescue(process, vm);
                let fails = self.should_fail(self.profile.fail_load);
                if !fails {
                    self.record(process, vm, op, true);
                } else if let Some(machine) = self.machine(process, vm) {
                    machine.record_failed = true;
                }
                self.schedule_machine(process, vm, (0, 3), ProtocolSimQemuEvent::CommittedToRun { fails });
            }
            VmEffect::CopyToSecondary { op, to, generation } => self.pair(process, vm, op, to, generation),
            VmEffect::BeginProtection { generation } => self.on_protected(process, vm, generation),
            VmEffect::Unpair { generation } => self.unpair(process, vm, generation),
            VmEffect::HandOff { reason } => self.hand_off(process, vm, reason),
            VmEffect::AdmitPair { op, from, generation } => {
                if let Some(actor) = self.actor(process, vm) {
                    actor.admitted = Some((op, from, generation));
                    actor.device = None;
                    actor.lockstep = SimLockstepPairState::default();
                }
            }
            VmEffect::CopyToSuccessor { op, to, generation, .. } => self.prepare(process, vm, op, to, generation),
            VmEffect::PauseAtEpoch { op, owner, .. } => {
                self.request_pause(process, vm, op, owner != self.nodes[process.node].id)
            }
            VmEffect::CancelSuccession => self.abort_succession(process, vm),
            VmEffect::ContinuePair { op, to, generation } => self.start_next_pair(process, vm, op, to, generation),
            VmEffect::Demote { op, from, generation } => self.step_down(process, vm, (op, from, generation)),
            VmEffect::RebuildStandby(_) => unreachable!("these guests have no devices"),
            VmEffect::LeavePair => self.end_old_pair(process, vm),
            VmEffect::AdmitContinuedPair { op, from, generation } => {
                self.admit_next_pair(process, vm, (op, from, generation))
            }
            VmEffect::Promote => self.step_up(process, vm),
            VmEffect::StopAcceptingEpochs => self.close_copy(process, vm),
            // The core itself checks that the throttle is lifted.
            VmEffect::MigrationProgress(_) | VmEffect::Throttle { .. } => {}
        }
    }

    fn record(&mut self, process: SimDaemonId, vm: VmId, op: OpId, committed_to_run: bool) {
        let node = &mut self.nodes[process.node];
        let record =
            SimMigrationTargetRecord { op, committed_to_run, by: process.serial, boot: node.boot, clean_exit: false };
        node.records.insert(vm, record);
    }

    pub(super) fn schedule_machine(
        &mut self,
        process: SimDaemonId,
        vm: VmId,
        within: (Time, Time),
        work: ProtocolSimQemuEvent,
    ) {
        let delay = self.random_delay(within.0, within.1);
        if let Some(machine) = self.machine(process, vm).map(|machine| machine.serial) {
            self.schedule_task(process, delay, SimDaemonTask::Machine { vm, machine, work });
        }
    }

    pub(super) fn launch(&mut self, process: SimDaemonId, vm: VmId, boot: Option<u64>) {
        let serial = self.serial();
        let fails = self.should_fail(self.profile.fail_launch);
        let fence = SimNicFence::locked(self.clocks(process.node), self.settings.control);
        let Some(actor) = self.actor(process, vm) else { return };
        if actor.machine.is_some() {
            return self.violate(format!("{vm} gets a second machine beside the first (rule 18)"));
        }
        actor.machine = Some(ProtocolSimQemu::new(serial, boot, fence));
        actor.restored = false;
        self.schedule_machine(
            process,
            vm,
            (3, 30),
            if fails { ProtocolSimQemuEvent::Failed } else { ProtocolSimQemuEvent::Launched },
        );
        self.process_greetings(process);
    }

    fn discard(&mut self, process: SimDaemonId, vm: VmId) {
        self.check_discard(process, vm);
        self.end_succession(process, vm, SimReplicationMessage::Abandon("the machine is being ended".into()));
        self.end_halt(process, vm);
        let delay = self.random_delay(1, 10);
        let Some(actor) = self.actor(process, vm) else { return };
        if let Some(machine) = actor.machine.as_mut() {
            machine.discarding = true;
        }
        actor.admitted = None;
        actor.lockstep = SimLockstepPairState::default();
        // A lockstep session ends with its machine.
        let session = actor.session;
        if let Some(id) = session.filter(|id| self.sessions.get(id).is_some_and(|session| session.pair)) {
            self.sever_later(id, process);
            self.actor(process, vm).into_iter().for_each(|actor| actor.session = None);
        }
        let Some(actor) = self.actor(process, vm) else { return };
        let machine = actor.machine.as_ref().map(|machine| machine.serial);
        self.schedule_task(process, delay, SimDaemonTask::Gone { vm, machine });
    }

    pub(super) fn on_machine_gone(&mut self, process: SimDaemonId, vm: VmId, machine: Option<u64>) {
        let Some(actor) = self.actor(process, vm) else { return };
        if actor.machine.as_ref().map(|machine| machine.serial) != machine {
            return self.violate(format!("{vm} got a machine while the one before was being ended (rule 18)"));
        }
        actor.machine = None;
        self.notify(process, vm, VmEvent::Discarded);
    }

    /// Handles an event of a machine or its driver.
    pub(super) fn on_machine_event(&mut self, process: SimDaemonId, vm: VmId, serial: u64, work: ProtocolSimQemuEvent) {
        let Some(machine) = self.machine(process, vm).filter(|machine| machine.serial == serial) else { return };
        let dead = !machine.alive();
        if matches!(work, ProtocolSimQemuEvent::Launched | ProtocolSimQemuEvent::Ended) && !self.keeps_stale_guests() {
            // The kept guest is now used up. After a failed launch it stays for a retry.
            self.nodes[process.node].kept.remove(&vm);
        }
        if matches!(work, ProtocolSimQemuEvent::Continue) && self.waits_for_disks(process, vm) {
            return;
        }
        let Some(machine) = self.machine(process, vm) else { return };
        match work {
            ProtocolSimQemuEvent::Launched if !dead => {
                machine.state = ProtocolSimQemuState::Paused;
                if machine.standby && machine.loaded {
                    // It has a kept guest.
                    self.enable_rescue(process, vm);
                }
                self.notify(process, vm, VmEvent::MachineReady);
                self.send_ready(process, vm);
            }
            ProtocolSimQemuEvent::Failed if !dead => {
                machine.state = ProtocolSimQemuState::Dead;
                let kept = self.nodes[process.node].kept.contains_key(&vm);
                let restored = self.actor(process, vm).is_some_and(|actor| actor.restored);
                let failure = if restored && !kept { VmEvent::KeptGuestLost } else { VmEvent::MachineFailed };
                self.notify(process, vm, failure("no memory left".into()));
            }
            ProtocolSimQemuEvent::Ended => {
                machine.exit_reported = true;
                self.notify(process, vm, VmEvent::MachineExited("killed".into()));
                self.fail_pending(process, vm);
            }
            ProtocolSimQemuEvent::Off if !dead => self.notify(process, vm, VmEvent::GuestOff),
            ProtocolSimQemuEvent::Button if machine.is_running() => {
                machine.state = ProtocolSimQemuState::Off;
                self.schedule_machine(process, vm, (1, 60), ProtocolSimQemuEvent::Off);
            }
            // A paused guest sees the button press when it resumes.
            ProtocolSimQemuEvent::Button if !dead => {
                self.schedule_machine(process, vm, (5, 20), ProtocolSimQemuEvent::Button)
            }
            ProtocolSimQemuEvent::Settled => self.notify(process, vm, VmEvent::DisksFlushed),
            ProtocolSimQemuEvent::Kept(generation) if !dead => self.keep_guest(process, vm, generation),
            ProtocolSimQemuEvent::OutputReleased => self.notify(process, vm, VmEvent::Unpaired),
            ProtocolSimQemuEvent::Paused if !dead => self.on_paused(process, vm),
            ProtocolSimQemuEvent::Continue => {
                if !dead {
                    machine.has_run = true;
                    // Its disks are open, at the generation of the gate.
                    machine.rescue_record = machine.gate.or(machine.rescue_record);
                    if machine.state == ProtocolSimQemuState::Paused {
                        machine.state = ProtocolSimQemuState::Running;
                    }
                }
                self.schedule_machine(process, vm, (0, 8), ProtocolSimQemuEvent::Continued);
            }
            ProtocolSimQemuEvent::Continued if !dead => self.notify(process, vm, VmEvent::Resumed),
            ProtocolSimQemuEvent::Continued => self.on_exit_during_resume(process, vm),
            ProtocolSimQemuEvent::HandOver { report } => self.hand_over(process, vm, report),
            ProtocolSimQemuEvent::HandedOver => {
                self.notify(process, vm, VmEvent::HandedOver);
                self.arm_resume_timeout(process, vm);
            }
            ProtocolSimQemuEvent::Load if !dead => self.load(process, vm),
            ProtocolSimQemuEvent::CommittedToTakeOver { op, fails } => {
                if !fails {
                    self.record(process, vm, op, true);
                }
                self.on_machine_event(process, vm, serial, ProtocolSimQemuEvent::CommittedToRun { fails });
            }
            ProtocolSimQemuEvent::CommittedToRun { fails: false } => self.notify(process, vm, VmEvent::CommittedToRun),
            ProtocolSimQemuEvent::CommittedToRun { fails: true } => {
                self.notify(process, vm, VmEvent::CommitToRunFailed("the disk is full".into()));
            }
            ProtocolSimQemuEvent::ResumeTimeout => self.resume_on_timeout(process, vm),
            ProtocolSimQemuEvent::Launched
            | ProtocolSimQemuEvent::Failed
            | ProtocolSimQemuEvent::Off
            | ProtocolSimQemuEvent::Button
            | ProtocolSimQemuEvent::Paused
            | ProtocolSimQemuEvent::Load
            | ProtocolSimQemuEvent::Kept(_) => {}
        }
    }

    fn on_paused(&mut self, process: SimDaemonId, vm: VmId) {
        self.flush(process, vm);
        let Some(machine) = self.machine(process, vm) else { return };
        if machine.is_running() {
            machine.state = ProtocolSimQemuState::Paused;
        }
        machine.close_gate();
        machine.guest.device = machine.guest.digest();
        let snapshot = machine.guest.clone();
        // A former owner's copy is irrelevant, unless it may get the guest back.
        let known = self.log.state.vms.get(&vm);
        let owner = known.and_then(|vm| vm.phase.owner());
        let taken = known.and_then(|vm| vm.takeover);
        let identity = self.daemon(process).and_then(|daemon| daemon.identity);
        if owner == identity {
            self.oracle.paused.insert(vm, snapshot);
        } else if taken.is_some_and(|taken| Some(taken.previous_owner) == identity) {
            self.oracle.kept.insert(vm, snapshot);
        }
        self.notify(process, vm, VmEvent::Paused);
    }

    /// After a takeover, rolling the disks back to the last epoch may be slow, and the resume must be retried.
    fn waits_for_disks(&mut self, process: SimDaemonId, vm: VmId) -> bool {
        let identity = self.daemon(process).and_then(|daemon| daemon.identity);
        let known = self.log.state.vms.get(&vm).filter(|vm| vm.phase.owner() == identity);
        let taken_over = known.and_then(|vm| vm.takeover).is_some_and(|taken| !taken.guest_never_ran);
        let first_run = self.machine(process, vm).is_some_and(|machine| machine.alive() && !machine.has_run);
        if !taken_over || !first_run || !self.should_fail(self.profile.fail_load) {
            return false;
        }
        if let Some(machine) = self.machine(process, vm) {
            machine.close_gate();
        }
        let reason = "its disks are not rolled back yet".into();
        // By the VM's ID, so that the choice draws no random number.
        let event =
            if vm.0.is_multiple_of(2) { VmEvent::StorageUnavailable(reason) } else { VmEvent::NotResumed(reason) };
        self.notify(process, vm, event);
        true
    }

    /// Reports that a machine exited during a resume. If it provably sent nothing, the guest counts as never run, since
    /// nothing it did is observable.
    fn on_exit_during_resume(&mut self, process: SimDaemonId, vm: VmId) {
        let detectable = self.rng.chance(700);
        let Some(machine) = self.machine(process, vm) else { return };
        let certain = detectable && !machine.has_sent;
        machine.unknown = !certain;
        machine.close_gate();
        machine.frames.clear();
        let reason = "it has ended".into();
        let event = if certain { VmEvent::NeverRan(reason) } else { VmEvent::ResumeUnknown(reason) };
        self.notify(process, vm, event);
    }

    /// The defects of [`ProtocolNegativeControl::EndsOutrunResumes`] and [`ProtocolNegativeControl::EndsOutrunHandOvers`]: after a machine's end, what was
    /// begun with it counts as failed.
    fn fail_pending(&mut self, process: SimDaemonId, vm: VmId) {
        let reason = "nobody waited".into();
        if self.settings.control == Some(ProtocolNegativeControl::EndsOutrunResumes) {
            self.notify(process, vm, VmEvent::ResumeUnknown(reason));
        } else if self.settings.control == Some(ProtocolNegativeControl::EndsOutrunHandOvers) {
            self.notify(process, vm, VmEvent::HandOverFailed(reason));
        }
    }

    fn load(&mut self, process: SimDaemonId, vm: VmId) {
        let fails = self.should_fail(self.profile.fail_load);
        let Some(actor) = self.actor(process, vm) else { return };
        let (Some(machine), Some(device)) = (actor.machine.as_mut(), actor.device) else { return };
        if fails {
            // QEMU exits when it cannot load.
            machine.state = ProtocolSimQemuState::Dead;
            return self.notify(process, vm, VmEvent::LoadFailed("a section is missing".into()));
        }
        machine.loaded = true;
        machine.guest.device = device;
        self.notify(process, vm, VmEvent::DeviceStateLoaded);
    }

    pub(super) fn arm_resume_timeout(&mut self, process: SimDaemonId, vm: VmId) {
        if self.settings.control == Some(ProtocolNegativeControl::ResumeOnTimeout) {
            self.schedule_machine(
                process,
                vm,
                (RESUME_TIMEOUT_MS, RESUME_TIMEOUT_MS),
                ProtocolSimQemuEvent::ResumeTimeout,
            );
        }
    }

    /// The defect of [`ProtocolNegativeControl::ResumeOnTimeout`].
    fn resume_on_timeout(&mut self, process: SimDaemonId, vm: VmId) {
        let clocks = self.clocks(process.node);
        let Some(actor) = self.actor(process, vm) else { return };
        let waits = actor.core.activity() == VmRoleActivityKind::HandedOver;
        let generation = actor.core.view().vm.as_ref().map(|seen| seen.generation);
        let machine = actor.machine.as_mut().filter(|machine| waits && machine.state == ProtocolSimQemuState::Paused);
        if let (Some(machine), Some(generation)) = (machine, generation) {
            machine.gate = Some(generation);
            machine.state = ProtocolSimQemuState::Running;
            machine.fence.force_open(clocks);
            self.trace_line(format_args!("the source of {vm} times out and resumes"));
        }
    }

    /// The defect of [`ProtocolNegativeControl::EndBeforeCommit`].
    fn kill_before_commit(&mut self, process: SimDaemonId, vm: VmId, command: &Command) {
        let stops = matches!(command, Command::Vm(VmCommand::Release { .. }));
        if stops && self.settings.control == Some(ProtocolNegativeControl::EndBeforeCommit) {
            self.check_discard(process, vm);
            self.kill_machine_of(process, vm);
        }
    }

    /// The defect of [`ProtocolNegativeControl::ResumeBeforeCommit`].
    pub(super) fn resume_before_commit(&mut self, process: SimDaemonId, vm: VmId) {
        if self.settings.control != Some(ProtocolNegativeControl::ResumeBeforeCommit) {
            return;
        }
        let clocks = self.clocks(process.node);
        let Some(actor) = self.actor(process, vm) else { return };
        let generation = actor.admitted.map(|(_, _, generation)| generation.next());
        if let (Some(machine), Some(device)) = (actor.machine.as_mut(), actor.device) {
            machine.loaded = true;
            machine.has_run = true;
            machine.guest.device = device;
            machine.gate = generation;
            machine.state = ProtocolSimQemuState::Running;
            machine.fence.force_open(clocks);
            self.trace_line(format_args!("the target of {vm} does not wait for the log"));
        }
    }
}
