//! Keeps an actor for each VM that involves this node.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use pollux_link::{PeerAddress, RecvStream, SendStream, VerifiedPeer};
use pollux_net::ViolationRecord;
use pollux_replication::{
    ConsoleLog, EpochStats, MemoryVerifyProgress,
    lockstep_forecast::{self, EpochForecast},
    migration_forecast_sample, refuse,
};
use pollux_state::{
    AppliedState, ClusterState,
    changes::Baseline,
    id::{MacAddr, NodeId, VmId, VolumeId},
    whole_ms,
};
use pollux_vm::{
    GuestPreservationStatus, VmRoleActivityKind,
    convergence::MigrationForecastSample,
    migration_messages::{ControlStreamHeader, PageStreamHeader},
};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    DECISION_TIMEOUT_MS, VmActorSharedContext,
    actor::{IncomingReplicationStream, VmActor, VmActorHandle, VmActorMessage, VmActorStatus},
    console::ConsoleHandle,
    error::VmRequestError,
    guard_context::GuardContext,
    hotplug_tracker::HotplugTracker,
    hypervisor_traits::Guest,
};

/// How long a migration's first stream waits for this node to apply the decision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for committing that the guests have powered off.
const STOP_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time for reading the log before a sample.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The actors of this node.
#[derive(Clone)]
pub struct VmActorRegistry {
    pub(super) shared: Arc<VmActorSharedContext>,
    /// Lock order: this, then one watch channel at a time (a handle's, or the applied state).
    actors: Arc<Mutex<HashMap<VmId, VmActorHandle>>>,
    pub(super) hotplugs: HotplugTracker,
    cancel: CancellationToken,
}

/// True if `vm` is to start on `node`, runs there, migrates from or to it, is copied to it, or was just taken over from
/// it.
pub(super) fn involves(state: &ClusterState, vm: VmId, node: NodeId) -> bool {
    let Some(vm) = state.vms.get(&vm) else { return false };

    let is_owner = vm.phase.owner().is_some_and(|owner| owner.node == node);
    let is_migrating = vm.phase.migration().is_some_and(|(_, from, to)| from.node == node || to.node == node);
    let was_taken_over = vm.takeover.is_some_and(|takeover| takeover.previous_owner.node == node);
    vm.home == node || is_owner || is_migrating || vm.has_copy_on(node) || was_taken_over
}

/// True if the actor has a guest that has neither powered off nor been kept for the next daemon. It may be paused.
fn has_live_guest(handle: &VmActorHandle) -> bool {
    let VmActorStatus { activity, keep_status, .. } = *handle.status.borrow();
    let is_off =
        matches!(activity, VmRoleActivityKind::Idle | VmRoleActivityKind::Stopping | VmRoleActivityKind::Ending);
    !is_off && keep_status != GuestPreservationStatus::Done
}

/// True if the actor has yet to keep its guest for the next daemon, or to refuse that.
fn is_keep_pending(handle: &VmActorHandle) -> bool {
    let VmActorStatus { keep_status, activity, .. } = *handle.status.borrow();
    match keep_status {
        GuestPreservationStatus::InProgress => true,
        GuestPreservationStatus::Done | GuestPreservationStatus::Refused => false,
        // The actor does not know of the request yet.
        GuestPreservationStatus::NotRequested => {
            handle.guest.borrow().is_some() || activity == VmRoleActivityKind::Starting
        }
    }
}

impl VmActorRegistry {
    /// Starts to watch. The state that this node has applied must be current.
    #[must_use]
    pub fn start(shared: VmActorSharedContext) -> Self {
        let shared = Arc::new(shared);
        let cancel = CancellationToken::new();
        let registry = Self { shared, actors: Arc::default(), hotplugs: HotplugTracker::default(), cancel };

        let applied = registry.shared.log.watch();
        let shared = registry.shared.clone();
        registry.spawn(async move { shared.leases.run(&*shared.log).await });
        registry.spawn(registry.clone().follow_state(applied));
        registry
    }

