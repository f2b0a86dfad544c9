//! The actor of one VM on one node: the shell around [`VmCore`].
//!
//! The [registry](super::actor_registry) starts it when the VM first involves this node. It stops when nothing of the
//! VM remains here, or with the daemon. It selects one input at a time, applies it to the core and executes the
//! effects; slow work runs in separate tasks that report to the mailbox.
//!
//! ```text
//!   applied log ----- watch ------> +-------+ -- jobs ------> worker ----> machine
//!   link (migration streams) -----> | actor | -- proposals -> consensus
//!   worker, consensus (mailbox) --> |       | -- streams ---> migration source / sink
//!   source / sink (reports) ------> +-------+ -- status ----> API
//! ```
//! The machine is destroyed with the actor.

mod handle;
mod lockstep_hotplug;
mod lockstep_output_gate;
mod pair_change;
mod proposals;
mod sessions;

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_replication::{
    ConsoleLog, ExpectedSourceSession, LockstepPrimary, MigrationSource, PairSuccessorSession, PreviousPairFinalEpoch,
    ReplicationSink,
};
use pollux_state::{
    AppliedState as Applied, UnixMs,
    id::{Generation, OpId, Owner, VmId},
    limits::FENCE_MS,
    vm::{LockstepPolicy, VmOwnershipPhase, VmSpec},
};
use pollux_vm::{
    GuestPreservationStatus, PreviousDaemonLeftovers, VmCore, VmEffect, VmEffectTicket, VmEvent, VmReplicatedState,
    VmRoleActivityKind, events_and_effects::MigrationProgress, migration_messages::MigrationStandbyDevices,
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::{
    DECISION_TIMEOUT_MS, KEEP_GUEST_TIMEOUT_MS, VmActorSharedContext,
    hypervisor_traits::{Guest, GuestInitialState, GuestLaunchRequest},
    hypervisor_worker::{HypervisorJob, HypervisorWorker},
    migration_pause_timer::MigrationPauseTimer,
    never_ran_markers::GuestNeverRanMarkers,
    outage_timer::OutageTimer,
    tracing_spans,
};

pub use handle::VmActorStatus;
pub(super) use handle::{IncomingReplicationStream, VmActorHandle, VmActorMessage};

/// Maximum number of queued messages for an actor; further senders wait.
pub(super) const MAILBOX_CAPACITY: usize = 256;
/// Maximum number of queued events from a machine.
const GUEST_EVENTS_MAX: usize = 16;
/// Renewal interval of a running guest's kernel fence, in milliseconds: a fraction of the fence's lifetime.
const RENEW_MS: u64 = 500;
// Several renewals may be late, or one be refused and followed by a log read, before a busy host's guests are cut off.
const _: () = assert!(4 * RENEW_MS <= FENCE_MS);
/// Timeout for recording on this host that a guest may run after a takeover.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct VmActor {
    vm: VmId,
    me: Owner,
    core: VmCore,
    spec: Option<VmSpec>,
    /// User-defined lockstep limits.
    lockstep_policy: LockstepPolicy,
    shared: Arc<VmActorSharedContext>,
    mailbox: mpsc::Receiver<VmActorMessage>,
    sender: mpsc::Sender<VmActorMessage>,
    applied: watch::Receiver<Applied>,
    /// Notified when the applied state changes in a way that affects this VM.
    affected: Arc<Notify>,
    /// The index of an outcome that the core got before this node had applied it.
    awaited_index: Option<u64>,
    leader: watch::Receiver<Option<pollux_state::id::NodeId>>,
    status: watch::Sender<VmActorStatus>,
    guest: watch::Sender<Option<Arc<dyn Guest>>>,
    /// The console output up to the end of the machine; the next machine continues it.
    console_log: watch::Sender<ConsoleLog>,
    worker: HypervisorWorker,
    proposals: HashMap<VmEffectTicket, CancellationToken>,
    /// The read in progress; a newer one replaces it.
    pending_read: CancellationToken,
    /// The read that runs beside the last proposal to end this primary's pair.
    end_pair_read: Option<lockstep_output_gate::EndPairRead>,
    /// Cancelled when the actor ends.
    ended: CancellationToken,
    /// Number of the current machine; a session's reports about an older one are dropped.
    machine_number: u64,
    /// Reports of the current migration session. The channel is replaced with the session, which drops late reports
    /// from an older one.
    reports: mpsc::Receiver<VmEvent>,
    reporter: mpsc::Sender<VmEvent>,
    source: Option<MigrationSource>,
    sink: Option<ReplicationSink>,
    /// The session with the secondary, if the guest is in lockstep.
    primary: Option<LockstepPrimary>,
    /// The session with a node that is about to join that pair.
    successor: Option<PairSuccessorSession>,
    /// The initial state of the pair whose owner this node has just become.
    base: Option<PreviousPairFinalEpoch>,
    /// Streams of a migration that is committed but not yet admitted, because this node is still cleaning up after the
    /// previous one.
    early_streams: Vec<IncomingReplicationStream>,
    pause_timer: MigrationPauseTimer,
    outage: OutageTimer,
    /// The proposal that completes a migration to this node. Downtime is measured after its response.
    arrival: Option<(VmEffectTicket, pollux_state::id::OpId)>,
    /// The time of the next renewal of the kernel's fence, while the guest runs.
    renew_at: Option<Instant>,
    progress: Option<(MigrationProgress, UnixMs)>,
    /// True once the core knows that the daemon is about to exit.
    closing: bool,
    /// True once the core knows that its guest is to be kept for the next incarnation.
    keeping: bool,
    /// The generation of the kept guest, as long as this incarnation or the next may resume it.
    kept_generation: Option<Generation>,
    /// Why no machine could be created for the kept guest.
    resume_error: Option<String>,
    /// True if the current machine was asked to keep its guest.
    keep_requested: bool,
}

