//! Executes the core's requests to the machine, one at a time.
//!
//! Each VM actor starts and stops one worker task. Jobs arrive through a bounded queue in the order of the core's
//! effects; results return to the actor's mailbox as events. Destroying the machine interrupts a job in progress,
//! because a kill must not wait for an unresponsive guest. Only a launch always runs to completion, so that it leaks
//! nothing.

use std::sync::Arc;

use bytes::Bytes;
use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_replication::{GuestResult, ReplicatedGuestError};
use pollux_state::{
    AppliedState as Applied,
    id::{Generation, VmId},
    vm::Vm,
};
use pollux_vm::{VmEffectTicket, VmEvent, migration_messages::MigrationStandbyDevices};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{Instrument, Span};

use super::{
    actor::VmActorMessage,
    hypervisor_traits::{Guest, GuestEvent, GuestInitialState, GuestLaunchRequest, GuestLauncher, GuestResumeError},
};

/// Maximum number of queued jobs. The core has only a few in progress at a time.
const JOBS_MAX: usize = 16;

/// A job for the machine.
#[derive(Debug)]
pub(super) enum HypervisorJob {
    /// `number`: the number of the machine, which identifies its events. `devices` names the log entry that requires
    /// the machine. Its answer may arrive before the entry itself, and the VM's specification may have changed up to
    /// there.
    Launch {
        number: u64,
        devices: MigrationStandbyDevices,
        request: Box<GuestLaunchRequest>,
        reports: mpsc::Receiver<GuestEvent>,
    },
    /// With the generation, and the request whose response permits it.
    Resume(Generation, Option<VmEffectTicket>),
    Pause,
    PowerButton,
    FlushDisks,
    Announce,
    Throttle(u8),
    /// With the time when the guest was paused.
    Load(Bytes, Instant),
    /// With the generation under which the guest ran last.
    Keep(Generation),
    Destroy,
}

/// The actor's end of the queue.
pub(super) struct HypervisorWorker {
    /// Each job has the tracing span of the event that caused it.
    jobs: mpsc::Sender<(HypervisorJob, Span)>,
    cancel: CancellationToken,
    next_cancel: mpsc::Sender<CancellationToken>,
}

struct HypervisorWorkerState {
    host: Arc<dyn GuestLauncher>,
    boots: crate::BootLimit,
    applied: watch::Receiver<Applied>,
    mailbox: mpsc::Sender<VmActorMessage>,
    tasks: TaskTracker,
    guest: Option<Arc<dyn Guest>>,
    /// Number of the last machine.
    number: u64,
    cancel: CancellationToken,
}

impl HypervisorWorker {
    pub(super) fn start(
        host: Arc<dyn GuestLauncher>,
        boots: crate::BootLimit,
        applied: watch::Receiver<Applied>,
        mailbox: mpsc::Sender<VmActorMessage>,
        tasks: &TaskTracker,
    ) -> Self {
        let (jobs, mut queue) = mpsc::channel(JOBS_MAX);
        let (next_cancel, mut cancel_rx) = mpsc::channel(JOBS_MAX);
        let cancel = CancellationToken::new();
        let mut worker = HypervisorWorkerState {
            host,
            boots,
            applied,
            mailbox,
            tasks: tasks.clone(),
            guest: None,
            number: 0,
            cancel: cancel.clone(),
        };

        tasks.spawn(async move {
            let mut span = Span::none();
            while let Some((job, job_span)) = queue.recv().await {
                span = job_span;
                let is_destroy = matches!(job, HypervisorJob::Destroy);
                worker.execute(job).instrument(span.clone()).await;
                // Queuing the destruction has cancelled the old token, so later jobs need the next one.
                if is_destroy && let Some(cancel) = cancel_rx.recv().await {
                    worker.cancel = cancel;
                }
            }
            // The actor is gone, so its machine has to end.
            worker.destroy().instrument(span).await;
        });
        Self { jobs, cancel, next_cancel }
    }

    /// Presses the power button, unless the machine is busy: it is pressed again anyway.
    pub(super) fn press_power_button(&self) {
        let _ = self.jobs.try_send((HypervisorJob::PowerButton, Span::current()));
    }

    /// Queues a job. A full queue waits: the core never has that many open.
    pub(super) async fn queue(&mut self, job: HypervisorJob) {
        if matches!(job, HypervisorJob::Destroy) {
            self.cancel.cancel();
            self.cancel = CancellationToken::new();
            // The worker gets the new token after the end that used the old one.
            let _ = self.next_cancel.send(self.cancel.clone()).await;
        }
        // The worker ends only after this sender is dropped.
        let _ = self.jobs.send((job, Span::current())).await;
    }
}

