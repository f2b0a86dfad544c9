//! The events of a guest's machine, for its actor; and disk requests that failed, which are repeated.

use std::{sync::Arc, time::Duration};

use pollux_qemu::{MachineEvent, Status};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{
    super::{clock::LostTime, drives::AGAIN_MS},
    QemuGuest,
};
use crate::host::GuestEvent;

/// Maximum time for the volumes of a guest whose watchdog has expired to answer. A guest with slower ones may be waiting for them.
const DISKS_ANSWER_MAX: Duration = Duration::from_millis(1_000);

impl QemuGuest {
    /// Forwards the events of its machine until that has ended.
    pub(in crate::qemu) async fn report(self: Arc<Self>, events: mpsc::Sender<GuestEvent>) {
        let mut again_at: Option<Instant> = None;
        let mut tpm_has_failed = false;
        loop {
            let said = tokio::select! {
                said = self.machine.next_event() => said,
                // Without its TPM the guest could neither move nor be saved.
                why = self.drives.tpm_fails(), if !tpm_has_failed => {
                    tpm_has_failed = true;
                    self.run.resume_is_over().await;
                    if events.send(GuestEvent::Failed(why)).await.is_err() {
                        return;
                    }
                    continue;
                }
                () = sleep_until(again_at.unwrap_or_else(Instant::now)), if again_at.is_some() => {
                    let issued = self.issue_again().await;
                    again_at = (!issued).then(|| Instant::now() + Duration::from_millis(AGAIN_MS));
                    continue;
                }
            };
            let event = match said {
                MachineEvent::Stopped if self.run.is_halted() => continue,
                MachineEvent::Stopped => match self.stands_still_unasked().await {
                    Some(Status::DiskFailed) => {
                        self.disks_failed().await;
                        let Some(why) = self.drives.lost_writes() else {
                            if events.send(GuestEvent::Starved).await.is_err() {
                                return;
                            }
                            again_at = Some(Instant::now() + Duration::from_millis(AGAIN_MS));
                            continue;
                        };
                        // Its requests would be refused for ever (safety rule 12).
                        GuestEvent::Failed(why)
                    }
                    Some(Status::Failed(word)) => {
                        GuestEvent::Failed(format!("this host cannot execute the guest any further (QEMU: {word})"))
                    }
                    Some(Status::Running | Status::Paused(_) | Status::Incoming) | None => continue,
                },
                MachineEvent::GuestShutdown { guest: true, .. } => GuestEvent::Off,
                MachineEvent::GuestShutdown { guest: false, reason } => {
                    GuestEvent::Ended(format!("QEMU shut down: {reason}"))
                }
                MachineEvent::Panicked => GuestEvent::Failed("the guest's kernel panicked".into()),
                MachineEvent::WatchdogExpired => {
                    let answer = self.drives.answer(DISKS_ANSWER_MAX).await;
                    tracing::warn!(vm = self.machine.name(), disks_answer = answer, "the guest's watchdog has expired");
                    if !answer && events.send(GuestEvent::Starved).await.is_err() {
                        return;
                    }
                    GuestEvent::Hung
                }
                MachineEvent::ControlLost { reason } => GuestEvent::Ended(format!("QEMU cannot be driven: {reason}")),
                MachineEvent::Exited(exit) => {
                    self.run.resume_is_over().await;
                    let _ = events.send(GuestEvent::Ended(exit.to_string())).await;
                    return;
                }
                MachineEvent::Reset { .. } | MachineEvent::Resumed => continue,
            };
            // The result of a resume in progress is reported by that.
            self.run.resume_is_over().await;
            // If the actor is gone, it ends the guest.
            if events.send(event).await.is_err() {
                return;
            }
        }
    }

    /// The state of its machine, if that has stopped and this node has not paused it.
    async fn stands_still_unasked(&self) -> Option<Status> {
        // Whether it may run is known only after a resume in progress.
        self.run.resume_is_over().await;
        // The end of a machine that does not answer is reported by itself.
        if self.run.may_run() { self.machine.status().await.ok() } else { None }
    }

    /// Records the disks for which the guest waits, for people.
    async fn disks_failed(&self) {
        self.run.clock(LostTime::stands);
        let disks = self.machine.failed_disks().await.unwrap_or_default();
        for (disk, reason) in &disks {
            tracing::warn!(vm = self.machine.name(), disk, reason, "a disk failed, and the guest waits for it");
        }
        self.drives.have_failed(disks);
    }

    /// Resumes a guest whose disk failed, if it may run: the device repeats the refused requests (safety rule 16).
    /// `false`: it is halted now, or gets another device; ask again.
    async fn issue_again(&self) -> bool {
        let Some(issued) = self.run.try_go_on(self.machine.cont()).await else { return false };
        if let Err(error) = issued {
            tracing::warn!(vm = self.machine.name(), %error, "cannot resume a guest that waits for its disk");
        }
        true
    }
}