impl VmActor {
    pub(super) fn new(shared: Arc<VmActorSharedContext>, vm: VmId) -> (Self, VmActorHandle) {
        let (sender, mailbox) = mpsc::channel(MAILBOX_CAPACITY);
        let (status, status_rx) = watch::channel(VmActorStatus::default());
        let (guest, guest_rx) = watch::channel(None);
        let (reporter, reports) = mpsc::channel(MAILBOX_CAPACITY);

        let kept = shared.launcher.kept_guest(vm);
        let me = shared.me;
        let applied = shared.log.watch();
        let takeover = applied.borrow().state.vms.get(&vm).and_then(|vm| vm.takeover);
        let leftovers = PreviousDaemonLeftovers {
            unused_standby: shared.markers.never_ran(vm),
            kept_generation: kept.as_ref().map(|kept| kept.generation),
            failed_takeover: takeover
                .map(|takeover| takeover.op)
                .filter(|op| shared.markers.takeover_never_ran(vm, *op)),
        };
        let (console_log, log_rx) = watch::channel(kept.map_or_else(ConsoleLog::default, |kept| kept.console));

        let worker = HypervisorWorker::start(
            shared.launcher.clone(),
            shared.boot_limit.clone(),
            applied.clone(),
            sender.clone(),
            &shared.tasks,
        );
        let leader = shared.log.leader();

        let actor = Self {
            vm,
            me,
            core: VmCore::new(me, vm, shared.timeouts, leftovers),
            spec: None,
            lockstep_policy: LockstepPolicy::default(),
            shared,
            mailbox,
            sender: sender.clone(),
            applied,
            affected: Arc::default(),
            awaited_index: None,
            leader,
            status,
            guest,
            console_log,
            worker,
            proposals: HashMap::new(),
            pending_read: CancellationToken::new(),
            end_pair_read: None,
            machine_number: 0,
            reports,
            reporter,
            source: None,
            sink: None,
            primary: None,
            successor: None,
            base: None,
            early_streams: Vec::new(),
            pause_timer: MigrationPauseTimer::default(),
            outage: OutageTimer::default(),
            arrival: None,
            renew_at: None,
            ended: CancellationToken::new(),
            progress: None,
            closing: false,
            keeping: false,
            kept_generation: leftovers.kept_generation,
            resume_error: None,
            keep_requested: false,
        };

        let handle = VmActorHandle {
            affected: actor.affected.clone(),
            sender,
            status: status_rx,
            guest: guest_rx,
            log: log_rx,
            attached: Arc::default(),
            viewers: Arc::default(),
            hotplug_lock: Arc::default(),
            quiesce_lock: Arc::default(),
        };
        (actor, handle)
    }

