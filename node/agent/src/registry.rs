//! Keeps an actor for each VM that concerns this node.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pollux_link::{Peer, RecvStream, SendStream, To};
use pollux_replication::{
    Compared, ConsoleLog, Cost,
    forecast::{self, Epochs},
    millis, refuse, sample,
};
use pollux_state::{
    ClusterState,
    id::{MacAddr, NodeId, VmId, VolumeId},
    vm::Vm,
};
use pollux_vm::{
    Activity, Leave,
    convergence::Sample,
    message::{Greeting, StreamGreeting},
};
use tokio::{sync::oneshot, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    DECIDE_MS, Shared,
    actor::{Actor, Handle, Mail, Status, Stream},
    console::ConsolePort,
    error::VmError,
    host::Guest,
    plugs::Plugs,
};

/// Maximum time for which the first stream of a move waits until this node has applied the decision, in milliseconds.
const CATCH_UP_MS_MAX: u64 = 5_000;

/// Maximum time until the log knows that guests are off that had to power off, in milliseconds.
const TELL_MS_MAX: u64 = 3_000;

/// Maximum time for reading the log before a sample, in milliseconds.
const READ_MS_MAX: u64 = 2_000;

/// The actors of this node.
#[derive(Clone)]
pub struct Vms {
    pub(super) shared: Arc<Shared>,
    /// Lock order: this, then one watch channel at a time (a handle's, or the applied state).
    actors: Arc<Mutex<HashMap<VmId, Handle>>>,
    pub(super) plugs: Plugs,
    cancel: CancellationToken,
}

/// True if `vm` concerns `node`: it is to start there, runs there, moves from or to there, is copied there, or was taken
/// over from there a moment ago.
pub(super) fn concerns(state: &ClusterState, vm: VmId, node: NodeId) -> bool {
    state.vms.get(&vm).is_some_and(|vm| {
        let moving = vm.phase.moving().is_some_and(|(_, from, to)| from.node == node || to.node == node);
        let beside = vm.has_copy_on(node);
        let taken = vm.taken.is_some_and(|taken| taken.from.node == node);
        moving || beside || taken || vm.home == node || vm.phase.owner().is_some_and(|owner| owner.node == node)
    })
}

impl Vms {
    /// Starts to watch. The state that this node has applied must be current.
    #[must_use]
    pub fn start(shared: Shared) -> Self {
        let shared = Arc::new(shared);
        let vms = Self { shared, actors: Arc::default(), plugs: Plugs::default(), cancel: CancellationToken::new() };
        let watcher = vms.clone();
        let mut applied = vms.shared.log.watch();
        let shared = vms.shared.clone();
        vms.shared.tasks.spawn(vms.cancel.clone().run_until_cancelled_owned(async move {
            shared.leases.run(&*shared.log).await;
        }));
        vms.shared.tasks.spawn(vms.cancel.clone().run_until_cancelled_owned(async move {
            // A secondary may have let a guest run since this daemon looked at those that were left here. Nothing else would
            // discard that one before its time is up.
            let first = applied.borrow().state.clone();
            let left = first.vms.keys().filter(|vm| watcher.shared.host.left(**vm).is_some());
            left.for_each(|vm| drop(watcher.ensure(*vm)));
            loop {
                let state = applied.borrow_and_update().state.clone();
                let me = watcher.shared.me.node;
                state.vms.keys().filter(|vm| concerns(&state, **vm, me)).for_each(|vm| drop(watcher.ensure(*vm)));
                watcher.shared.changed();
                if applied.changed().await.is_err() {
                    return;
                }
            }
        }));
        vms
    }

    /// The status of `vm`'s actor, if there is one.
    #[must_use]
    pub fn status(&self, vm: VmId) -> Option<Status> {
        self.actors().get(&vm).map(|handle| handle.status.borrow().clone())
    }

    /// The same, as it changes.
    pub(super) fn watch(&self, vm: VmId) -> Option<tokio::sync::watch::Receiver<Status>> {
        self.actors().get(&vm).map(|handle| handle.status.clone())
    }

    /// The volumes for which the guest of `vm` is waiting here although it may run, each with the reason.
    #[must_use]
    pub fn troubles(&self, vm: VmId) -> Vec<(VolumeId, String)> {
        self.guest(vm).map(|guest| guest.troubles()).unwrap_or_default()
    }

    /// A write of the firmware of `vm` that no volume has accepted for a while: the volume, and the reason.
    #[must_use]
    pub fn unsaved(&self, vm: VmId) -> Option<(VolumeId, String)> {
        self.guest(vm).and_then(|guest| guest.unsaved())
    }

    /// The network cards of the guest of `vm` that pass no frames here, each with the reason.
    #[must_use]
    pub fn cut_off(&self, vm: VmId) -> Vec<(MacAddr, String)> {
        self.guest(vm).map(|guest| guest.cut_off()).unwrap_or_default()
    }

