//! A guest's TPM: its process, and the task that saves its state to a volume. Both stop with the machine.

use std::{os::fd::OwnedFd, path::PathBuf, sync::Arc};

use bytes::Bytes;
use pollux_qemu::{SWTPM, SwtpmProcess, TpmError, TpmLaunch, TpmStateSource, find_swtpm};
use pollux_replication::{GuestResult, ReplicatedGuestError};
use pollux_volume::TpmSaver;
use pollux_wire::{id::VmId, rpc_error_codes::error_chain};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use super::{GuestLaunchRequest, MachineSupervision, QemuGuestLauncher, QemuMachineFactory, error_context};

/// A TPM's end of its volume.
pub(super) struct TpmVolume {
    /// The state to start with.
    pub(super) state: Bytes,
    pub(super) saver: TpmSaver,
    /// Locked while the TPM works on a command, whose state the saver does not have yet.
    pub(super) busy: Arc<Mutex<()>>,
    /// Gets the reason if the TPM fails.
    pub(super) failure: watch::Sender<Option<String>>,
    /// Cancelled when the machine's drives end.
    pub(super) stop: CancellationToken,
}

/// swtpm is not installed.
#[derive(Debug, thiserror::Error)]
#[error("{SWTPM} is not installed, which a VM with a TPM needs")]
pub(crate) struct NoSwtpm;

/// The path of swtpm.
pub(crate) fn swtpm_path() -> Result<PathBuf, NoSwtpm> {
    find_swtpm().ok_or(NoSwtpm)
}

impl QemuGuestLauncher {
    /// Starts a swtpm as for a VM, if one is installed, and ends it again.
    ///
    /// # Errors
    /// It is installed, and does not work.
    pub async fn test_swtpm(&self) -> Result<(), TpmError> {
        let Some(binary) = find_swtpm() else { return Ok(()) };
        let identity = self.factory.users.for_vm(VmId(0));
        let launch =
            TpmLaunch { name: "self-test".into(), binary, state: Bytes::new(), identity, cgroup: None, rescuer: None };
        let mut started = SwtpmProcess::start(&self.factory.spawner, launch).await?;
        let (tpm, _socket) = &mut started;
        tpm.self_test().await
    }
}

impl QemuMachineFactory {
    /// Starts the TPM of a machine, and returns QEMU's end of it.
    pub(super) async fn start_tpm(
        &self,
        request: &GuestLaunchRequest,
        volume: TpmVolume,
        supervision: &MachineSupervision,
    ) -> GuestResult<OwnedFd> {
        let TpmVolume { state, saver, busy, failure, stop } = volume;
        let launch = TpmLaunch {
            name: request.spec.name.clone(),
            binary: swtpm_path().map_err(ReplicatedGuestError::new)?,
            state,
            identity: self.users.for_vm(request.vm),
            cgroup: supervision.cgroup_procs(),
            rescuer: supervision.mailbox().cloned(),
        };
        let (tpm, socket) = SwtpmProcess::start(&self.spawner, launch).await.map_err(error_context("its TPM"))?;

        let keep = move |state, from| {
            let saver = saver.clone();
            async move {
                match from {
                    TpmStateSource::Guest => saver.save(state).await,
                    TpmStateSource::Machine => saver.offer(state),
                }
            }
        };
        let vm = request.spec.name.clone();
        self.tasks.spawn(stop.run_until_cancelled_owned(async move {
            if let Err(error) = tpm.serve(&busy, keep).await {
                let why = format!("its TPM failed: {}", error_chain(&error));
                tracing::error!(vm, "{why}");
                failure.send_replace(Some(why));
            }
        }));
        Ok(socket)
    }
}