    /// Runs until `cancel`, or until the VM no longer concerns this node.
    pub(super) async fn run(mut self, cancel: CancellationToken) {
        // Before the first decision, which could otherwise begin something.
        if self.shared.stop_guests_and_exit.is_cancelled() {
            self.handle_input(VmActorInput::Closing).await;
        }
        if self.shared.keep_guests_and_exit.is_cancelled() {
            self.handle_input(VmActorInput::Keeping).await;
        }
        self.apply_state().await;

        while !self.is_done() {
            match self.select(&cancel).await {
                Some(input) => self.handle_input(input).await,
                None => {
                    self.shut_down().await;
                    break;
                }
            }
        }

        let is_done = self.is_done();
        if is_done && self.kept_generation.take().is_some() {
            // The VM may have been removed since the actor last checked.
            self.shared.launcher.discard_kept_guest(self.vm).await;
        }
        let _span = self.span().entered();
        if is_done && let Err(error) = self.shared.markers.remove_all(self.vm) {
            tracing::warn!(%error, "cannot remove the markers of a VM that has left this node");
        }

        self.proposals.values().for_each(CancellationToken::cancel);
        self.pending_read.cancel();
        self.ended.cancel();
        self.disconnect("the daemon is releasing the VM");
    }

    /// Gives up a standby that has not run while this incarnation can still confirm that. The next one could not, if
    /// the host reboots, and the source's copy would be lost, too (safety rule 17). Hands a guest in lockstep to its
    /// secondary, and keeps it until it runs there.
    async fn shut_down(&mut self) {
        if !self.core.blocks_exit() {
            return;
        }

        let given_up = async {
            self.apply(VmEvent::DaemonExiting).await;
            self.serve_while(VmCore::blocks_exit).await;
        };
        let undecided = tokio::time::timeout(Duration::from_millis(DECISION_TIMEOUT_MS), given_up).await.is_err();
        if undecided {
            tracing::warn!(
                vm = %self.vm,
                "timed out waiting for the cluster to decide who owns the VM after this daemon exits"
            );
        }
        self.keep_guest(undecided).await;
    }

    /// Keeps a lockstep guest for the next incarnation if its secondary does not take over, as when all daemons restart
    /// together. `undecided`: the takeover may still be committed.
    async fn keep_guest(&mut self, undecided: bool) {
        let keeping = async {
            if undecided {
                self.apply(VmEvent::TakeoverTimedOut).await;
            }
            self.serve_while(|core| core.keep_status() == GuestPreservationStatus::InProgress).await;
        };
        if tokio::time::timeout(Duration::from_millis(KEEP_GUEST_TIMEOUT_MS), keeping).await.is_err() {
            tracing::warn!(vm = %self.vm, "timed out keeping the guest for the next daemon");
        }
    }

    /// Handles inputs while `is_busy`, although the daemon is exiting.
    async fn serve_while(&mut self, is_busy: fn(&VmCore) -> bool) {
        // The actor's own token is already cancelled, and would end every wait at once.
        let never = CancellationToken::new();
        while is_busy(&self.core) {
            let Some(input) = self.select(&never).await else { return };
            self.handle_input(input).await;
        }
    }

    fn is_done(&self) -> bool {
        self.core.is_idle() && !super::actor_registry::involves(&self.applied.borrow().state, self.vm, self.me.node)
    }

    /// Waits for the next input. `None`: the actor has to end.
    async fn select(&mut self, cancel: &CancellationToken) -> Option<VmActorInput> {
        let deadline = self.core.deadline().map(|at| self.shared.clock.to_instant(at));
        // State changes come before messages, whose meaning depends on them. Fence renewal comes before both, so that
        // messages cannot starve it.
        tokio::select! {
            biased;
            () = cancel.cancelled() => None,
            () = wait_until(self.renew_at) => Some(VmActorInput::RenewFence),
            () = self.shared.stop_guests_and_exit.cancelled(), if !self.closing => Some(VmActorInput::Closing),
            () = self.shared.keep_guests_and_exit.cancelled(), if !self.keeping => Some(VmActorInput::Keeping),
            () = self.affected.notified() => Some(VmActorInput::Applied),
            // A failed log decides nothing more; running guests continue (safety rule 6).
            Ok(()) = self.applied.changed(), if self.awaited_index.is_some() => Some(VmActorInput::Applied),
            Ok(()) = self.leader.changed() => Some(VmActorInput::Leader),
            message = self.mailbox.recv() => message.map(VmActorInput::Message),
            Some(event) = self.reports.recv() => Some(VmActorInput::Session(event)),
            () = wait_until(deadline) => Some(VmActorInput::Tick),
        }
    }

