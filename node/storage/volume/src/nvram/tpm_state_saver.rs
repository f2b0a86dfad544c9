//! Persists a VM's TPM state on a volume, under the same rules as the [flash](super): waits are bounded, and a state
//! that is only in memory is reported, and saved as soon as the volume accepts it.
//!
//! ```text
//!   TpmSaver -- newest state --> TpmSaveTask -- a slot --> Drive --> Volume
//! ```
//!
//! Only the newest state matters. The machine's drive task runs [`TpmSaveTask`], which ends with the machine.

use std::time::Duration;

use bytes::Bytes;
use pollux_disk::poll_idle;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{NvramSaveObserver, RETRY_MS, UnsavedNvramWrites, tpm_state_slots::store};
use crate::qemu_drive::QemuFacingDrive;

/// A guest gets its TPM response within this time. Linux allows 750 ms for the fastest
/// commands that change the state.
const SAVE_TIMEOUT: Duration = Duration::from_millis(400);

/// Accepts TPM states for saving.
#[derive(Debug, Clone)]
pub struct TpmSaver {
    newest: watch::Sender<Bytes>,
    /// Lock order: this, then `newest`.
    unsaved: watch::Sender<Option<UnsavedNvramWrites>>,
}

/// Writes the newest TPM state to the volume.
#[derive(Debug)]
pub struct TpmSaveTask {
    newest: watch::Receiver<Bytes>,
    unsaved: watch::Sender<Option<UnsavedNvramWrites>>,
}

impl TpmSaver {
    /// Both ends, and an observer.
    #[must_use]
    pub fn start() -> (Self, TpmSaveTask, NvramSaveObserver) {
        let (newest, receiver) = watch::channel(Bytes::new());
        let (unsaved, observed) = watch::channel(None);
        let saver = Self { newest, unsaved: unsaved.clone() };
        (saver, TpmSaveTask { newest: receiver, unsaved }, NvramSaveObserver { unsaved: observed })
    }

    /// Queues a state that did not come from the guest, such as a migrated one. It is written once this node may write.
    pub fn offer(&self, state: Bytes) {
        self.newest.send_replace(state);
    }

    /// Saves a state from the guest. Returns when it is on stable storage, or on timeout.
    pub async fn save(&self, state: Bytes) {
        let mut is_late = false;
        // Under the lock of `unsaved`, so that the end of an earlier write does not count for this one.
        self.unsaved.send_modify(|unsaved| {
            is_late = mark_unsaved(unsaved).since.elapsed() >= SAVE_TIMEOUT;
            self.offer(state);
        });
        // While the volume is behind, waiting for it would delay each of the guest's commands.
        if !is_late {
            let mut observer = NvramSaveObserver { unsaved: self.unsaved.subscribe() };
            observer.wait_saved(SAVE_TIMEOUT).await;
        }
    }
}

impl TpmSaveTask {
    /// Runs until `stop`, then allows `within` to save the last state. `false`: it may not be on stable storage.
    pub async fn run(mut self, mut drive: QemuFacingDrive, stop: &CancellationToken, within: Duration) -> bool {
        // A node that never becomes the writer has nothing to save.
        if stop.run_until_cancelled(drive.wait_for_volume()).await != Some(true) {
            return true;
        }

        let too_late = async {
            stop.cancelled().await;
            tokio::time::sleep(within).await;
        };
        let saved = tokio::select! {
            saved = self.write_updates(&mut drive, stop) => saved,
            () = too_late => return false,
        };
        let finished = drive.finish(within).await;
        saved && finished
    }

    /// Stores each new state until `stop`. `false`: the last one could not be stored.
    async fn write_updates(&mut self, drive: &mut QemuFacingDrive, stop: &CancellationToken) -> bool {
        loop {
            // An idle drive is polled, so that it accepts a new volume and that volume maintains its replicas.
            tokio::select! {
                biased;
                // This comes before `stop`, so that a state that arrived just before it is still saved.
                Ok(()) = self.newest.changed() => {}
                () = stop.cancelled() => return true,
                () = poll_idle(drive) => {}
            }

            self.unsaved.send_modify(|unsaved| _ = mark_unsaved(unsaved));
            loop {
                let state = self.newest.borrow_and_update().clone();
                let Err(error) = store(drive, &state).await else { break };
                self.unsaved.send_modify(|unsaved| mark_unsaved(unsaved).reason = Some(error.to_string()));
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_millis(RETRY_MS)) => {}
                    () = stop.cancelled() => return false,
                    () = poll_idle(drive) => {}
                }
            }

            // A state that has arrived meanwhile is still unsaved. This is checked under the lock that `save` takes.
            let is_newest = || !self.newest.borrow().has_changed();
            self.unsaved.send_if_modified(|unsaved| is_newest() && unsaved.take().is_some());
        }
    }
}

fn mark_unsaved(unsaved: &mut Option<UnsavedNvramWrites>) -> &mut UnsavedNvramWrites {
    unsaved.get_or_insert_with(|| UnsavedNvramWrites { since: Instant::now(), reason: None })
}