impl Drop for HypervisorWorker {
    /// The actor is gone: queued jobs must not reach its machine any more.
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

impl HypervisorWorkerState {
    async fn execute(&mut self, job: HypervisorJob) {
        match job {
            // An end follows, or the actor is gone.
            HypervisorJob::Launch { .. } if self.cancel.is_cancelled() => {}
            HypervisorJob::Launch { number, devices, mut request, reports } => {
                let Some(vm) = self.vm_as_of(request.vm, devices.index).await else { return };
                request.generation_id = vm.generation_id;
                request.dimm_slots = vm.dimm_slots();
                request.spec = match devices.omitted_device {
                    Some(device) => vm.spec.without_device(&device),
                    None => vm.spec,
                };
                self.launch(number, *request, reports).await;
            }
            HypervisorJob::Destroy => {
                self.destroy().await;
                self.send(VmActorMessage::GuestGone).await;
                self.send(VmActorMessage::Event(VmEvent::Discarded)).await;
            }
            job @ (HypervisorJob::Resume(..)
            | HypervisorJob::Pause
            | HypervisorJob::PowerButton
            | HypervisorJob::FlushDisks
            | HypervisorJob::Announce
            | HypervisorJob::Throttle(_)
            | HypervisorJob::Load(..)
            | HypervisorJob::Keep(_)) => {
                self.run_on_guest(job).await;
            }
        }
    }

    /// Runs a job on the current machine, if there is one, until it is done or the machine is to be destroyed.
    async fn run_on_guest(&self, job: HypervisorJob) {
        let Some(guest) = self.guest.clone() else { return };
        if matches!(job, HypervisorJob::Pause) {
            // The guest still runs during the preparation, so that does not count as pause time.
            self.cancel.run_until_cancelled(guest.before_pause()).await;
            self.send(VmActorMessage::Pausing(Instant::now())).await;
        }

        let event = tokio::select! {
            biased;
            () = self.cancel.cancelled() => None,
            event = run_job(guest, job) => event,
        };
        if let Some(event) = event {
            self.send(self.machine_message(event)).await;
        }
    }

    /// A VM as of this entry or a later one; `None`: nobody needs it any more.
    async fn vm_as_of(&self, vm: VmId, as_of: u64) -> Option<Vm> {
        let mut applied = self.applied.clone();
        let view = self.cancel.run_until_cancelled(applied.wait_for(|applied| applied.applied >= as_of)).await?;
        view.ok()?.state.vms.get(&vm).cloned()
    }

    /// Replaces the machine, and reports the result to the actor.
    async fn launch(&mut self, number: u64, request: GuestLaunchRequest, reports: mpsc::Receiver<GuestEvent>) {
        let vm = request.vm;
        let origin = request.initial_state;
        // A machine that passes its memory on is not destroyed here: it ends when it steps down.
        let predecessor = if origin == GuestInitialState::SameMemory { self.guest.take() } else { None };
        self.destroy().await;
        self.number = number;

        let event = match self.create_guest(request, predecessor).await {
            Ok(guest) => {
                self.guest = Some(guest.clone());
                self.tasks.spawn(forward_reports(number, reports, self.mailbox.clone(), self.cancel.clone()));
                self.send(VmActorMessage::Guest(guest)).await;
                VmEvent::MachineReady
            }
            Err(error) if origin == GuestInitialState::Kept => {
                tracing::warn!(%error, "cannot resume the guest kept by the previous daemon");
                match self.host.kept_guest(vm) {
                    Some(_) => VmEvent::MachineFailed(error.to_string()),
                    None => VmEvent::KeptGuestLost(error.to_string()),
                }
            }
            Err(error) => VmEvent::MachineFailed(error.to_string()),
        };
        self.send(self.machine_message(event)).await;
    }

    /// Creates a machine, on the memory of `predecessor` if there is one.
    async fn create_guest(
        &self,
        request: GuestLaunchRequest,
        predecessor: Option<Arc<dyn Guest>>,
    ) -> GuestResult<Arc<dyn Guest>> {
        match request.initial_state {
            GuestInitialState::SameMemory => {
                let predecessor = predecessor.ok_or_else(|| ReplicatedGuestError::new("its machine is gone"))?;
                failpoints::at(Failpoint::StepDown).await;
                let created = predecessor.step_down(request).await;
                self.send(VmActorMessage::GuestGone).await;
                created
            }
            GuestInitialState::Boot => self.launch_in_turn(request).await,
            GuestInitialState::Kept => {
                failpoints::at(Failpoint::TakeUp).await;
                self.launch_in_turn(request).await
            }
            GuestInitialState::Standby | GuestInitialState::RetainedMemory => self.host.launch(request).await,
        }
    }

    /// Launches a machine within the host's limit: a daemon that has just started may have all its guests to launch.
    async fn launch_in_turn(&self, request: GuestLaunchRequest) -> GuestResult<Arc<dyn Guest>> {
        let launched = self.boots.run(&self.cancel, async { self.host.launch(request).await }).await;
        launched.unwrap_or_else(|| Err(ReplicatedGuestError::new("its start was cancelled")))
    }