    /// Tells the actors about each change of the applied state, for as long as there is a log.
    async fn follow_state(self, mut applied: watch::Receiver<AppliedState>) {
        // A secondary may have resumed a guest since this daemon adopted its kept guests. Nothing else would
        // discard that one before it expires.
        let vms: Vec<VmId> = applied.borrow().state.vms.keys().copied().collect();
        for vm in vms {
            if self.shared.launcher.kept_guest(vm).is_some() {
                self.ensure_actor(vm);
            }
        }

        let mut baseline = Baseline::default();
        let mut guard_context = GuardContext::default();
        loop {
            let latest = applied.borrow_and_update().clone();
            // An address that one VM declares concerns the guards of all others.
            let previous = std::mem::replace(&mut guard_context, self.shared.guard_context.as_of(&latest));
            if previous != guard_context {
                self.actors().values().for_each(|actor| actor.affected.notify_one());
            }

            let state = latest.state;
            self.notify_actors(&state, state.affected_since(&baseline).vms);
            baseline = state.baseline();
            self.shared.notify_changed();
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Wakes the actors of these VMs, and starts those that are missing.
    fn notify_actors(&self, state: &ClusterState, vms: BTreeSet<VmId>) {
        for vm in vms {
            let running = self
                .actors()
                .get(&vm)
                .filter(|handle| !handle.sender.is_closed())
                .map(|handle| handle.affected.clone());
            match running {
                Some(affected) => affected.notify_one(),
                None if involves(state, vm, self.shared.me.node) => drop(self.ensure_actor(vm)),
                None => {}
            }
        }
    }

    /// The status of `vm`'s actor, if there is one.
    #[must_use]
    pub fn status(&self, vm: VmId) -> Option<VmActorStatus> {
        self.actors().get(&vm).map(|handle| handle.status.borrow().clone())
    }

    /// The same, as it changes.
    pub(super) fn watch(&self, vm: VmId) -> Option<watch::Receiver<VmActorStatus>> {
        self.actors().get(&vm).map(|handle| handle.status.clone())
    }

    /// The volumes for which the guest of `vm` is waiting here although it may run, each with the reason.
    #[must_use]
    pub fn stalled_volumes(&self, vm: VmId) -> Vec<(VolumeId, String)> {
        self.guest(vm).map(|guest| guest.stalled_volumes()).unwrap_or_default()
    }

    /// A write of the firmware of `vm` that no volume has accepted for a while: the volume, and the reason.
    #[must_use]
    pub fn unsaved_firmware(&self, vm: VmId) -> Option<(VolumeId, String)> {
        self.guest(vm).and_then(|guest| guest.unsaved_firmware())
    }

    /// The NICs of `vm` that pass no frames here, each with the reason.
    #[must_use]
    pub fn disconnected_nics(&self, vm: VmId) -> Vec<(MacAddr, String)> {
        self.guest(vm).map(|guest| guest.disconnected_nics()).unwrap_or_default()
    }

    /// The frames that the guards of `vm` have found here, by NIC.
    #[must_use]
    pub fn guard_violations(&self, vm: VmId) -> Vec<(MacAddr, ViolationRecord)> {
        self.guest(vm).map(|guest| guest.guard_violations()).unwrap_or_default()
    }

    /// The cumulative resource usage of `vm` in its local machine.
    pub async fn usage(&self, vm: VmId) -> Option<crate::hypervisor_traits::GuestResourceUsage> {
        self.guest(vm)?.usage().await
    }

    /// The addresses of the guest of `vm`, if it runs here and its agent answers.
    #[must_use]
    pub fn addresses(&self, vm: VmId) -> Option<Vec<IpAddr>> {
        self.guest(vm).and_then(|guest| guest.addresses())
    }

    /// When the guest agent of `vm` stopped responding, in Unix milliseconds.
    #[must_use]
    pub fn agent_unresponsive_since(&self, vm: VmId) -> Option<u64> {
        self.guest(vm).and_then(|guest| guest.agent_unresponsive_since())
    }

    /// The cost of lockstep for the guest of `vm` here.
    #[must_use]
    pub fn epoch_stats(&self, vm: VmId) -> Option<EpochStats> {
        self.guest(vm).and_then(|guest| guest.cost())
    }

    /// The console output of the guest of `vm`.
    #[must_use]
    pub fn console_log(&self, vm: VmId) -> Option<ConsoleLog> {
        let handle = self.actors().get(&vm).cloned();
        handle.as_ref().map(VmActorHandle::log)
    }

    /// Samples the guest and the link, to forecast a migration of `vm`.
    ///
    /// # Errors
    /// If no sample could be taken.
    pub async fn sample_for_forecast(
        &self,
        vm: VmId,
        to: &PeerAddress,
    ) -> Result<MigrationForecastSample, VmRequestError> {
        let guest = self.guest(vm).ok_or(VmRequestError::Gone)?;
        let asked = Instant::now();
        self.shared.log.catch_up(READ_TIMEOUT).await.map_err(VmRequestError::Log)?;
        let commit_ms = whole_ms(asked.elapsed());

        let services = self.shared.services(pollux_link::LinkPurpose::Migration);
        Ok(migration_forecast_sample::take(&services, guest, vm, self.shared.me, to, commit_ms).await?)
    }

    /// Starts a failover of `vm` to its secondary: orderly, or, if `hard`, by killing the guest's process.
    ///
    /// # Errors
    /// If it cannot start. Nothing was changed.
    pub async fn fail_over(&self, vm: VmId, hard: bool) -> Result<(), VmRequestError> {
        self.request(vm, |reply| VmActorMessage::FailOver { hard, reply }).await
    }

    /// True if `vm` has a process on this node: that of the guest, or of its copy.
    #[must_use]
    pub fn has_machine(&self, vm: VmId) -> bool {
        self.guest(vm).is_some()
    }

    /// Kills that process, as a failure of QEMU would.
    ///
    /// # Errors
    /// There is none.
    pub fn kill(&self, vm: VmId) -> Result<(), VmRequestError> {
        self.guest(vm).ok_or(VmRequestError::NoProcess)?.kill();
        Ok(())
    }

    /// Compares the secondary's copy of `vm` with the guest; [`Self::verify_progress`] returns the progress.
    ///
    /// # Errors
    /// If the comparison cannot start.
    pub async fn verify_secondary(&self, vm: VmId) -> Result<(), VmRequestError> {
        self.request(vm, |reply| VmActorMessage::Compare { reply }).await
    }

    /// The progress of comparing the copy of `vm`, if it runs here and a user asked for it.
    #[must_use]
    pub fn verify_progress(&self, vm: VmId) -> Option<MemoryVerifyProgress> {
        self.guest(vm).and_then(|guest| *guest.comparison()?.borrow())
    }

    /// Sends a message to the actor of `vm`, and waits for its reply.
    pub(super) async fn request(
        &self,
        vm: VmId,
        message: impl FnOnce(oneshot::Sender<Result<(), VmRequestError>>) -> VmActorMessage,
    ) -> Result<(), VmRequestError> {
        let sender = self.actors().get(&vm).map(|handle| handle.sender.clone()).ok_or(VmRequestError::Gone)?;
        let (reply, done) = oneshot::channel();
        sender.send(message(reply)).await.map_err(|_| VmRequestError::Gone)?;
        done.await.map_err(|_| VmRequestError::Gone)?
    }

    /// Forecasts the cost of lockstep for `vm` with a node. Briefly pauses the guest, as for a checkpoint.
    ///
    /// # Errors
    /// If a measurement fails.
    pub async fn forecast_lockstep(&self, vm: VmId, to: &PeerAddress) -> Result<EpochForecast, VmRequestError> {
        let sample = self.sample_for_forecast(vm, to).await?;
        let guest = self.guest(vm).ok_or(VmRequestError::Gone)?;
        // A separate task, because the caller may stop waiting and the guest must be resumed all the same.
        let halt = self.shared.tasks.spawn(async move { guest.measure_pause().await }).await??;
        Ok(lockstep_forecast::simulate_epochs(&sample, halt))
    }

    /// The console of `vm`, if this node has an actor for it.
    #[must_use]
    pub fn console(&self, vm: VmId) -> Option<ConsoleHandle> {
        self.actors().get(&vm).cloned().map(ConsoleHandle::new)
    }

    /// Runs a task for users of its VMs, which ends with them.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.shared.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(work));
    }

    /// A source opened its control stream.
    pub async fn accept_control_stream(
        &self,
        peer: VerifiedPeer,
        header: ControlStreamHeader,
        send: SendStream,
        recv: RecvStream,
    ) {
        let Some(handle) = self.wait_for_actor(header.vm, header.index).await else {
            let ControlStreamHeader { vm, generation, op, .. } = header;
            let span = tracing::error_span!("vm", %vm, generation = generation.0, operation = %op);
            return span.in_scope(|| refuse(send, "this node knows of no migration of this VM"));
        };
        let stream = IncomingReplicationStream::Control { peer, header, send, recv };
        // An actor that ends refuses the stream by ending.
        let _ = handle.sender.send(VmActorMessage::IncomingStream(stream)).await;
    }

    /// A source opened a page stream.
    pub async fn accept_page_stream(&self, peer: VerifiedPeer, header: PageStreamHeader, recv: RecvStream) {
        if let Some(handle) = self.wait_for_actor(header.vm, header.index).await {
            let stream = IncomingReplicationStream::Pages { peer, header, recv };
            let _ = handle.sender.send(VmActorMessage::IncomingStream(stream)).await;
        }
    }

    /// The actor of a VM that involves this node, once the node has applied the decision that the source saw. The actor
    /// handles decisions before messages, so it knows of the migration when it gets the stream.
    async fn wait_for_actor(&self, vm: VmId, index: u64) -> Option<VmActorHandle> {
        let mut applied = self.shared.log.watch();
        let caught_up = applied.wait_for(|view| view.applied >= index);
        let view = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
        let state = view.ok()?.ok()?.state.clone();

        if !involves(&state, vm, self.shared.me.node) {
            return None;
        }
        Some(self.ensure_actor(vm))
    }

    /// Waits a limited time for pending takeovers, since the local copy may be the last. Once decided, the guest runs
    /// here or the copy is gone.
    pub async fn finish_takeovers(&self) {
        let mut changes = self.shared.changes.subscribe();
        let under_way = async {
            loop {
                changes.mark_unchanged();
                let takes_over =
                    |handle: &VmActorHandle| handle.status.borrow().activity == VmRoleActivityKind::TakingOver;
                let is_pending = self.actors().values().any(takes_over);
                if !is_pending || changes.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(Duration::from_millis(DECISION_TIMEOUT_MS), under_way).await.is_err() {
            tracing::warn!("timed out waiting for the cluster to decide this node's pending takeovers");
        }
    }

    /// Lets every guest of this node power itself off, and waits for that; no guest is started. A guest with a
    /// secondary is left alone: the secondary takes over at the end. A guest without a lease stays paused, and gets to
    /// power off only if the quorum returns.
    pub async fn stop_guests(&self) {
        self.shared.stop_guests_and_exit.cancel();
        self.until_none(has_live_guest).await;

        // Without a majority the log cannot learn that they are off; the next incarnation of this daemon reports it.
        let done = self.until_none(|handle| {
            handle.guest.borrow().is_some() && handle.status.borrow().keep_status != GuestPreservationStatus::Done
        });
        if tokio::time::timeout(STOP_REPORT_TIMEOUT, done).await.is_err() {
            tracing::warn!("timed out recording that the guests have powered off");
        }
    }

    /// The VMs whose guests would lose their power if this daemon exited now, with their activity.
    #[must_use]
    pub fn guests_left(&self) -> Vec<(VmId, VmRoleActivityKind)> {
        let state = self.shared.log.watch().borrow().state.clone();
        let actors = self.actors();
        let left = actors.iter().filter(|(id, handle)| self.runs_alone(&state, **id) && has_live_guest(handle));
        left.map(|(id, handle)| (*id, handle.status.borrow().activity)).collect()
    }

    /// True if this daemon owns the VM, and no secondary could take it over.
    fn runs_alone(&self, state: &ClusterState, vm: VmId) -> bool {
        state.vms.get(&vm).is_some_and(|vm| vm.phase.owner() == Some(self.shared.me) && !vm.has_synced_secondary())
    }

    /// Pauses and keeps every guest for the next incarnation, and waits for that; none is started or migrated. A guest
    /// with a secondary is skipped: the secondary takes over at the end. `false`: some could not be kept, and still
    /// run.
    pub async fn keep_guests(&self) -> bool {
        self.shared.keep_guests_and_exit.cancel();
        self.until_none(is_keep_pending).await;
        !self.actors().values().any(|handle| handle.status.borrow().keep_status == GuestPreservationStatus::Refused)
    }

    /// Waits until `predicate` is false for every VM that only this node runs.
    async fn until_none(&self, predicate: impl Fn(&VmActorHandle) -> bool) {
        let mut applied = self.shared.log.watch();
        let mut changes = self.shared.changes.subscribe();
        loop {
            let state = applied.borrow_and_update().state.clone();
            changes.mark_unchanged();
            let counts = |id: &VmId, handle: &VmActorHandle| self.runs_alone(&state, *id) && predicate(handle);
            if !self.actors().iter().any(|(id, handle)| counts(id, handle)) {
                return;
            }
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = changes.changed() => {}
                else => return,
            }
        }
    }

    /// Ends every machine of this node, and waits for that.
    pub async fn shutdown(&self) {
        self.cancel.cancel();
        self.actors().clear();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    /// The guest of `vm`, if it has a machine here.
    pub(super) fn guest(&self, vm: VmId) -> Option<Arc<dyn Guest>> {
        self.actors().get(&vm).and_then(|handle| handle.guest.borrow().clone())
    }

    /// The actor of `vm`, which is started unless it is running.
    fn ensure_actor(&self, vm: VmId) -> VmActorHandle {
        let mut actors = self.actors();
        if let Some(handle) = actors.get(&vm)
            && !handle.sender.is_closed()
        {
            return handle.clone();
        }

        let (actor, handle) = VmActor::new(self.shared.clone(), vm);
        actors.insert(vm, handle.clone());
        drop(actors);

        let registry = self.clone();
        let cancel = self.cancel.clone();
        self.shared.tasks.spawn(async move {
            actor.run(cancel).await;
            registry.on_actor_exit(vm);
        });
        handle
    }

    /// Handles the end of an actor. Decisions made meanwhile may require another one.
    fn on_actor_exit(&self, vm: VmId) {
        let mut actors = self.actors();
        // The entry may already belong to the next actor.
        if actors.get(&vm).is_some_and(|handle| handle.sender.is_closed()) {
            actors.remove(&vm);
        }
        drop(actors);
        let state = self.shared.log.watch().borrow().state.clone();
        if !self.cancel.is_cancelled() && involves(&state, vm, self.shared.me.node) {
            drop(self.ensure_actor(vm));
        }
    }

    pub(super) fn actors(&self) -> MutexGuard<'_, HashMap<VmId, VmActorHandle>> {
        self.actors.lock()
    }
}
