//! The machine's worker: carries out the core's requests to the machine, one after the other.
//!
//! There is one task per VM actor, which starts it and ends it. Jobs arrive through a bounded queue in the order of the
//! core's effects; their results return to the actor's mailbox as events. `End` interrupts a job in progress, because
//! killing must not wait for a guest that does not answer. Only a launch always runs to its end, so that nothing of it
//! can be left behind.

use std::sync::Arc;

use bytes::Bytes;
use pollux_hooks::fault_points::{self, Place};
use pollux_replication::GuestError;
use pollux_state::{
    View as Applied,
    id::{Generation, VmId},
    vm::VmSpec,
};
use pollux_vm::{Event, Ticket, message::Refit};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{Instrument, Span};

use super::{
    actor::Mail,
    host::{Guest, GuestEvent, Host, Order, Origin, ResumeError},
};

/// Maximum number of queued jobs. The core has only a few in progress at a time.
const JOBS_MAX: usize = 16;
/// Maximum number of queued events from a machine.
const GUEST_EVENTS_MAX: usize = 16;

/// A job for the machine.
#[derive(Debug)]
pub(super) enum Job {
    /// `number`: the number of the machine, which identifies its events. `devices` names the log entry that requires the
    /// machine. Its answer may arrive before the entry itself, and the VM's specification may have changed up to there.
    Launch {
        number: u64,
        devices: Refit,
        order: Box<Order>,
        reports: mpsc::Receiver<GuestEvent>,
    },
    /// With the generation, and the question whose answer permits it.
    Resume(Generation, Option<Ticket>),
    Pause,
    PowerButton,
    Settle,
    Announce,
    Throttle(u8),
    /// With the time since which the guest stands still.
    Load(Bytes, Instant),
    /// With the generation under which the guest ran last.
    Leave(Generation),
    End,
}

/// The actor's end of the queue.
pub(super) struct Worker {
    /// Each job has the tracing span of the event that caused it.
    jobs: mpsc::Sender<(Job, Span)>,
    doom: CancellationToken,
    renew: mpsc::Sender<CancellationToken>,
}

struct Bench {
    host: Arc<dyn Host>,
    applied: watch::Receiver<Applied>,
    mail: mpsc::Sender<Mail>,
    tasks: TaskTracker,
    guest: Option<Arc<dyn Guest>>,
    /// Number of the last machine.
    number: u64,
    doom: CancellationToken,
}

impl Worker {
    pub(super) fn start(
        host: Arc<dyn Host>,
        applied: watch::Receiver<Applied>,
        mail: mpsc::Sender<Mail>,
        tasks: &TaskTracker,
    ) -> Self {
        let (jobs, mut queue) = mpsc::channel(JOBS_MAX);
        let (renew, mut renewed) = mpsc::channel(JOBS_MAX);
        let doom = CancellationToken::new();
        let mut bench = Bench { host, applied, mail, tasks: tasks.clone(), guest: None, number: 0, doom: doom.clone() };
        tasks.spawn(async move {
            let mut span = Span::none();
            while let Some((job, of)) = queue.recv().await {
                span = of;
                let ending = matches!(job, Job::End);
                bench.carry_out(job).instrument(span.clone()).await;
                if ending && let Some(doom) = renewed.recv().await {
                    bench.doom = doom;
                }
            }
            // The actor is gone, so its machine has to end.
            bench.end().instrument(span).await;
        });
        Self { jobs, doom, renew }
    }

    /// Presses the power button, unless the machine is busy: it is pressed again anyway.
    pub(super) fn press(&self) {
        let _ = self.jobs.try_send((Job::PowerButton, Span::current()));
    }

    /// Queues a job. A full queue waits: the core never has that many open.
    pub(super) async fn queue(&mut self, job: Job) {
        if matches!(job, Job::End) {
            self.doom.cancel();
            self.doom = CancellationToken::new();
            // The worker gets the new token after the end that used the old one.
            let _ = self.renew.send(self.doom.clone()).await;
        }
        // The worker ends only after this sender is dropped.
        let _ = self.jobs.send((job, Span::current())).await;
    }
}