    /// All that the guest of `vm` has used in its machine here.
    pub async fn used(&self, vm: VmId) -> Option<crate::host::Used> {
        self.guest(vm)?.used().await
    }

    /// The addresses of the guest of `vm`, if it runs here and its agent answers.
    #[must_use]
    pub fn addresses(&self, vm: VmId) -> Option<Vec<IpAddr>> {
        self.guest(vm).and_then(|guest| guest.addresses())
    }

    /// The time since which the agent of the guest of `vm` here does not answer any more, in milliseconds since 1970.
    #[must_use]
    pub fn agent_silent_since(&self, vm: VmId) -> Option<u64> {
        self.guest(vm).and_then(|guest| guest.agent_silent_since())
    }

    /// The cost of lockstep for the guest of `vm` here.
    #[must_use]
    pub fn cost(&self, vm: VmId) -> Option<Cost> {
        self.guest(vm).and_then(|guest| guest.cost())
    }

    /// The console output of the guest of `vm`.
    #[must_use]
    pub fn log(&self, vm: VmId) -> Option<ConsoleLog> {
        let handle = self.actors().get(&vm).cloned();
        handle.as_ref().map(Handle::log)
    }

    /// Takes a sample for the forecast of a move of `vm`, from the guest and the link.
    ///
    /// # Errors
    /// The reason why there is none, for people.
    pub async fn sample(&self, vm: VmId, to: &To) -> Result<Sample, VmError> {
        let guest = self.guest(vm).ok_or(VmError::Gone)?;
        let asked = Instant::now();
        self.shared.log.catch_up(Duration::from_millis(READ_MS_MAX)).await.map_err(VmError::Log)?;
        Ok(sample::take(&self.shared.services(), guest, vm, self.shared.me, to, millis(asked.elapsed())).await?)
    }

    /// Starts a failover of `vm` to its secondary: orderly, or, if `hard`, by killing the guest's process.
    ///
    /// # Errors
    /// The reason, for people. Nothing was done.
    pub async fn fail_over(&self, vm: VmId, hard: bool) -> Result<(), VmError> {
        self.ask(vm, |answer| Mail::FailOver { hard, answer }).await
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
    pub fn kill(&self, vm: VmId) -> Result<(), VmError> {
        self.guest(vm).ok_or(VmError::NoProcess)?.kill();
        Ok(())
    }

    /// Compares the secondary's copy of `vm` with the guest; [`Self::comparison`] returns the progress.
    ///
    /// # Errors
    /// The reason, for people.
    pub async fn compare(&self, vm: VmId) -> Result<(), VmError> {
        self.ask(vm, |answer| Mail::Compare { answer }).await
    }

    /// The progress of comparing the copy of `vm`, if it runs here and a user asked for it.
    #[must_use]
    pub fn comparison(&self, vm: VmId) -> Option<Compared> {
        self.guest(vm).and_then(|guest| *guest.comparison()?.borrow())
    }

    pub(super) async fn ask(
        &self,
        vm: VmId,
        mail: impl FnOnce(oneshot::Sender<Result<(), VmError>>) -> Mail,
    ) -> Result<(), VmError> {
        let post = self.actors().get(&vm).map(|handle| handle.post.clone()).ok_or(VmError::Gone)?;
        let (answer, told) = oneshot::channel();
        post.send(mail(answer)).await.map_err(|_| VmError::Gone)?;
        told.await.map_err(|_| VmError::Gone)?
    }

    /// Forecasts the cost of lockstep for `vm` with a node. The guest is halted once for that, as for an epoch.
    ///
    /// # Errors
    /// The reason, for people.
    pub async fn rehearse(&self, vm: VmId, to: &To) -> Result<Epochs, VmError> {
        let sample = self.sample(vm, to).await?;
        let guest = self.guest(vm).ok_or(VmError::Gone)?;
        // A separate task, because the caller may stop waiting and the guest must be resumed all the same.
        let halt = self.shared.tasks.spawn(async move { guest.rehearse().await }).await??;
        Ok(forecast::epochs(&sample, halt))
    }

    /// The console of `vm`, if this node has an actor for it.
    #[must_use]
    pub fn console(&self, vm: VmId) -> Option<ConsolePort> {
        self.actors().get(&vm).cloned().map(ConsolePort::new)
    }

    /// Runs a task for users of its VMs, which ends with them.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.shared.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(work));
    }

    /// A source opened its control stream.
    pub async fn control(&self, peer: Peer, greeting: Greeting, send: SendStream, recv: RecvStream) {
        match self.expecting(greeting.vm, greeting.index).await {
            // An actor that ends refuses the stream by ending.
            Some(handle) => drop(handle.post.send(Mail::Stream(Stream::Control { peer, greeting, send, recv })).await),
            None => {
                let Greeting { vm, generation, op, .. } = greeting;
                let span = tracing::error_span!("vm", %vm, generation = generation.0, operation = %op);
                span.in_scope(|| refuse(send, "no move of this VM is known here"));
            }
        }
    }

