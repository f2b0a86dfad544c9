//! A drive's end of its connection with QEMU, which may be replaced while the guest is halted.

use std::{
    os::{fd::OwnedFd, unix::net::UnixStream},
    time::Duration,
};

use bytes::Bytes;
use pollux_disk::{
    Disk,
    nbd::{End, ServeOptions, serve},
};
use pollux_qemu::{are_variables, has_keys};
use pollux_replication::GuestError;
use pollux_volume::{Drive, Flash, FlashHandle, PrepareError, Saving, SlotError, load_state, prepare};
use pollux_wire::fault::in_words;
use tokio::{
    net,
    sync::{mpsc, oneshot},
};
use tokio_util::sync::CancellationToken;

use super::super::failed;

/// Maximum time to put the writes of an ended guest on stable storage.
pub(super) const FINISH_MAX: Duration = Duration::from_secs(3);

/// The volume of a firmware's variables or of a TPM's state is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServeError {
    /// Secure Boot would be off without a warning.
    #[error(
        "its variables have no keys for Secure Boot; give the VM an empty volume for them (`pollux vm set --firmware-vars`)"
    )]
    NoKeys,
    #[error("it is not served any more")]
    Stopped,
    #[error("{}", in_words(.0))]
    Variables(#[from] PrepareError),
    #[error("{}", in_words(.0))]
    Tpm(#[from] SlotError),
}

/// Both ends of a connection between QEMU and a drive.
pub(super) fn connection() -> Result<(net::UnixStream, OwnedFd), GuestError> {
    let (ours, theirs) = UnixStream::pair().map_err(failed("a disk's socket"))?;
    ours.set_nonblocking(true).map_err(failed("a disk's socket"))?;
    let ours = net::UnixStream::from_std(ours).map_err(failed("a disk's socket"))?;
    Ok((ours, theirs.into()))
}

/// A drive's end of its connection with QEMU.
pub(super) struct Served {
    pub(super) ours: net::UnixStream,
    /// Later connections, each of which replaces the one before.
    pub(super) more: mpsc::Receiver<net::UnixStream>,
    pub(super) stop: CancellationToken,
    /// Cancelled when the drive has ended, with all that it had to write.
    pub(super) over: CancellationToken,
    pub(super) vm: String,
    pub(super) volume: String,
    pub(super) read_only: bool,
}

impl Served {
    pub(super) async fn disk(self, mut drive: Drive) {
        let _over = self.over.clone().drop_guard();
        let (vm, volume) = (self.vm.clone(), self.volume.clone());
        self.serve(&mut drive).await;
        if !drive.finish(FINISH_MAX).await {
            tracing::warn!(vm, volume, "not everything is on stable storage; the next start copies a little");
        }
    }

    /// Serves the variables of a firmware, which begin as `template`. A machine that boots waits until they are ready.
    pub(super) async fn firmware(
        self,
        mut drive: Drive,
        template: Bytes,
        secure_boot: bool,
        standby: bool,
        told: oneshot::Sender<Result<FlashHandle, ServeError>>,
    ) {
        let content = if standby {
            // The machine forgets them when it loads its state.
            template.to_vec()
        } else {
            if !drive.filled().await {
                return;
            }
            match prepare(&mut drive, &template, are_variables).await {
                Ok(content) if secure_boot && !has_keys(&content) => return drop(told.send(Err(ServeError::NoKeys))),
                Ok(content) => content,
                // The maker of the machine gives up.
                Err(error) => return drop(told.send(Err(error.into()))),
            }
        };
        let (mut flash, handle) = Flash::new(drive, content);
        // A maker that no longer waits closes QEMU's end, too.
        let _ = told.send(Ok(handle));
        let (vm, volume) = (self.vm.clone(), self.volume.clone());
        self.serve(&mut flash).await;
        if !flash.finish(FINISH_MAX).await {
            tracing::warn!(vm, volume, "not all of its firmware's variables are on stable storage");
        }
    }

    /// Keeps the state of a TPM. A machine that boots waits for the last one; any other gets it with its device state.
    pub(super) async fn tpm(
        self,
        mut drive: Drive,
        saving: Saving,
        standby: bool,
        told: oneshot::Sender<Result<Bytes, ServeError>>,
    ) {
        let Self { stop, vm, volume, .. } = self;
        let state = async {
            if standby || !drive.filled().await {
                return standby.then(|| Ok(Bytes::new()));
            }
            Some(load_state(&mut drive).await.map_err(ServeError::Tpm))
        };
        let Some(Some(state)) = stop.run_until_cancelled(state).await else { return };
        // A maker that no longer waits ends the drives, too.
        let _ = told.send(state);
        if !saving.run(drive, &stop, FINISH_MAX).await {
            tracing::warn!(vm, volume, "the last state of its TPM may not be on stable storage");
        }
    }

    async fn serve(self, disk: &mut impl Disk) {
        let Self { mut ours, mut more, stop, vm, volume, read_only, .. } = self;
        let options = ServeOptions { name: String::new(), read_only };
        let end = loop {
            let replaced = stop.child_token();
            let mut next = None;
            let end = {
                let mut serving = std::pin::pin!(serve(ours, disk, &options, &replaced));
                tokio::select! {
                    end = &mut serving => end,
                    Some(again) = more.recv() => {
                        next = Some(again);
                        replaced.cancel();
                        // What is in flight is answered first.
                        serving.await
                    }
                }
            };
            match next {
                Some(again) => ours = again,
                None => break end,
            }
        };
        match end {
            End::Left | End::Closed | End::Stopped => tracing::debug!(vm, volume, "a disk has ended"),
            end @ (End::Broken(_) | End::Socket(_)) => {
                tracing::error!(vm, volume, error = %end, "a disk cannot be served any more");
            }
        }
    }
}