impl Drop for Worker {
    /// The actor is gone: queued jobs must not reach its machine any more.
    fn drop(&mut self) {
        self.doom.cancel();
    }
}

/// The channel for a machine's events.
pub(super) fn reports() -> (mpsc::Sender<GuestEvent>, mpsc::Receiver<GuestEvent>) {
    mpsc::channel(GUEST_EVENTS_MAX)
}

impl Bench {
    async fn carry_out(&mut self, job: Job) {
        match job {
            // An end follows, or the actor is gone.
            Job::Launch { .. } if self.doom.is_cancelled() => {}
            Job::Launch { number, devices: Refit { index, without }, mut order, reports } => {
                if let Some(spec) = self.spec(order.vm, index).await {
                    order.spec = without.map(|device| spec.without(&device)).unwrap_or(spec);
                    self.launch(number, *order, reports).await;
                }
            }
            Job::End => {
                self.end().await;
                self.tell(Mail::GuestGone).await;
                self.tell(Mail::Event(Event::Gone)).await;
            }
            job @ (Job::Resume(..)
            | Job::Pause
            | Job::PowerButton
            | Job::Settle
            | Job::Announce
            | Job::Throttle(_)
            | Job::Load(..)
            | Job::Leave(_)) => {
                let Some(guest) = self.guest.clone() else { return };
                let doom = self.doom.clone();
                if matches!(job, Job::Pause) {
                    doom.run_until_cancelled(guest.before_pause()).await;
                    self.tell(Mail::Pausing(Instant::now())).await;
                }
                tokio::select! {
                    biased;
                    () = doom.cancelled() => {}
                    event = drive(guest, job) => if let Some(event) = event { self.tell(self.of_machine(event)).await },
                }
            }
        }
    }

    /// The specification of a VM as of this entry or a later one; `None`: nobody needs it any more.
    async fn spec(&self, vm: VmId, as_of: u64) -> Option<VmSpec> {
        let mut applied = self.applied.clone();
        let there = self.doom.run_until_cancelled(applied.wait_for(|applied| applied.applied >= as_of)).await?;
        there.ok()?.state.vms.get(&vm).map(|vm| vm.spec.clone())
    }

    async fn launch(&mut self, number: u64, order: Order, mut reports: mpsc::Receiver<GuestEvent>) {
        let (vm, origin) = (order.vm, order.from);
        let before = self.guest.take_if(|_| origin == Origin::Own);
        self.end().await;
        self.number = number;
        if origin == Origin::Left {
            fault_points::at(Place::TakeUp).await;
        }
        let made = match before {
            Some(before) => {
                fault_points::at(Place::StepDown).await;
                let made = before.step_down(order).await;
                self.tell(Mail::GuestGone).await;
                made
            }
            None if origin == Origin::Own => Err(GuestError("its machine is gone".into())),
            None => self.host.launch(order).await,
        };
        let event = match made {
            Ok(guest) => {
                self.guest = Some(guest.clone());
                let mail = self.mail.clone();
                let doom = self.doom.clone();
                self.tasks.spawn(async move {
                    loop {
                        let said = tokio::select! {
                            biased;
                            () = doom.cancelled() => return,
                            said = reports.recv() => said,
                        };
                        let event = match said {
                            Some(GuestEvent::Off) => Event::GuestOff,
                            Some(GuestEvent::Failed(why)) => Event::GuestFailed(why),
                            Some(GuestEvent::Hung) => Event::GuestHung,
                            Some(GuestEvent::Starved) => Event::GuestStarved,
                            Some(GuestEvent::Ended(why)) => Event::MachineEnded(why),
                            None => return,
                        };
                        // No event of an ended machine may reach the actor afterwards.
                        tokio::select! {
                            biased;
                            () = doom.cancelled() => return,
                            sent = mail.send(Mail::Machine { number, event }) => if sent.is_err() { return },
                        }
                    }
                });
                self.tell(Mail::Guest(guest)).await;
                Event::MachineReady
            }
            Err(error) if origin == Origin::Left => {
                tracing::warn!(%error, "cannot continue with the guest that the previous daemon left");
                match self.host.left(vm) {
                    Some(_) => Event::MachineFailed(error.to_string()),
                    None => Event::LeftInVain(error.to_string()),
                }
            }
            Err(error) => Event::MachineFailed(error.to_string()),
        };
        self.tell(self.of_machine(event)).await;
    }

