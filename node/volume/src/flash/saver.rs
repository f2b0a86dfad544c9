//! Keeps the state of a VM's TPM on a volume, under the rules of the [flash](super): nobody waits long for it, and a state
//! that is only in memory is reported, and saved as soon as the volume accepts it.
//!
//! ```text
//!   Saver -- the newest state --> Saving -- a slot --> Drive --> Volume
//! ```
//!
//! Only the newest state counts. The task of the machine's drive runs [`Saving`], and it ends with the machine.

use std::time::Duration;

use bytes::Bytes;
use pollux_disk::Disk as _;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{AGAIN_MS, FlashHandle, Unsaved, slots::store};
use crate::drive::Drive;

/// A guest gets the answer of its TPM within this time. Its processors run meanwhile; Linux allows 750 ms for the fastest
/// commands that change the state.
const ANSWER_MAX: Duration = Duration::from_millis(400);

/// Takes the states of a TPM.
#[derive(Debug, Clone)]
pub struct Saver {
    newest: watch::Sender<Bytes>,
    /// Lock order: this, then `newest`.
    unsaved: watch::Sender<Option<Unsaved>>,
}

/// Writes them.
#[derive(Debug)]
pub struct Saving {
    newest: watch::Receiver<Bytes>,
    unsaved: watch::Sender<Option<Unsaved>>,
}

impl Saver {
    /// Both ends, and an observer.
    #[must_use]
    pub fn start() -> (Self, Saving, FlashHandle) {
        let ((newest, seen), (unsaved, observed)) = (watch::channel(Bytes::new()), watch::channel(None));
        (Self { newest, unsaved: unsaved.clone() }, Saving { newest: seen, unsaved }, FlashHandle(observed))
    }

    /// Takes a state that no guest has made, such as that of a move. It is written once this node may.
    pub fn offer(&self, state: Bytes) {
        self.newest.send_replace(state);
    }

    /// Takes a state that the guest has made. Returns when it is on stable storage, or late.
    pub async fn save(&self, state: Bytes) {
        let mut is_late = false;
        // Under the lock of `unsaved`, so that the end of an earlier write does not count for this one.
        self.unsaved.send_modify(|unsaved| {
            is_late = begin(unsaved).since.elapsed() >= ANSWER_MAX;
            self.offer(state);
        });
        if !is_late {
            FlashHandle(self.unsaved.subscribe()).saved(ANSWER_MAX).await;
        }
    }
}

impl Saving {
    /// Serves until `stop`, and gives the last state `within` to get there. `false`: it may not be on stable storage.
    pub async fn run(mut self, mut drive: Drive, stop: &CancellationToken, within: Duration) -> bool {
        if stop.run_until_cancelled(drive.filled()).await != Some(true) {
            return true;
        }
        let too_late = async {
            stop.cancelled().await;
            tokio::time::sleep(within).await;
        };
        let saved = tokio::select! {
            saved = self.follow(&mut drive, stop) => saved,
            () = too_late => return false,
        };
        saved & drive.finish(within).await
    }

    async fn follow(&mut self, drive: &mut Drive, stop: &CancellationToken) -> bool {
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.newest.changed() => {}
                () = stop.cancelled() => return true,
                () = tend(drive) => {}
            }
            self.unsaved.send_modify(|unsaved| _ = begin(unsaved));
            loop {
                let state = self.newest.borrow_and_update().clone();
                let Err(error) = store(drive, &state).await else { break };
                self.unsaved.send_modify(|unsaved| begin(unsaved).why = Some(error.to_string()));
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_millis(AGAIN_MS)) => {}
                    () = stop.cancelled() => return false,
                    () = tend(drive) => {}
                }
            }
            let is_newest = || !self.newest.borrow().has_changed();
            self.unsaved.send_if_modified(|unsaved| is_newest() && unsaved.take().is_some());
        }
    }
}

fn begin(unsaved: &mut Option<Unsaved>) -> &mut Unsaved {
    unsaved.get_or_insert_with(|| Unsaved { since: Instant::now(), why: None })
}

/// Polls a drive without requests, so that it takes a new volume, and that looks after its replicas. Never returns.
async fn tend(drive: &mut Drive) {
    loop {
        std::future::poll_fn(|cx| drive.poll(cx, &mut Vec::new())).await;
    }
}