    async fn handle_input(&mut self, input: VmActorInput) {
        // The input may depend on a change of which the registry has yet to notify this actor. Not so the report of a
        // session: the change could end that session, and the report would then count for the next.
        let needs_state = matches!(input, VmActorInput::Message(_) | VmActorInput::Tick);
        if needs_state && self.applied.has_changed().unwrap_or(false) {
            self.apply_state().await;
        }

        match input {
            VmActorInput::Applied => self.apply_state().await,
            VmActorInput::Leader => {
                // Any change counts: between two leaders there was a moment without one.
                self.leader.mark_unchanged();
                self.apply(VmEvent::LeaderLost).await;
            }
            VmActorInput::Closing => {
                self.closing = true;
                self.apply(VmEvent::PowerOffGuests).await;
            }
            VmActorInput::Keeping => {
                self.keeping = true;
                self.apply(VmEvent::KeepRequested).await;
            }
            VmActorInput::Tick => self.apply(VmEvent::Tick).await,
            VmActorInput::RenewFence => self.on_renewal_due().await,
            VmActorInput::Session(event) => self.apply(event).await,
            VmActorInput::Message(message) => self.handle_message(message).await,
        }
    }

    /// Renews the fence, and tells the core if it has expired.
    async fn on_renewal_due(&mut self) {
        self.renew_at = Some(Instant::now() + Duration::from_millis(RENEW_MS));
        let renewed = self.renew_fence();

        // The core is told only once: the read that follows takes time, and is repeated if its answer is too old to
        // unlock the fence.
        if !renewed && !self.core.is_fenced() {
            self.shared.leases.unregister(self.vm);
            self.span().in_scope(|| {
                tracing::info!("fence expired; dropping the VM's frames until the cluster confirms its owner");
            });
            self.apply(VmEvent::FenceExpired).await;
        }
    }

    async fn handle_message(&mut self, message: VmActorMessage) {
        match message {
            VmActorMessage::Event(event) => {
                if let VmEvent::ProposalApplied { ticket, index, .. } = &event {
                    self.on_proposal_answered(*ticket, *index);
                }
                self.apply(event).await;
            }
            VmActorMessage::Machine { number, event } => {
                if number == self.machine_number {
                    self.apply(event).await;
                }
            }
            VmActorMessage::Pausing(at) => self.pause_timer.on_pause(at),
            VmActorMessage::Guest(guest) => self.on_guest_created(guest),
            VmActorMessage::GuestGone => self.on_guest_gone(),
            VmActorMessage::FailOver { hard, reply } => {
                let result = self.span().in_scope(|| self.fail_over(hard));
                // The caller may have stopped waiting.
                let _ = reply.send(result);
            }
            VmActorMessage::RebuildStandby { without, reply } => self.request_standby_rebuild(without, reply),
            VmActorMessage::Compare { reply } => drop(reply.send(self.compare())),
            VmActorMessage::IncomingStream(stream) => self.span().in_scope(|| self.route_stream(stream)),
        }
    }

    /// The proposal with this ticket was decided by the entry at `index`.
    fn on_proposal_answered(&mut self, ticket: VmEffectTicket, index: u64) {
        // The leader's reply can arrive before this node has applied the entry (safety rule 2).
        if index > self.core.view().index {
            self.awaited_index = self.awaited_index.max(Some(index));
        }

        self.proposals.remove(&ticket);
        if let Some((_, op)) = self.arrival.take_if(|(arrival_ticket, _)| *arrival_ticket == ticket) {
            self.report_downtime(op);
        }
    }

    fn on_guest_created(&mut self, guest: Arc<dyn Guest>) {
        let earlier_output = self.console_log.borrow().clone();
        guest.prepend_console(&earlier_output);
        if let Some(spec) = &self.spec {
            guest.set_limits(spec.limits());
            guest.set_guards(&spec.nics, self.guard_context());
        }

        self.guest.send_replace(Some(guest.clone()));
        if let Some(sink) = &mut self.sink {
            sink.attach_standby(guest);
        }
    }

    fn on_guest_gone(&mut self) {
        if std::mem::take(&mut self.keep_requested) {
            self.discard_kept_guest_if_stale();
        }
        let Some(guest) = self.guest() else { return };

        // The final output of a powered-off guest is released. It stays held if a secondary may take over.
        let has_owner = self.applied.borrow().state.vms.get(&self.vm).is_some_and(|vm| vm.phase.owner().is_some());
        let output = if has_owner { guest.log() } else { guest.console_since(0) };

        // The output is published before the guest is removed, so that readers see one or the other.
        self.console_log.send_replace(output);
        self.guest.send_replace(None);
    }