    /// An event of the last machine. The actor ignores events of replaced ones.
    fn of_machine(&self, event: Event) -> Mail {
        Mail::Machine { number: self.number, event }
    }

    async fn end(&mut self) {
        if let Some(guest) = self.guest.take() {
            guest.end().await;
        }
    }

    async fn tell(&self, mail: Mail) {
        // If the actor is gone, it needs no report.
        let _ = self.mail.send(mail).await;
    }
}

async fn held_load(guest: &dyn Guest, state: Bytes) -> Result<(), GuestError> {
    fault_points::at(Place::Load).await;
    guest.load(state).await
}

async fn drive(guest: Arc<dyn Guest>, job: Job) -> Option<Event> {
    // A machine that refuses a command counts as ended: the core then releases the VM in an orderly way.
    let ended =
        |what: &str, error: GuestError| Some(Event::MachineEnded(format!("could not {what} the guest: {error}")));
    match job {
        Job::Resume(generation, proof) => {
            fault_points::at(Place::Resume).await;
            // First the kernel's fence, which checks the age of the answer itself. The gate behind it is still closed.
            if let Some(proof) = proof {
                // If it came too late, the next check of the fence reports that.
                let _ = guest.unlock(proof);
            }
            match guest.resume(generation).await {
                Ok(()) => Some(Event::Resumed),
                Err(ResumeError::StandsStill(why)) => {
                    tracing::warn!(%why, "cannot resume the guest");
                    Some(Event::NotResumed(why.to_string()))
                }
                Err(ResumeError::Ended(why)) => {
                    tracing::warn!(%why, "the machine ended before the guest ran");
                    Some(Event::NeverRan(why.to_string()))
                }
                Err(ResumeError::Unknown(why)) => {
                    Some(Event::ResumeUnknown(format!("could not continue the guest: {why}")))
                }
            }
        }
        Job::Pause => match guest.pause().await {
            Ok(()) => Some(Event::Paused),
            Err(error) => ended("pause", error),
        },
        Job::PowerButton => {
            if let Err(error) = guest.power_button().await {
                tracing::warn!(%error, "the power button could not be pressed");
            }
            None
        }
        Job::Settle => {
            guest.settle().await;
            Some(Event::Settled)
        }
        Job::Announce => {
            fault_points::at(Place::Announce).await;
            guest.announce().await;
            None
        }
        Job::Throttle(percent) => {
            let set = guest.throttle(percent).await;
            set.err().map(|error| Event::NotThrottled(error.to_string()))
        }
        Job::Load(state, since) => {
            guest.stands_since(since);
            match held_load(&*guest, state).await {
                Ok(()) => Some(Event::Loaded),
                Err(error) => Some(Event::LoadFailed(error.to_string())),
            }
        }
        Job::Leave(generation) => {
            fault_points::at(Place::Leave).await;
            let left = guest.leave(generation).await;
            fault_points::at(Place::Left).await;
            match left {
                Ok(()) => Some(Event::Kept),
                Err(error) => {
                    tracing::warn!(%error, "it cannot be left to the next daemon");
                    Some(Event::NotKept(error.to_string()))
                }
            }
        }
        Job::Launch { .. } | Job::End => None,
    }
}
