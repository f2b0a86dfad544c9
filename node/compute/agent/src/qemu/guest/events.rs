//! Forwards a machine's events to its actor, and retries failed disk requests.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt as _, future::Fuse};
use pollux_qemu::{QemuMachineEvent, QemuMachineStatus};
use tokio::sync::mpsc;

use super::{super::clock_drift::GuestClockDrift, QemuGuest};
use crate::hypervisor_traits::GuestEvent;

/// Maximum time for the volumes of a guest whose watchdog has expired to answer. A guest with slower ones may be
/// waiting for them.
const DISK_PROBE_TIMEOUT: Duration = Duration::from_millis(1_000);

impl QemuGuest {
    /// Forwards the events of its machine until that has ended.
    pub(in crate::qemu) async fn forward_events(self: Arc<Self>, events: mpsc::Sender<GuestEvent>) {
        let next_io_retry = || self.drives.wait_for_io_retry().boxed().fuse();
        let mut io_retry = Fuse::terminated();
        let mut tpm_has_failed = false;
        loop {
            let machine_event = tokio::select! {
                machine_event = self.machine.next_event() => machine_event,
                // Without its TPM the guest could be neither migrated nor saved.
                why = self.drives.wait_tpm_failure(), if !tpm_has_failed => {
                    tpm_has_failed = true;
                    self.run.wait_for_resume().await;
                    if events.send(GuestEvent::Failed(why)).await.is_err() {
                        return;
                    }
                    continue;
                }
                () = &mut io_retry => {
                    if !self.retry_io().await {
                        io_retry = next_io_retry();
                    }
                    continue;
                }
            };

            let event = match machine_event {
                // This node has stopped the guest itself, as for a checkpoint.
                QemuMachineEvent::Stopped if self.run.is_halted() => continue,
                QemuMachineEvent::Stopped => match self.explain_stop().await {
                    Some(GuestEvent::DiskStalled) => {
                        if events.send(GuestEvent::DiskStalled).await.is_err() {
                            return;
                        }
                        io_retry = next_io_retry();
                        continue;
                    }
                    Some(failure) => failure,
                    None => continue,
                },
                QemuMachineEvent::GuestShutdown { guest: true, .. } => GuestEvent::Off,
                QemuMachineEvent::GuestShutdown { guest: false, reason } => {
                    GuestEvent::Ended(format!("QEMU shut down: {reason}"))
                }
                QemuMachineEvent::Panicked => GuestEvent::Failed("the guest's kernel panicked".into()),
                QemuMachineEvent::WatchdogExpired => {
                    let responsive = self.drives.try_flush(DISK_PROBE_TIMEOUT).await;
                    tracing::warn!(vm = self.name(), disks_answer = responsive, "the guest's watchdog has expired");
                    // The guest may only be waiting for its disks, which the actor has to know first.
                    if !responsive && events.send(GuestEvent::DiskStalled).await.is_err() {
                        return;
                    }
                    GuestEvent::Hung
                }
                QemuMachineEvent::ControlLost { reason } => {
                    GuestEvent::Ended(format!("lost control of QEMU: {reason}"))
                }
                QemuMachineEvent::Exited(exit) => {
                    self.run.wait_for_resume().await;
                    let _ = events.send(GuestEvent::Ended(exit.to_string())).await;
                    return;
                }
                QemuMachineEvent::Reset { .. } | QemuMachineEvent::Resumed => continue,
            };

            // A resume in progress reports its own result.
            self.run.wait_for_resume().await;
            // If the actor is gone, it ends the guest.
            if events.send(event).await.is_err() {
                return;
            }
        }
    }

    /// Finds out why QEMU has stopped the guest. `None`: there is nothing to report.
    async fn explain_stop(&self) -> Option<GuestEvent> {
        match self.unexpected_stop_status().await? {
            QemuMachineStatus::DiskFailed => {
                self.record_disk_failures().await;
                match self.drives.lost_writes() {
                    // Its requests would be refused for ever (safety rule 12).
                    Some(why) => Some(GuestEvent::Failed(why)),
                    None => Some(GuestEvent::DiskStalled),
                }
            }
            QemuMachineStatus::Failed(status) => {
                Some(GuestEvent::Failed(format!("this host cannot execute the guest any further (QEMU: {status})")))
            }
            QemuMachineStatus::Running | QemuMachineStatus::Paused(_) | QemuMachineStatus::Incoming => None,
        }
    }

    /// The state of its machine, if that has stopped and this node has not paused it.
    async fn unexpected_stop_status(&self) -> Option<QemuMachineStatus> {
        // Whether it may run is known only after a resume in progress.
        self.run.wait_for_resume().await;
        // The end of a machine that does not answer is reported by itself.
        if self.run.may_run() { self.machine.status().await.ok() } else { None }
    }

    /// Records which disks stall the guest, for display.
    async fn record_disk_failures(&self) {
        self.run.with_clock(GuestClockDrift::on_pause);
        let disks = self.machine.failed_disks().await.unwrap_or_default();
        for (disk, reason) in &disks {
            tracing::warn!(vm = self.name(), disk, reason, "a disk failed, and the guest waits for it");
        }
        self.drives.record_failures(disks);
    }

    /// Resumes a guest after a disk error, if it may run, so that the device retries the failed requests (safety rule
    /// 16). `false`: a halt or hotplug is in progress; try again.
    async fn retry_io(&self) -> bool {
        let Some(issued) = self.run.try_continue(self.machine.cont()).await else { return false };
        if let Err(error) = issued {
            tracing::warn!(vm = self.name(), %error, "cannot resume a guest that waits for its disk");
        }
        true
    }
}