    /// Renews the kernel's fence for the guest's frames; `false`: it has expired.
    fn renew_fence(&self) -> bool {
        let Some(guest) = self.guest() else { return true };
        let Some(generation) = self.core.gate_open_for() else { return true };

        // A guest under a lease must not renew its own fence: only the leader's replies extend it (safety rule 7).
        if self.core.needs_lease() {
            return self.shared.leases.register(self.vm, generation, &guest);
        }
        self.shared.leases.unregister(self.vm);

        // The fence of a protected guest is renewed by the secondary's acknowledgements (safety rule 11).
        self.core.is_protected() || guest.renew_fence()
    }

    async fn apply_state(&mut self) {
        let event = self.state_event();
        self.apply(event).await;
    }

    /// The newest applied state as an event for the core.
    fn state_event(&mut self) -> VmEvent {
        let applied = self.applied.borrow_and_update().clone();
        self.awaited_index.take_if(|index| *index <= applied.applied);

        if let Some(vm) = applied.state.vms.get(&self.vm) {
            self.spec = Some(vm.spec.clone());
            self.lockstep_policy = vm.lockstep_policy;
            if let Some(guest) = self.guest() {
                guest.set_limits(vm.spec.limits());
                // Before the core sees this state, which may make it open the gates (safety rule 40).
                guest.set_guards(&vm.spec.nics, self.shared.guard_context.as_of(&applied));
            }
            if let Some(primary) = &self.primary {
                primary.set_policy(self.lockstep_policy);
            }
            if vm.phase.owner().is_none() {
                let outage = applied.state.failovers.outages.get(&self.vm).filter(|outage| outage.to == self.me);
                self.outage.on_unowned(outage.map(|outage| outage.restart_delays));
            }
        }

        let view = VmReplicatedState::from_state(&applied.state, applied.applied, self.vm);
        // A guest that is about to be kept is discarded only when its machine stops.
        if !self.keep_requested {
            self.discard_kept_guest_if_stale();
        }
        VmEvent::ViewUpdated(view)
    }

    /// Discards the kept guest once it can no longer be resumed.
    fn discard_kept_guest_if_stale(&mut self) {
        let Some(generation) = self.kept_generation else { return };

        let applied = self.applied.borrow().clone();
        let record = VmReplicatedState::from_state(&applied.state, applied.applied, self.vm).vm;
        let can_resume = record.is_some_and(|record| record.kept_generation(generation, self.me.node).is_some());
        if can_resume {
            return;
        }

        self.kept_generation = None;
        self.resume_error = None;
        let host = self.shared.launcher.clone();
        let vm = self.vm;
        self.shared.spawn(async move { host.discard_kept_guest(vm).await });
    }

    fn guard_context(&self) -> crate::GuardContext {
        let applied = self.applied.borrow().clone();
        self.shared.guard_context.as_of(&applied)
    }

    fn guest(&self) -> Option<Arc<dyn Guest>> {
        self.guest.borrow().clone()
    }

    /// Gives an event to the core, and executes the effects.
    async fn apply(&mut self, event: VmEvent) {
        let before = self.core.view();
        let now = if let VmEvent::ViewUpdated(view) = &event { view } else { before };
        let span = tracing_spans::span(self.vm, self.name(), before, now);
        self.apply_in_span(event).instrument(span).await;
    }

    fn name(&self) -> Option<&str> {
        self.spec.as_ref().map(|spec| spec.name.as_str())
    }

    /// The tracing span for work outside of events.
    fn span(&self) -> Span {
        tracing_spans::span(self.vm, self.name(), self.core.view(), self.core.view())
    }

    async fn apply_in_span(&mut self, event: VmEvent) {
        self.log_event(&event);
        self.time_event(&event);
        self.track_resume_error(&event);

        let resumed = event == VmEvent::Resumed;
        let before = self.core.activity();
        let effects = self.core.on(self.shared.clock.now(), event);
        let activity = self.core.activity();

        self.time_outage(activity, resumed);
        if activity != before {
            tracing::info!(before = before.name(), now = activity.name(), gate = ?self.core.gate_open_for(), "role");
        }

        for effect in effects {
            tracing::debug!(?effect, "effect");
            self.pause_timer.on_effect(&effect);
            self.execute(effect).await;
        }

        self.schedule_fence_renewal(resumed);
        self.publish_status(activity);
    }

