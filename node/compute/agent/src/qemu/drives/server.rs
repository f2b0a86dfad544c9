//! Serves a drive to QEMU, over a connection that may be replaced while the guest is paused.

use std::{
    os::{fd::OwnedFd, unix::net::UnixStream},
    time::Duration,
};

use bytes::Bytes;
use pollux_disk::{
    BlockBackend,
    nbd::{NbdExit, NbdServeOptions, serve},
};
use pollux_qemu::{has_keys, is_variable_store, nbd_descriptor};
use pollux_replication::GuestResult;
use pollux_state::id::VolumeId;
use pollux_volume::{
    FirmwareNvram, NvramInitError, NvramSaveObserver, QemuFacingDrive, TpmSaveTask, TpmStateError, load_state, prepare,
};
use pollux_wire::rpc_error_codes::error_chain;
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use tokio::{
    net,
    sync::{mpsc, oneshot},
};
use tokio_util::sync::CancellationToken;

use super::super::error_context;

/// Maximum time to put the writes of an ended guest on stable storage.
pub(super) const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// Socket buffer for QEMU's writes, so that it need not sleep during a large one. Reads are faster with the default.
const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// The volume of a firmware's variables or of a TPM's state is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum FirmwareOrTpmVolumeError {
    /// Secure Boot would be off without a warning.
    #[error(
        "its variables have no keys for Secure Boot; give the VM an empty volume for them \
         (`pollux vm set --firmware-vars`)"
    )]
    NoKeys,
    #[error("it is no longer being served")]
    Stopped,
    #[error("{}", error_chain(.0))]
    Variables(#[from] NvramInitError),
    #[error("{}", error_chain(.0))]
    Tpm(#[from] TpmStateError),
}

/// Both ends of a connection between QEMU and a drive.
pub(super) fn socket_pair() -> GuestResult<(net::UnixStream, OwnedFd)> {
    let (ours, theirs) = UnixStream::pair().map_err(error_context("a disk's socket"))?;
    // Only for speed. Without privileges the kernel refuses it.
    let _ = set_socket_send_buffer_size_force(&theirs, WRITE_BUFFER_BYTES);
    ours.set_nonblocking(true).map_err(error_context("a disk's socket"))?;
    let ours = net::UnixStream::from_std(ours).map_err(error_context("a disk's socket"))?;
    let theirs = OwnedFd::from(theirs);
    // The old number works too, but a rescue of the guest may then fail.
    Ok((ours, nbd_descriptor(&theirs).unwrap_or(theirs)))
}

/// A drive's end of its connection with QEMU.
pub(super) struct DriveServer {
    pub(super) ours: net::UnixStream,
    /// Later connections, each of which replaces the one before.
    pub(super) reconnects: mpsc::Receiver<net::UnixStream>,
    pub(super) stop: CancellationToken,
    /// Cancelled when the drive has ended, with all that it had to write.
    pub(super) stopped: CancellationToken,
    pub(super) vm: String,
    pub(super) volume: VolumeId,
    pub(super) read_only: bool,
}

impl DriveServer {
    pub(super) async fn serve_disk(self, mut drive: QemuFacingDrive) {
        let _stopped = self.stopped.clone().drop_guard();
        let vm = self.vm.clone();
        let volume = self.volume.to_string();
        self.serve(&mut drive).await;
        if !drive.finish(FINISH_TIMEOUT).await {
            tracing::warn!(vm, volume, "not all writes reached stable storage; the next start needs a short resync");
        }
    }

    /// Serves the variables of a firmware, which begin as `template`. A machine that boots waits until they are ready.
    pub(super) async fn serve_firmware(
        self,
        mut drive: QemuFacingDrive,
        template: Bytes,
        secure_boot: bool,
        standby: bool,
        ready: oneshot::Sender<Result<NvramSaveObserver, FirmwareOrTpmVolumeError>>,
    ) {
        let content = if standby {
            // The machine forgets them when it loads its state.
            template.to_vec()
        } else {
            // It is stopped if this volume, or another, cannot be opened.
            if self.stop.run_until_cancelled(drive.wait_for_volume()).await != Some(true) {
                return;
            }
            match prepare(&mut drive, &template, is_variable_store).await {
                Ok(content) if secure_boot && !has_keys(&content) => {
                    return drop(ready.send(Err(FirmwareOrTpmVolumeError::NoKeys)));
                }
                Ok(content) => content,
                // Machine creation fails.
                Err(error) => return drop(ready.send(Err(error.into()))),
            }
        };

        let (mut flash, handle) = FirmwareNvram::new(drive, content);
        // A caller that stopped waiting also closes QEMU's end.
        let _ = ready.send(Ok(handle));
        let vm = self.vm.clone();
        let volume = self.volume.to_string();
        self.serve(&mut flash).await;
        if !flash.finish(FINISH_TIMEOUT).await {
            tracing::warn!(vm, volume, "not all of its firmware's variables are on stable storage");
        }
    }

    /// Keeps the state of a TPM. A machine that boots waits for the last one; any other gets it with its device state.
    pub(super) async fn serve_tpm(
        self,
        mut drive: QemuFacingDrive,
        saving: TpmSaveTask,
        standby: bool,
        ready: oneshot::Sender<Result<Bytes, FirmwareOrTpmVolumeError>>,
    ) {
        let Self { stop, vm, volume, .. } = self;
        let volume = volume.to_string();
        let load = async {
            if standby {
                return Some(Ok(Bytes::new()));
            }
            if !drive.wait_for_volume().await {
                return None;
            }
            Some(load_state(&mut drive).await.map_err(FirmwareOrTpmVolumeError::Tpm))
        };
        // Without a state, the drive was stopped or never got its volume.
        let Some(state) = stop.run_until_cancelled(load).await.flatten() else { return };

        // A caller that stopped waiting also stops the drives.
        let _ = ready.send(state);
        if !saving.run(drive, &stop, FINISH_TIMEOUT).await {
            tracing::warn!(vm, volume, "the last state of its TPM may not be on stable storage");
        }
    }

    /// Serves one connection after the other, until one ends without being replaced.
    async fn serve(self, disk: &mut impl BlockBackend) {
        let Self { mut ours, mut reconnects, stop, vm, volume, read_only, .. } = self;
        let volume = volume.to_string();
        let options = NbdServeOptions { name: String::new(), read_only };

        let end = loop {
            let replaced = stop.child_token();
            let mut next = None;
            let end = {
                let mut serving = std::pin::pin!(serve(ours, disk, &options, &replaced));
                tokio::select! {
                    end = &mut serving => end,
                    Some(socket) = reconnects.recv() => {
                        next = Some(socket);
                        replaced.cancel();
                        // What is in flight is answered first.
                        serving.await
                    }
                }
            };
            match next {
                Some(socket) => ours = socket,
                None => break end,
            }
        };

        match end {
            NbdExit::Disconnected | NbdExit::Closed | NbdExit::Stopped => {
                tracing::debug!(vm, volume, "a disk was closed")
            }
            end @ (NbdExit::Protocol(_) | NbdExit::Socket(_)) => {
                tracing::error!(vm, volume, error = %end, "a disk can no longer be served");
            }
        }
    }
}
