//! The actor of one VM on one node: the shell around [`VmCore`].
//!
//! The [registry](super::registry) starts it when the VM first concerns this node, and ends it when nothing of the VM
//! is left here, or with the daemon. It selects one input at a time, applies it to the core and carries out the
//! effects; slow work runs in tasks of its own, which report by mail.
//!
//! ```text
//!   applied log ----- watch ------> +-------+ -- jobs ------> worker ----> machine
//!   link (a move's streams) ------> | actor | -- proposals -> consensus
//!   worker, consensus (mailbox) --> |       | -- streams ---> source / sink of a move
//!   source / sink (reports) ------> +-------+ -- status ----> API
//! ```
//! The machine ends with the actor.

mod asking;
mod lockstep;
mod reach;
mod refit;
mod regroup;

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use pollux_hooks::fault_points::{self, Place};
use pollux_link::To;
use pollux_replication::{Base, ConsoleLog, Primary, STREAMS, STREAMS_MAX, Sink, Source, Successor, refuse};
use pollux_state::{
    UnixMs, View as Applied,
    id::{Generation, OpId, Owner, VmId},
    limits::FENCE_MS,
    operation::MoveReport,
    vm::{Phase, Terms, Vm, VmSpec},
};
use pollux_vm::{
    Activity, Effect, Event, Leave, Millis, Remains, Ticket, View, VmCore,
    event::Progress,
    message::{Greeting, Refit},
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::{
    DECIDE_MS, LEAVE_MS, Shared,
    host::{Guest, Order, Origin},
    marks::Marks,
    naming,
    outage::OutageWatch,
    stopwatch::Stopwatch,
    worker::{self, Job, Worker},
};

pub use reach::Status;
pub(super) use reach::{Handle, Mail, Stream};

/// Maximum number of queued messages for an actor; further senders wait.
pub(super) const MAIL_MAX: usize = 256;
/// Maximum number of streams that wait for their move to be admitted: one control stream and the maximum number of page
/// streams.
const EARLY_MAX: usize = STREAMS_MAX as usize + 1;
/// Interval at which the kernel's fence is renewed while a guest may act, in milliseconds: a fraction of the fence's
/// time.
const RENEW_MS: u64 = 500;
// Several renewals may be late, or one be refused and followed by a question to the log, before the guests of a busy
// host are silenced.
const _: () = assert!(4 * RENEW_MS <= FENCE_MS);
/// Maximum time for recording on this host that a guest which was taken over may act.
const RECORD_MAX: Duration = Duration::from_secs(1);

pub(super) struct Actor {
    vm: VmId,
    me: Owner,
    core: VmCore,
    spec: Option<VmSpec>,
    /// A user's limits to lockstep.
    terms: Terms,
    shared: Arc<Shared>,
    mail: mpsc::Receiver<Mail>,
    post: mpsc::Sender<Mail>,
    applied: watch::Receiver<Applied>,
    leader: watch::Receiver<Option<pollux_state::id::NodeId>>,
    status: watch::Sender<Status>,
    guest: watch::Sender<Option<Arc<dyn Guest>>>,
    /// The console output up to the end of the machine; the next machine continues it.
    log: watch::Sender<ConsoleLog>,
    worker: Worker,
    asks: HashMap<Ticket, CancellationToken>,
    /// The read in progress; a newer one replaces it.
    reading: CancellationToken,
    /// Cancelled when the actor ends.
    ended: CancellationToken,
    /// Number of the current machine; a session's reports about an older one are dropped.
    machine: u64,
    /// Reports of the current session of a move. Both ends are replaced with the session, so that late reports of an
    /// older one are lost.
    reports: mpsc::Receiver<Event>,
    reporter: mpsc::Sender<Event>,
    source: Option<Source>,
    sink: Option<Sink>,
    /// The session with the secondary, if the guest is in lockstep.
    primary: Option<Primary>,
    /// The session with a node that is to take a place in that pair.
    successor: Option<Successor>,
    /// The beginning of the pair whose owner this node has just become.
    base: Option<Base>,
    /// Streams of a move that has been decided but not admitted yet, because this node is still cleaning up after the
    /// previous one.
    early: Vec<Stream>,
    stopwatch: Stopwatch,
    outage: OutageWatch,
    /// The proposal that reports the completion of a move to this node; the measurement of the guest's silence follows
    /// its answer.
    arrival: Option<(Ticket, pollux_state::id::OpId)>,
    /// The time of the next renewal of the kernel's fence, while the guest runs.
    renew_at: Option<Instant>,
    progress: Option<(Progress, UnixMs)>,
    /// True once the core knows that this daemon is about to end.
    closing: bool,
    /// True once the core knows that its guest is for the next incarnation of this daemon.
    keeping: bool,
    /// The generation at which the guest was left here, as long as this incarnation or the next may continue with it.
    left: Option<Generation>,
    /// True if the current machine was told to leave its guest.
    leaves: bool,
}

impl Actor {
    pub(super) fn new(shared: Arc<Shared>, vm: VmId) -> (Self, Handle) {
        let (post, mail) = mpsc::channel(MAIL_MAX);
        let (status, status_seen) = watch::channel(Status::default());
        let (guest, guest_seen) = watch::channel(None);
        let left = shared.host.left(vm);
        let me = shared.me;
        let applied = shared.log.watch();
        let taken = applied.borrow().state.vms.get(&vm).and_then(|vm| vm.taken);
        let remains = Remains {
            untouched: shared.marks.untouched(vm),
            guest: left.as_ref().map(|left| left.generation),
            in_vain: taken.map(|taken| taken.op).filter(|op| shared.marks.took_in_vain(vm, *op)),
        };
        let (log, log_seen) = watch::channel(left.map_or_else(ConsoleLog::default, |left| left.log));
        let worker = Worker::start(shared.host.clone(), applied.clone(), post.clone(), &shared.tasks);
        let leader = shared.log.leader();
        let (reporter, reports) = mpsc::channel(MAIL_MAX);
        let actor = Self {
            vm,
            me,
            core: VmCore::new(me, vm, shared.limits, remains),
            spec: None,
            terms: Terms::default(),
            shared,
            mail,
            post: post.clone(),
            applied,
            leader,
            status,
            guest,
            log,
            worker,
            asks: HashMap::new(),
            reading: CancellationToken::new(),
            machine: 0,
            reports,
            reporter,
            source: None,
            sink: None,
            primary: None,
            successor: None,
            base: None,
            early: Vec::new(),
            stopwatch: Stopwatch::default(),
            outage: OutageWatch::default(),
            arrival: None,
            renew_at: None,
            ended: CancellationToken::new(),
            progress: None,
            closing: false,
            keeping: false,
            left: remains.guest,
            leaves: false,
        };
        let handle = Handle {
            post,
            status: status_seen,
            guest: guest_seen,
            log: log_seen,
            attached: Arc::default(),
            viewers: Arc::default(),
            plugging: Arc::default(),
            stillness: Arc::default(),
        };
        (actor, handle)
    }

    /// Runs until `cancel`, or until the VM no longer concerns this node.
    pub(super) async fn run(mut self, cancel: CancellationToken) {
        // Before the first decision, which could otherwise begin something.
        if self.shared.closing.is_cancelled() {
            self.take(Input::Closing).await;
        }
        if self.shared.keeping.is_cancelled() {
            self.take(Input::Keeping).await;
        }
        let first = self.decided();
        self.apply(first).await;
        while !self.is_done() {
            match self.select(&cancel).await {
                Some(input) => self.take(input).await,
                None => {
                    self.leave().await;
                    break;
                }
            }
        }
        let is_done = self.is_done();
        if is_done && self.left.take().is_some() {
            // The VM may have been gone before the actor looked again.
            self.shared.host.forget(self.vm).await;
        }
        let _span = self.span().entered();
        if is_done && let Err(error) = self.shared.marks.forget(self.vm) {
            tracing::warn!(%error, "cannot remove the marks of a VM that no longer concerns this node");
        }
        self.asks.values().for_each(CancellationToken::cancel);
        self.reading.cancel();
        self.ended.cancel();
        self.disconnect("the daemon lets go of the VM");
    }

    /// Gives up a standby that has not run while this incarnation can still confirm that. The next one could not, if
    /// the host reboots, and the source's copy would be lost, too (safety rule 17). Hands a guest in lockstep to its
    /// secondary, and keeps it until it runs there.
    async fn leave(&mut self) {
        if !self.core.owes_an_answer() {
            return;
        }
        let given_up = async {
            self.apply(Event::Leaving).await;
            let never = CancellationToken::new();
            while self.core.owes_an_answer() {
                let Some(input) = self.select(&never).await else { return };
                self.take(input).await;
            }
        };
        let undecided = tokio::time::timeout(Duration::from_millis(DECIDE_MS), given_up).await.is_err();
        if undecided {
            tracing::warn!(vm = %self.vm, "the log did not decide in time who has the VM when this daemon has ended");
        }
        self.leave_guest(undecided).await;
    }

    /// Leaves a guest in lockstep to the next incarnation of this daemon if its secondary does not go on with it, as when
    /// all daemons are restarted at once. `undecided`: the log may still give it to the secondary.
    async fn leave_guest(&mut self, undecided: bool) {
        let left = async {
            if undecided {
                self.apply(Event::Stranded).await;
            }
            let never = CancellationToken::new();
            while self.core.leave() == Leave::Wanted {
                let Some(input) = self.select(&never).await else { return };
                self.take(input).await;
            }
        };
        if tokio::time::timeout(Duration::from_millis(LEAVE_MS), left).await.is_err() {
            tracing::warn!(vm = %self.vm, "the guest could not be left to the next daemon in time");
        }
    }

    fn is_done(&self) -> bool {
        self.core.is_idle() && !super::registry::concerns(&self.applied.borrow().state, self.vm, self.me.node)
    }

    async fn select(&mut self, cancel: &CancellationToken) -> Option<Input> {
        let deadline = self.core.deadline().map(|at| self.shared.clock.timer(at));
        let tick = async {
            match deadline {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let renewal = async {
            match self.renew_at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        // Decisions first, because the meaning of mail depends on them. The kernel's fence precedes even those: mail
        // could arrive without end.
        tokio::select! {
            biased;
            () = cancel.cancelled() => None,
            () = renewal => Some(Input::RenewFence),
            () = self.shared.closing.cancelled(), if !self.closing => Some(Input::Closing),
            () = self.shared.keeping.cancelled(), if !self.keeping => Some(Input::Keeping),
            // A failed log decides nothing more; running guests continue (safety rule 6).
            Ok(()) = self.applied.changed() => Some(Input::Applied),
            Ok(()) = self.leader.changed() => Some(Input::Leader),
            mail = self.mail.recv() => mail.map(Input::Mail),
            Some(event) = self.reports.recv() => Some(Input::Session(event)),
            () = tick => Some(Input::Tick),
        }
    }

    async fn take(&mut self, input: Input) {
        // A decision may have arrived since `select` checked for it, followed by mail that depends on it.
        if matches!(input, Input::Mail(_)) && self.applied.has_changed().unwrap_or(false) {
            let event = self.decided();
            self.apply(event).await;
        }
        match input {
            Input::Applied => {
                let event = self.decided();
                self.apply(event).await;
            }
            Input::Leader => {
                // Any change counts: between two leaders there was a moment without one.
                self.leader.mark_unchanged();
                self.apply(Event::LeaderLost).await;
            }
            Input::Closing => {
                self.closing = true;
                self.apply(Event::Closing).await;
            }
            Input::Keeping => {
                self.keeping = true;
                self.apply(Event::Keep).await;
            }
            Input::Tick => self.apply(Event::Tick).await,
            Input::RenewFence => {
                self.renew_at = Some(Instant::now() + Duration::from_millis(RENEW_MS));
                let renewed = self.renew_fence();
                // Only once: the read that follows takes time, and is repeated if its answer is too old to unlock the
                // fence.
                if !renewed && !self.core.is_fenced() {
                    self.shared.leases.forget(self.vm);
                    self.span().in_scope(|| {
                        tracing::info!("the kernel drops its frames until the log has confirmed its owner");
                    });
                    self.apply(Event::FenceExpired).await;
                }
            }
            Input::Session(event) => self.apply(event).await,
            Input::Mail(mail) => self.read(mail).await,
        }
    }

    async fn read(&mut self, mail: Mail) {
        match mail {
            Mail::Event(event) => {
                if let Event::Answered { ticket, .. } = &event {
                    self.asks.remove(ticket);
                    if let Some((_, op)) = self.arrival.take_if(|(arrived, _)| arrived == ticket) {
                        self.listen_for_guest(op);
                    }
                }
                self.apply(event).await;
            }
            Mail::Machine { number, event } => {
                if number == self.machine {
                    self.apply(event).await;
                }
            }
            Mail::Pausing(at) => self.stopwatch.pauses(at),
            Mail::Guest(guest) => {
                let log = self.log.borrow().clone();
                guest.remember(&log);
                self.guest.send_replace(Some(guest.clone()));
                if let Some(sink) = &mut self.sink {
                    sink.guest_is_ready(guest);
                }
            }
            Mail::GuestGone => self.guest_is_gone(),
            Mail::FailOver { hard, answer } => {
                let told = self.span().in_scope(|| self.fail_over(hard));
                // The caller may have stopped waiting.
                let _ = answer.send(told);
            }
            Mail::Refit { without, answer } => self.have_refitted(without, answer),
            Mail::Compare { answer } => drop(answer.send(self.compare())),
            Mail::Stream(stream) => self.span().in_scope(|| self.stream(stream)),
        }
    }

    fn guest_is_gone(&mut self) {
        if std::mem::take(&mut self.leaves) {
            self.discard_left();
        }
        let Some(guest) = self.guest.borrow().clone() else { return };
        // The last output of a guest that is off waits for nobody; that of a guest with which a secondary may continue
        // does.
        let goes_on = |vm: &Vm| vm.phase.owner().is_some();
        let goes_on = self.applied.borrow().state.vms.get(&self.vm).is_some_and(goes_on);
        // Before the guest is removed, so that readers see one or the other.
        self.log.send_replace(if goes_on { guest.log() } else { guest.said_since(0) });
        self.guest.send_replace(None);
    }

    /// Renews the kernel's fence for the guest's frames; `false`: it has expired.
    fn renew_fence(&self) -> bool {
        let guest = self.guest.borrow().clone();
        let (Some(guest), Some(generation)) = (&guest, self.core.gate()) else { return true };
        if self.core.needs_lease() {
            return self.shared.leases.register(self.vm, generation, guest);
        }
        self.shared.leases.forget(self.vm);
        // The secondary's acknowledgements release the guest's output.
        self.core.is_protected() || guest.renew_fence()
    }

    /// Passes a source's stream to its move, now or once that has been admitted.
    fn stream(&mut self, stream: Stream) {
        let op = match &stream {
            Stream::Control { greeting, .. } => greeting.op,
            Stream::Pages { greeting, .. } => greeting.op,
        };
        let admitted = self.sink.as_ref().is_some_and(|sink| sink.is_for(op));
        let decided = self.core.view().vm.as_ref().is_some_and(|seen| seen.copied_by(op));
        if !admitted && decided && self.early.len() < EARLY_MAX {
            return self.early.push(stream);
        }
        match (stream, &mut self.sink) {
            (Stream::Control { peer, greeting, send, recv }, Some(sink)) => sink.control(peer, greeting, send, recv),
            (Stream::Control { send, .. }, None) => refuse(send, "no move is expected here"),
            (Stream::Pages { peer, greeting, recv }, Some(sink)) => sink.pages(peer, greeting, recv),
            // Dropping a page stream tells its source to stop.
            (Stream::Pages { .. }, None) => {}
        }
    }

    /// The newest applied state as an event for the core.
    fn decided(&mut self) -> Event {
        let applied = self.applied.borrow_and_update().clone();
        if let Some(vm) = applied.state.vms.get(&self.vm) {
            self.spec = Some(vm.spec.clone());
            self.terms = vm.terms;
            if let Some(primary) = &self.primary {
                primary.keep_to(self.terms);
            }
            if vm.phase.owner().is_none() {
                let outage = applied.state.failovers.outages.get(&self.vm).filter(|outage| outage.to == self.me);
                self.outage.belongs_to_nobody(outage.map(|outage| outage.silence));
            }
        }
        let view = View::of(&applied.state, applied.applied, self.vm);
        // What a machine is about to leave is discarded with that.
        if !self.leaves {
            self.discard_left();
        }
        Event::Decided(view)
    }

    /// Discards the guest that was left here once nobody can continue with it any more.
    fn discard_left(&mut self) {
        if self.left.is_none() {
            return;
        }
        let (applied, node) = (self.applied.borrow().clone(), self.me.node);
        let seen = View::of(&applied.state, applied.applied, self.vm).vm;
        let can_go_on = |left: &Generation| seen.as_ref().is_some_and(|seen| seen.left_at(*left, node).is_some());
        if self.left.take_if(|left| !can_go_on(left)).is_some() {
            let (host, vm) = (self.shared.host.clone(), self.vm);
            self.shared.spawn(async move { host.forget(vm).await });
        }
    }

    fn now(&self) -> Millis {
        self.shared.clock.now()
    }

    async fn apply(&mut self, event: Event) {
        let before = self.core.view();
        let now = if let Event::Decided(view) = &event { view } else { before };
        let span = naming::span(self.vm, self.name(), before, now);
        self.apply_within(event).instrument(span).await;
    }

    fn name(&self) -> Option<&str> {
        self.spec.as_ref().map(|spec| spec.name.as_str())
    }

    /// The tracing span for work outside of events.
    fn span(&self) -> Span {
        naming::span(self.vm, self.name(), self.core.view(), self.core.view())
    }

    async fn apply_within(&mut self, event: Event) {
        if let Event::Decided(view) = &event {
            naming::tell_decision(self.core.view(), view);
        }
        let quiet = matches!(event, Event::Decided(_) | Event::Tick);
        if !quiet {
            tracing::debug!(doing = self.core.doing().name(), ?event, "event");
        }
        if let Event::OwnerLost { why, .. } | Event::SessionLost(why) | Event::SuccessorLost { why, .. } = &event {
            tracing::info!(doing = self.core.doing().name(), why, "the session with another node has ended");
        }
        let resumed = event == Event::Resumed;
        let before = self.core.doing();
        let switched = {
            let of = |view: &View| view.vm.as_ref().is_some_and(|seen| matches!(seen.phase, Phase::Arriving { .. }));
            of(self.core.view()) || matches!(&event, Event::Decided(view) if of(view))
        };
        self.stopwatch.happens(&event, switched);
        if matches!((&event, before), (Event::OwnerLost { .. }, Activity::Preparing | Activity::Secondary)) {
            self.outage.loses_owner(self.sink.as_ref().and_then(Sink::silence));
        }
        let effects = self.core.on(self.now(), event);
        let doing = self.core.doing();
        let owns = self.core.view().vm.as_ref().is_some_and(|seen| seen.owned_by(self.me));
        self.outage.follows(doing == Activity::TakingOver, owns);
        if resumed && let Some(unheard) = self.outage.runs() {
            self.end_outage(unheard);
        }
        if doing != before {
            tracing::info!(before = before.name(), now = doing.name(), gate = ?self.core.gate(), "role");
        }
        for effect in effects {
            tracing::debug!(?effect, "effect");
            self.stopwatch.begins(&effect);
            self.carry_out(effect).await;
        }
        match self.core.gate() {
            // At once, in case the answer came too late to unlock anything.
            Some(_) if resumed => self.renew_at = Some(Instant::now()),
            Some(_) => {}
            None => {
                self.renew_at = None;
                self.shared.leases.forget(self.vm);
            }
        }
        let gate = self.core.gate().filter(|_| !self.core.is_fenced());
        let doing = if doing == Activity::Running && self.core.is_fenced() { Activity::Fenced } else { doing };
        let status = Status { doing, gate, leave: self.core.leave(), progress: self.progress };
        let changed = self.status.send_if_modified(|shown| {
            let changed = *shown != status;
            *shown = status;
            changed
        });
        if changed {
            self.shared.changed();
        }
    }

    async fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Launch { standby, generation } => {
                let copy =
                    if self.sink.as_ref().is_some_and(Sink::is_of_pair) { Origin::Remnant } else { Origin::Standby };
                self.launch(if standby { copy } else { Origin::Nothing }, generation).await;
            }
            Effect::TakeUp { generation } => self.launch(Origin::Left, generation).await,
            Effect::Keep { generation } => {
                (self.left, self.leaves) = (Some(generation), true);
                self.worker.queue(Job::Leave(generation)).await;
            }
            Effect::Discard => {
                self.disconnect("the machine is being ended");
                self.worker.queue(Job::End).await;
            }
            Effect::PowerButton => self.worker.press(),
            Effect::Settle => self.worker.queue(Job::Settle).await,
            Effect::Pause => self.worker.queue(Job::Pause).await,
            Effect::Throttle { percent } => self.worker.queue(Job::Throttle(percent)).await,
            Effect::Resume { generation } => {
                self.worker.queue(Job::Resume(generation, self.core.proof())).await;
            }
            Effect::Unlock => {
                let guest = self.guest.borrow().clone();
                if let (Some(guest), Some(proof)) = (guest, self.core.proof()) {
                    // If it came too late, the next check of the fence reports that.
                    let _ = guest.unlock(proof);
                }
            }
            Effect::CloseGate => {
                let guest = self.guest.borrow().clone();
                if let Some(guest) = guest {
                    guest.close_gate().await;
                }
            }
            Effect::Announce => self.worker.queue(Job::Announce).await,
            Effect::Propose { ticket, command } => self.propose(ticket, command),
            Effect::Withdraw { ticket } => {
                if let Some(ask) = self.asks.remove(&ticket) {
                    ask.cancel();
                }
            }
            Effect::Confirm { ticket } => self.confirm(ticket),
            Effect::Connect { op, to, generation, bandwidth } => self.connect(op, to, generation, bandwidth),
            Effect::SendRound { round } => {
                if let Some(source) = &self.source {
                    source.send_round(round);
                }
            }
            Effect::Scan => {
                if let Some(source) = &self.source {
                    source.scan();
                }
            }
            Effect::HandOver { report } => self.hand_over(report),
            Effect::Disconnect { reason } => self.disconnect(&reason),
            Effect::Admit { op, from, generation } => {
                if let Err(error) = self.shared.marks.make(self.vm, op) {
                    tracing::warn!(%op, %error, "the mark of an untouched standby could not be written");
                }
                let reporter = self.begin_session();
                self.sink = Some(Sink::new(self.shared.services(), self.vm, op, from, generation, reporter));
                std::mem::take(&mut self.early).into_iter().for_each(|stream| self.stream(stream));
            }
            Effect::Load => match self.device_state() {
                Some((state, since)) => self.worker.queue(Job::Load(state, since)).await,
                None => self.fail_later(Event::LoadFailed("the device state is not there".into())),
            },
            Effect::CommitToRun { op } => {
                // At once: from now on the standby counts as one that may have run.
                let cleared = self.shared.marks.clear(self.vm);
                self.commit_to_run(op, None, std::future::ready(cleared));
            }
            Effect::CommitToTakeOver { op } => {
                let standby = self.guest.borrow().clone();
                self.commit_to_run(op, standby, record_takeover(self.shared.marks.clone(), self.vm, op));
            }
            Effect::Pair { op, to, generation } => {
                let reporter = self.begin_session();
                if let Some((guest, greeting, to)) = self.greet(op, to, generation) {
                    let primary = Primary::start(self.shared.services(), guest, greeting, to, reporter);
                    primary.keep_to(self.terms);
                    self.primary = Some(primary);
                }
            }
            Effect::Protected { generation } => self.protected(generation).await,
            Effect::GoAlone { generation } => self.go_alone(generation).await,
            Effect::HandOff { reason } => {
                if let Some(primary) = &self.primary {
                    primary.hand_off(&reason);
                }
            }
            Effect::AdmitPair { op, from, generation } => {
                let reporter = self.begin_session();
                self.sink = Some(Sink::of_pair(self.shared.services(), self.vm, op, from, generation, reporter));
                std::mem::take(&mut self.early).into_iter().for_each(|stream| self.stream(stream));
            }
            Effect::Prepare { op, to, generation, bandwidth } => self.prepare(op, to, generation, bandwidth),
            Effect::Stand { op, owner, secondary } => self.stand(op, owner, secondary),
            Effect::CallOff => self.call_off(),
            Effect::PairOn { op, to, generation } => self.pair_on(op, to, generation),
            Effect::StepDown { op, from, generation } => self.step_down(op, from, generation).await,
            Effect::Refit(refit) => self.refit(refit).await,
            Effect::StepOut => drop(self.end_old_pair()),
            Effect::AdmitPairOn { op, from, generation } => self.admit_pair_on(op, from, generation).await,
            Effect::StepUp => self.step_up().await,
            Effect::CloseCopy => {
                if let Some(sink) = &self.sink {
                    sink.close().await;
                }
            }
            Effect::Progress(progress) => self.progress = Some((progress, self.shared.wall.now())),
        }
    }

    fn hand_over(&self, mut report: MoveReport) {
        report.parts = self.stopwatch.parts();
        match &self.source {
            Some(source) => {
                let handing_over = source.hand_over(report, self.stopwatch.paused());
                let (post, number) = (self.post.clone(), self.machine);
                self.shared.spawn(async move {
                    let event = handing_over.await;
                    // If the actor is gone, the machine has ended, too.
                    let _ = post.send(Mail::Machine { number, event }).await;
                });
            }
            None => self.fail_later(Event::HandOverFailed("the connection is gone".into())),
        }
    }

    /// Tells the core that the guest may run, once this host has `recorded` that, or why it could not.
    ///
    /// A `standby` is probed first. A killed QEMU takes a while to exit, and after the record the previous owner's copy cannot be used
    /// any more (safety rule 17).
    fn commit_to_run(
        &self,
        op: OpId,
        standby: Option<Arc<dyn Guest>>,
        recorded: impl Future<Output = io::Result<()>> + Send + 'static,
    ) {
        let reporter = self.reporter.clone();
        let committing = async move {
            fault_points::at(Place::Run).await;
            if let Some(standby) = standby
                && standby.is_dead().await
            {
                let _ = reporter.send(Event::MachineEnded("QEMU has closed its monitor".into())).await;
                return;
            }
            let event = match recorded.await {
                Ok(()) => Event::CommittedToRun,
                Err(error) => {
                    tracing::warn!(%op, %error, "cannot record that the guest runs here from now on");
                    Event::CommitToRunFailed(error.to_string())
                }
            };
            let _ = reporter.send(event).await;
        };
        // If the actor is gone, nothing may run, and nobody waits for the answer.
        let ended = self.ended.clone();
        self.shared.spawn(async move {
            ended.run_until_cancelled(committing).await;
        });
    }

    async fn launch(&mut self, from: Origin, generation: Generation) {
        self.launch_with(from, generation, Refit { index: self.core.view().index, without: None }).await;
    }

    async fn launch_with(&mut self, from: Origin, generation: Generation, devices: Refit) {
        let Some(spec) = self.spec.clone() else {
            return self.fail_later(Event::MachineFailed("the VM's description is not there".into()));
        };
        if from == Origin::Left
            && let Some(left) = self.shared.host.left(self.vm)
        {
            // This guest goes on, and so does what it said last.
            self.log.send_replace(left.said());
        }
        self.machine += 1;
        let (events, reports) = worker::reports();
        let offloads = self.shared.log.watch().borrow().state.level >= pollux_state::level::OFFLOADS_SINCE;
        let order = Order { vm: self.vm, spec, generation, from, offloads, events };
        self.worker.queue(Job::Launch { number: self.machine, devices, order: Box::new(order), reports }).await;
    }

    fn connect(&mut self, op: OpId, to: Owner, generation: Generation, bandwidth: Option<u64>) {
        let reporter = self.begin_session();
        self.progress = None;
        if let Some((guest, greeting, to)) = self.greet(op, to, generation) {
            self.source = Some(Source::start(self.shared.services(), guest, greeting, to, bandwidth, reporter));
        }
    }

    /// The greeting for a session with `to`; `None` if it cannot begin, which is reported to the core.
    fn greet(&self, op: OpId, to: Owner, generation: Generation) -> Option<(Arc<dyn Guest>, Greeting, To)> {
        let Some(guest) = self.guest.borrow().clone() else {
            self.fail_later(Event::SessionLost("the machine is gone".into()));
            return None;
        };
        let Some(address) = self.applied.borrow().state.nodes.get(&to.node).map(|node| node.address) else {
            self.fail_later(Event::SessionLost(format!("{} is not in the cluster", to.node)));
            return None;
        };
        let greeting = Greeting {
            vm: self.vm,
            op,
            generation,
            from: self.me,
            index: self.core.view().index,
            pages: guest.memory().pages(),
            streams: STREAMS,
            traces: None,
        };
        Some((guest, greeting, To { node: to.node, address }))
    }

    /// Ends the reports of the previous session, and returns the sender for the next one.
    fn begin_session(&mut self) -> mpsc::Sender<Event> {
        (self.reporter, self.reports) = mpsc::channel(MAIL_MAX);
        self.reporter.clone()
    }

    fn disconnect(&mut self, reason: &str) {
        drop(self.begin_session());
        self.early.clear();
        if let Some(source) = self.source.take() {
            source.end(reason);
        }
        if let Some(sink) = self.sink.take() {
            sink.end(reason);
        }
        if let Some(primary) = self.primary.take() {
            primary.end(reason);
        }
        self.end_successor(Some(reason));
        self.progress = None;
    }

    /// Sends a message to the actor itself.
    fn post_later(&self, mail: Mail) {
        let post = self.post.clone();
        self.shared.spawn(async move {
            let _ = post.send(mail).await;
        });
    }

    /// Reports an effect that could not even be started.
    fn fail_later(&self, event: Event) {
        self.post_later(Mail::Event(event));
    }
}

/// Records on stable storage that the guest which was taken over by `op` may act here from now on. A disk that hangs must not
/// hold the guest up; a mark that is made later does no harm.
async fn record_takeover(marks: Marks, vm: VmId, op: OpId) -> io::Result<()> {
    let recording = tokio::task::spawn_blocking(move || marks.take_over(vm, op));
    tokio::time::timeout(RECORD_MAX, recording).await??
}

enum Input {
    Applied,
    Leader,
    RenewFence,
    Closing,
    Keeping,
    Tick,
    Session(Event),
    Mail(Mail),
}