    fn log_event(&self, event: &VmEvent) {
        if let VmEvent::ViewUpdated(view) = event {
            tracing_spans::log_decision(self.core.view(), view);
        }

        let is_routine = matches!(event, VmEvent::ViewUpdated(_) | VmEvent::Tick);
        if !is_routine {
            tracing::debug!(doing = self.core.activity().name(), ?event, "event");
        }

        if let VmEvent::OwnerLost { reason: why, .. }
        | VmEvent::SessionLost(why)
        | VmEvent::SuccessorLost { reason: why, .. } = event
        {
            tracing::info!(doing = self.core.activity().name(), why, "the session with another node has ended");
        }
    }

    fn track_resume_error(&mut self, event: &VmEvent) {
        if *event == VmEvent::MachineReady {
            self.resume_error = None;
        } else if let VmEvent::MachineFailed(why) = event
            && self.kept_generation.is_some()
        {
            self.resume_error = Some(why.clone());
        }
    }

    /// Shows an event to the timers of migration pauses and outages, before the core has applied it.
    fn time_event(&mut self, event: &VmEvent) {
        let is_arriving = |view: &VmReplicatedState| {
            view.vm.as_ref().is_some_and(|seen| matches!(seen.phase, VmOwnershipPhase::SwitchedOver { .. }))
        };
        let switched =
            is_arriving(self.core.view()) || matches!(event, VmEvent::ViewUpdated(view) if is_arriving(view));
        self.pause_timer.on_event(event, switched);

        let may_be_secondary =
            matches!(self.core.activity(), VmRoleActivityKind::Preparing | VmRoleActivityKind::Secondary);
        if may_be_secondary && matches!(event, VmEvent::OwnerLost { .. }) {
            self.outage.on_owner_lost(self.sink.as_ref().and_then(ReplicationSink::unresponsive_for));
        }
    }

    /// Updates the outage timer after the core has applied an event.
    fn time_outage(&mut self, activity: VmRoleActivityKind, resumed: bool) {
        let owns = self.core.view().vm.as_ref().is_some_and(|seen| seen.is_owned_by(self.me));
        self.outage.update(activity == VmRoleActivityKind::TakingOver, owns);
        if resumed && let Some(pending) = self.outage.on_resumed() {
            self.report_outage(pending);
        }
    }

    /// Starts the renewals when the guest has `resumed`, and stops them when its gate is closed.
    fn schedule_fence_renewal(&mut self, resumed: bool) {
        if self.core.gate_open_for().is_none() {
            self.renew_at = None;
            self.shared.leases.unregister(self.vm);
        } else if resumed {
            // The first is due immediately, in case the response came too late to unlock the fence.
            self.renew_at = Some(Instant::now());
        }
    }

    fn publish_status(&self, activity: VmRoleActivityKind) {
        let keep_status = self.core.keep_status();
        let mut status = VmActorStatus {
            activity,
            gate_open_for: self.core.gate_open_for(),
            keep_status,
            progress: self.progress,
            resume_error: self.resume_error.clone(),
        };
        // No frame leaves through an expired fence, even if the gate is open.
        if self.core.is_fenced() {
            status.gate_open_for = None;
            if activity == VmRoleActivityKind::Running {
                status.activity = VmRoleActivityKind::Fenced;
            }
        }

        let has_changed = self.status.send_if_modified(|published| {
            let differs = *published != status;
            *published = status;
            differs
        });
        if has_changed {
            self.shared.notify_changed();
        }
    }