    /// A source opened a page stream.
    pub async fn pages(&self, peer: Peer, greeting: StreamGreeting, recv: RecvStream) {
        if let Some(handle) = self.expecting(greeting.vm, greeting.index).await {
            drop(handle.post.send(Mail::Stream(Stream::Pages { peer, greeting, recv })).await);
        }
    }

    /// The actor of a VM that concerns this node, once the node has applied the decision that a source has seen. The
    /// actor handles decisions before its mail, so it knows of the move when it gets the stream.
    async fn expecting(&self, vm: VmId, index: u64) -> Option<Handle> {
        let mut applied = self.shared.log.watch();
        let caught_up = applied.wait_for(|view| view.applied >= index);
        let view = tokio::time::timeout(Duration::from_millis(CATCH_UP_MS_MAX), caught_up).await;
        let state = view.ok()?.ok()?.state.clone();
        concerns(&state, vm, self.shared.me.node).then(|| self.ensure(vm))
    }

    /// Waits for a limited time until no copy here is about to continue with a guest whose owner is lost: that copy may be
    /// the last. The log decides, and then the guest runs here, or the copy is gone.
    pub async fn finish_takeovers(&self) {
        let mut changes = self.shared.changes.subscribe();
        let under_way = async {
            loop {
                changes.mark_unchanged();
                let takes_over = |handle: &Handle| handle.status.borrow().doing == Activity::TakingOver;
                let any = self.actors().values().any(takes_over);
                if !any || changes.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(Duration::from_millis(DECIDE_MS), under_way).await.is_err() {
            tracing::warn!(
                "the log did not decide in time who continues with the guests that this node is taking over"
            );
        }
    }

    /// Lets every guest of this node power itself off, and waits for that; no guest is started. A guest with a
    /// secondary is left alone: the secondary takes over at the end.
    pub async fn let_stop(&self) {
        self.shared.closing.cancel();
        self.until_none(|handle| handle.status.borrow().gate.is_some()).await;
        // Without a majority the log cannot learn that they are off; the next incarnation of this daemon reports it.
        let told =
            self.until_none(|handle| handle.guest.borrow().is_some() && handle.status.borrow().leave != Leave::Done);
        if tokio::time::timeout(Duration::from_millis(TELL_MS_MAX), told).await.is_err() {
            tracing::warn!("the log did not accept in time that the guests are off");
        }
    }

    /// Pauses every guest of this node for the next incarnation of this daemon, which continues with them, and waits
    /// for that; no guest is started or moved. A guest with a secondary is left alone: the secondary takes over at the
    /// end. `false`: some guests could not be left, and still run.
    pub async fn leave_guests(&self) -> bool {
        self.shared.keeping.cancel();
        let waits = |handle: &Handle| {
            let Status { leave, doing, .. } = *handle.status.borrow();
            match leave {
                Leave::Wanted => true,
                Leave::Done | Leave::Refused => false,
                // Its actor does not know of it yet.
                Leave::No => handle.guest.borrow().is_some() || doing == Activity::Starting,
            }
        };
        self.until_none(waits).await;
        !self.actors().values().any(|handle| handle.status.borrow().leave == Leave::Refused)
    }

    /// Waits until `is_meant` is false for every VM that only this node runs.
    async fn until_none(&self, is_meant: impl Fn(&Handle) -> bool) {
        let (mut applied, mut changes) = (self.shared.log.watch(), self.shared.changes.subscribe());
        loop {
            let state = applied.borrow_and_update().state.clone();
            changes.mark_unchanged();
            let alone = |vm: &Vm| vm.phase.owner() == Some(self.shared.me) && !vm.has_heir();
            let counts = |id: &VmId, handle: &Handle| state.vms.get(id).is_some_and(alone) && is_meant(handle);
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

    fn ensure(&self, vm: VmId) -> Handle {
        let mut actors = self.actors();
        if let Some(handle) = actors.get(&vm)
            && !handle.post.is_closed()
        {
            return handle.clone();
        }
        let (actor, handle) = Actor::new(self.shared.clone(), vm);
        actors.insert(vm, handle.clone());
        drop(actors);
        let (vms, cancel) = (self.clone(), self.cancel.clone());
        self.shared.tasks.spawn(async move {
            actor.run(cancel).await;
            vms.ended(vm);
        });
        handle
    }

    /// Handles the end of an actor. Decisions made meanwhile may require another one.
    fn ended(&self, vm: VmId) {
        self.actors().retain(|known, handle| *known != vm || !handle.post.is_closed());
        let state = self.shared.log.watch().borrow().state.clone();
        if !self.cancel.is_cancelled() && concerns(&state, vm, self.shared.me.node) {
            drop(self.ensure(vm));
        }
    }

    pub(super) fn actors(&self) -> MutexGuard<'_, HashMap<VmId, Handle>> {
        self.actors.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