    /// An event of the last machine. The actor ignores events of replaced ones.
    fn machine_message(&self, event: VmEvent) -> VmActorMessage {
        VmActorMessage::Machine { number: self.number, event }
    }

    async fn destroy(&mut self) {
        if let Some(guest) = self.guest.take() {
            guest.destroy().await;
        }
    }

    async fn send(&self, message: VmActorMessage) {
        // If the actor is gone, it needs no report.
        let _ = self.mailbox.send(message).await;
    }
}

/// Forwards the events of the machine with this `number` to the actor, until `cancel`.
async fn forward_reports(
    number: u64,
    mut reports: mpsc::Receiver<GuestEvent>,
    mailbox: mpsc::Sender<VmActorMessage>,
    cancel: CancellationToken,
) {
    loop {
        let report = tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            report = reports.recv() => report,
        };
        let event = match report {
            Some(GuestEvent::Off) => VmEvent::GuestOff,
            Some(GuestEvent::Failed(why)) => VmEvent::GuestFailed(why),
            Some(GuestEvent::Hung) => VmEvent::GuestHung,
            Some(GuestEvent::DiskStalled) => VmEvent::DiskStalled,
            Some(GuestEvent::Ended(why)) => VmEvent::MachineExited(why),
            None => return,
        };

        // No event of an ended machine may reach the actor afterwards.
        tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            sent = mailbox.send(VmActorMessage::Machine { number, event }) => if sent.is_err() { return },
        }
    }
}

/// Runs a job on a guest. `None`: there is nothing to tell the core.
async fn run_job(guest: Arc<dyn Guest>, job: HypervisorJob) -> Option<VmEvent> {
    match job {
        HypervisorJob::Resume(generation, proof) => Some(resume(&*guest, generation, proof).await),
        HypervisorJob::Pause => match guest.pause().await {
            Ok(()) => Some(VmEvent::Paused),
            // A machine that refuses a command counts as ended: the core then releases the VM in an orderly way.
            Err(error) => Some(VmEvent::MachineExited(format!("could not pause the guest: {error}"))),
        },
        HypervisorJob::PowerButton => {
            if let Err(error) = guest.power_button().await {
                tracing::warn!(%error, "the power button could not be pressed");
            }
            None
        }
        HypervisorJob::FlushDisks => {
            guest.flush_disks().await;
            Some(VmEvent::DisksFlushed)
        }
        HypervisorJob::Announce => {
            failpoints::at(Failpoint::Announce).await;
            guest.announce().await;
            None
        }
        HypervisorJob::Throttle(percent) => match guest.throttle(percent).await {
            Ok(()) => None,
            Err(error) => Some(VmEvent::ThrottleFailed(error.to_string())),
        },
        HypervisorJob::Load(state, since) => {
            guest.set_paused_since(since);
            failpoints::at(Failpoint::Load).await;
            match guest.load(state).await {
                Ok(()) => Some(VmEvent::DeviceStateLoaded),
                Err(error) => Some(VmEvent::LoadFailed(error.to_string())),
            }
        }
        HypervisorJob::Keep(generation) => {
            failpoints::at(Failpoint::Leave).await;
            let kept = guest.keep(generation).await;
            failpoints::at(Failpoint::Left).await;
            match kept {
                Ok(()) => Some(VmEvent::GuestKept),
                Err(error) => {
                    tracing::warn!(%error, "cannot keep the guest for the next daemon");
                    Some(VmEvent::KeepFailed(error.to_string()))
                }
            }
        }
        HypervisorJob::Launch { .. } | HypervisorJob::Destroy => None,
    }
}

/// Unlocks the fence with `proof`, the request whose response permits the guest to run, and resumes the guest.
async fn resume(guest: &dyn Guest, generation: Generation, proof: Option<VmEffectTicket>) -> VmEvent {
    failpoints::at(Failpoint::Resume).await;
    // The kernel's fence comes first, and checks the age of the answer itself. The gate is still closed.
    if let Some(proof) = proof {
        // If it came too late, the next check of the fence reports that.
        let _ = guest.unlock_fence(proof);
    }

    match guest.resume(generation).await {
        Ok(()) => VmEvent::Resumed,
        Err(GuestResumeError::StillPaused(why)) => {
            tracing::warn!(%why, "cannot resume the guest");
            VmEvent::NotResumed(why.to_string())
        }
        Err(GuestResumeError::StorageUnavailable(why)) => {
            tracing::warn!(%why, "cannot resume the guest until its storage is back");
            VmEvent::StorageUnavailable(why.to_string())
        }
        Err(GuestResumeError::Ended(why)) => {
            tracing::warn!(%why, "the machine exited before the guest ran");
            VmEvent::NeverRan(why.to_string())
        }
        Err(GuestResumeError::Unknown(why)) => VmEvent::ResumeUnknown(format!("could not resume the guest: {why}")),
    }
}