    async fn execute(&mut self, effect: VmEffect) {
        match effect {
            // The machine and its guest.
            VmEffect::Launch { standby, generation } => self.launch(self.initial_state(standby), generation).await,
            VmEffect::RestoreKept { generation } => self.launch(GuestInitialState::Kept, generation).await,
            VmEffect::KeepGuest { generation } => {
                self.kept_generation = Some(generation);
                self.keep_requested = true;
                self.worker.queue(HypervisorJob::Keep(generation)).await;
            }
            VmEffect::DiscardMachine => {
                self.disconnect("the machine is stopping");
                self.worker.queue(HypervisorJob::Destroy).await;
            }
            VmEffect::PowerButton => self.worker.press_power_button(),
            VmEffect::FlushDisks => self.worker.queue(HypervisorJob::FlushDisks).await,
            VmEffect::Pause => self.worker.queue(HypervisorJob::Pause).await,
            VmEffect::Throttle { percent } => self.worker.queue(HypervisorJob::Throttle(percent)).await,
            VmEffect::Resume { generation } => {
                self.worker.queue(HypervisorJob::Resume(generation, self.core.confirming_ticket())).await;
            }
            VmEffect::Unlock => {
                if let Some(guest) = self.guest()
                    && let Some(proof) = self.core.confirming_ticket()
                {
                    // If it came too late, the next check of the fence asks again.
                    if guest.unlock_fence(proof) {
                        self.span().in_scope(|| tracing::info!("owner confirmed; the VM's frames pass again"));
                    }
                }
            }
            VmEffect::CloseGate => {
                if let Some(guest) = self.guest() {
                    guest.close_gate().await;
                }
            }
            VmEffect::AnnounceNics => self.worker.queue(HypervisorJob::Announce).await,

            // Requests to the log.
            VmEffect::Propose { ticket, command } => self.propose(ticket, *command),
            VmEffect::Withdraw { ticket } => {
                if let Some(proposal) = self.proposals.remove(&ticket) {
                    proposal.cancel();
                }
            }
            VmEffect::ConfirmView { ticket } => self.confirm(ticket),

            // Migration, and the start of a guest that has come from another node.
            VmEffect::Connect { op, to, generation, bandwidth } => self.connect(op, to, generation, bandwidth),
            VmEffect::SendRound { round } => {
                if let Some(source) = &self.source {
                    source.send_round(round);
                }
            }
            VmEffect::ScanDirtyPages => {
                if let Some(source) = &self.source {
                    source.scan();
                }
            }
            VmEffect::SendFinalState { report } => self.hand_over(report),
            VmEffect::Disconnect { reason } => self.disconnect(&reason),
            VmEffect::AdmitSource { op, from, generation } => {
                if let Err(error) = self.shared.markers.mark_never_ran(self.vm, op) {
                    tracing::warn!(%op, %error, "cannot write the standby's never-ran marker");
                }
                self.admit(ExpectedSourceSession { vm: self.vm, op, from, generation }, ReplicationSink::new);
            }
            VmEffect::LoadDeviceState => match self.device_state() {
                Some((state, since)) => self.worker.queue(HypervisorJob::Load(state, since)).await,
                None => self.fail_later(VmEvent::LoadFailed("the device state is missing".into())),
            },
            VmEffect::CommitToRun { op } => {
                self.enable_rescue_of_standby();
                // The marker is removed immediately: from now on the standby may have run.
                let cleared = self.shared.markers.clear(self.vm);
                self.commit_to_run(op, None, std::future::ready(cleared));
            }
            VmEffect::CommitToTakeOver { op } => {
                let recorded = record_takeover(self.shared.markers.clone(), self.vm, op);
                self.commit_to_run(op, self.guest(), recorded);
            }

            // Lockstep.
            VmEffect::CopyToSecondary { op, to, generation } => self.start_pair(op, to, generation),
            VmEffect::BeginProtection { generation } => self.on_protected(generation).await,
            VmEffect::Unpair { generation } => self.run_unprotected(generation).await,
            VmEffect::HandOff { reason } => {
                if let Some(primary) = &self.primary {
                    primary.hand_off(&reason);
                }
            }
            VmEffect::AdmitPair { op, from, generation } => {
                self.admit(ExpectedSourceSession { vm: self.vm, op, from, generation }, ReplicationSink::for_pair);
            }

            // Changes of a pair, and of its secondary's standby.
            VmEffect::CopyToSuccessor { op, to, generation, bandwidth } => {
                self.prepare_successor(op, to, generation, bandwidth)
            }
            VmEffect::PauseAtEpoch { op, owner, secondary } => self.pause_for_regroup(op, owner, secondary),
            VmEffect::CancelSuccession => self.cancel_regroup(),
            VmEffect::ContinuePair { op, to, generation } => self.start_next_pair(op, to, generation),
            VmEffect::Demote { op, from, generation } => self.step_down(op, from, generation).await,
            VmEffect::RebuildStandby(refit) => self.rebuild_standby(refit).await,
            VmEffect::LeavePair => drop(self.end_old_pair()),
            VmEffect::AdmitContinuedPair { op, from, generation } => self.admit_next_pair(op, from, generation).await,
            VmEffect::Promote => self.step_up().await,
            VmEffect::StopAcceptingEpochs => {
                if let Some(sink) = &self.sink {
                    sink.close().await;
                }
            }

            VmEffect::MigrationProgress(progress) => self.progress = Some((progress, self.shared.wall_clock.now())),
        }
    }

    /// The initial state of a new machine's guest. Only a pair's standby may reuse retained memory (safety rule 26).
    fn initial_state(&self, standby: bool) -> GuestInitialState {
        if !standby {
            GuestInitialState::Boot
        } else if self.sink.as_ref().is_some_and(ReplicationSink::is_lockstep) {
            GuestInitialState::RetainedMemory
        } else {
            GuestInitialState::Standby
        }
    }

    /// The source's copy is about to become useless, so the one that is loaded here has to survive a crash.
    fn enable_rescue_of_standby(&self) {
        if let Some(standby) = self.guest()
            && let Some(record) = &self.core.view().vm
            && let Err(error) = standby.enable_rescue(record.generation)
        {
            tracing::warn!(%error, "the guest would not survive a crash of the daemon until it runs");
        }
    }

    /// Tells the core that the guest may run, once this host has `recorded` that, or why it could not.
    ///
    /// A `standby` is probed first. A killed QEMU takes a while to exit, and after the record the previous owner's copy
    /// cannot be used any more (safety rule 17).
    fn commit_to_run(
        &self,
        op: OpId,
        standby: Option<Arc<dyn Guest>>,
        recorded: impl Future<Output = io::Result<()>> + Send + 'static,
    ) {
        let reporter = self.reporter.clone();
        let committing = async move {
            failpoints::at(Failpoint::Run).await;
            if let Some(standby) = standby
                && standby.is_dead().await
            {
                let _ = reporter.send(VmEvent::MachineExited("QEMU has closed its monitor".into())).await;
                return;
            }

            let event = match recorded.await {
                Ok(()) => VmEvent::CommittedToRun,
                Err(error) => {
                    tracing::warn!(%op, %error, "cannot record that the guest runs here from now on");
                    VmEvent::CommitToRunFailed(error.to_string())
                }
            };
            let _ = reporter.send(event).await;
        };
        // If the actor is gone, nothing may run, and nobody waits for the answer.
        self.shared.spawn(self.ended.clone().run_until_cancelled_owned(committing));
    }

    async fn launch(&mut self, from: GuestInitialState, generation: Generation) {
        let devices = MigrationStandbyDevices { index: self.core.view().index, omitted_device: None };
        self.launch_with(from, generation, devices).await;
    }

    async fn launch_with(
        &mut self,
        initial_state: GuestInitialState,
        generation: Generation,
        devices: MigrationStandbyDevices,
    ) {
        let Some(spec) = self.spec.clone() else {
            return self.fail_later(VmEvent::MachineFailed("the VM's specification is missing".into()));
        };
        if initial_state == GuestInitialState::Kept
            && let Some(kept) = self.shared.launcher.kept_guest(self.vm)
        {
            // The guest resumes, so its held output is released.
            self.console_log.send_replace(kept.full_log());
        }

        self.machine_number += 1;
        let (events, reports) = mpsc::channel(GUEST_EVENTS_MAX);
        let offloads = self.shared.log.watch().borrow().state.level >= pollux_state::feature_level::OFFLOADS_SINCE;
        // The worker fills in these two, and the specification, from the state that the launch waits for.
        let generation_id = None;
        let dimm_slots = pollux_state::hot_add::DimmSlots::new(spec.memory_mib, 0);
        let request = Box::new(GuestLaunchRequest {
            vm: self.vm,
            spec,
            generation,
            generation_id,
            dimm_slots,
            initial_state,
            offloads,
            guard_context: self.guard_context(),
            events,
        });
        self.worker.queue(HypervisorJob::Launch { number: self.machine_number, devices, request, reports }).await;
    }

    /// Sends a message to the actor itself.
    fn send_to_self(&self, message: VmActorMessage) {
        let sender = self.sender.clone();
        self.shared.spawn(async move {
            let _ = sender.send(message).await;
        });
    }

    /// Reports an effect that could not even be started.
    fn fail_later(&self, event: VmEvent) {
        self.send_to_self(VmActorMessage::Event(event));
    }
}

/// Durably records that the guest taken over by `op` may run here from now on. A hung disk must not delay the guest; a
/// marker written late is harmless.
async fn record_takeover(markers: GuestNeverRanMarkers, vm: VmId, op: OpId) -> io::Result<()> {
    let recording = tokio::task::spawn_blocking(move || markers.record_takeover(vm, op));
    tokio::time::timeout(RECORD_TIMEOUT, recording).await??
}

/// Never returns without a deadline.
async fn wait_until(deadline: Option<Instant>) {
    let Some(at) = deadline else { return std::future::pending().await };
    tokio::time::sleep_until(at).await;
}

enum VmActorInput {
    Applied,
    Leader,
    RenewFence,
    Closing,
    Keeping,
    Tick,
    Session(VmEvent),
    Message(VmActorMessage),
}
